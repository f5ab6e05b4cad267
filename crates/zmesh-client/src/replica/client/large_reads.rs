//! Shell: Combines concurrent reads that have a large response into one request.
//!
//! A query counts as large for a short time after it had a large response. Its readers then take
//! turns, and each uses the answer of an earlier one if that was requested after it arrived. Other
//! reads cost one atomic load while no query counts as large.
//!
//! Invariant: a read returns only an answer that was requested after the read began, so combined
//! reads are linearizable.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use uuid::Uuid;
use zmesh_base::Time;
use zmesh_base::memory::SMALL_BYTES_MAX;
use zmesh_mesh::internals::*;
use zmesh_protocol::replica::ack::Applied;
use zmesh_protocol::replica::error::ReplicaError;
use zmesh_protocol::replica::operation::OperationKind;

use super::Client;
use super::request::ReplicaAnswer;
use crate::replica::error::ClientError;

/// How long a query counts as large after a large response.
const LARGE_FOR: Duration = Duration::from_secs(2);
/// Maximum number of queries that count as large.
const QUERIES_MAX: usize = 16;

/// The queries of a client that recently had a large response.
#[derive(Debug, Default)]
pub(super) struct LargeReads {
    has_queries: AtomicBool,
    /// The latest comes first.
    queries: Mutex<VecDeque<LargeQuery>>,
}

#[derive(Debug)]
struct LargeQuery {
    bytes: Box<[u8]>,
    cluster: Option<Uuid>,
    until: Time,
    /// Weak, so that the last answer is dropped with its last reader.
    readers: Weak<Readers>,
}

/// The concurrent readers of one query.
#[derive(Debug, Default)]
struct Readers {
    /// The number of requests that have begun.
    requests: AtomicU64,
    /// The last result and the number of its request. It is locked during a request.
    last: tokio::sync::Mutex<Option<(u64, Result<ReplicaAnswer, ClientError>)>>,
}

impl LargeReads {
    /// The readers of a query, if it counts as large.
    fn readers(&self, now: Time, query: &[u8], cluster: Option<Uuid>) -> Option<Arc<Readers>> {
        let mut queries = self.queries.lock();
        queries.retain(|it| it.until > now);
        self.has_queries.store(!queries.is_empty(), Ordering::Relaxed);
        let known = queries.iter_mut().find(|it| it.cluster == cluster && *it.bytes == *query)?;
        let readers = known.readers.upgrade().unwrap_or_default();
        known.readers = Arc::downgrade(&readers);
        Some(readers)
    }

    fn note(&self, now: Time, query: &[u8], cluster: Option<Uuid>) {
        let mut queries = self.queries.lock();
        let until = now + LARGE_FOR;
        match queries.iter_mut().find(|it| it.cluster == cluster && *it.bytes == *query) {
            Some(known) => known.until = until,
            None => {
                queries.truncate(QUERIES_MAX - 1);
                let bytes = query.into();
                let readers = Weak::new();
                queries.push_front(LargeQuery { bytes, cluster, until, readers });
            }
        }
        self.has_queries.store(true, Ordering::Relaxed);
    }
}

impl Client {
    /// Makes one attempt at an operation with `send`, which receives its timeout, unless the
    /// operation is a large read that a concurrent attempt answers.
    pub(super) async fn combining<F>(
        &self,
        operation: OperationKind,
        bytes: &Bytes,
        cluster: Option<Uuid>,
        mut limit: Duration,
        send: impl FnOnce(Duration) -> F,
    ) -> Result<ReplicaAnswer, ClientError>
    where
        F: Future<Output = Result<ReplicaAnswer, ClientError>>,
    {
        let large = &self.shared.large;
        let is_query = operation == OperationKind::Query;
        let may_be_large = is_query && large.has_queries.load(Ordering::Relaxed);
        let readers = may_be_large.then(|| large.readers(self.clock.now(), bytes, cluster));
        let readers = readers.flatten();
        let mut turn = None;
        if let Some(readers) = &readers {
            let began = self.clock.now();
            let earlier = readers.requests.load(Ordering::SeqCst);
            // The reader that has the turn may no longer be polled, so the wait must end early.
            if let Ok(mut last) =
                Box::pin(tokio::time::timeout(limit / 2, readers.last.lock())).await
            {
                if let Some((_, result)) = last.as_ref().filter(|(number, _)| *number > earlier) {
                    return result.clone();
                }
                *last = None;
                turn = Some((last, readers.requests.fetch_add(1, Ordering::SeqCst) + 1));
            }
            limit = limit.saturating_sub(self.clock.now() - began);
        }
        let mut result = send(limit).await;
        let is_large = result.as_ref().is_ok_and(|it| it.applied.response.len() > SMALL_BYTES_MAX);
        if is_large && (is_query || operation == OperationKind::Wait) {
            if is_query && bytes.len() <= SMALL_BYTES_MAX {
                large.note(self.clock.now(), bytes, cluster);
            }
            result =
                result.and_then(|it| Ok(ReplicaAnswer { applied: self.share(it.applied)?, ..it }));
        }
        if let Some((mut last, number)) = turn {
            *last = Some((number, result.clone()));
        }
        result
    }

    /// Shares the response to a read with the node's other readers of the same bytes.
    pub(super) fn share(&self, applied: Applied) -> Result<Applied, ClientError> {
        match self.node.memory().share(applied.response) {
            Ok(response) => Ok(Applied { response, ..applied }),
            Err(exhausted) => Err(ReplicaError::Memory(exhausted).into()),
        }
    }
}
