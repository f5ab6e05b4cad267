//! Shell: Follows a topic.
//!
//! While the reader consumes one page, exactly one further page is prefetched.
//!
//! Invariant: records are returned once each, in offset order, and only those counted by
//! [`Tail::skipped`] are omitted.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinHandle;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, Effect, Time};
use zmesh_commands::log::{Page, Refusal, Start};
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::Phase;
use zmesh_protocol::headers::Headers;

use super::lag::{OnLag, ReaderPosition};
use super::lookup::{origin, page, read_elsewhere, stored};
use super::read::ReadLimits;
use super::topic::{Stored, Topic};
use crate::log::bookmark::{Bookmark, TopicOrigin};
use crate::log::error::Error;
use crate::replica::{Client, ClientError};

/// Delay before asking again after a refusal.
const PAUSE: Duration = Duration::from_millis(50);

/// Returns the records of a topic in order, and waits for new ones.
///
/// Only committed records are returned, without duplicates or gaps. A tail prefers a replica on its
/// own node, and otherwise reads from the leader. It switches replicas when the current one fails
/// or stops advancing.
///
/// At the end of the topic, or while the topic does not exist, it waits indefinitely. The timeout
/// of the [`Log`](super::Log) applies only to each response from a replica.
///
/// # Examples
///
/// ```
/// # async fn example(topic: zmesh::log::Topic) -> Result<(), zmesh::log::Error> {
/// use zmesh::log::{Lag, OnLag, Start};
///
/// // Fail rather than fall more than 1,000 records behind.
/// let limit = Lag { records: Some(1_000), age: None };
/// let mut tail = topic.tail(Start::End).on_lag(OnLag::Fail(limit));
/// loop {
///     let next = tail.next().await?;
///     println!("{}: {:?}", next.offset, next.value());
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Tail {
    on_lag: OnLag,
    limits: ReadLimits,
    /// The next offset to return, once the start is resolved.
    position: Option<u64>,
    /// The topic's end offset when the last page was read.
    end: u64,
    skipped: u64,
    page: VecDeque<(Stored, Headers)>,
    /// The headers of the last record returned.
    headers: Headers,
    /// The prefetch of the next page, which returns `None` if the node stops.
    ahead: Option<JoinHandle<Option<FetchedPage>>>,
    source: PageSource,
    start: Start,
    /// The stream has yielded a terminal error.
    #[cfg(feature = "stream")]
    has_ended: bool,
}

/// The state needed to fetch pages.
#[derive(Clone, Debug)]
struct PageSource {
    topic: Topic,
    /// The topic incarnation being read, once known.
    origin: Option<TopicOrigin>,
    clock: Clock,
}

/// The start of a page to fetch.
#[derive(Clone, Copy, Debug)]
enum PageStart {
    Offset(u64),
    Start(Start),
    /// The first record with a timestamp of at least `time` and an offset of at least `least`.
    Time {
        time: u64,
        least: u64,
    },
}

/// Records with their headers, and the topic's end offset.
type FoundRecords = (Vec<(Stored, Headers)>, u64);

/// The result of fetching a page.
#[derive(Debug)]
struct FetchedPage {
    source: PageSource,
    /// The start offset, if it was resolved. Valid even if `result` is an error.
    begin: Option<u64>,
    /// On success, at least one record and the topic's end offset. The records may start after
    /// `begin` if retention removed the earlier ones.
    result: Result<FoundRecords, Error>,
}

impl Topic {
    /// Follows the topic: returns existing records, then new ones as they are appended.
    pub fn tail(&self, from: Start) -> Tail {
        Tail::new(self.clone(), from)
    }

    /// Like [`tail`](Self::tail), but starts at a bookmark. Fails with
    /// [`Refusal::TopicRemade`](zmesh_commands::log::Refusal) or [`ClientError::OtherCluster`] if the
    /// bookmark belongs to a different topic.
    pub fn tail_at(&self, bookmark: &Bookmark) -> Tail {
        let topic = self.bound_to(bookmark.origin);
        Tail::new(topic, Start::Offset(bookmark.offset))
    }
}

impl Tail {
    pub(super) fn new(topic: Topic, start: Start) -> Self {
        let clock = topic.clock();
        Self {
            on_lag: OnLag::Block,
            limits: ReadLimits::PAGE,
            position: None,
            end: 0,
            skipped: 0,
            page: VecDeque::new(),
            headers: Headers::new(),
            ahead: None,
            source: PageSource { topic, origin: None, clock },
            start,
            #[cfg(feature = "stream")]
            has_ended: false,
        }
    }

    /// Sets the slow-reader policy [default: [`OnLag::Block`]]. The tail learns the topic's end
    /// offset once per page, so lag is detected at most one page late.
    pub fn on_lag(mut self, on_lag: OnLag) -> Self {
        self.on_lag = on_lag;
        self
    }

    /// Sets the page size. At most two pages are held in memory.
    pub fn with_limits(mut self, limits: ReadLimits) -> Self {
        self.limits = limits;
        self
    }

    /// The next offset to be returned, or `None` until the start is resolved.
    pub fn position(&self) -> Option<u64> {
        self.position
    }

