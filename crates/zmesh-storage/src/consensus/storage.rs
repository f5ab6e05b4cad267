//! Raft's storage: the log on disk, followed by the entries that are still being written.
//!
//! Raft must be able to read an entry as soon as it has submitted it for writing, so entries stay
//! here until their write is confirmed; older ones are read from the [`Log`]. A failed read must
//! not cause a panic in the `raft` crate: it is recorded in [`RaftWindow::failure`] and returns no
//! entries, and the owner sends nothing after a failure.
//!
//! Pure, except that the [`Log`] may read a disk.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use bytes::Bytes;
use raft::prelude::{ConfState, Entry, EntryType, HardState, Snapshot as RaftSnapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::snapshot::Snapshot;
use crate::wal;

/// Read access to the persisted log.
pub trait Log {
    /// Entries with `low <= index < high`: as many as fit into `bytes_max`, at least one.
    ///
    /// # Errors
    ///
    /// [`LogError`]: the entries cannot be read; the replica must stop.
    fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Result<Vec<wal::Entry>, LogError>;

    /// The term at `index`, which may be the entry just before the first index; `None` if out of
    /// range.
    fn term(&self, index: u64) -> Option<u64>;

    /// The first index that can be read; one more than the last index if there are no entries.
    fn first_index(&self) -> u64;

    /// The last index.
    fn last_index(&self) -> u64;
}

/// The persisted log cannot be read. The replica must stop.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("cannot read the log: {reason}")]
pub struct LogError {
    /// The underlying error.
    pub reason: String,
}

/// The log as Raft sees it.
pub(super) struct RaftWindow<L> {
    log: L,
    /// Consecutive entries that were submitted for writing but are not yet confirmed.
    unconfirmed: VecDeque<Entry>,
    unconfirmed_bytes: u64,
    hard_state: HardState,
    conf_state: ConfState,
    /// The snapshot for followers that lack compacted entries.
    snapshot: Option<Snapshot>,
    /// Whether a follower needs a snapshot and there is none to offer.
    snapshot_wanted: Cell<bool>,
    failure: RefCell<Option<LogError>>,
    /// The total cost of all entries that were appended.
    appended_bytes: u64,
    /// Bytes of entries that may still be read for followers in this turn.
    budget: Cell<u64>,
    /// Entries up to this index are read for a follower only with an `allowance`.
    old: Cell<u64>,
    /// The bytes of the next read that flow control allows, and the cost of what was then read.
    allowance: Cell<Option<u64>>,
    allowance_used: Cell<u64>,
    /// Whether a follower is waiting for the next turn.
    postponed: Cell<bool>,
}

/// Bytes of entries read for lagging followers before yielding to other work.
pub(super) const TURN_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The fixed cost of an entry against the budget.
const ENTRY_COST_BYTES: u64 = 64;

impl<L: Log> RaftWindow<L> {
    pub(super) fn new(log: L, hard_state: wal::HardState, conf_state: ConfState) -> Self {
        let wal::HardState { term, vote, commit } = hard_state;
        let hard_state = HardState { term, vote, commit, ..HardState::default() };
        let failure = RefCell::new(None);
        let budget = Cell::new(TURN_BYTES_MAX);
        let postponed = Cell::new(false);
        Self {
            log,
            unconfirmed: VecDeque::new(),
            unconfirmed_bytes: 0,
            hard_state,
            conf_state,
            snapshot: None,
            snapshot_wanted: Cell::new(false),
            failure,
            appended_bytes: 0,
            budget,
            old: Cell::new(0),
            allowance: Cell::new(None),
            allowance_used: Cell::new(0),
            postponed,
        }
    }

    /// Sets the snapshot for followers that lack compacted entries.
    pub(super) fn set_snapshot(&mut self, snapshot: Option<Snapshot>) {
        self.snapshot = snapshot;
    }

    /// Whether a follower needed a snapshot while none was set, since the last call.
    pub(super) fn take_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.take()
    }

    /// Drops all entries, because the log restarts after a snapshot.
    pub(super) fn reset(&mut self) {
        self.unconfirmed.clear();
        self.unconfirmed_bytes = 0;
    }

    /// Adds entries that are about to be written, replacing those at the same or higher indexes.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        while self.unconfirmed.back().is_some_and(|last| last.index >= first.index) {
            let last = self.unconfirmed.pop_back();
            self.unconfirmed_bytes -= last.map_or(0, |last| last.data.len() as u64);
        }
        self.unconfirmed.extend(entries.iter().cloned());
        let bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64).sum();
        self.unconfirmed_bytes += bytes;
        self.appended_bytes += bytes + entries.len() as u64 * ENTRY_COST_BYTES;
    }

    /// Drops the entries up to and including `index`, which are now on disk. Does nothing if the
    /// entry with this index and term has been replaced.
    pub(super) fn confirm(&mut self, index: u64, term: u64) {
        let confirmed = self.unconfirmed.iter().any(|e| e.index == index && e.term == term);
        while confirmed && self.unconfirmed.front().is_some_and(|first| first.index <= index) {
            let first = self.unconfirmed.pop_front();
            self.unconfirmed_bytes -= first.map_or(0, |first| first.data.len() as u64);
        }
    }

    /// The first entry whose write is not confirmed.
    pub(super) fn first_unconfirmed(&self) -> Option<u64> {
        self.unconfirmed.front().map(|first| first.index)
    }

    /// Bytes of the commands in entries whose write is not confirmed.
    pub(super) fn unconfirmed_bytes(&self) -> u64 {
        self.unconfirmed_bytes
    }

    /// The first read that failed, if any.
    pub(super) fn failure(&self) -> Option<LogError> {
        self.failure.borrow().clone()
    }

    /// The total size of all entries that were appended, including their fixed cost.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Renews the budget, and withholds the entries up to `old` from followers. Returns whether a
    /// follower was waiting.
    pub(super) fn begin_turn(&self, old: u64) -> bool {
        self.budget.set(TURN_BYTES_MAX);
        self.old.set(old);
        self.postponed.take()
    }

    /// Allows one read of up to `bytes` for a follower, even of withheld entries. Raft does not say
    /// for whom it reads, so the caller must end the allowance before another follower is served.
    pub(super) fn allow_old(&self, bytes: u64) {
        self.allowance.set(Some(bytes));
    }

    /// Ends the allowance, and returns the size of the entries that were read with it.
    pub(super) fn end_allowance(&self) -> u64 {
        self.allowance.set(None);
        self.allowance_used.take()
    }

    fn unconfirmed_at(&self, index: u64) -> Option<&Entry> {
        let first = self.unconfirmed.front()?.index;
        self.unconfirmed.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    /// Entries below `high` from the log on disk.
    fn read(&self, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>, LogError> {
        let entries = self.log.entries(low, high, bytes_max)?;
        Ok(entries.into_iter().map(entry_from_log).collect())
    }

    /// The first index that has not been compacted.
    pub(super) fn log_first_index(&self) -> u64 {
        self.log.first_index()
    }

    /// Entries from the persisted log, followed by those still being written.
    pub(super) fn joined(
        &self,
        low: u64,
        high: u64,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, LogError> {
        let split = self.unconfirmed.front().map_or(high, |first| first.index.clamp(low, high));
        let mut entries = if low < split { self.read(low, split, bytes_max)? } else { Vec::new() };
        let mut next = low + entries.len() as u64;
        if next < split {
            return Ok(entries);
        }
        let mut bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64).sum();
        while next < high {
            let Some(entry) = self.unconfirmed_at(next) else { break };
            bytes = bytes.saturating_add(entry.data.len() as u64);
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
            next += 1;
        }
        Ok(entries)
    }
}

impl<L: Log> Storage for RaftWindow<L> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.log.first_index() {
            return Err(StorageError::Compacted.into());
        }
        // Only reads for a follower may be postponed. Without a budget they could read a full
        // in-flight window in one go, however large the messages are.
        let allowance = self.allowance.get();
        let is_withheld = low <= self.old.get() && allowance.is_none();
        if context.can_async() && (self.budget.get() == 0 || is_withheld) {
            self.postponed.set(true);
            return Err(StorageError::LogTemporarilyUnavailable.into());
        }
        let bytes_max = max_size.into().into_iter().chain(allowance).min();
        let entries = self.joined(low, high, bytes_max.unwrap_or(u64::MAX));
        let entries = entries.unwrap_or_else(|error| {
            self.failure.borrow_mut().get_or_insert(error);
            Vec::new()
        });
        if context.can_async() {
            let cost = |entry: &Entry| entry.data.len() as u64 + ENTRY_COST_BYTES;
            let bytes: u64 = entries.iter().map(cost).sum();
            self.budget.set(self.budget.get().saturating_sub(bytes));
            self.allowance_used.set(allowance.map_or(0, |_| bytes));
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let unconfirmed = self.unconfirmed_at(index).map(|entry| entry.term);
        let term = unconfirmed.or_else(|| self.log.term(index));
        term.ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.first_index())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.unconfirmed.back().map_or_else(|| self.log.last_index(), |last| last.index))
    }

    /// The configured snapshot, if the log continues from it. The follower need not be among the
    /// snapshot's members: if it joined later, it will find the entry that added it in the log.
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<RaftSnapshot> {
        let useful = |snapshot: &&Snapshot| {
            let index = snapshot.point.index;
            index >= request_index && index + 1 >= self.log.first_index()
        };
        let Some(snapshot) = self.snapshot.as_ref().filter(useful) else {
            self.snapshot_wanted.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        };
        Ok(snapshot.to_raft())
    }
}

