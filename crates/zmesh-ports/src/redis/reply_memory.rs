//! Shell: Waits for the memory in which the large replies of a write are sent.
//!
//! Buffering a reply does not wait. A read that finds no memory is refused and can be repeated, but
//! a write cannot, and what a pop has taken would be lost.

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::timeout;
use zmesh_base::limit::SPOOL_TTL;

use crate::kv::redis::batch::{Outcome, PART_BYTES, RedisBatch};
use crate::kv::redis::commands;
use crate::memory::{Budget, Priority, SMALL_BYTES_MAX};

/// The pops of a port, whose outcomes wait for memory in order of arrival.
#[derive(Default)]
pub(super) struct PopQueue(Mutex<()>);

impl PopQueue {
    /// Keeps a pop from taking more out of the store while earlier ones wait.
    pub(super) async fn take_turn(&self, batch: &RedisBatch) {
        if self.0.try_lock().is_err() && takes(batch) {
            drop(self.0.lock().await);
        }
    }

    /// Charges the outcome of a write. That of a pop waits as long as its client does, because the
    /// store has held as much. Any other waits at the cost of requests.
    pub(super) async fn secure(
        &self,
        budget: &Budget,
        batch: &RedisBatch,
        outcome: Bytes,
    ) -> Bytes {
        if takes(batch) {
            let _turn = self.0.lock().await;
            return charged(budget, outcome).await;
        }
        match budget.try_reserve(outcome.len(), Priority::Request) {
            Ok(_meanwhile) => charged_in_time(budget, outcome).await,
            Err(_) => outcome,
        }
    }
}

/// Charges an outcome, unless that takes too long. The caller has reserved its memory as a request.
pub(super) async fn charged_in_time(budget: &Budget, outcome: Bytes) -> Bytes {
    timeout(SPOOL_TTL, charged(budget, outcome.clone())).await.unwrap_or(outcome)
}

/// Small replies are copied when they are buffered, so they get their memory at that time.
async fn charged(budget: &Budget, outcome: Bytes) -> Bytes {
    let replies = Outcome::decode(outcome.clone()).unwrap_or_default().replies;
    let lengths = || replies.iter().map(Bytes::len);
    let copied: usize = lengths().filter(|length| *length <= SMALL_BYTES_MAX).sum();
    if copied > PART_BYTES || lengths().all(|length| length <= SMALL_BYTES_MAX) {
        return outcome;
    }
    budget.share_in_turn(outcome.clone(), Priority::Reply).await.unwrap_or(outcome)
}

/// Whether a reply may be the only copy of data.
fn takes(batch: &RedisBatch) -> bool {
    let mut commands = batch.commands.iter().filter_map(|words| commands::named(words.first()?));
    commands.any(|it| it.name.contains("pop") || matches!(it.name, "getdel" | "getset"))
}
