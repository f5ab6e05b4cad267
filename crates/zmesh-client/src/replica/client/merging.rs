//! Shell: [Merges](merged) the first attempts of concurrent operations into one request.
//!
//! An operation that is alone is sent at once. One that finds others in flight joins a request that
//! is sent as soon as the tasks that are ready have run. Nothing waits for an earlier request.
//!
//! Only the attempt is shared. Each operation keeps its id, its deadline and its retries.

use std::future::poll_fn;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use uuid::Uuid;
use zmesh_base::Effect;
use zmesh_base::error::ErrorCode;
use zmesh_mesh::internals::*;
use zmesh_protocol::replica::ack::Applied;
use zmesh_protocol::replica::merged::{self, MergedWriter};
use zmesh_protocol::replica::operation::OperationKind;
use zmesh_protocol::replica::submission;

use super::Client;
use super::request::ReplicaAnswer;
use crate::replica::caller::may_caller_leave;
use crate::replica::error::{ClientError, ClientErrorExt};

/// The size of an operation or its answer beyond which merging saves little.
const PART_BYTES_MAX: usize = merged::BYTES_MAX / 8;
/// The same for the answer to a command: replicas end an entry at a larger one.
const OUTCOME_BYTES_MAX: usize = 1_024;
/// Each answer lowers the expected size by this part.
const DECAY: usize = 16;

/// Which commands and queries a service runs as parts of a merged request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mergeable {
    pub(crate) command: fn(&[u8]) -> bool,
    pub(crate) query: fn(&[u8]) -> bool,
}

/// The mergeable commands, or queries, of a client.
#[derive(Debug, Default)]
pub(super) struct Merger {
    in_flight: AtomicUsize,
    /// About the size of the largest recent answer.
    answer_bytes: AtomicUsize,
    /// Their task owns them, so that the operations fail if the task is dropped.
    unsent: Mutex<Weak<UnsentRequests>>,
}

/// The requests that leave next, of which others can join the last. Empty once they have left.
type UnsentRequests = Mutex<Vec<MergedRequest>>;

/// The result of an attempt, or `None` if the operation must be sent alone.
type PartResult = Option<Result<ReplicaAnswer, ClientError>>;

#[derive(Debug)]
struct MergedRequest {
    /// The timeout and the cluster that its operations have in common.
    terms: (Duration, Option<Uuid>),
    /// The shortest time that any of the attempts may take.
    limit: Duration,
    /// The size of the parts or of their expected answers, whichever is larger.
    bytes: usize,
    parts: Vec<(Bytes, oneshot::Sender<PartResult>)>,
}

/// The first attempt at an operation that can be merged. It counts as in flight until it is dropped.
pub(super) struct MergeableAttempt<'a> {
    client: &'a Client,
    merger: &'a Merger,
    operation: OperationKind,
    is_alone: bool,
}