/// Converts an entry for the WAL and the wire. A membership entry is stored in zmesh's own format,
/// which is in its `context`; its `data` is protobuf that exists only for the `raft` crate's
/// proposal check.
pub(super) fn entry_to_log(entry: &Entry) -> wal::Entry {
    let (kind, data) = match entry.get_entry_type() {
        EntryType::EntryNormal => (wal::EntryKind::Normal, &entry.data),
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
            (wal::EntryKind::Membership, &entry.context)
        }
    };
    wal::Entry { term: entry.term, index: entry.index, kind, data: data.clone() }
}

/// The inverse of [`entry_to_log`]. Raft inspects only the type of a stored entry, not its data, so
/// the protobuf form is not restored.
pub(super) fn entry_from_log(entry: wal::Entry) -> Entry {
    let wal::Entry { term, index, .. } = entry;
    let mut converted = Entry { term, index, ..Entry::default() };
    match entry.kind {
        wal::EntryKind::Membership => {
            converted.set_entry_type(EntryType::EntryConfChangeV2);
            converted.context = entry.data;
        }
        wal::EntryKind::Normal => converted.data = entry.data,
    }
    converted
}

/// Builds the entry for a proposed membership change.
pub(super) fn membership_entry(data: Bytes, context: Bytes) -> Entry {
    let mut entry = Entry { data, context, ..Entry::default() };
    entry.set_entry_type(EntryType::EntryConfChangeV2);
    entry
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// An in-memory log with fault injection.
    #[derive(Default)]
    pub(in crate::consensus) struct VecLog {
        pub(in crate::consensus) entries: Vec<wal::Entry>,
        pub(in crate::consensus) broken: bool,
        /// The last compacted entry; `None` means the bootstrap entry.
        pub(in crate::consensus) base: Option<wal::Point>,
    }

    impl VecLog {
        fn base(&self) -> wal::Point {
            self.base.unwrap_or(wal::Point { index: 1, term: 1 })
        }
    }

    impl Log for VecLog {
        fn entries(&self, low: u64, high: u64, bytes: u64) -> Result<Vec<wal::Entry>, LogError> {
            if self.broken {
                return Err(LogError { reason: "broken".to_owned() });
            }
            let within = |entry: &&wal::Entry| (low..high).contains(&entry.index);
            let mut total = 0;
            let fits = |entry: &&wal::Entry| {
                total += entry.data.len() as u64;
                total <= bytes || entry.index == low
            };
            Ok(self.entries.iter().filter(within).take_while(fits).cloned().collect())
        }

        fn term(&self, index: u64) -> Option<u64> {
            let found = self.entries.iter().find(|entry| entry.index == index);
            let base = self.base();
            found.map(|entry| entry.term).or_else(|| (index == base.index).then_some(base.term))
        }

        fn first_index(&self) -> u64 {
            self.base().index + 1
        }

        fn last_index(&self) -> u64 {
            self.entries.last().map_or_else(|| self.base().index, |entry| entry.index)
        }
    }

    fn entry(index: u64, term: u64) -> Entry {
        let data = Bytes::from(vec![0; 10]);
        entry_from_log(wal::Entry { term, index, kind: wal::EntryKind::Normal, data })
    }

    fn window(persisted: u64) -> RaftWindow<VecLog> {
        let entries = (2..=persisted).map(|index| entry_to_log(&entry(index, 1))).collect();
        let log = VecLog { entries, ..VecLog::default() };
        RaftWindow::new(log, wal::HardState::default(), ConfState::default())
    }

    fn indexes(window: &RaftWindow<VecLog>, low: u64, high: u64, bytes: u64) -> Vec<(u64, u64)> {
        let entries = window.entries(low, high, bytes, GetEntriesContext::empty(false)).unwrap();
        entries.iter().map(|entry| (entry.index, entry.term)).collect()
    }

    /// Raft reads a range that is partly on disk and partly still being written.
    #[test]
    fn entries_span_persisted_and_unconfirmed() {
        let mut window = window(3);
        window.append(&[entry(4, 1), entry(5, 2)]);
        assert_eq!(indexes(&window, 2, 6, u64::MAX), [(2, 1), (3, 1), (4, 1), (5, 2)]);
        assert_eq!(indexes(&window, 2, 6, 30), [(2, 1), (3, 1), (4, 1)]);
        assert_eq!(indexes(&window, 5, 6, 1), [(5, 2)], "at least one entry");
        assert_eq!(window.last_index().unwrap(), 5);
        assert_eq!(window.term(5).unwrap(), 2);
        assert_eq!(window.term(1).unwrap(), 1);
    }

    /// A new leader's entries replace those of the old one, on disk or not.
    #[test]
    fn replaced_entries_are_not_read_again() {
        let mut window = window(4);
        window.append(&[entry(5, 1), entry(6, 1)]);
        window.append(&[entry(3, 2)]);
        assert_eq!(indexes(&window, 2, 4, u64::MAX), [(2, 1), (3, 2)]);
        assert_eq!(window.last_index().unwrap(), 3);
        window.confirm(6, 1);
        assert_eq!(window.last_index().unwrap(), 3, "a stale confirmation is ignored");
    }

    /// The `raft` crate panics on a failed read, so it gets an empty result and the error is
    /// recorded.
    #[test]
    fn failed_read_is_remembered_and_does_not_panic() {
        let mut window = window(4);
        window.log.broken = true;
        assert_eq!(indexes(&window, 2, 5, u64::MAX), []);
        assert_eq!(window.failure().unwrap().reason, "broken");
    }
}
