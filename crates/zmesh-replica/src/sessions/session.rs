//! One session: the responses that its client has not acknowledged, and its idle timer.
//!
//! Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use super::SessionLimits;
use super::responses::{KeptResponse, ResponseCache};
use crate::machine::Alarm;
use crate::submission::Submission;

/// The memory of a session, and of each of its commands beyond the response.
const SESSION_BYTES: u64 = 1_024;
const COMMAND_BYTES: u64 = 128;

/// The session of one client.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct ClientSession {
    pub(super) owner: u64,
    pub(super) idle: Duration,
    /// The [number](crate::Effects::number) of the session's latest submission.
    pub(super) active: u64,
    /// The lowest sequence number whose outcome the client still needs.
    pub(super) lowest: u64,
    /// The unacknowledged responses, by sequence number.
    pub(super) kept: BTreeMap<u64, CachedResponse>,
    /// The total size of the responses in `kept`, in bytes.
    pub(super) kept_bytes: usize,
    /// The part of that which is not in the [`ResponseCache`].
    inline_bytes: usize,
}

/// The result of a command.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct CachedResponse {
    pub(super) index: u64,
    pub(super) body: Fingerprint,
    pub(super) response: KeptResponse,
}

/// Identifies the content of a command, to detect reuse of a sequence number.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Fingerprint {
    pub(super) bytes: u64,
    pub(super) checksum: u32,
}

impl ClientSession {
    pub(super) const fn new(owner: u64, idle: Duration, active: u64, lowest: u64) -> Self {
        Self { owner, idle, active, lowest, kept: BTreeMap::new(), kept_bytes: 0, inline_bytes: 0 }
    }

    /// The memory of its commands, apart from their cached responses.
    pub(super) fn memory(&self) -> u64 {
        self.kept.len() as u64 * COMMAND_BYTES + self.inline_bytes as u64
    }

    /// The memory of this many sessions without commands.
    pub(super) const fn base_memory(count: usize) -> u64 {
        count as u64 * SESSION_BYTES
    }

    pub(super) fn take_kept(&mut self) -> BTreeMap<u64, CachedResponse> {
        self.kept_bytes = 0;
        self.inline_bytes = 0;
        std::mem::take(&mut self.kept)
    }

    /// Whether a caller may use the session. One without an owner has every right.
    pub(super) fn admits(&self, owner: u64) -> bool {
        owner == 0 || owner == self.owner
    }

    pub(super) fn acknowledge(&mut self, lowest: u64, responses: &mut ResponseCache) {
        if lowest <= self.lowest {
            return;
        }
        self.lowest = lowest;
        // Remove entries individually instead of splitting the map: usually there is only one.
        while let Some(first) = self.kept.first_entry().filter(|first| *first.key() < lowest) {
            let CachedResponse { index, response, .. } = first.remove();
            self.kept_bytes -= response.size();
            self.inline_bytes -= response.inline_bytes();
            responses.release(index, &response);
        }
        debug_assert!(self.inline_bytes <= self.kept_bytes, "inline responses are also kept");
        debug_assert!(!self.kept.is_empty() || self.kept_bytes == 0, "a response is still counted");
    }

    /// Whether it can keep no further response, once those below `lowest` are acknowledged.
    #[inline]
    pub(super) fn is_full(&self, lowest: u64, limits: &SessionLimits) -> bool {
        let is_full = |count, bytes| count >= limits.results || bytes >= limits.result_bytes;
        is_full(self.kept.len(), self.kept_bytes) && {
            let freed = self.kept.range(..lowest).map(|(_, it)| it.response.size());
            is_full(self.kept.len() - freed.clone().count(), self.kept_bytes - freed.sum::<usize>())
        }
    }

    /// Whether it holds responses, and all are of commands up to this index.
    pub(super) fn is_settled(&self, index: u64) -> bool {
        !self.kept.is_empty() && self.kept.values().rev().all(|it| it.index <= index)
    }

    pub(super) fn keep(&mut self, serial: u64, kept: CachedResponse) {
        self.kept_bytes += kept.response.size();
        self.inline_bytes += kept.response.inline_bytes();
        self.kept.insert(serial, kept);
    }

    pub(super) fn alarm(&self, id: u64) -> Alarm {
        let command = Submission::Expire { session: id, seen: self.active }.encode();
        Alarm { id: session_timer_id(id), after: self.idle, command }
    }
}

impl Fingerprint {
    pub(super) fn of(command: &[u8]) -> Self {
        Self { bytes: command.len() as u64, checksum: crc32c::crc32c(command) }
    }
}

/// Session timers have odd ids, which leaves the even ones to the inner state machine.
pub(super) fn session_timer_id(session: u64) -> u64 {
    session.wrapping_mul(2).wrapping_add(1)
}
