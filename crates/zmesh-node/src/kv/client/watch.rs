//! Shell: Watches: every change of some keys, in order, without gaps or repetitions.
//!
//! A watch asks a replica for the changes after a position. The replica answers as soon as there are any,
//! with the next position. So no replica keeps state for a watch: if one is lost, or the leader, the watch
//! asks another replica from the same position. The idea is etcd's, with the position on the client's side.
//!
//! A position is valid in one cluster only, so a watch stays with its cluster.

use std::collections::VecDeque;
use std::future::poll_fn;
#[cfg(feature = "stream")]
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use super::{Kv, Revision, Task, odd};
use crate::id::NodeId;
use crate::kv::command::{
    Event, EventQuery, KeyRange, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position, Query, Response,
};
use crate::kv::error::Error;
use crate::pending::Pending;
use crate::replica::Applied;

/// How long a replica holds a query for changes when there are none. After this time a watch leaves a replica
/// that is cut off from the others.
const WAIT: Duration = Duration::from_secs(5);

/// Queries that are lost in a row before a watch reports an error.
const LOST_MAX: u32 = 2;

/// Where a watch begins, made by [`Kv::watch`]. Await it to get a [`Watch`].
///
/// # Errors
///
/// [`Error`]: the present revision of the store could not be found out. [`after`](Self::after) needs none.
#[derive(Clone, Debug)]
#[must_use = "nothing is watched unless it is awaited"]
pub struct WatchFrom {
    kv: Kv,
    range: KeyRange,
    after: Option<Revision>,
    wants_previous: bool,
}

/// Changes of some keys, one after the other. With the feature `stream` it is a `Stream`, which ends after an
/// error that is [not retryable](Error::is_retryable).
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
    asking: Pending<Asked>,
    /// The stream has returned its last error.
    #[cfg(feature = "stream")]
    has_ended: bool,
}

impl Kv {
    /// One page of changes, which may be empty.
    #[doc(hidden)]
    pub async fn changes(&self, query: EventQuery) -> Result<crate::kv::Events, Error> {
        let (node, response) = self.ask(&Query::Events(query)).await?;
        if let Response::Events(found) = response { Ok(found) } else { Err(odd(node)) }
    }

    /// The same from any replica, which waits for a change until the timeout.
    #[doc(hidden)]
    pub async fn next_changes(&self, query: EventQuery) -> Result<crate::kv::Events, Error> {
        let (node, applied) = answer(self, query).await?;
        let response = Response::decode(&applied.response).map_err(|_| odd(node.clone()))?;
        if let Response::Events(found) = response.accepted()? { Ok(found) } else { Err(odd(node)) }
    }
}

impl WatchFrom {
    pub(super) fn new(kv: &Kv, range: KeyRange) -> Self {
        Self { kv: kv.clone(), range, after: None, wants_previous: false }
    }

    /// Starts with the first change after this revision [default: after the present one]. It is a number,
    /// taken for one of the cluster that the handle used last, or a [`Revision`], which a program can store.
    pub fn after(mut self, revision: impl Into<Revision>) -> Self {
        self.after = Some(revision.into());
        self
    }

    /// Also returns [what the key had before](Event::previous) each change.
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
        let (limit, bytes_max) = (PAGE_LIMIT_MAX, PAGE_BYTES_MAX);
        let query = EventQuery { range, from, limit, bytes_max, wants_previous };
        let timeout = kv.timeout.max(WAIT);
        Ok(Watch {
            kv: kv.with_timeout(timeout),
            query,
            buffered: VecDeque::new(),
            asking: Pending::default(),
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
    /// The next change. Waits until there is one, even if replicas or leaders are lost meanwhile.
    ///
    /// # Errors
    ///
    /// - [`Failure::Compacted`](super::super::Failure::Compacted): the history has dropped changes that this
    ///   watch has not seen. The watch is over: read the keys again, and watch from there.
    /// - [`ClientError::OtherCluster`](crate::replica::ClientError::OtherCluster): there is another cluster
    ///   now, so changes may be missing. The watch is over, likewise.
    /// - [`Error::Client`] otherwise: no replica answered, twice within the timeout of the handle or 5 s. The
    ///   next call continues where the watch was.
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
            ready!(self.poll_ask(cx))?;
        }
    }

    /// Returns the changes that are already there, at least one, and waits only for the first.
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
            poll_fn(|cx| self.poll_ask(cx)).await?;
        }
        Ok(self.buffered.drain(..).collect())
    }

    /// The revision up to which every change has been returned, or is [buffered](Self::next_batch). Once the
    /// buffered changes are taken, a new watch after this revision continues this one.
    pub fn seen(&self) -> u64 {
        self.query.from.revision.saturating_sub(1)
    }

    /// As [`seen`](Self::seen), in a form that a program can store.
    pub fn revision(&self) -> Revision {
        Revision { cluster: self.kv.client.cluster(), number: self.seen() }
    }

    fn poll_ask(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let (kv, query) = (&self.kv, &self.query);
        let (kv, answer) = ready!(self.asking.poll(cx, || ask(kv.clone(), query.clone())));
        // Also without an answer it stays with the cluster that it has found.
        self.kv = kv;
        let (node, applied) = answer?;
        let response = Response::decode(&applied.response).map_err(|_| odd(node.clone()))?;
        let Response::Events(found) = response.accepted()? else {
            return Poll::Ready(Err(odd(node)));
        };
        let is_old = |event: &Event| event.revision < self.query.from.revision;
        if found.next < self.query.from || found.events.iter().any(is_old) {
            return Poll::Ready(Err(odd(node)));
        }
        self.query.from = found.next;
        self.buffered.extend(found.events);
        Poll::Ready(Ok(()))
    }
}

/// The handle, which stays with one cluster as soon as it has found one, and what a replica says.
type Asked = (Kv, Result<(NodeId, Applied), Error>);

async fn ask(mut kv: Kv, query: EventQuery) -> Asked {
    if !kv.client.is_pinned() {
        match kv.pinned().await {
            Ok(pinned) => kv = pinned,
            Err(error) => return (kv, Err(error)),
        }
    }
    let answer = answer(&kv, query).await;
    (kv, answer)
}

/// Asks one replica after another: one that is silent is given up.
async fn answer(kv: &Kv, query: EventQuery) -> Result<(NodeId, Applied), Error> {
    let query = Query::Events(query).encode()?;
    let mut lost = 0;
    loop {
        match kv.client.wait(query.clone()).await {
            Err(error) if error.is_retryable() && lost + 1 < LOST_MAX => lost += 1,
            answer => return Ok(answer?),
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