    /// A bookmark for the next record, for applications that store their own position. `None` until
    /// the topic has been found.
    pub fn bookmark(&self) -> Option<Bookmark> {
        let origin = self.source.origin?;
        let offset = self.position?;
        Some(Bookmark { origin, offset })
    }

    /// The headers of the last record returned.
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// The number of records skipped under [`OnLag::DropOldest`], including those that retention
    /// had already removed.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Waits for the next record.
    ///
    /// # Errors
    ///
    /// [`Error`]. The tail keeps its position, and the next call resumes from it.
    ///
    /// - [`Error::TooSlow`]: the reader is further behind than [`OnLag::Fail`] allows.
    /// - [`Error::Refused`] with [`Refusal::OffsetTooOld`]: the next record is no longer retained.
    ///   With [`OnLag::DropOldest`] the tail skips to the oldest retained record instead.
    /// - [`Error::Refused`] with [`Refusal::TopicUnknown`]: the topic was deleted. With
    ///   [`Refusal::TopicRemade`]: it was also recreated; the new topic's records are not returned.
    /// - [`Error::Client`] with [`ClientError::OtherCluster`]: the cluster was replaced; the new
    ///   cluster's records are not returned.
    /// - [`Error::Client`] with [`ClientError::Stopped`]: the node has stopped.
    /// - [`Error::Client`]: no replica responded within the timeout.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Result<Stored, Error> {
        poll_fn(|cx| self.poll_record(cx)).await
    }

    fn poll_record(&mut self, cx: &mut Context<'_>) -> Poll<Result<Stored, Error>> {
        if self.source.topic.log().node.has_reached(Phase::Stopped) {
            return Poll::Ready(Err(stopped()));
        }
        loop {
            if let Some(next) = self.take()? {
                return Poll::Ready(Ok(next));
            }
            ready!(self.poll_fill(cx))?;
        }
    }

    /// Takes the next buffered record, applying the slow-reader policy.
    fn take(&mut self) -> Result<Option<Stored>, Error> {
        let Some((first, _)) = self.page.front() else { return Ok(None) };
        let now = self.source.topic.unix_ms();
        let at = ReaderPosition { next: first.offset, end: self.end, timestamp: first.timestamp };
        match self.on_lag {
            OnLag::Fail(lag) if lag.is_exceeded(at, now) => {
                return Err(Error::TooSlow { records: at.records(), age: at.age(now) });
            }
            OnLag::DropOldest(lag) if lag.is_exceeded(at, now) => {
                let offset = lag.near_enough(self.end);
                let time = lag.young_enough(now);
                self.seek(offset, time.unwrap_or(0));
            }
            OnLag::Block | OnLag::DropOldest(_) | OnLag::Fail(_) => {}
        }
        let Some((next, headers)) = self.page.pop_front() else { return Ok(None) };
        self.headers = headers;
        if let Some(position) = &mut self.position {
            self.skipped += next.offset - *position;
            *position = next.offset + 1;
        }
        Ok(Some(next))
    }

    /// Skips the records before an offset or a time.
    fn seek(&mut self, offset: u64, time: u64) {
        let mut next = offset.max(self.position.unwrap_or(0));
        while let Some((first, _)) = self.page.front() {
            if first.offset >= offset && first.timestamp >= time {
                return;
            }
            next = next.max(first.offset + 1);
            self.page.pop_front();
        }
        // The prefetched page may have to be skipped as well.
        self.stop();
        self.fetch(PageStart::Time { time, least: next });
    }

    /// Waits for the prefetched page, then starts prefetching the next.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if self.ahead.is_none() {
            self.fetch(self.position.map_or(PageStart::Start(self.start), PageStart::Offset));
        }
        let Some(ahead) = &mut self.ahead else { return Poll::Ready(Err(stopped())) };
        let fetched = ready!(Pin::new(ahead).poll(cx));
        self.ahead = None;
        let Ok(Some(FetchedPage { source, begin, result })) = fetched else {
            return Poll::Ready(Err(stopped()));
        };
        self.source = source;
        self.position = self.position.or(begin);
        let (records, end) = result?;
        self.end = end;
        self.page = records.into();
        if let Some((last, _)) = self.page.back() {
            self.fetch(PageStart::Offset(last.offset + 1));
        }
        Poll::Ready(Ok(()))
    }

    fn fetch(&mut self, from: PageStart) {
        let skips = matches!(self.on_lag, OnLag::DropOldest(_));
        let node = &self.source.topic.log().node;
        let fetch = self.source.clone().fetch(from, self.limits, skips);
        self.ahead = Some(node.spawn_task(fetch));
    }

    fn stop(&mut self) {
        if let Some(ahead) = self.ahead.take() {
            ahead.abort();
        }
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.stop();
    }
}

#[cfg(feature = "stream")]
impl futures_core::Stream for Tail {
    type Item = Result<Stored, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let next = ready!(self.poll_record(cx));
        self.has_ended = next.as_ref().is_err_and(|error| !error.is_retryable());
        Poll::Ready(Some(next))
    }
}

