//! The watched keys and queued commands of a connection, within the memory budget.
//!
//! Pure.

use bytes::Bytes;
use uuid::Uuid;

use super::decoder;
use super::request::Request;
use crate::kv::redis::batch;
use crate::kv::redis::reply::Answer;
use crate::memory::Priority;
use crate::port::caller::Caller;
use crate::port::charge::Charge;

/// The state that `EXEC` and `DISCARD` clear.
#[derive(Default)]
pub(super) struct MultiState {
    pub(super) watched: Vec<(u64, Bytes)>,
    /// The cluster that the watched versions belong to.
    pub(super) cluster: Option<Uuid>,
    /// The commands queued since `MULTI`.
    pub(super) queued: Option<Vec<Request>>,
    pub(super) has_failed: bool,
    /// The memory of the queued commands and watched keys, and its reservation.
    memory: usize,
    charge: Charge,
}

impl MultiState {
    /// Counts command arguments against the memory budget, and copies them so that they do not pin
    /// the input buffer until `EXEC`.
    pub(super) fn keep(&mut self, caller: &Caller, words: &[Bytes]) -> Answer<Vec<Bytes>> {
        self.reserve(caller, memory_of(words))?;
        Ok(words.iter().map(|word| Bytes::copy_from_slice(word)).collect())
    }

    /// Reserves `bytes` more until the transaction ends. The client decides when that is, so the
    /// memory is not taken from the share of requests.
    pub(super) fn reserve(&mut self, caller: &Caller, bytes: usize) -> Answer<()> {
        self.charge.set(caller, Priority::Subscription, self.memory + bytes)?;
        self.memory += bytes;
        Ok(())
    }
}

/// Returns the memory of a command that outlives the input buffer: a copy, and its form in a batch.
pub(super) fn memory_of(words: &[Bytes]) -> usize {
    2 * (batch::size(words) + decoder::memory(words.len()))
}
