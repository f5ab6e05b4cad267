//! What commands and queries ask about all consumer groups of a topic, kept so that none visits them.
//!
//! Pure. Invariant: it depends only on the present state of the consumer groups, so a replica that
//! has restored a snapshot has the same.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Bounds;
use super::group::GroupState;
use crate::log::subjects::filter::literal_prefix;
use crate::position::mix;

/// The most that a list has for a consumer group, besides its name and the subject that it pushes to.
const LISTED_BYTES: usize = 64;
/// The hash of the empty prefix, which all subjects have.
const ANY_SUBJECT: u64 = 0xCBF2_9CE4_8422_2325;

/// Names of consumer groups, in the order of some number.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct RankedNames(BTreeSet<(u64, Arc<str>)>);

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct GroupSummary {
    /// By the log time of the next timeout or redelivery, and by that of the idle timeout.
    pub(super) timers: RankedNames,
    pub(super) idle: RankedNames,
    /// By the wall time at which the pause ends, and by that from which a command must follow it.
    pub(super) resumptions: RankedNames,
    pub(super) unfollowed: RankedNames,
    /// Those for which an exchange would find something, by id, and the sum of their tokens.
    pub(super) ready: RankedNames,
    pub(super) ready_sum: u64,
    pub(super) id_sum: u64,
    pub(super) listed_bytes: usize,
    /// By the hash of what precedes the first wildcard, for each pattern of the filter.
    prefixes: RankedNames,
    /// Those that hold a record which their filter does not match, by id.
    straying: RankedNames,
}

/// The share of one consumer group in the summary, apart from its definition.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
pub(super) struct GroupFacts {
    id: u64,
    timer: Option<u64>,
    idle: Option<u64>,
    resumption: Option<u64>,
    unfollowed: Option<u64>,
    ready_token: Option<u64>,
    has_strays: bool,
}

impl GroupSummary {
    pub(super) fn add(&mut self, name: &str, group: &GroupState) {
        let shared = Arc::<str>::from(name);
        self.prefixes.0.extend(prefixes_of(group).map(|hash| (hash, Arc::clone(&shared))));
        self.listed_bytes += listed_bytes(name, group);
        self.update(name, &GroupFacts::default(), &GroupFacts::of(group));
    }

    pub(super) fn remove(&mut self, name: &str, group: &GroupState) {
        prefixes_of(group).for_each(|hash| self.prefixes.shift(name, [Some(hash), None]));
        self.listed_bytes -= listed_bytes(name, group);
        self.update(name, &GroupFacts::of(group), &GroupFacts::default());
    }

    pub(super) fn update(&mut self, name: &str, old: &GroupFacts, new: &GroupFacts) {
        if old == new {
            return;
        }
        self.timers.shift(name, [old.timer, new.timer]);
        self.idle.shift(name, [old.idle, new.idle]);
        self.resumptions.shift(name, [old.resumption, new.resumption]);
        self.unfollowed.shift(name, [old.unfollowed, new.unfollowed]);
        self.ready.shift(name, [old, new].map(|it| it.ready_token.map(|_| it.id)));
        self.straying.shift(name, [old, new].map(|it| it.has_strays.then_some(it.id)));
        let [left, came] = [old, new].map(|it| it.ready_token.unwrap_or(0));
        self.ready_sum = self.ready_sum.wrapping_sub(left).wrapping_add(came);
        self.id_sum = self.id_sum.wrapping_sub(old.id).wrapping_add(new.id);
    }

    /// All consumer groups that may need a record of this subject. A name can occur repeatedly.
    pub(super) fn near(&self, subject: &[u8]) -> impl Iterator<Item = &Arc<str>> {
        let words = subject.split_inclusive(|byte| *byte == b'.');
        let hashes = words.scan(ANY_SUBJECT, |hash, word| {
            *hash = extend(*hash, word);
            Some(*hash)
        });
        let found = std::iter::once(ANY_SUBJECT).chain(hashes).flat_map(|it| self.prefixes.at(it));
        found.chain(self.straying.up_to(u64::MAX))
    }
}

impl RankedNames {
    pub(super) fn least(&self) -> Option<u64> {
        self.0.first().map(|(number, _)| *number)
    }

    pub(super) fn up_to(&self, last: u64) -> impl Iterator<Item = &Arc<str>> {
        self.0.iter().take_while(move |it| it.0 <= last).map(|(_, name)| name)
    }

    fn at(&self, number: u64) -> impl Iterator<Item = &Arc<str>> {
        let later = self.0.range((number, Arc::default())..);
        later.take_while(move |it| it.0 == number).map(|(_, name)| name)
    }

    /// Moves a name from the first number to the second.
    fn shift(&mut self, name: &str, numbers: [Option<u64>; 2]) {
        let [old, new] = numbers;
        if old != new {
            let name = Arc::<str>::from(name);
            old.into_iter().for_each(|old| _ = self.0.remove(&(old, Arc::clone(&name))));
            self.0.extend(new.map(|new| (new, name)));
        }
    }
}

impl GroupFacts {
    pub(super) fn of(group: &GroupState) -> Self {
        let id = group.id;
        let timer = group.next_timer();
        let Some(it) = &group.selection else {
            return Self { id, timer, unfollowed: Some(0), ..Self::default() };
        };
        let resumption = it.is_paused.then_some(it.terms.paused_until);
        let unfollowed = if it.is_counted && it.finished.is_empty() {
            group.replaced_until().or(resumption)
        } else {
            Some(0)
        };
        let idle = group.idle_at();
        let ready_token = ready_token(group, false);
        Self { id, timer, idle, resumption, unfollowed, ready_token, has_strays: it.has_strays }
    }
}

/// If an exchange would find something, a number that is different after each exchange.
pub(super) fn ready_token(group: &GroupState, is_paused: bool) -> Option<u64> {
    let it = group.selection.as_ref()?;
    let bounds = Bounds { first: 0, next: it.matched_end.max(group.next) };
    let is_ready = !it.exhausted.is_empty() || !is_paused && !it.is_paused && group.has_any(bounds);
    is_ready.then(|| mix(mix(group.id) ^ it.exchanges))
}

fn prefixes_of(group: &GroupState) -> impl Iterator<Item = u64> {
    let patterns = group.selection.as_ref().map_or(&[][..], |it| it.terms.filter.patterns());
    let hashes = patterns.iter().map(|pattern| extend(ANY_SUBJECT, literal_prefix(pattern)));
    hashes.chain(patterns.is_empty().then_some(ANY_SUBJECT))
}

/// Continues an FNV-1a hash. A collision only costs the comparison with a filter.
fn extend(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01B3))
}

fn listed_bytes(name: &str, group: &GroupState) -> usize {
    LISTED_BYTES + name.len() + group.selection.as_ref().map_or(0, |it| it.terms.pushes_to.len())
}
