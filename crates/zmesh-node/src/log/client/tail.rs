//! Shell: Follows a topic.
//!
//! The reader has one page, and the next one is fetched meanwhile; no more is fetched until the reader takes
//! it. Invariant: records are given in the order of their offsets, each once, and only those that
//! [`Tail::skipped`] counts are left out.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::task::JoinHandle;

use super::lag::{OnLag, Position};
use super::reach::{origin, page, stored};
use super::topic::{ReadLimits, Stored, Topic};
use crate::error::ErrorCode;
use crate::log::bookmark::{Bookmark, Origin};
use crate::log::command::answer::Page;
use crate::log::command::refusal::Refusal;
use crate::log::consumers::Start;
use crate::log::error::Error;
use crate::protocol::headers::Headers;
use crate::replica::ClientError;
use crate::time::{Clock, Time};

/// Wait before another replica is asked when one failed.
const PAUSE: Duration = Duration::from_millis(50);

/// Returns the records of a topic one after the other, and waits for those that are not there yet.
///
/// Only records on the disks of a quorum are returned, in order, each once and without gaps. A tail reads
/// from a replica of its own node, if there is one, else from any other. When that is lost, or has had
/// nothing new for a while, it continues at another.
///
/// At the end of the topic, or while there is no topic, it waits without limit; only the wait for each answer
/// of a replica has the timeout of the [`Log`](super::Log).
///
/// # Examples
///
/// ```
/// # async fn example(topic: zmesh::log::Topic) -> Result<(), zmesh::log::Error> {
/// use zmesh::log::{Lag, OnLag, Start};
///
/// // Rather fail than work on what is a thousand records old.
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
    /// The offset to return next, once it is known where to begin.
    position: Option<u64>,
    /// The end of the topic when the last page was read.
    end: u64,
    skipped: u64,
    page: VecDeque<(Stored, Headers)>,
    /// Those of the record that was returned last.
    headers: Headers,
    /// The next page, while it is being fetched.
    ahead: Option<JoinHandle<Fetched>>,
    source: Source,
    start: Start,
    /// The stream has returned its last error.
    #[cfg(feature = "stream")]
    has_ended: bool,
}

/// Where the records come from.
#[derive(Clone, Debug)]
struct Source {
    topic: Topic,
    /// The topic that is read, once it is known.
    origin: Option<Origin>,
    /// Changes whenever another replica is to be asked.
    turn: usize,
    clock: Clock,
}

/// Where a page is to begin.
#[derive(Clone, Copy, Debug)]
enum Begin {
    Offset(u64),
    Start(Start),
    /// The first record with at least this time and at least this offset.
    Time {
        time: u64,
        least: u64,
    },
}

/// Records with their headers, and the end of the topic.
type Found = (Vec<(Stored, Headers)>, u64);

/// A page that was fetched.
#[derive(Debug)]
struct Fetched {
    source: Source,
    /// Where it begins, if that could be found out; this stays valid after a later error.
    begin: Option<u64>,
    /// Its records, at least one, and the end of the topic. Records at its beginning may be missing if they
    /// are not kept any more.
    result: Result<Found, Error>,
}

impl Topic {
    /// Follows the topic: returns the records that are there, and then those that are appended.
    pub fn tail(&self, from: Start) -> Tail {
        Tail::new(self.clone(), from)
    }

    /// As [`tail`](Self::tail), from a bookmark on. It ends with
    /// [`Refusal::TopicRemade`](crate::log::Refusal) or [`ClientError::OtherCluster`] if the topic is not the
    /// one of the bookmark.
    pub fn tail_at(&self, place: &Bookmark) -> Tail {
        let topic = self.told_of(place.origin);
        Tail::new(topic, Start::Offset(place.offset))
    }
}

impl Tail {
    pub(super) fn new(topic: Topic, start: Start) -> Self {
        let turn = if topic.log().local.is_empty() { fastrand::usize(..1 << 16) } else { 0 };
        let clock = topic.clock();
        Self {
            on_lag: OnLag::Block,
            limits: ReadLimits::default(),
            position: None,
            end: 0,
            skipped: 0,
            page: VecDeque::new(),
            headers: Headers::new(),
            ahead: None,
            source: Source { topic, origin: None, turn, clock },
            start,
            #[cfg(feature = "stream")]
            has_ended: false,
        }
    }

    /// What happens when the reader falls behind [default: [`OnLag::Block`]]. The number of records behind is
    /// known for each page, so it is noticed one page late at most.
    pub fn on_lag(mut self, on_lag: OnLag) -> Self {
        self.on_lag = on_lag;
        self
    }

