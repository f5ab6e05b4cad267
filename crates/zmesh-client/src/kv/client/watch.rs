//! Shell: Watches: every change in a key range, in order, without gaps or duplicates.
//!
//! A watch long-polls a replica for the changes after a position, and each response includes the
//! next position. Replicas therefore hold no watch state: if a replica or the leader fails, the
//! watch resumes from the same position on another replica. This follows etcd, but the client holds
//! the position.
//!
//! A position is valid in one cluster only, so a watch is pinned to its cluster.

use std::collections::VecDeque;
use std::future::poll_fn;
#[cfg(feature = "stream")]
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use zmesh_base::internals;
use zmesh_base::pending::Pending;
use zmesh_commands::kv::table::{GetEvents, GetRowEvents};
use zmesh_commands::kv::{
    Event, EventQuery, Events, KeyRange, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position,
};
use zmesh_protocol::codec::Row;

use super::requests::{Respondent, StoreAnswer, decode, unexpected_answer};
use super::{Kv, Revision, Task};
use crate::kv::error::Error;

/// How long a replica holds a long poll open if nothing changes.
const WAIT: Duration = Duration::from_secs(5);

/// Consecutive failed queries before a watch reports an error.
const LOST_MAX: u32 = 2;

/// A watch builder, created by [`Kv::watch`]. Await it to get a [`Watch`].
///
/// # Errors
///
/// [`Error`]: the store's current revision could not be read. This cannot happen with [`after`](Self::after), which skips that read.
#[derive(Clone, Debug)]
#[must_use = "nothing is watched unless it is awaited"]
pub struct WatchFrom {
    kv: Kv,
    range: KeyRange,
    after: Option<Revision>,
    wants_previous: bool,
}

/// The changes in a key range, in order. With the `stream` feature it is a `Stream`, which ends
/// after a [non-retryable](Error::is_retryable) error.
///
/// # Examples
///
/// ```
/// # async fn example(kv: zmesh::kv::Kv) -> Result<(), zmesh::kv::Error> {
/// use zmesh::kv::KeyRange;
///
/// let page = kv.list(KeyRange::prefix("jobs/")).await?;
/// let mut watch = kv.watch(KeyRange::prefix("jobs/")).after(page.revision).await?;
/// let event = watch.next().await?;
/// println!("{:?} changed at {}", event.key, event.revision);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Watch {
    kv: Kv,
    query: EventQuery,
    buffered: VecDeque<Event>,
    /// The query in flight.
    in_flight: Pending<PollResult>,
    /// The stream has yielded a terminal error.
    #[cfg(feature = "stream")]
    has_ended: bool,
}

#[internals]
impl Kv {
    /// Reads one page of changes from the leader. The page may be empty.
    #[internal]
    pub(crate) async fn changes(&self, query: EventQuery) -> Result<Events, Error> {
        Ok(self.ask(Respondent::Leader, &GetEvents { query }, 0, None).await?.found)
    }

    /// Reads one page of changes from any replica, waiting up to the timeout for a change.
    #[internal]
    pub(crate) async fn next_changes(&self, query: EventQuery) -> Result<Events, Error> {
        let query = GetEvents { query };
        Ok(long_poll(|| self.ask(Respondent::Waiting(None), &query, 0, None)).await?.found)
    }

    /// Like [`next_changes`](Self::next_changes), for the rows that store the keys in the query's
    /// range. The page may also have rows of other keys: those of Redis consumer groups.
    #[internal]
    pub(crate) async fn next_row_changes(&self, query: EventQuery) -> Result<Events, Error> {
        Ok(long_poll(|| self.ask_rows(Respondent::Waiting(None), query.clone())).await?.found)
    }

    /// Like [`next_row_changes`](Self::next_row_changes), from the leader and without waiting.
    #[internal]
    pub(crate) async fn row_changes(&self, query: EventQuery) -> Result<Events, Error> {
        Ok(self.ask_rows(Respondent::Leader, query).await?.found)
    }

    #[internal]
    pub(crate) async fn row_events(&self, query: EventQuery) -> Result<Events, Error> {
        let (node, applied) = self.client.query(GetEvents { query }.request()?).await?;
        Ok(decode::<GetEvents>(node, applied)?.found)
    }

    async fn ask_rows(
        &self,
        respondent: Respondent<'_>,
        query: EventQuery,
    ) -> Result<StoreAnswer<Events>, Error> {
        let (node, applied) = self.send(respondent, GetRowEvents { query }.request()?).await?;
        decode::<GetRowEvents>(node, applied)
    }
}

impl WatchFrom {
    pub(super) fn new(kv: &Kv, range: KeyRange) -> Self {
        Self { kv: kv.clone(), range, after: None, wants_previous: false }
    }

    /// Starts with the first change after this revision [default: the current revision]. Accepts a
    /// [`Revision`], which can be persisted, or a bare number, which refers to the cluster that the
    /// handle last used.
    pub fn after(mut self, revision: impl Into<Revision>) -> Self {
        self.after = Some(revision.into());
        self
    }

    /// Includes the key's [previous entry](Event::previous) in each event.
    pub fn with_previous(mut self) -> Self {
        self.wants_previous = true;
        self
    }

