//! How much the replicas keep for retries, and for how long.
//!
//! Memory and age are known only locally, but all replicas must keep the same. So the leader writes
//! its decision to the log:
//!
//! ```text
//! retain  10 | bytes u64 | settled index u64 | expired index u64        of feature level 5
//! ```
//!
//! The first such command moves the idempotency keys out of the cache of names, and the large
//! responses into their shared cache. Until then, [`Sessions`] behave as at the earlier levels.
//!
//! Pure and deterministic. Invariants: an idempotency key is dropped only as expired. A pinned
//! response or a session is dropped for its memory only as settled; until then, new commands get less.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use super::names::NameCache;
use super::responses::{INLINE_BYTES_MAX, KeptResponse};
use super::{Sessions, merging};
use crate::account::Horizon;
use crate::feature::Feature;
use crate::machine::{Effects, StateMachine};
use crate::{limit, submission};

const OPCODE: u8 = 10;
/// The responses get one of this many parts of the memory for state outside the store.
const MEMORY_PARTS: u64 = 4;
/// The fewest expired keys that are worth a command while there is memory, and the most that one
/// command drops.
const EXPIRED_MIN: usize = 1_024;
const EXPIRED_MAX: usize = 16_384;
/// The unacknowledged commands of all sessions may always take this much, which is more than a
/// leader has in flight.
const SESSION_BYTES_MIN: u64 = 8 << 20;
/// The commands of one session may always take this much.
const SESSION_SHARE_MIN: u64 = SESSION_BYTES_MIN / limit::SESSIONS as u64;
/// One session or response may take one of this many parts of what is free. Large ones are thus
/// limited first, and leave memory for the small ones.
const FREE_PARTS: u64 = 16;

/// The leader's decision.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Retain {
    /// The limit on the large responses.
    pub(super) bytes: u64,
    /// The commands up to this index are too old to be retried, so their memory may be freed.
    pub(super) settled: u64,
    /// The idempotency keys up to this index are dropped.
    pub(super) expired: u64,
}

impl Retain {
    pub(super) fn encode(self) -> Bytes {
        let mut out = vec![OPCODE];
        [self.bytes, self.settled, self.expired].into_iter().for_each(|it| out.put_u64_le(it));
        out.into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = bytes.strip_prefix(&[OPCODE]).filter(|rest| rest.len() == 24)?;
        let [bytes, settled, expired] = [(); 3].map(|()| input.get_u64_le());
        (bytes > 0).then_some(Self { bytes, settled, expired })
    }
}

impl<M: StateMachine> Sessions<M> {
    /// The decision that the leader should propose, if it changes anything.
    pub(super) fn next_retain(&self, horizon: &Horizon) -> Option<Retain> {
        let share = horizon.memory / MEMORY_PARTS;
        // Rounding keeps small changes of the memory out of the log.
        let bytes = 1 << share.clamp(limit::RESPONSE_BYTES_MIN, limit::RESPONSE_BYTES_MAX).ilog2();
        let frees_memory = self.has_responses_to_free(bytes, horizon.settled)
            || !self.sessions_to_end(bytes, horizon.settled).is_empty();
        let settled = if frees_memory { horizon.settled } else { 0 };
        let (kept_min, expired_min) = if horizon.is_memory_short {
            (0, 1)
        } else {
            (limit::IDEMPOTENCY_KEYS_KEPT, EXPIRED_MIN)
        };
        let count = self.keys.count_through(horizon.expired).min(EXPIRED_MAX);
        let count = count.min(self.keys.len().saturating_sub(kept_min));
        // The keys of a standby expire with those of its source.
        let expires = count >= expired_min && !self.standby.state.phase.is_standby();
        let last = expires.then(|| self.keys.index_at(count - 1)).flatten();
        let retain = Retain { bytes, settled, expired: last.unwrap_or(0) };
        let is_news = self.retained_bytes != Some(bytes) || settled > 0 || last.is_some();
        (is_news && Feature::RetryRetention.is_enabled_at(horizon.level)).then_some(retain)
    }