    /// How much is fetched at once. At most two such pages are in memory.
    pub fn with_limits(mut self, limits: ReadLimits) -> Self {
        self.limits = limits;
        self
    }

    /// [`with_limits`](Self::with_limits), under its former name.
    #[doc(hidden)]
    pub fn limits(self, limits: ReadLimits) -> Self {
        self.with_limits(limits)
    }

    /// The offset that is returned next; none as long as it is not known where to begin.
    pub fn position(&self) -> Option<u64> {
        self.position
    }

    /// The position of the next record, for programs that store their position themselves; none as long as
    /// the topic has not been seen.
    pub fn bookmark(&self) -> Option<Bookmark> {
        let (origin, offset) = (self.source.origin?, self.position?);
        Some(Bookmark { origin, offset })
    }

    /// The headers of the record that was returned last.
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// The number of records that were skipped: by [`OnLag::DropOldest`], or, with it, because they were not
    /// kept any more.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// The next record. Waits until there is one.
    ///
    /// # Errors
    ///
    /// [`Error`]; the tail keeps its position, and continues there when it is called again.
    ///
    /// - [`Error::TooSlow`]: the reader is further behind than [`OnLag::Fail`] allows.
    /// - [`Error::Refused`] with [`Refusal::OffsetTooOld`]: the next record is not kept any more. With
    ///   [`OnLag::DropOldest`] the tail continues at the oldest that is kept instead.
    /// - [`Error::Refused`] with [`Refusal::TopicUnknown`]: the topic was deleted; with
    ///   [`Refusal::TopicRemade`], there is another one of its name, whose records are not returned.
    /// - [`Error::Client`] with [`ClientError::OtherCluster`]: there is another cluster now, whose records
    ///   are not returned.
    /// - [`Error::Client`]: no replica has answered within the timeout.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Result<Stored, Error> {
        poll_fn(|cx| self.poll_record(cx)).await
    }

    fn poll_record(&mut self, cx: &mut Context<'_>) -> Poll<Result<Stored, Error>> {
        loop {
            if let Some(next) = self.take()? {
                return Poll::Ready(Ok(next));
            }
            ready!(self.poll_fill(cx))?;
        }
    }

    /// The next record of the page, unless the reader is too far behind.
    fn take(&mut self) -> Result<Option<Stored>, Error> {
        let Some((first, _)) = self.page.front() else { return Ok(None) };
        let now = self.source.topic.unix_ms();
        let at = Position { next: first.offset, end: self.end, timestamp: first.timestamp };
        match self.on_lag {
            OnLag::Fail(lag) if lag.is_exceeded(at, now) => {
                return Err(Error::TooSlow { records: at.records(), age: at.age(now) });
            }
            OnLag::DropOldest(lag) if lag.is_exceeded(at, now) => {
                let (offset, time) = (lag.near_enough(self.end), lag.young_enough(now));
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
        // What is being fetched may have to be skipped as well.
        self.stop();
        self.fetch(Begin::Time { time, least: next });
    }

    /// Waits for the page that is being fetched, and starts to fetch the next one.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if self.ahead.is_none() {
            self.fetch(self.position.map_or(Begin::Start(self.start), Begin::Offset));
        }
        let Some(ahead) = &mut self.ahead else { return Poll::Ready(Err(ended())) };
        let fetched = ready!(Pin::new(ahead).poll(cx));
        self.ahead = None;
        let Ok(Fetched { source, begin, result }) = fetched else {
            return Poll::Ready(Err(ended()));
        };
        self.source = source;
        self.position = self.position.or(begin);
        let (records, end) = result?;
        (self.end, self.page) = (end, records.into());
        if let Some((last, _)) = self.page.back() {
            self.fetch(Begin::Offset(last.offset + 1));
        }
        Poll::Ready(Ok(()))
    }

    fn fetch(&mut self, from: Begin) {
        let skips = matches!(self.on_lag, OnLag::DropOldest(_));
        self.ahead = Some(tokio::spawn(self.source.clone().fetch(from, self.limits, skips)));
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

impl Source {
    /// Asks one replica after the other until there is a record, or an error is final.
    async fn fetch(mut self, from: Begin, limits: ReadLimits, skips: bool) -> Fetched {
        let (begin, result) = match self.resolve(from).await {
            Ok(begin) => (Some(begin), self.fetch_from(begin, limits, skips).await),
            Err(error) => (None, Err(error)),
        };
        Fetched { source: self, begin, result }
    }

    /// The offset at which to begin.
    async fn resolve(&mut self, from: Begin) -> Result<u64, Error> {
        let start = match from {
            Begin::Offset(offset) | Begin::Time { time: 0, least: offset } => return Ok(offset),
            Begin::Time { time, least } => {
                let found = self.topic.find(self.origin, time, self.clock.now()).await?;
                return Ok(found.max(least));
            }
            Begin::Start(start) => start,
        };
        if let Start::Offset(offset) = start
            && let Some(origin) = self.topic.told().of(offset)
        {
            self.origin = Some(origin);
            return Ok(offset);
        }
        // The topic is looked up even if the offset is known: it may be created again during the wait.
        let begin = match self.topic.look(self.clock.now()).await {
            Ok((origin, view)) => {
                self.found(origin);
                (view.first, view.next)
            }
            // The tail begins when the topic is created.
            Err(Error::Refused(Refusal::TopicUnknown)) => (0, 0),
            Err(error) => return Err(error),
        };
        Ok(match start {
            Start::End => begin.1,
            Start::First => begin.0,
            Start::Offset(offset) => offset,
        })
    }

    /// Remembers the topic for all further reads, and for offsets that the program gets.
    fn found(&mut self, origin: Origin) {
        if self.origin != Some(origin) {
            self.origin = Some(origin);
            self.topic.told().set(origin);
        }
    }

    async fn fetch_from(
        &mut self,
        mut from: u64,
        limits: ReadLimits,
        skips: bool,
    ) -> Result<Found, Error> {
        let timeout = self.topic.log().timeout;
        let mut heard = self.clock.now();
        loop {
            let error = match self.ask(from, limits).await {
                Ok((origin, page)) if page.batches.is_empty() => {
                    self.found(origin);
                    // Another replica may be better connected.
                    (heard, self.turn) = (self.clock.now(), self.turn.wrapping_add(1));
                    continue;
                }
                Ok((origin, page)) => match self.check(from, origin, &page) {
                    Ok(fetched) => return Ok(fetched),
                    Err(error) => error,
                },
                Err(Error::Refused(Refusal::OffsetTooOld { first })) if skips => {
                    from = first;
                    continue;
                }
                Err(Error::Refused(Refusal::TopicUnknown)) => {
                    self.check_topic().await?;
                    (heard, self.turn) = (self.clock.now(), self.turn.wrapping_add(1));
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
                Err(error) => error,
            };
            // A replica that is gone or damaged may not be the only one.
            let is_of_replica = error.is_retryable()
                || matches!(error.code(), ErrorCode::NoReplica | ErrorCode::Corrupt);
            if !is_of_replica || self.is_late(heard, timeout) {
                return Err(error);
            }
            self.turn = self.turn.wrapping_add(1);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Asks the replica whose turn it is for records, and waits there until there are some.
    async fn ask(&self, from: u64, limits: ReadLimits) -> Result<(Origin, Page), Error> {
        let client = self.topic.client_of(self.origin, self.clock.now()).await?;
        let query = self.topic.read_query(&client, self.origin, from, limits);
        let replicas = client.replicas();
        let turn = if client.is_local() { self.turn / 2 } else { self.turn };
        let answer = match replicas.get(turn % replicas.len().max(1)) {
            Some(replica) if !client.is_local() || !self.turn.is_multiple_of(2) => {
                client.wait_on(replica, query).await?
            }
            // Without a replica, the client finds out why there is none: there may be another cluster.
            Some(_) | None => client.wait(query).await?,
        };
        let page = page(answer)?;
        Ok((origin(&client, page.id), page))
    }

    /// The records of a page. They have to begin at the requested offset, or behind a gap.
    fn check(&mut self, from: u64, origin: Origin, page: &Page) -> Result<Found, Error> {
        let records = stored(page, from)?;
        if records.first().is_none_or(|(first, _)| first.offset != from && !page.gaps) {
            return Err(Refusal::Damaged.into());
        }
        self.found(origin);
        if !self.topic.log().local.is_empty() {
            // Back to the replica of this node.
            self.turn = self.turn.next_multiple_of(2);
        }
        Ok((records, page.next))
    }

    /// Fails if the topic is not there any more. A replica that lags may not know that yet; the leader does.
    async fn check_topic(&self) -> Result<(), Error> {
        match self.origin {
            Some(origin) => self.topic.check(origin, self.clock.now()).await,
            None => Ok(()),
        }
    }

    fn is_late(&self, heard: Time, timeout: Duration) -> bool {
        self.clock.now().saturating_since(heard) >= timeout
    }
}

fn ended() -> Error {
    ClientError::Refused { code: ErrorCode::ShuttingDown, message: "the runtime ends".to_owned() }
        .into()
}
