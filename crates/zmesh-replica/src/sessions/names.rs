//! Named commands: deduplication without a session, so that a single write costs only one log
//! entry.
//!
//! A name is a unique command id chosen by the client. The most recent names are cached with their
//! responses, up to the limits. A name that is not in the cache was either never applied or has
//! been evicted. To distinguish these cases, the client sends a start index: a log index that was
//! applied before the first submission. If no name after that index has been evicted, the command
//! is new.
//!
//! An idempotency key is a name without a start index. From feature level 5, such names have a cache
//! of their own, from which they only [expire](super::retention). A key with an alias is cached under
//! both names.
//!
//! Pure and deterministic. Invariant: a name is applied at most once.

use super::SessionLimits;
use super::responses::KeptResponse;
use crate::cow::{Map, Queue};
use crate::submission::CommandId;

/// The cache limits, as multiples of the session count limit and of the per-session byte limit: by
/// default 65,536 names and 16 MiB.
const NAMES_PER_SESSION: usize = 16;
const RESULT_BYTES_FACTOR: usize = 64;
/// The bytes charged for a name in addition to its response.
const NAME_BYTES: usize = 100;
/// The memory that a name takes in addition to that.
const UNCHARGED_BYTES: u64 = 40;
/// The memory of an idempotency key with a typical response.
pub(super) const KEY_BYTES: u64 = 170;

/// The limits of a cache.
#[derive(Clone, Copy, Debug)]
pub(super) struct NameLimits {
    count: usize,
    bytes: usize,
}

impl NameLimits {
    /// The limits under which the names get at most half as much as the `retained` responses.
    pub(super) fn new(limits: &SessionLimits, retained: Option<u64>) -> Self {
        let half = retained.and_then(|bytes| usize::try_from(bytes / 2).ok()).unwrap_or(usize::MAX);
        let bytes = limits.result_bytes.saturating_mul(RESULT_BYTES_FACTOR).min(half);
        Self { count: limits.sessions.saturating_mul(NAMES_PER_SESSION), bytes }
    }
}

/// A bounded FIFO cache of the applied named commands and their responses.
#[derive(Clone, Debug, Default)]
pub(super) struct NameCache {
    /// The cached commands in apply order, shared copy-on-write with snapshots that are being
    /// written.
    kept: Queue<NamedResult>,
    /// The place of each name, by its owner. The keys that a standby commits together share an index.
    places: Map<(u64, (u64, u64)), usize>,
    /// The place of the oldest.
    first_place: usize,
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
    pub(super) response: KeptResponse,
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
    pub(super) fn iter(&self) -> impl Iterator<Item = &NamedResult> {
        self.kept.iter()
    }

    /// The commands after a log index.
    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = &NamedResult> {
        self.kept.range(self.count_through(index)..self.len())
    }

    pub(super) fn len(&self) -> usize {
        self.kept.len()
    }

    /// The log index of the command at a position, counted from the oldest.
    pub(super) fn index_at(&self, position: usize) -> Option<u64> {
        self.kept.get(position).map(|named| named.index)
    }

    /// The number of commands up to a log index.
    pub(super) fn count_through(&self, index: u64) -> usize {
        self.kept.partition_point(|named| named.index <= index)
    }

    pub(super) fn memory(&self) -> u64 {
        self.bytes as u64 + self.len() as u64 * UNCHARGED_BYTES
    }

    /// Each owner has its own names. But a command with an owner and one without may be the same,
    /// from before and after a change of the policy, so each finds the other.
    pub(super) fn find(&self, id: CommandId, owner: u64) -> Option<&NamedResult> {
        let place = match owner {
            0 => &self.places.range(key(id, 0)..=key(id, u64::MAX)).next()?.1,
            _ => self.places.get(&key(id, owner)).or_else(|| self.places.get(&key(id, 0)))?,
        };
        self.kept.get(place.wrapping_sub(self.first_place))
    }

    pub(super) fn push(&mut self, named: NamedResult) {
        self.bytes += named.bytes();
        self.places.insert(key(named.id, named.owner), self.first_place.wrapping_add(self.len()));
        self.kept.push_back(named);
    }

    /// Evicts the oldest command.
    pub(super) fn pop(&mut self) -> Option<NamedResult> {
        let oldest = self.kept.pop_front()?;
        self.bytes -= oldest.bytes();
        self.places.remove(&key(oldest.id, oldest.owner));
        self.first_place = self.first_place.wrapping_add(1);
        self.forgotten = oldest.index;
        Some(oldest)
    }

    /// Evicts the oldest commands beyond the limits. The newest is kept regardless of its size.
    pub(super) fn shrink_to(&mut self, limits: NameLimits) {
        while self.kept.len() > 1 && self.is_over(1, limits) {
            self.pop();
        }
    }

    /// Whether the start index `index` may soon be rejected as too old: the cache is more than half
    /// full, and its newer half was applied after that index.
    pub(super) fn is_long_ago(&self, index: u64, limits: NameLimits) -> bool {
        let is_middle_later =
            || self.kept.get(self.kept.len() / 2).is_some_and(|middle| middle.index > index);
        self.is_over(2, limits) && is_middle_later()
    }

    /// Whether the cache exceeds `1 / part` of its limits.
    fn is_over(&self, part: usize, limits: NameLimits) -> bool {
        self.kept.len() > limits.count / part || self.bytes > limits.bytes / part
    }
}

impl PartialEq for NameCache {
    fn eq(&self, other: &Self) -> bool {
        (&self.kept, self.forgotten) == (&other.kept, other.forgotten)
    }
}

impl Eq for NameCache {}

const fn key(id: CommandId, owner: u64) -> (u64, (u64, u64)) {
    (id.session, (id.serial, owner))
}

impl NamedResult {
    fn bytes(&self) -> usize {
        NAME_BYTES + self.response.inline_bytes()
    }
}
