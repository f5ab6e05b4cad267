//! Shell: Sends appends that wait at the same time as one batch.
//!
//! While a batch is in flight, further appends collect and leave as the next one. So a single append does not
//! wait, and many share one entry of the log, its sync and its round trip. Nothing is delayed to fill a
//! batch.
//!
//! Invariant: a handle has one batch in flight at a time, so records are in the topic in the order in which
//! they were appended, even after retries.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::appended::Appended;
use crate::log::command::refusal::Refusal;
use crate::log::error::Error;
use crate::log::record::WithHeaders;

/// Records of one batch.
const RECORDS_MAX: usize = 1_024;
/// Bytes of one batch, unless one record has more.
const BYTES_MAX: usize = 1024 * 1024;
/// KiB of records that may wait; further appends wait for room.
const WAITING_KIB_MAX: usize = 16 * 1024;

/// Where records are appended.
pub(super) trait Appender: Clone + Send + Sync + 'static {
    /// Appends records one after the other, all or none.
    fn append_together(
        &self,
        records: &[WithHeaders],
    ) -> impl Future<Output = Result<Appended, Error>> + Send;
}

/// The appends that wait for one topic.
#[derive(Debug)]
pub(super) struct Batcher {
    state: Mutex<State>,
    room: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<Waiting>,
    /// Whether a task is sending them.
    is_sending: bool,
}

/// Records that are to be appended together.
#[derive(Debug)]
struct Waiting {
    records: Vec<WithHeaders>,
    bytes: usize,
    reply: oneshot::Sender<Result<Appended, Error>>,
    /// Returned when the append is answered.
    _room: OwnedSemaphorePermit,
}

impl Batcher {
    pub(super) fn new() -> Self {
        Self { state: Mutex::default(), room: Arc::new(Semaphore::new(WAITING_KIB_MAX)) }
    }

    /// Waits for room for so many bytes.
    pub(super) async fn room(&self, bytes: usize) -> OwnedSemaphorePermit {
        let kib = (bytes / 1024 + 1).min(WAITING_KIB_MAX);
        let kib = u32::try_from(kib).expect("it was limited");
        let room = Arc::clone(&self.room).acquire_many_owned(kib).await;
        room.expect("nobody closes it")
    }

    /// Adds records to those that wait, and makes sure that a task sends them.
    pub(super) fn put(
        self: &Arc<Self>,
        topic: &impl Appender,
        records: Vec<WithHeaders>,
        room: OwnedSemaphorePermit,
    ) -> oneshot::Receiver<Result<Appended, Error>> {
        let (reply, answer) = oneshot::channel();
        let bytes = records.iter().map(WithHeaders::encoded_bytes).sum();
        let mut state = self.state.lock();
        state.waiting.push_back(Waiting { records, bytes, reply, _room: room });
        if !std::mem::replace(&mut state.is_sending, true) {
            let (batcher, topic) = (Arc::clone(self), topic.clone());
            tokio::spawn(async move { batcher.send_all(topic).await });
        }
        answer
    }

    /// Sends one batch after the other until nothing waits.
    async fn send_all(self: Arc<Self>, topic: impl Appender) {
        // If the runtime ends, those that still wait notice that their channel is closed.
        while let Some(batch) = self.take() {
            send(&topic, batch).await;
        }
    }

    /// The next batch; none if nothing waits, and then the task ends.
    fn take(&self) -> Option<Vec<Waiting>> {
        let mut state = self.state.lock();
        let (mut batch, mut records, mut bytes) = (Vec::new(), 0, 0);
        while let Some(next) = state.waiting.front() {
            (records, bytes) = (records + next.records.len(), bytes + next.bytes);
            if !batch.is_empty() && (records > RECORDS_MAX || bytes > BYTES_MAX) {
                break;
            }
            batch.extend(state.waiting.pop_front());
        }
        state.is_sending = !batch.is_empty();
        (!batch.is_empty()).then_some(batch)
    }
}

impl Waiting {
    /// Whether the topic may have refused the batch because of its other records.
    fn is_blameless(&self, refusal: Refusal) -> bool {
        if let Refusal::TooLarge { limit } = refusal {
            return self.records.iter().all(|record| record.bytes() as u64 <= limit);
        }
        refusal == Refusal::KeyMissing && self.records.iter().all(|it| it.record.key.is_some())
    }
}

/// Appends a batch, and answers each append in it. If the topic refuses one record, the others must not fail
/// with it.
async fn send(topic: &impl Appender, mut batch: Vec<Waiting>) {
    while !batch.is_empty() {
        let result = append(topic, &batch).await;
        let Err(Error::Refused(refusal)) = &result else { return tell(batch, &result) };
        let (rest, to_blame): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|waiting| waiting.is_blameless(*refusal));
        if to_blame.is_empty() {
            return tell(rest, &result);
        }
        tell(to_blame, &result);
        batch = rest;
    }
}

async fn append(topic: &impl Appender, batch: &[Waiting]) -> Result<Appended, Error> {
    let records: Vec<WithHeaders> =
        batch.iter().flat_map(|of| of.records.iter().cloned()).collect();
    topic.append_together(&records).await
}

fn tell(batch: Vec<Waiting>, result: &Result<Appended, Error>) {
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
        let room = Arc::clone(&batcher.room).try_acquire_owned().unwrap();
        let records = vec![WithHeaders::default(); records];
        batcher.state.lock().waiting.push_back(Waiting { records, bytes, reply, _room: room });
    }

    /// Batches are large where much waits, and no larger than their limits but for a single one.
    #[test]
    fn batch_takes_what_waits_within_its_limits() {
        let batcher = Batcher::new();
        let sizes = || batcher.take().map(|batch| batch.len());
        assert_eq!(sizes(), None);
        for (records, bytes) in
            [(1, 9), (1_000, 9), (24, 9), (1, BYTES_MAX), (1, BYTES_MAX + 1), (2_000, 9), (1, 9)]
        {
            waiting(&batcher, records, bytes);
        }
        assert_eq!(sizes(), Some(2), "1,025 records");
        assert_eq!(sizes(), Some(1), "a byte too much");
        for _ in 0..4 {
            assert_eq!(sizes(), Some(1));
        }
        assert!(batcher.state.lock().is_sending);
        assert_eq!(sizes(), None);
        assert!(!batcher.state.lock().is_sending);
    }
}
