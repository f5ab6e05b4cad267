//! The demo's load generator: writers that record every acknowledged write.
//!
//! Each writer writes its own keys in sequence, and moves to the next only when the previous one is
//! acknowledged. One count per writer therefore determines exactly which keys must exist, and each
//! value is derived from its key.

use std::sync::Arc;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use zmesh::kv::Kv;
use zmesh::{Effect, Node};
use zmesh_base::{Clock, Time};

/// Timeout of one write attempt before it is retried. Longer than any failover should take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed attempt.
const RETRY_WAIT: Duration = Duration::from_millis(10);
/// The histogram's highest trackable latency in microseconds, and its significant digits.
const LATENCY_US_MAX: u64 = 600_000_000;
const LATENCY_DIGITS: u8 = 3;
/// Maximum number of concurrent reads during verification.
const READS_MAX: usize = 64;

/// The parameters of the load.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoadPlan {
    /// Number of concurrent writers.
    pub(super) writers: u16,
    /// Minimum interval between one writer's writes.
    pub(super) interval: Duration,
    /// Size of each value in bytes.
    pub(super) value_bytes: usize,
}

/// Writers that run until they are [stopped](Self::stop).
#[derive(Debug)]
pub(super) struct Load {
    shared: Arc<SharedLoad>,
    writers: JoinSet<()>,
}

#[derive(Debug)]
struct SharedLoad {
    plan: LoadPlan,
    clock: Clock,
    state: Mutex<LoadState>,
    acknowledged: Notify,
}

/// The acknowledged writes and the failed attempts.
#[derive(Clone, Debug)]
struct LoadState {
    stopping: bool,
    /// The number of acknowledged keys per writer. Keys are numbered consecutively from 0.
    acknowledged: Vec<u64>,
    unknown: u64,
    refused: u64,
    latencies: Histogram<u64>,
    /// Only attempts that started after this time can set `first_after`.
    since: Option<Time>,
    /// When the first attempt started after `since` was acknowledged.
    first_after: Option<Time>,
}

/// The results of the load.
#[derive(Clone, Debug)]
pub(super) struct LoadResults {
    plan: LoadPlan,
    acknowledged: Vec<u64>,
    /// Attempts whose outcome was unknown; each was retried with the same key and value.
    pub(super) unknown: u64,
    /// Attempts that certainly had no effect.
    pub(super) refused: u64,
    /// Time from the first attempt of a write to its acknowledgement, in microseconds.
    pub(super) latencies: Histogram<u64>,
}

impl Load {
    /// Starts the writers.
    pub(super) fn start(node: &Node, clock: Clock, plan: LoadPlan) -> Self {
        let latencies = Histogram::new_with_bounds(1, LATENCY_US_MAX, LATENCY_DIGITS)
            .expect("the bounds and precision are valid");
        let state = LoadState {
            stopping: false,
            acknowledged: vec![0; usize::from(plan.writers)],
            unknown: 0,
            refused: 0,
            latencies,
            since: None,
            first_after: None,
        };
        let shared =
            SharedLoad { plan, clock, state: Mutex::new(state), acknowledged: Notify::new() };
        let shared = Arc::new(shared);
        let mut writers = JoinSet::new();
        for writer in 0..usize::from(plan.writers) {
            let kv = Kv::new(node).with_timeout(ATTEMPT_TIMEOUT);
            writers.spawn(write(Arc::clone(&shared), kv, writer));
        }
        Self { shared, writers }
    }

    /// Returns the number of acknowledged writes.
    pub(super) fn acknowledged(&self) -> u64 {
        self.shared.state.lock().acknowledged.iter().sum()
    }

    /// Starts watching for the acknowledgement of an attempt that starts after `since`.
    pub(super) fn watch(&self, since: Time) {
        let mut state = self.shared.state.lock();
        state.since = Some(since);
        state.first_after = None;
    }

    /// Waits for the acknowledgement selected by [`watch`](Self::watch), and returns its time.
    pub(super) async fn first_after(&self) -> Time {
        loop {
            let acknowledged = self.shared.acknowledged.notified();
            if let Some(first) = self.shared.state.lock().first_after {
                return first;
            }
            acknowledged.await;
        }
    }

