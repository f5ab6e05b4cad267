//! What a consumer group notes from feature level 7: why the attempts of its jobs have failed,
//! which of its consumers have stopped, and whose turn it is.
//!
//! When a dependency is down, a million jobs may fail with a traceback each. So the attempts have a
//! budget, beyond which those of the oldest jobs are forgotten. A dead letter keeps its error anyway.
//!
//! Pure and deterministic. Invariant: `bytes` agrees with `attempts`.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::offset_map::OffsetMap;
use crate::codec::Wire;
use crate::log::jobs::{FailedAttempt, StopReason};

/// The memory for the failed attempts of one consumer group: some thousand tracebacks.
const ATTEMPTS_BYTES_MAX: usize = zmesh_base::limit::FAILED_ATTEMPT_BYTES;
/// The memory of an attempt, apart from its text.
const ATTEMPT_BYTES: usize = 200;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct QueueNotes {
    /// The offset at which it was created, if the topic had earlier records then; or 0.
    pub(super) start: u64,
    pub(super) attempts: OffsetMap<Arc<FailedAttempt>>,
    pub(super) bytes: usize,
    /// The ids of consumers, with what they have reported.
    pub(super) stops: BTreeSet<(u64, StopReason)>,
    /// Present while redeliveries take [turns](super::turns).
    pub(super) round: Option<Round>,
}

/// What is left of a round of [turns](super::turns).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub(super) struct Round {
    pub(super) new_records: u64,
    /// The offsets that are yet to be redelivered, without `end`.
    pub(super) from: u64,
    pub(super) end: u64,
}

impl QueueNotes {
    pub(super) fn add(&mut self, offset: u64, attempt: FailedAttempt) {
        self.remove(offset);
        self.bytes += memory_of(&attempt);
        self.attempts.insert(offset, attempt.into());
        while let Some(oldest) = self.attempts.first().filter(|_| self.bytes > ATTEMPTS_BYTES_MAX) {
            self.remove(oldest);
        }
    }

    pub(super) fn trim(&mut self, first: u64) {
        while let Some(oldest) = self.attempts.first().filter(|oldest| *oldest < first) {
            self.remove(oldest);
        }
    }

    /// Derives `bytes` after `attempts` was replaced.
    pub(super) fn recount(&mut self) {
        self.bytes = self.attempts.values().map(|it| memory_of(it)).sum();
    }

    /// The notes after a move, which keeps only dead letters, and skips records on purpose.
    pub(super) fn moved(&self, dead: &OffsetMap<impl Clone>) -> Self {
        let kept = self.attempts.iter().filter(|(offset, _)| dead.contains_key(offset));
        let attempts = kept.map(|(offset, it)| (*offset, Arc::clone(it))).collect();
        let mut moved = Self { attempts, ..Self::default() };
        moved.recount();
        moved
    }

    pub(super) fn remove(&mut self, offset: u64) {
        self.bytes -= self.attempts.remove(&offset).map_or(0, |it| memory_of(&it));
    }
}

fn memory_of(FailedAttempt { failure, traceback }: &FailedAttempt) -> usize {
    ATTEMPT_BYTES + failure.error.len() + failure.consumer.len() + traceback.len()
}
