//! Named commands: deduplication without a session, so that a single write costs only one log
//! entry.
//!
//! A name is a unique command id chosen by the client. The most recent names are cached with their
//! responses, up to the limits. A name that is not in the cache was either never applied or has
//! been evicted. To distinguish these cases, the client sends a start index: a log index that was
//! applied before the first submission. If no name after that index has been evicted, the command
//! is new.
//!
//! Pure and deterministic. Invariant: a name is applied at most once.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::SessionLimits;
use crate::cow::Queue;
use crate::submission::{CommandId, SessionError};

/// The cache limits, as multiples of the session count limit and of the per-session byte limit: by
/// default 65,536 names and 16 MiB.
const NAMES_PER_SESSION: usize = 16;
const RESULT_BYTES_FACTOR: usize = 64;
/// The bytes charged for a name in addition to its response.
const NAME_BYTES: usize = 100;

/// A bounded FIFO cache of the applied named commands and their responses.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct NameCache {
    /// The cached commands in apply order, shared copy-on-write with snapshots that are being
    /// written.
    kept: Queue<NamedResult>,
    /// The log index of each name, by its owner.
    indexes: BTreeMap<(CommandId, u64), u64>,
    bytes: usize,
    /// The log index of the last evicted name.
    forgotten: u64,
}

/// A command that was applied.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct NamedResult {
    pub(super) id: CommandId,
    pub(super) owner: u64,
    pub(super) index: u64,
    /// The client's start index or, for a write with an idempotency key, its content hash.
    pub(super) began: u64,
    pub(super) response: Bytes,
}

impl NameCache {
    /// Creates an empty cache in which names up to `forgotten` count as evicted.
    pub(super) fn forgotten_up_to(forgotten: u64) -> Self {
        Self { forgotten, ..Self::default() }
    }

    /// The log index of the last evicted name.
    pub(super) fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// The cached commands, in the order in which they were applied.
    pub(super) fn kept(&self) -> Queue<NamedResult> {
        self.kept.clone()
    }

    /// Each owner has its own names. But a command with an owner and one without may be the same,
    /// from before and after a change of the policy, so each finds the other.
    pub(super) fn find(&self, id: CommandId, owner: u64) -> Option<&NamedResult> {
        let index = match owner {
            0 => self.indexes.range((id, 0)..=(id, u64::MAX)).next()?.1,
            _ => self.indexes.get(&(id, owner)).or_else(|| self.indexes.get(&(id, 0)))?,
        };
        self.kept.get(self.kept.partition_point(|named| named.index < *index))
    }

    /// Looks up an earlier application of the command. Returns `None` if it was definitely not
    /// applied.
    pub(super) fn recall(
        &self,
        id: CommandId,
        owner: u64,
        began: u64,
    ) -> Result<Option<&NamedResult>, SessionError> {
        match self.find(id, owner) {
            Some(named) if (named.owner, named.began) == (owner, began) => Ok(Some(named)),
            Some(_) => Err(SessionError::Mismatch),
            None if began < self.forgotten => Err(SessionError::Expired),
            None => Ok(None),
        }
    }

    /// Appends an applied command, and evicts the oldest ones if the limits are exceeded.
    pub(super) fn keep(&mut self, named: NamedResult, limits: &SessionLimits) {
        self.bytes += named.bytes();
        self.indexes.insert((named.id, named.owner), named.index);
        self.kept.push_back(named);
        // The newest command is kept regardless of its size.
        while self.kept.len() > 1 && self.is_over(1, limits) {
            let Some(oldest) = self.kept.pop_front() else { break };
            self.bytes -= oldest.bytes();
            self.indexes.remove(&(oldest.id, oldest.owner));
            self.forgotten = oldest.index;
        }
    }

    /// Whether the start index `index` may soon be rejected as too old: the cache is more than half
    /// full, and its newer half was applied after that index.
    pub(super) fn is_long_ago(&self, index: u64, limits: &SessionLimits) -> bool {
        let is_middle_later =
            || self.kept.get(self.kept.len() / 2).is_some_and(|middle| middle.index > index);
        self.is_over(2, limits) && is_middle_later()
    }

    /// Whether the cache exceeds `1 / part` of its limits.
    fn is_over(&self, part: usize, limits: &SessionLimits) -> bool {
        self.kept.len() > limits.sessions.saturating_mul(NAMES_PER_SESSION) / part
            || self.bytes > limits.result_bytes.saturating_mul(RESULT_BYTES_FACTOR) / part
    }
}

impl NamedResult {
    fn bytes(&self) -> usize {
        NAME_BYTES + self.response.len()
    }
}
