//! The watched keys and queued commands of a connection, within the memory budget.
//!
//! Pure.

use bytes::Bytes;
use uuid::Uuid;

use super::decoder::{self, COMMAND_BYTES_MAX};
use super::request::Request;
use crate::kv::redis::batch;
use crate::kv::redis::reply::{Answer, require};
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
    bytes: usize,
    /// The memory of the queued commands and watched keys, and its reservation.
    memory: usize,
    charge: Charge,
}

impl MultiState {
    /// Counts command arguments against the transaction's size limit and the memory budget, and
    /// copies them so that they do not pin the input buffer until `EXEC`.
    pub(super) fn keep(&mut self, caller: &Caller, words: &[Bytes]) -> Answer<Vec<Bytes>> {
        self.bytes += batch::size(words) + size_of_val(words);
        require(self.bytes <= COMMAND_BYTES_MAX, "ERR a transaction has at most 8 MiB")?;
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
