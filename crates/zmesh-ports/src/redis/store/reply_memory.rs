//! Shell: Waits for the memory in which the large replies of a write are sent.
//!
//! Buffering a reply does not wait. A read that finds no memory is refused and can be repeated, but
//! a write cannot, and what a pop has taken would be lost.

use std::sync::OnceLock;

use bytes::Bytes;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;
use zmesh_base::limit::SPOOL_TTL;

use crate::kv::redis::batch::{Outcome, PART_BYTES, RedisBatch};
use crate::kv::redis::commands;
use crate::memory::{Budget, Priority, SMALL_BYTES_MAX};

/// The writes of a port whose outcomes wait for memory, in order of arrival.
#[derive(Default)]
pub(super) struct PopQueue {
    turn: Mutex<()>,
    /// The bytes that the waiting outcomes of other writes than pops may have.
    others: OnceLock<Semaphore>,
}

impl PopQueue {
    /// Keeps pops, moves and scripts from taking more out of the store while earlier outcomes wait.
    pub(super) async fn take_turn(&self, batch: &RedisBatch) {
        let may_take = |name: &str| name.contains("move") || name.contains("eval");
        if self.turn.try_lock().is_err() && (has_pop(batch) || names(batch).any(may_take)) {
            drop(self.turn.lock().await);
        }
    }

    /// Charges the outcome of a write, and waits for that as long as its client does.
    ///
    /// The waiting outcomes of pops need no limit, because the store has held as much. A script may
    /// be a pop too, or one of many that return the same value, so those have about the store's size.
    pub(super) async fn secure(
        &self,
        budget: &Budget,
        batch: &RedisBatch,
        outcome: Bytes,
    ) -> Bytes {
        let bytes_max = (budget.limit() / 4 * 3).min(Semaphore::MAX_PERMITS);
        let others = self.others.get_or_init(|| Semaphore::new(bytes_max));
        let bytes = if has_pop(batch) { 0 } else { outcome.len() };
        let Ok(_waiting) = others.try_acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX)) else {
            return outcome;
        };
        let _turn = self.turn.lock().await;
        charged(budget, outcome).await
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

fn names(batch: &RedisBatch) -> impl Iterator<Item = &'static str> {
    batch.commands.iter().filter_map(|words| Some(commands::named(words.first()?)?.name))
}

/// Whether the reply to one of the commands is the only copy of what it has removed.
pub(super) fn has_pop(batch: &RedisBatch) -> bool {
    batch.commands.iter().filter_map(|words| words.first()).any(|name| {
        name.windows(3).any(|it| it.eq_ignore_ascii_case(b"pop"))
            || name.eq_ignore_ascii_case(b"getdel")
            || name.eq_ignore_ascii_case(b"getset")
    })
}
