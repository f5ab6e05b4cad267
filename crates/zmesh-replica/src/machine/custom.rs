//! The trait that a program implements to replicate its own state.

use std::io::Read;

use bytes::Bytes;

use super::{Alarm, Effects, Image, InvalidSnapshot, StateMachine};
use crate::applied_log::AppliedLog;

/// A state that only changes by committed commands.
///
/// The state must not depend on time, randomness, hash map iteration order or the replica it runs
/// on. An invalid command must produce an error response, not a panic, which would recur on every
/// restart.
pub trait Machine {
    /// Applies a command, once per index and in order, and returns the response, which the replica
    /// that proposed the command passes to its caller.
    ///
    /// Time-dependent behaviour must also be driven by commands: see [`Effects::set_alarm`].
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes;

    /// Answers a query against the current state. `past` provides the applied commands that are
    /// still in the log.
    fn query(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes;

    /// Polls a blocking query, returning `None` until its condition is met. It is polled again
    /// whenever commands are applied. On timeout, [`Self::query`] answers instead.
    fn poll_query(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        Some(Machine::query(self, query, past))
    }

    /// All active timers. Called when the replica becomes the leader.
    fn alarms(&self) -> Vec<Alarm> {
        Vec::new()
    }

    /// The format of the snapshots [default: 0]. If a new build encodes the same state differently,
    /// it must return another number: replicas only compare states of the same format.
    fn format(&self) -> u32 {
        0
    }

    /// Captures the current state. This is called between two commands, so it must be cheap: the
    /// [`Image`] does the slow work in the background while commands continue to be applied.
    fn snapshot(&self) -> Image;

    /// Replaces the state with one written by an [`Image`]. This runs on the replica's thread and
    /// blocks it.
    ///
    /// # Errors
    ///
    /// [`InvalidSnapshot`]: the bytes are corrupt or unreadable. The state is unchanged.
    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot>;
}

impl<M: Machine> StateMachine for M {
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes {
        Machine::apply(self, index, command, effects)
    }

    fn query(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes {
        Machine::query(self, query, past)
    }

    fn poll_query(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        Machine::poll_query(self, query, past)
    }

    fn alarms(&self) -> Vec<Alarm> {
        Machine::alarms(self)
    }

    fn format(&self) -> u32 {
        Machine::format(self)
    }

    fn snapshot(&self) -> Image {
        Machine::snapshot(self)
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        Machine::restore(self, snapshot)
    }
}
