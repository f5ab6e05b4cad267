//! The position of a consumer group, as mirrors and dumps copy it.
//!
//! Its size does not depend on the number of records, even if a blocked key has many: they are
//! given as a range, in which the copy finds them by a scan.
//!
//! Pure; decoding never panics.

use std::collections::BTreeSet;
use std::ops::Range;

use zmesh_commands::log::consumers::{DeadLetter, GroupOptions, GroupPolicy, PENDING_MAX};
pub(crate) use zmesh_commands::log::jobs::key_hash as hash;

use crate::codec::{Name, Plain, Trailing, Wire};
use crate::log::name::is_name;

/// Where keys take turns, the records without a key share this hash.
pub(crate) const SHARED_KEY: u64 = u64::MAX;

/// The encoding of the response to a query for a position: the lineage and the position, if any.
pub type AsPosition = Trailing<(Plain, Plain)>;

/// The cursor with which a restore keeps a topic's consumer groups from receiving records, from
/// before the first record until they have their positions. From feature level 6, other
/// clients cannot schedule records meanwhile, nor change a topic with a subject index.
pub const HOLD: &str = "_restoring";
/// The value of the [`HOLD`] with which the consumer groups of an indexed topic continue.
pub const IN_USE: u64 = 1;
/// The cursor that keeps the consumer groups of a restored topic from receiving records, until an
/// operator clears it. Unlike the [`HOLD`], it restricts nothing else. It needs feature level 8.
pub const RESTORED: &str = "_restored";

/// What a consumer group has still to do.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[wire(order(name, options, policy, next, finished, open, dead, keys), ensure = Self::is_valid)]
pub struct GroupPosition {
    #[wire(with = Name)]
    pub name: String,
    pub options: GroupOptions,
    pub policy: GroupPolicy,
    /// The records below this offset are done, unless the following lists have them.
    pub next: u64,
    /// The records that wait for no other, sorted.
    pub open: Vec<u64>,
    pub dead: Vec<DeadLetter>,
    /// With ordering or limits by key, sorted by key hash.
    pub keys: Vec<KeyBacklog>,
    /// The number of records from `next` on that are done. Only earlier releases leave any.
    pub finished: u64,
}

/// The unfinished records of one key.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct KeyBacklog {
    pub hash: u64,
    /// The dead letter that blocks the others.
    pub dead: Option<u64>,
    /// The others are all records of the key in this range.
    pub offsets: Range<u64>,
    /// At least their number.
    pub count: u64,
}

impl GroupPosition {
    /// The position in a topic that has only the records in this range.
    pub fn within(&self, Range { start, end }: Range<u64>) -> Self {
        self.renumbered(|offset| offset.min(end).max(start))
    }

    /// The position in a copy of the topic. `number` gives the copy's offset of its first record at
    /// or after an offset.
    fn renumbered(&self, number: impl Fn(u64) -> u64) -> Self {
        let record = |offset: u64| {
            Some(number(offset)).filter(|it| offset < self.next && *it < number(offset + 1))
        };
        let letter = |it: &DeadLetter| Some(DeadLetter { offset: record(it.offset)?, ..*it });
        let backlog = |it: &KeyBacklog| {
            let offsets = number(it.offsets.start)..number(it.offsets.end);
            let count = it.count.min(offsets.end.saturating_sub(offsets.start));
            let dead = it.dead.and_then(record);
            let is_left = dead.is_some() || !offsets.is_empty();
            is_left.then_some(KeyBacklog { hash: it.hash, dead, offsets, count })
        };
        Self {
            name: self.name.clone(),
            next: number(self.next),
            open: self.open.iter().copied().filter_map(record).collect(),
            dead: self.dead.iter().filter_map(letter).collect(),
            keys: self.keys.iter().filter_map(backlog).collect(),
            ..*self
        }
    }

    /// Whether the consumer group has still to finish the record with this offset and key.
    pub(crate) fn needs(&self, offset: u64, key: Option<&[u8]>) -> bool {
        let backlog = self.keys.binary_search_by_key(&key.map_or(SHARED_KEY, hash), |it| it.hash);
        offset >= self.next
            || self.open.binary_search(&offset).is_ok()
            || self.dead.binary_search_by_key(&offset, |it| it.offset).is_ok()
            || backlog.is_ok_and(|at| self.keys[at].offsets.contains(&offset))
    }

    /// Whether records wait for the turn of their key, which needs feature level 8.
    pub(crate) fn has_turns(&self) -> bool {
        !self.policy.ordered_by_key && !self.keys.is_empty()
    }

    /// Whether it ends early, because it has no room for further unfinished records.
    pub fn is_cut_short(&self) -> bool {
        !self.policy.ordered_by_key && self.open.len() + self.dead.len() >= 2 * PENDING_MAX as usize
    }

    /// Whether a consumer group can be in this position.
    pub fn is_valid(&self) -> bool {
        let Self { name, options, policy, next, open, dead, keys, .. } = self;
        let mut letters = BTreeSet::from_iter(dead.iter().map(|letter| letter.offset));
        let are_distinct = letters.len() == dead.len()
            && open.is_sorted_by(|one, other| one < other)
            && !open.iter().any(|offset| letters.contains(offset));
        let is_backlog = |KeyBacklog { hash, dead, offsets, .. }: &KeyBacklog| {
            let is_head = |it| letters.remove(&it) && (offsets.is_empty() || it < offsets.start);
            *hash != 0 && offsets.end <= *next && dead.is_none_or(is_head)
        };
        let are_backlogs =
            keys.is_sorted_by(|one, other| one.hash < other.hash) && keys.iter().all(is_backlog);
        let delivered = if policy.ordered_by_key { 0 } else { open.len() };
        is_name(name.as_bytes())
            && are_valid_with_index(options, policy)
            && *next < u64::MAX / 4
            && are_distinct
            && are_backlogs
            && (policy.ordered_by_key || keys.iter().all(|it| it.dead.is_none()))
            // The limits may have been lowered below what the consumer group holds.
            && delivered + dead.len() <= 2 * PENDING_MAX as usize
    }
}

/// Checks the settings of a consumer group. With a subject index, any number of records may be pending.
pub(crate) fn are_valid_with_index(options: &GroupOptions, policy: &GroupPolicy) -> bool {
    let options = GroupOptions { pending_max: options.pending_max.min(PENDING_MAX), ..*options };
    options.check().is_ok() && policy.check().is_ok()
}

/// Scatters numbers, so that the changes of two versions do not cancel in their sum.
pub(crate) fn mix(number: u64) -> u64 {
    let round = |it: u64| (it ^ it >> 31).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    round(round(number))
}
