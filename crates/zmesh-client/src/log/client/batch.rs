//! Shell: Coalesces concurrent appends into batches.
//!
//! While one batch is in flight, further appends queue up and form the next batch. A single append
//! is sent immediately, and concurrent appends share one Raft entry, one disk sync and one round
//! trip. Nothing is delayed to fill a batch. A batch is retried until all of its callers have left.
//!
//! Invariant: a handle has at most one batch in flight, so records keep their append order, even
//! across retries.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use zmesh_base::Effect;
use zmesh_commands::internals::*;
use zmesh_commands::log::{Refusal, WithHeaders};
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::PendingWrite;

use super::Appended;
use crate::log::error::Error;
use crate::replica::{ClientError, Departure, until_caller_leaves};

/// Maximum records per batch.
const RECORDS_MAX: usize = 1_024;
/// Maximum bytes per batch, unless a single append is larger.
const BYTES_MAX: usize = 1024 * 1024;
/// Queue capacity in KiB. Further appends wait for capacity.
const WAITING_KIB_MAX: usize = 16 * 1024;

/// The destination of a batch.
pub(super) trait BatchAppender: Clone + Send + Sync + 'static {
    /// Appends the records atomically, at consecutive offsets.
    fn append_together(
        &self,
        records: &[&WithHeaders],
    ) -> impl Future<Output = Result<Appended, Error>> + Send;
}

/// The append queue of one topic handle.
#[derive(Debug)]
pub(super) struct Batcher {
    state: Mutex<BatcherState>,
    capacity: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct BatcherState {
    waiting: VecDeque<QueuedAppend>,
    /// Whether a task is draining the queue.
    is_sending: bool,
}

/// A queued append, whose records must stay together.
#[derive(Debug)]
struct QueuedAppend {
    records: Vec<WithHeaders>,
    bytes: usize,
    reply: oneshot::Sender<Result<Appended, Error>>,
    /// `None` if the caller cannot leave.
    departure: Option<Departure>,
    /// Released when the append completes.
    _permit: OwnedSemaphorePermit,
    _pending: PendingWrite,
}

impl Batcher {
    pub(super) fn new() -> Self {
        Self { state: Mutex::default(), capacity: Arc::new(Semaphore::new(WAITING_KIB_MAX)) }
    }

    /// Waits up to `timeout` for `bytes` of queue capacity.
    pub(super) async fn reserve(
        &self,
        bytes: usize,
        timeout: Duration,
    ) -> Option<OwnedSemaphorePermit> {
        let kib = (bytes / 1024 + 1).min(WAITING_KIB_MAX);
        let kib = u32::try_from(kib).expect("capped above");
        if let Ok(permit) = Arc::clone(&self.capacity).try_acquire_many_owned(kib) {
            return Some(permit);
        }
        // Boxed, because it would be most of the future of every append.
        let permit = Arc::clone(&self.capacity).acquire_many_owned(kib);
        Box::pin(tokio::time::timeout(timeout, permit)).await.ok()?.ok()
    }

    /// Queues the records and spawns the sending task on `node` unless it is running. The channel
    /// closes if the node stops while the records are in flight.
    pub(super) fn put(
        self: &Arc<Self>,
        node: &Mesh,
        topic: &impl BatchAppender,
        records: Vec<WithHeaders>,
        departure: Option<Departure>,
        _permit: OwnedSemaphorePermit,
        _pending: PendingWrite,
    ) -> oneshot::Receiver<Result<Appended, Error>> {
        let (reply, answer) = oneshot::channel();
        let bytes = records.iter().map(WithHeaders::encoded_bytes).sum();
        let mut state = self.state.lock();
        state.waiting.push_back(QueuedAppend {
            records,
            bytes,
            reply,
            departure,
            _permit,
            _pending,
        });
        if !std::mem::replace(&mut state.is_sending, true) {
            // A runtime that has ended drops the task immediately, which takes the lock.
            drop(state);
            let sending = Sending { batcher: Arc::clone(self), is_done: false };
            node.spawn_task(sending.run(topic.clone()));
        }
        answer
    }

