//! The older history of the keys that Redis clients do not write.
//!
//! A cache can displace the whole history within a second. So the changes of other keys move here
//! when they leave the history, and a range without Redis keys stays readable further back than the
//! store as a whole. The archive counts against the limits of the history, and takes at most half.
//!
//! The elements of collections are not archived, so a collection counts as a Redis key whoever
//! writes it. A store has no archive until the first Redis write at feature level 5.
//!
//! Pure. Invariant: for a key outside [`Archive::redis_keys`], the archive has every change after its
//! own first revision, up to the first revision of the store.

use std::iter::once;

use super::key_spans::KeySpans;
use super::{ChangedRow, HistoryEvent};
use crate::cow::Queue;
use crate::kv::command::{DATABASES, KeyRange, Limits, Position, RESERVED};
use crate::rows::ReadMode;
use crate::rows::layout::{HEADERS, Header, Row};
use crate::rows::outbox::OUTBOX;
use crate::rows::version::Version;

/// Changes that have left the history, oldest first.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Archive {
    /// The keys whose changes are not archived.
    pub(crate) redis_keys: KeySpans,
    /// The oldest readable revision.
    pub(crate) first: u64,
    changes: Queue<ArchivedChange>,
    bytes: u64,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct ArchivedChange {
    pub(crate) event: HistoryEvent,
    /// Its place among all changes of its revision, which the position of a watch counts.
    pub(crate) ordinal: u32,
}

impl Archive {
    pub(crate) fn new(first: u64, redis_keys: KeySpans) -> Self {
        Self { redis_keys, first, ..Self::default() }
    }

    /// Stops archiving the key of a version that a Redis client wrote, or that has elements, and
    /// returns whether it did. A deletion does not count, or one `DEL` would make a native key a
    /// Redis key for good.
    pub(crate) fn observe(&mut self, version: &Version, is_of_redis: bool) -> bool {
        let is_excluded = (is_of_redis || has_elements(version)) && !version.is_clear();
        if is_excluded && let Some(name) = name_of(version.key()) {
            self.redis_keys.insert(name);
        }
        is_excluded
    }

    /// Keeps a change that leaves the history, unless it is that of a Redis key.
    pub(crate) fn offer(&mut self, event: &HistoryEvent, ordinal: u32) {
        let is_change = !event.now.is_clear() || event.replaced().is_some();
        if is_change
            && event.kind == ChangedRow::Ordinary
            && name_of(event.key()).is_some_and(|it| !self.redis_keys.contains(it))
        {
            let event = HistoryEvent::unlinked(event.now.clone(), event.replaced().cloned());
            self.push(ArchivedChange { event, ordinal });
        }
    }

    pub(crate) fn push(&mut self, change: ArchivedChange) {
        self.bytes += change.cost();
        self.changes.push_back(change);
    }

    /// Drops the changes up to a revision.
    pub(crate) fn compact(&mut self, revision: u64) {
        while self.changes.get(0).is_some_and(|it| it.event.revision() <= revision) {
            self.bytes -= self.changes.pop_front().map_or(0, |it| it.cost());
        }
        self.first = self.first.max(revision);
    }

    /// Drops the oldest revision if the archive exceeds its share of the limits.
    pub(crate) fn shrink(&mut self, limits: Limits) -> bool {
        let is_over = self.len() as u64 > limits.history_changes_max / 2
            || self.bytes > limits.history_bytes_max / 2;
        let oldest = self.changes.get(0).filter(|_| is_over).map(|it| it.event.revision());
        oldest.inspect(|oldest| self.compact(*oldest)).is_some()
    }

    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether it has all changes that a reader of this range sees.
    pub(crate) fn covers(&self, range: &KeyRange, read_mode: ReadMode) -> bool {
        let is_under = |prefix| range.start.starts_with(prefix) && range.end.starts_with(prefix);
        let keys = if read_mode == ReadMode::Rows && is_under(HEADERS) {
            KeyRange::between(range.start.slice(HEADERS.len()..), range.end.slice(HEADERS.len()..))
        } else {
            range.clone()
        };
        let has_internal = keys.start < DATABASES && (keys.end.is_empty() || keys.end > RESERVED);
        (read_mode == ReadMode::Keys || !has_internal || is_under(OUTBOX))
            && !self.redis_keys.overlaps(&keys)
    }

    /// The changes from a position on.
    pub(crate) fn since(&self, from: Position) -> impl DoubleEndedIterator<Item = &ArchivedChange> {
        self.changes.range(self.changes.partition_point(|it| it.position() < from)..self.len())
    }

    /// The versions of a row after a revision, oldest first, with the one that the first replaced.
    pub(crate) fn versions(&self, row: &[u8], after: u64) -> Vec<&Version> {
        if name_of(row).is_none_or(|name| self.redis_keys.contains(name)) {
            return Vec::new();
        }
        let all = self.since(Position::after(after)).map(|it| &it.event);
        let mut own = all.filter(|event| event.key() == row).peekable();
        let base = own.peek().and_then(|first| first.replaced());
        base.into_iter().chain(own.map(|it| &it.now)).filter(|it| it.revision > after).collect()
    }
}

impl ArchivedChange {
    pub(crate) fn position(&self) -> Position {
        Position { revision: self.event.revision(), ordinal: self.ordinal }
    }

    /// Both versions count, because a restored archive shares none of them.
    fn cost(&self) -> u64 {
        once(&self.event.now).chain(self.event.replaced()).map(Version::cost).sum()
    }
}

/// The name by which a row is archived: its key or, in the outbox, its own. Other rows never are.
fn name_of(row: &[u8]) -> Option<&[u8]> {
    Row::of(row).key().or_else(|| row.starts_with(OUTBOX).then_some(row))
}

fn has_elements(version: &Version) -> bool {
    version.key().starts_with(HEADERS)
        && Header::decode(version.value()).is_ok_and(|it| it.is_collection() || it.has_chunks())
}