impl Client {
    pub(super) fn mergeable(
        &self,
        operation: OperationKind,
        bytes: &[u8],
    ) -> Option<MergeableAttempt<'_>> {
        let Mergeable { command: is_command, query: is_query } = self.mergeable?;
        let merger = if operation == OperationKind::Command {
            let (id, _, command) = submission::numbered(bytes)?;
            (!submission::is_name(id) && is_command(command)).then_some(&self.shared.commands)?
        } else {
            (operation == OperationKind::Query && is_query(bytes))
                .then_some(&self.shared.queries)?
        };
        let is_alone = merger.in_flight.fetch_add(1, Relaxed) == 0;
        Some(MergeableAttempt { client: self, merger, operation, is_alone })
    }

    /// Sends requests once no other task is ready to join them.
    ///
    /// One task sends all, so that they leave in order. If later commands filled the session, the
    /// earlier ones would be admitted one at a time.
    async fn send_in_order(self, operation: OperationKind, unsent: Arc<UnsentRequests>) {
        tokio::task::yield_now().await;
        let requests = std::mem::take(&mut *unsent.lock()).into_iter();
        let mut open = Vec::from_iter(requests.map(|it| Box::pin(self.send_merged(operation, it))));
        poll_fn(|context| {
            open.retain_mut(|request| request.as_mut().poll(context).is_pending());
            if open.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Sends a request, and answers each part.
    async fn send_merged(&self, operation: OperationKind, request: MergedRequest) {
        let MergedRequest { terms: (_, cluster), limit, parts, .. } = request;
        let result = if parts.len() > 1 {
            let bytes: usize = parts.iter().map(|(part, _)| merged::PART_BYTES + part.len()).sum();
            let mut request = MergedWriter::with_capacity(1 + bytes);
            parts.iter().for_each(|(part, _)| request.push(part));
            Some(self.attempt(operation, request.finish(), limit, cluster).await)
        } else {
            None
        };
        let mut results = results_of(result.as_ref());
        for (_, caller) in parts {
            // The caller may have stopped waiting.
            drop(caller.send(results()));
        }
    }
}

impl MergeableAttempt<'_> {
    /// Joins a merged request, unless the operation is better sent alone.
    pub(super) fn join(
        &self,
        part: &Bytes,
        cluster: Option<Uuid>,
        limit: Duration,
    ) -> Option<impl Future<Output = PartResult> + use<>> {
        let Self { client, merger, operation, is_alone } = *self;
        let is_command = operation == OperationKind::Command;
        let answer_bytes = merger.answer_bytes.load(Relaxed);
        // Another task would not see that the caller has left.
        if is_alone
            || part.len() > PART_BYTES_MAX
            || answer_bytes > if is_command { OUTCOME_BYTES_MAX } else { PART_BYTES_MAX }
            || may_caller_leave()
        {
            return None;
        }
        let terms = (client.timeout, cluster);
        let (caller, result) = oneshot::channel();
        let bytes = merged::PART_BYTES + part.len().max(answer_bytes);
        let part = (part.clone(), caller);
        let mut slot = merger.unsent.lock();
        let unsent = slot.upgrade();
        let requests = unsent.as_ref().map(|it| it.lock()).filter(|it| !it.is_empty());
        let new = |part| MergedRequest { terms, limit, bytes, parts: vec![part] };
        match requests {
            Some(mut requests) => match requests.last_mut().filter(|it| it.takes(terms, bytes)) {
                Some(last) => {
                    last.limit = last.limit.min(limit);
                    last.bytes += bytes;
                    last.parts.push(part);
                }
                None => requests.push(new(part)),
            },
            None => {
                let unsent = Arc::new(Mutex::new(vec![new(part)]));
                *slot = Arc::downgrade(&unsent);
                client.node.spawn_task(client.clone().send_in_order(operation, unsent));
            }
        }
        let effect = if is_command { Effect::Unknown } else { Effect::None };
        Some(async move { result.await.unwrap_or(Some(Err(ClientError::Stopped { effect }))) })
    }

    /// Notes the size of the answer, however it was obtained.
    pub(super) fn end(self, result: &Result<ReplicaAnswer, ClientError>) {
        let bytes = result.as_ref().map_or(0, |it| it.applied.response.len());
        let expected = self.merger.answer_bytes.load(Relaxed);
        self.merger.answer_bytes.store(bytes.max(expected - expected.div_ceil(DECAY)), Relaxed);
    }
}

impl Drop for MergeableAttempt<'_> {
    fn drop(&mut self) {
        self.merger.in_flight.fetch_sub(1, Relaxed);
    }
}

impl MergedRequest {
    fn takes(&self, terms: (Duration, Option<Uuid>), bytes: usize) -> bool {
        self.terms == terms
            && self.parts.len() < merged::PARTS_MAX
            && self.bytes + bytes < merged::BYTES_MAX
    }
}

/// Returns the result for one part after another, given that of their request if it was sent.
fn results_of(result: Option<&Result<ReplicaAnswer, ClientError>>) -> impl FnMut() -> PartResult {
    let answer = result.and_then(|it| it.as_ref().ok());
    let mut parts = answer.and_then(|it| merged::parts(&it.applied.response)).into_iter().flatten();
    move || match result? {
        Ok(ReplicaAnswer { node, cluster, applied }) => {
            let part = parts.next().filter(|part| !part.is_empty())?;
            if part == merged::WITHHELD {
                let message = "it was applied, but its response did not arrive".to_owned();
                return Some(Err(ClientError::answered(ErrorCode::QuorumFailed, message)));
            }
            let applied = Applied { response: applied.response.slice_ref(part), ..*applied };
            Some(Ok(ReplicaAnswer { node: node.clone(), cluster: *cluster, applied }))
        }
        // A final refusal, as on a full disk, may not apply to each part.
        Err(error) if error.effect() == Effect::None && !error.is_retryable() => None,
        Err(error) => Some(Err(error.clone())),
    }
}
