//! Limits by key: whose turn it is, and what each key has in flight.
//!
//! The records that were never delivered wait in the [`KeyOrder`], so that the consumer group can read
//! past a million of one key. Unlike with ordering, a record leaves that when it is delivered, and
//! the next one of its key is ready at once. From then on its key is noted here.
//!
//! A fetch goes round the keys in the order of their hashes, and takes one record of each key that is
//! within its limits. A record of a key at its limit stays where it is, and so costs nothing.
//!
//! Pure and deterministic. Invariants: `keys` has exactly the records that were delivered and are
//! not done; `running` and `due` agree with the consumer group; nothing is delivered while a scan
//! has yet to find the key of one of those records.

use std::ops::RangeInclusive;

use super::group::GroupState;
use super::key_usage::KeyTurns;
use super::keys::{NO_KEY, ScannedKeys};
use super::offset_map::OffsetMap;
use crate::position::{SHARED_KEY, mix};

/// A record that may be delivered.
#[derive(Clone, Copy)]
pub(super) struct Turn {
    key: u64,
    offset: u64,
    is_again: bool,
}

impl GroupState {
    /// Has the keys take turns. A scan then finds those of the records that were delivered before.
    pub(super) fn start_key_turns(&mut self) {
        let delivered = self.delivered();
        self.order.get_or_insert_default().find(delivered.iter().copied());
        let keys = delivered.into_iter().map(|offset| (offset, SHARED_KEY)).collect();
        self.resume_key_turns(keys, 0);
    }

    /// Derives the rest of the turns from the records.
    pub(super) fn resume_key_turns(&mut self, keys: OffsetMap<u64>, last: u64) {
        let mut turns = KeyTurns { keys, last, ..KeyTurns::default() };
        self.in_flight.keys().for_each(|offset| turns.started(*offset));
        self.available
            .iter()
            .for_each(|(offset, tried)| turns.set_due(*offset, tried.delivery, true));
        self.key_turns = Some(turns.into());
    }

    /// The hash by which the order of keys knows a record.
    pub(super) fn ordered_as(&self, key_hash: u64) -> u64 {
        if key_hash == NO_KEY && self.key_turns.is_some() { SHARED_KEY } else { key_hash }
    }

    /// Notes the keys that were looked for, and returns the scan as the order of keys needs it.
    pub(super) fn identify(&mut self, scanned: &ScannedKeys) -> ScannedKeys {
        let records = scanned.records.iter().map(|(offset, key)| (*offset, self.ordered_as(*key)));
        let scanned = ScannedKeys { records: records.collect(), ..*scanned };
        let (Some(order), Some(turns)) = (&mut self.order, &mut self.key_turns) else {
            return scanned;
        };
        for offset in order.take_unknown(scanned.from..scanned.until) {
            let found = scanned.records.binary_search_by_key(&offset, |it| it.0);
            let (Ok(at), true) = (found, turns.keys.contains_key(&offset)) else { continue };
            let running = self.in_flight.get(&offset);
            let due = self.available.get(&offset);
            running.inspect(|_| turns.ended(offset));
            due.inspect(|tried| turns.set_due(offset, tried.delivery, false));
            turns.keys.insert(offset, scanned.records[at].1);
            running.inspect(|_| turns.started(offset));
            due.inspect(|tried| turns.set_due(offset, tried.delivery, true));
        }
        scanned
    }

    /// The record of the next key that has one, and is within its limits.
    pub(super) fn next_turn(&self, member: u64) -> Option<Turn> {
        let last = self.key_turns.as_ref()?.last;
        if self.order.as_ref()?.has_unknown() {
            return None;
        }
        let later = last.checked_add(1).and_then(|next| self.turn_among(next..=u64::MAX, member));
        later.or_else(|| self.turn_among(0..=last, member))
    }

    /// Takes the record of the [next turn](Self::next_turn), and returns whether it was delivered before.
    pub(super) fn take_turn(&mut self, member: u64) -> Option<(u64, bool)> {
        let Turn { key, offset, is_again } = self.next_turn(member)?;
        let turns = self.key_turns.as_mut()?;
        turns.last = key;
        if !is_again {
            turns.keys.insert(offset, key);
            self.order.as_mut()?.release_head(offset);
        }
        Some((offset, is_again))
    }

    fn turn_among(&self, keys: RangeInclusive<u64>, member: u64) -> Option<Turn> {
        let turns = self.key_turns.as_ref()?;
        let order = self.order.as_ref()?;
        let (mut from, end) = keys.into_inner();
        loop {
            let head = order.head_from(from).filter(|_| self.has_room());
            let due = turns.due.range((from, 0, 0)..).next().map(|it| it.0);
            let key = head.map(|it| it.0).into_iter().chain(due).min().filter(|it| *it <= end)?;
            if self.may_start_key(key) {
                let new = head.filter(|it| it.0 == key).map(|(_, offset)| (offset, false));
                let again = self.next_due(turns, key, member).map(|offset| (offset, true));
                // Neither kind may starve the other, however many keys there are.
                let prefers_new = mix(self.deliveries) >> 63 == 0;
                if let Some((offset, is_again)) =
                    if prefers_new { new.or(again) } else { again.or(new) }
                {
                    return Some(Turn { key, offset, is_again });
                }
            }
            from = key.checked_add(1)?;
        }
    }

    fn next_due(&self, turns: &KeyTurns, key: u64, member: u64) -> Option<u64> {
        let is_suspect = |offset: &u64| self.available.get(offset).is_some_and(|it| it.is_suspect);
        let mut due = turns.due.range((key, 0, 0)..=(key, u64::MAX, u64::MAX)).map(|it| it.2);
        let first = due.next()?;
        if is_suspect(&first) && self.holds_suspect(member) {
            return due.find(|offset| !is_suspect(offset));
        }
        Some(first)
    }
}