    async fn run(self) -> Result<Watch, Error> {
        let Self { kv, range, after, wants_previous } = self;
        let (kv, after) = match after {
            Some(after) => (kv.of_revision(after), after.number),
            None => {
                let kv = kv.pinned().await?;
                let revision = kv.state().await?.revision;
                (kv, revision)
            }
        };
        let from = Position::after(after);
        let limit = PAGE_LIMIT_MAX;
        let bytes_max = PAGE_BYTES_MAX;
        let query = EventQuery { range, from, limit, bytes_max, wants_previous };
        let timeout = kv.timeout.max(WAIT);
        Ok(Watch {
            kv: kv.with_timeout(timeout),
            query,
            buffered: VecDeque::new(),
            in_flight: Pending::default(),
            #[cfg(feature = "stream")]
            has_ended: false,
        })
    }
}

impl IntoFuture for WatchFrom {
    type Output = Result<Watch, Error>;
    type IntoFuture = Task<Watch>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl Watch {
    /// Waits for the next change, tolerating replica and leader failures.
    ///
    /// # Errors
    ///
    /// - [`Failure::Compacted`](super::super::Failure::Compacted): changes were compacted before
    ///   this watch saw them. The watch cannot continue: read the keys again and start a new watch
    ///   from that revision.
    /// - [`ClientError::OtherCluster`](crate::replica::ClientError::OtherCluster): the cluster was
    ///   replaced, so changes may be missing. Recover in the same way.
    /// - [`ClientError::Stopped`](crate::replica::ClientError::Stopped): the node has stopped.
    /// - Any other [`Error::Client`]: two consecutive queries found no replica in contact with a
    ///   leader within the handle's timeout (at least 5 s). The next call resumes at the same
    ///   position.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no change: the next call returns it.
    pub async fn next(&mut self) -> Result<Event, Error> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Result<Event, Error>> {
        loop {
            if let Some(event) = self.buffered.pop_front() {
                return Poll::Ready(Ok(event));
            }
            ready!(self.poll_fetch(cx))?;
        }
    }

    /// Waits for at least one change, then returns all that are buffered.
    ///
    /// # Errors
    ///
    /// As [`next`](Self::next).
    ///
    /// # Cancel safety
    ///
    /// As [`next`](Self::next).
    pub async fn next_batch(&mut self) -> Result<Vec<Event>, Error> {
        while self.buffered.is_empty() {
            poll_fn(|cx| self.poll_fetch(cx)).await?;
        }
        Ok(self.buffered.drain(..).collect())
    }

    /// The revision up to which every change has been returned or [buffered](Self::next_batch).
    /// Once the buffer is drained, a new watch after this revision resumes where this one stopped.
    pub fn seen(&self) -> u64 {
        self.query.from.revision.saturating_sub(1)
    }

    /// Like [`seen`](Self::seen), but in a form that can be persisted.
    pub fn revision(&self) -> Revision {
        Revision { cluster: self.kv.client.cluster(), number: self.seen() }
    }

    fn poll_fetch(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let kv = &self.kv;
        let query = &self.query;
        let (kv, answer) = ready!(self.in_flight.poll(cx, || fetch(kv.clone(), query.clone())));
        // Keep the pinned handle even if the query failed.
        self.kv = kv;
        let StoreAnswer { node, found, .. } = answer?;
        let is_old = |event: &Event| event.revision < self.query.from.revision;
        if found.next < self.query.from || found.events.iter().any(is_old) {
            return Poll::Ready(Err(unexpected_answer(node)));
        }
        self.query.from = found.next;
        self.buffered.extend(found.events);
        Poll::Ready(Ok(()))
    }
}

/// The result of one long poll: the handle, which is pinned once its cluster is known, and the
/// replica's response.
type PollResult = (Kv, Result<StoreAnswer<Events>, Error>);

async fn fetch(mut kv: Kv, query: EventQuery) -> PollResult {
    if !kv.client.is_pinned() {
        match kv.pinned().await {
            Ok(pinned) => kv = pinned,
            Err(error) => return (kv, Err(error)),
        }
    }
    let query = GetEvents { query };
    let answer = long_poll(|| kv.ask(Respondent::Waiting(None), &query, 0, None)).await;
    (kv, answer)
}

/// Long-polls for changes. One failure is tolerated, because it may have happened too shortly
/// before the deadline for the client to try another replica.
async fn long_poll<F>(poll: impl Fn() -> F) -> Result<StoreAnswer<Events>, Error>
where
    F: Future<Output = Result<StoreAnswer<Events>, Error>>,
{
    let mut lost = 0;
    loop {
        match poll().await {
            Err(Error::Client(error)) if error.is_retryable() && lost + 1 < LOST_MAX => lost += 1,
            answer => return answer,
        }
    }
}

#[cfg(feature = "stream")]
impl futures_core::Stream for Watch {
    type Item = Result<Event, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let next = ready!(self.poll_event(cx));
        self.has_ended = next.as_ref().is_err_and(|error| !error.is_retryable());
        Poll::Ready(Some(next))
    }
}