    /// Lets each writer finish its current write.
    pub(super) async fn stop(mut self) -> LoadResults {
        self.shared.state.lock().stopping = true;
        while self.writers.join_next().await.is_some() {}
        let state = self.shared.state.lock().clone();
        LoadResults {
            plan: self.shared.plan,
            acknowledged: state.acknowledged,
            unknown: state.unknown,
            refused: state.refused,
            latencies: state.latencies,
        }
    }
}

/// Runs one writer.
async fn write(shared: Arc<SharedLoad>, kv: Kv, writer: usize) {
    let mut beat = tokio::time::interval(shared.plan.interval);
    beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in 0.. {
        beat.tick().await;
        let key = key(writer, number);
        let value = value(&key, shared.plan.value_bytes);
        let began = shared.clock.now();
        loop {
            if shared.state.lock().stopping {
                return;
            }
            let attempt = shared.clock.now();
            match kv.set(key.clone(), value.clone()).await {
                Ok(_) => {
                    shared.note(writer, began, attempt);
                    break;
                }
                Err(error) => {
                    tracing::debug!(key, %error, "a write was not acknowledged");
                    match error.effect() {
                        Effect::None => shared.state.lock().refused += 1,
                        Effect::Unknown => shared.state.lock().unknown += 1,
                    }
                    tokio::time::sleep(RETRY_WAIT).await;
                }
            }
        }
    }
}

impl SharedLoad {
    fn note(&self, writer: usize, began: Time, attempt: Time) {
        let now = self.clock.now();
        let mut state = self.state.lock();
        state.acknowledged[writer] += 1;
        let micros = u64::try_from((now - began).as_micros()).unwrap_or(u64::MAX);
        state.latencies.saturating_record(micros);
        if state.first_after.is_none() && state.since.is_some_and(|since| attempt > since) {
            state.first_after = Some(now);
            self.acknowledged.notify_waiters();
        }
    }
}

impl LoadResults {
    /// Returns the number of acknowledged writes.
    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.iter().sum()
    }

    /// Reads every acknowledged key back and counts those that do not hold what was written.
    ///
    /// # Errors
    ///
    /// Returns the reason if a key could not be read; the remaining keys are then unverified.
    pub(super) async fn lost(&self, node: &Node) -> Result<u64, String> {
        let kv = Kv::new(node).with_timeout(ATTEMPT_TIMEOUT);
        let keys = self.acknowledged.iter().enumerate();
        let mut keys =
            keys.flat_map(|(writer, count)| (0..*count).map(move |number| key(writer, number)));
        let mut reads = JoinSet::new();
        let mut lost = 0;
        loop {
            while reads.len() < READS_MAX {
                let Some(key) = keys.next() else { break };
                let kv = kv.clone();
                let bytes = self.plan.value_bytes;
                reads.spawn(async move { holds(&kv, &key, bytes).await });
            }
            match reads.join_next().await {
                Some(read) => lost += u64::from(!read.map_err(|error| error.to_string())??),
                None => return Ok(lost),
            }
        }
    }
}

/// Whether a key holds what was written to it.
async fn holds(kv: &Kv, key: &str, value_bytes: usize) -> Result<bool, String> {
    match kv.get(key.to_owned()).await {
        Ok(Some(found)) => Ok(found.value == value(key, value_bytes)),
        Ok(None) => Ok(false),
        Err(error) => Err(format!("{key} cannot be read back: {error}")),
    }
}

fn key(writer: usize, number: u64) -> String {
    format!("demo/{writer}/{number}")
}

/// Repeats the key up to the requested length.
fn value(key: &str, bytes: usize) -> Vec<u8> {
    key.bytes().cycle().take(bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two keys with the same value could be confused and hide a lost write.
    #[test]
    fn values_differ_with_their_keys() {
        assert_eq!(value("ab", 5), b"ababa");
        assert_ne!(value(&key(1, 23), 64), value(&key(12, 3), 64));
        assert!(value("ab", 0).is_empty());
    }
}