    pub(super) fn retain(&mut self, retain: Retain, effects: &mut Effects) {
        if self.retained_bytes.replace(retain.bytes).is_none() {
            self.separate();
        }
        if self.has_responses_to_free(retain.bytes, retain.settled) {
            self.responses.evict_through(retain.settled);
        }
        for id in self.sessions_to_end(retain.bytes, retain.settled) {
            self.end(id, effects);
        }
        self.responses.shrink_to(retain.bytes);
        while self.keys.index_at(0).is_some_and(|index| index <= retain.expired) {
            let Some(key) = self.keys.pop() else { break };
            self.responses.release(key.index, &key.response);
        }
        self.names.shrink_to(self.name_limits());
    }

    /// Keeps the response of the command at `index` for a session or an idempotency key.
    pub(super) fn keep_response(
        &mut self,
        index: u64,
        response: Bytes,
        is_pinned: bool,
    ) -> KeptResponse {
        match self.retained_bytes {
            Some(bytes_max) => self.responses.keep(index, response, is_pinned, bytes_max),
            None => KeptResponse::Inline(response),
        }
    }

    /// The largest response that a session can keep now without a risk of eviction.
    pub(super) fn pinned_bytes_max(&self) -> usize {
        let Some(bytes) = self.retained_bytes else { return limit::PINNED_RESPONSE_BYTES };
        // Half of the limit is for pinned responses, and each takes a part of what is left of it.
        let share = (bytes / 2).saturating_sub(self.responses.pinned_bytes()) / FREE_PARTS;
        let share = usize::try_from(share).unwrap_or(usize::MAX);
        share.clamp(INLINE_BYTES_MAX, limit::PINNED_RESPONSE_BYTES)
    }

    /// The memory at which a session is full, given what all sessions hold.
    pub(super) fn session_share(&self) -> u64 {
        let Some(bytes) = self.retained_bytes else { return u64::MAX };
        let free = bytes.max(SESSION_BYTES_MIN).saturating_sub(self.session_bytes);
        (free / FREE_PARTS).max(SESSION_SHARE_MIN)
    }

    fn has_responses_to_free(&self, bytes: u64, settled: u64) -> bool {
        let is_crowded =
            self.responses.bytes() > bytes / 2 || self.responses.pinned_bytes() > bytes / 4;
        is_crowded && self.responses.oldest().is_some_and(|it| it <= settled)
    }

    /// A client acknowledges responses only with its next command, so an idle one holds memory.
    fn sessions_to_end(&self, bytes: u64, settled: u64) -> Vec<u64> {
        if self.session_bytes <= bytes.max(SESSION_BYTES_MIN) / 2 {
            return Vec::new();
        }
        self.sessions.iter().filter(|(_, it)| it.is_settled(settled)).map(|(id, _)| *id).collect()
    }

    fn separate(&mut self) {
        let mut all = std::mem::take(&mut self.names);
        self.names = NameCache::forgotten_up_to(all.forgotten());
        while let Some(mut named) = all.pop() {
            if submission::is_keyed(named.began) {
                named.response = self.moved(named.index, named.response, false);
                self.keys.push(named);
            } else {
                self.names.push(named);
            }
        }
        let mut sessions = std::mem::take(&mut self.sessions);
        for session in sessions.values_mut().map(Arc::make_mut) {
            self.session_bytes -= session.memory();
            for (serial, mut kept) in session.take_kept() {
                // The smaller responses of a merged entry share their index.
                if kept.response.size() > merging::INLINE_BYTES_MAX {
                    kept.response = self.moved(kept.index, kept.response, true);
                }
                session.keep(serial, kept);
            }
            self.session_bytes += session.memory();
        }
        self.sessions = sessions;
    }

    fn moved(&mut self, index: u64, response: KeptResponse, is_pinned: bool) -> KeptResponse {
        match response {
            KeptResponse::Cached(_) => response,
            KeptResponse::Inline(response) => self.keep_response(index, response, is_pinned),
        }
    }
}