    /// Takes the next batch. Returns `None` if the queue is empty, which ends the task.
    fn take(&self) -> Option<Vec<QueuedAppend>> {
        let mut state = self.state.lock();
        let mut batch = Vec::new();
        let mut records = 0;
        let mut bytes = 0;
        while let Some(next) = state.waiting.front() {
            records += next.records.len();
            bytes += next.bytes;
            if !batch.is_empty() && (records > RECORDS_MAX || bytes > BYTES_MAX) {
                break;
            }
            batch.extend(state.waiting.pop_front());
        }
        state.is_sending = !batch.is_empty();
        (!batch.is_empty()).then_some(batch)
    }
}

/// The task that sends a queue's batches. If it is dropped, the queued appends fail.
struct Sending {
    batcher: Arc<Batcher>,
    is_done: bool,
}

impl Sending {
    /// Sends batches sequentially until the queue is empty.
    async fn run(mut self, topic: impl BatchAppender) {
        while let Some(mut batch) = self.batcher.take() {
            let departures = batch.iter_mut().map(|waiting| waiting.departure.take()).collect();
            until_caller_leaves(all_left(departures), pin!(send(&topic, batch))).await;
        }
        self.is_done = true;
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        if !self.is_done {
            let BatcherState { waiting, .. } = std::mem::take(&mut *self.batcher.state.lock());
            reply_all(waiting.into(), &Err(ClientError::Stopped { effect: Effect::None }.into()));
        }
    }
}

impl QueuedAppend {
    /// Whether the refusal can only have been caused by other records in the batch.
    fn is_blameless(&self, refusal: Refusal) -> bool {
        if let Refusal::TooLarge { limit } = refusal {
            return self.records.iter().all(|record| record.bytes() as u64 <= limit);
        }
        refusal == Refusal::KeyMissing && self.records.iter().all(|it| it.record.key.is_some())
    }
}

/// Waits until all callers have left, or forever if one of them cannot.
async fn all_left(departures: Option<Vec<Departure>>) {
    let Some(departures) = departures else { return std::future::pending().await };
    for departure in departures {
        let _closed = departure.await;
    }
}

/// Appends a batch and replies to each append in it. If a record is rejected, only its own append
/// fails, and the other appends are retried without it. If only some fit, each half is sent alone.
async fn send(topic: &impl BatchAppender, mut batch: Vec<QueuedAppend>) {
    while !batch.is_empty() {
        let result = append(topic, &batch).await;
        let Err(Error::Refused(refusal)) = &result else { return reply_all(batch, &result) };
        if *refusal == Refusal::NoRoomForAll && batch.len() > 1 {
            let later = batch.split_off(batch.len() / 2);
            Box::pin(send(topic, std::mem::replace(&mut batch, later))).await;
            continue;
        }
        let (rest, to_blame): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|waiting| waiting.is_blameless(*refusal));
        if to_blame.is_empty() {
            return reply_all(rest, &result);
        }
        reply_all(to_blame, &result);
        batch = rest;
    }
}

async fn append(topic: &impl BatchAppender, batch: &[QueuedAppend]) -> Result<Appended, Error> {
    topic.append_together(&Vec::from_iter(batch.iter().flat_map(|of| &of.records))).await
}

fn reply_all(batch: Vec<QueuedAppend>, result: &Result<Appended, Error>) {
    let mut before = 0;
    for waiting in batch {
        let count = waiting.records.len() as u64;
        let part = result.clone().map(|all| Appended { first: all.first + before, count, ..all });
        before += count;
        // The caller may have stopped waiting.
        drop(waiting.reply.send(part));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(batcher: &Batcher, records: usize, bytes: usize) {
        let (reply, _) = oneshot::channel();
        let permit = Arc::clone(&batcher.capacity).try_acquire_owned().unwrap();
        let records = vec![WithHeaders::default(); records];
        let _pending = PendingWrite::default();
        let waiting =
            QueuedAppend { records, bytes, reply, departure: None, _permit: permit, _pending };
        batcher.state.lock().waiting.push_back(waiting);
    }

    /// A backlog produces full batches. Only a single oversized append may exceed the limits.
    #[test]
    fn batch_drains_queue_up_to_its_limits() {
        let batcher = Batcher::new();
        let sizes = || batcher.take().map(|batch| batch.len());
        assert_eq!(sizes(), None);
        for (records, bytes) in
            [(1, 9), (1_000, 9), (24, 9), (1, BYTES_MAX), (1, BYTES_MAX + 1), (2_000, 9), (1, 9)]
        {
            waiting(&batcher, records, bytes);
        }
        assert_eq!(sizes(), Some(2), "1,025 records");
        assert_eq!(sizes(), Some(1), "over the byte limit");
        for _ in 0..4 {
            assert_eq!(sizes(), Some(1));
        }
        assert!(batcher.state.lock().is_sending);
        assert_eq!(sizes(), None);
        assert!(!batcher.state.lock().is_sending);
    }
}