impl PageSource {
    /// Waits until a replica returns a record, or fails.
    async fn fetch(mut self, from: PageStart, limits: ReadLimits, skips: bool) -> FetchedPage {
        let (begin, result) = match self.resolve(from).await {
            Ok(begin) => (Some(begin), self.fetch_from(begin, limits, skips).await),
            Err(error) => (None, Err(error)),
        };
        FetchedPage { source: self, begin, result }
    }

    /// Resolves `from` to an offset.
    async fn resolve(&mut self, from: PageStart) -> Result<u64, Error> {
        let start = match from {
            PageStart::Offset(offset) | PageStart::Time { time: 0, least: offset } => {
                return Ok(offset);
            }
            PageStart::Time { time, least } => {
                let found = self.topic.find(self.origin, time, self.clock.now()).await?;
                return Ok(found.max(least));
            }
            PageStart::Start(start) => start,
        };
        if let Start::Offset(offset) = start
            && let Some(origin) = self.topic.known_topic().of(offset)
        {
            self.origin = Some(origin);
            return Ok(offset);
        }
        // Look up the topic even if the start offset is known, so that the tail notices if the
        // topic is recreated while it waits for records.
        let begin = match self.topic.lookup(self.clock.now()).await {
            Ok((origin, view)) => {
                self.found(origin);
                (view.first, view.next)
            }
            // The topic does not exist yet. Start at offset 0 once it is created.
            Err(Error::Refused(Refusal::TopicUnknown)) => (0, 0),
            Err(error) => return Err(error),
        };
        Ok(match start {
            Start::End => begin.1,
            Start::First => begin.0,
            Start::Offset(offset) => offset,
        })
    }

    /// Pins further reads and returned offsets to this incarnation of the topic.
    fn found(&mut self, origin: TopicOrigin) {
        if self.origin != Some(origin) {
            self.origin = Some(origin);
            self.topic.known_topic().set(origin);
        }
    }

    async fn fetch_from(
        &mut self,
        mut from: u64,
        limits: ReadLimits,
        skips: bool,
    ) -> Result<FoundRecords, Error> {
        let mut last_response = self.clock.now();
        loop {
            match self.long_poll(from, limits).await {
                Ok((origin, found)) => {
                    self.found(origin);
                    if !found.0.is_empty() {
                        return Ok(found);
                    }
                }
                Err(Error::Refused(Refusal::OffsetTooOld { first })) if skips => from = first,
                Err(Error::Refused(Refusal::TopicUnknown)) => {
                    self.check_topic().await?;
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) if error.is_retryable() && !self.has_timed_out(last_response) => {
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
                Err(error) => {
                    let Some(origin) = self.origin else { return Err(error) };
                    let successor = self.topic.successor(Bookmark { origin, offset: from }, error);
                    self.found(successor.await?);
                }
            }
            last_response = self.clock.now();
        }
    }

    /// Long-polls for records.
    async fn long_poll(
        &self,
        from: u64,
        limits: ReadLimits,
    ) -> Result<(TopicOrigin, FoundRecords), Error> {
        let client = self.topic.client_of(self.origin, self.clock.now()).await?;
        let query = self.topic.read_query(self.origin, from, limits);
        self.wait(&client, query, from).await
    }

    /// Sends a waiting read. If the replica lacks the records or has a damaged copy, asks the others.
    async fn wait(
        &self,
        client: &Client,
        query: Bytes,
        from: u64,
    ) -> Result<(TopicOrigin, FoundRecords), Error> {
        let decode = |page: Page| Ok((origin(client, page.id), records(&page, from)?));
        let answer = client.wait(query.clone()).await.map_err(Error::from);
        let error = match answer.and_then(page).and_then(decode) {
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        let is_of_replica = matches!(error.code(), ErrorCode::Corrupt | ErrorCode::LogBehind)
            || self.origin.is_some() && matches!(error, Error::Refused(Refusal::TopicUnknown));
        if !is_of_replica {
            return Err(error);
        }
        let has_records = |page| decode(page).ok().filter(|(_, found)| !found.0.is_empty());
        read_elsewhere(client, &query, has_records).await.ok_or(error)
    }

    /// Fails if the topic no longer exists. Queries the leader, because a lagging replica may not
    /// know yet.
    async fn check_topic(&self) -> Result<(), Error> {
        match self.origin {
            Some(origin) => self.topic.check(origin, self.clock.now()).await,
            None => Ok(()),
        }
    }

    fn has_timed_out(&self, last_response: Time) -> bool {
        self.clock.now().saturating_since(last_response) >= self.topic.log().timeout
    }
}

/// Decodes a page. Unless it is empty or the topic has gaps, it must start at the requested offset.
fn records(page: &Page, from: u64) -> Result<FoundRecords, Error> {
    let records = stored(page, from, usize::MAX)?;
    let is_valid = records.first().is_some_and(|(first, _)| first.offset == from || page.gaps);
    if is_valid || page.batches.is_empty() {
        Ok((records, page.next))
    } else {
        Err(Refusal::Damaged.into())
    }
}

fn stopped() -> Error {
    ClientError::Stopped { effect: Effect::None }.into()
}
