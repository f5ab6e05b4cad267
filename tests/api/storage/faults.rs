//! Every system call fails once, at every point of a history that covers all operations.

use zmesh_storage::wal::{Fault, HardState, Keep, Operation};
use zmesh_testkit::scale;

use super::crashes::{History, Step};
use super::*;

/// Reads are excluded, because `History` itself reads after every step.
const OPERATIONS: [Operation; 6] = [
    Operation::Write,
    Operation::Sync,
    Operation::Allocate,
    Operation::Open,
    Operation::Remove,
    Operation::SyncDir,
];

/// Appends, replaces, rotates, stores, compacts, resets, reopens.
fn steps() -> Vec<Step> {
    let mut steps = Vec::new();
    for round in 0..4 {
        steps.extend([
            Step::Append { back: 0, count: 8 },
            Step::Sync,
            Step::Append { back: 5, count: 6 },
            Step::Append { back: 0, count: 9 },
            Step::Sync,
            Step::Store { below: 9 },
            Step::Append { back: 0, count: 3 },
            Step::Compact { below: 4 },
            if round == 2 { Step::Reset { above: 3 } } else { Step::Restart },
        ]);
    }
    steps
}

/// Runs the history with one injected fault and returns whether the fault was triggered.
fn run(operation: Operation, before: u64, fault: Fault, crash: Option<(Keep, u64)>) -> bool {
    let case = format!("{operation:?} after {before} more: {fault:?}, then {crash:?}");
    let mut history = History::start();
    history.wal_dir.memory.as_ref().unwrap().fail(operation, before, fault);
    let mut triggered = false;
    for step in steps() {
        match history.step(&step) {
            Ok(()) => history.check(),
            Err(error) => {
                assert!(!triggered, "{case}: a second failure: {error}");
                triggered = true;
                match error {
                    // Refused atomically. Space is available again, so the next step succeeds.
                    WalError::NoSpace { .. } => {
                        assert_eq!(fault, Fault::Full, "{case}");
                        history.check();
                        continue;
                    }
                    WalError::Poisoned { .. } => history.assert_poisoned(),
                    WalError::Io { .. } => {}
                    other => panic!("{case}: {other}"),
                }
                history.die(crash);
                history.open().unwrap_or_else(|error| panic!("{case}: {error}"));
            }
        }
    }
    // The WAL recovers from some faults without returning an error.
    triggered |= history.wal_dir.memory.as_ref().unwrap().count(operation) > before;
    history.die(Some((Keep::Nothing, 0)));
    history.open().unwrap_or_else(|error| panic!("{case}: at the end: {error}"));
    triggered
}

/// After any fault and any subsequent crash, no synced entry is lost and the WAL reopens.
#[test]
fn every_operation_may_fail_at_every_point() {
    for operation in OPERATIONS {
        for fault in [Fault::Broken, Fault::Full] {
            let crashes =
                [None, Some((Keep::Nothing, 1)), Some((Keep::All, 2)), Some((Keep::Torn, 3))];
            // The quick tier has only the last kind of crash.
            for crash in crashes.into_iter().skip(scale(3, 0)) {
                let mut before = 0;
                while before < 400 && run(operation, before, fault, crash) {
                    before += 1;
                }
                assert!(before > 2, "{operation:?} was tried only {before} times");
            }
        }
    }
}

/// A full disk refuses only appends: term and vote are still stored, entries are still readable,
/// and appends resume when space is freed.
#[test]
fn full_disk_refuses_entries_and_keeps_voting() {
    let wal_dir = WalDir::memory();
    let memory = wal_dir.memory.as_ref().unwrap();
    let (mut wal, _) = wal_dir.open().unwrap();
    memory.set_capacity(Some(144_000));
    let mut last = 0;
    let refused = loop {
        match wal.append(&[entry(last + 1, 1)]) {
            Ok(()) => last += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(refused, WalError::NoSpace { .. }), "{refused}");
    assert!(refused.is_retryable() && last >= 20, "{last} entries fitted");
    assert!(!wal.has_room());
    assert!(!wal.find_room().unwrap());
    wal.sync().unwrap();
    wal.store_hard_state(HardState { term: 9, vote: 3, commit: last }).unwrap();
    assert_eq!(contents(&wal), entries(1..=last, 1));
    assert_eq!(wal.last_index(), last);
    memory.crash(&mut fastrand::Rng::with_seed(1), Keep::Nothing);
    drop(wal);

    let (mut wal, found) = wal_dir.open().unwrap();
    assert_eq!((found.last_index, found.hard_state.term), (last, 9));
    assert!(wal.append(&[entry(last + 1, 9)]).is_err(), "the disk is still full");
    memory.set_capacity(None);
    assert!(wal.find_room().unwrap() && wal.has_room());
    wal.append(&[entry(last + 1, 9)]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    assert_eq!(wal_dir.open().unwrap().1.last_index, last + 1);
}

/// A sparse file, such as a copy, or a copy-on-write file system can run out of space in the middle
/// of a segment. The batch is refused, another one can replace it, and recovery finds only the
/// replacement.
#[test]
fn write_out_of_space_inside_a_segment_is_refused_and_leaves_nothing() {
    for (seed, keep) in [Keep::Nothing, Keep::All, Keep::Torn, Keep::Torn].into_iter().enumerate() {
        let wal_dir = WalDir::memory();
        let memory = wal_dir.memory.as_ref().unwrap();
        let (mut wal, _) = wal_dir.open().unwrap();
        wal.append(&entries(1..=3, 1)).unwrap();
        wal.sync().unwrap();
        memory.fail_all(Operation::Write, Fault::Full);
        let refused = wal.append(&entries(4..=9, 1)).unwrap_err();
        assert!(matches!(refused, WalError::NoSpace { .. }), "{refused}");
        let vote = HardState { term: 2, vote: 1, commit: 3 };
        assert!(wal.store_hard_state(vote).unwrap_err().is_retryable());
        assert!(wal.append(&entries(4..=4, 2)).unwrap_err().is_retryable());
        assert!(!wal.find_room().unwrap());
        assert_eq!(contents(&wal), entries(1..=3, 1));
        memory.heal();
        wal.store_hard_state(vote).unwrap();
        wal.append(&entries(4..=4, 2)).unwrap();
        wal.sync().unwrap();
        drop(wal);
        memory.crash(&mut fastrand::Rng::with_seed(seed as u64), keep);
        let (wal, found) = wal_dir.open().unwrap();
        assert_eq!(found.hard_state, vote);
        assert_eq!(contents(&wal), [entries(1..=3, 1), entries(4..=4, 2)].concat());
    }
}

/// When space is low, segments are smaller and leave the requested amount free.
#[test]
fn segments_are_smaller_when_space_is_low() {
    let wal_dir = WalDir::memory();
    let memory = wal_dir.memory.as_ref().unwrap();
    let (mut wal, _) = wal_dir.open().unwrap();
    let used: usize = wal_dir.image().values().map(Vec::len).sum();
    memory.set_capacity(Some(used as u64 + 3_000));
    wal.leave_free(2_000);
    wal.append(&entries(1..=20, 1)).unwrap();
    wal.append(&entries(21..=21, 1)).unwrap();
    let last = wal_dir.read(wal_dir.segments().last().unwrap()).len();
    assert!((400..1_000).contains(&last), "{last} bytes");
    wal.append(&entries(22..=40, 1)).unwrap_err();
    wal.leave_free(0);
    wal.append(&entries(22..=40, 1)).unwrap();
    drop(wal);
    assert_eq!(contents(&wal_dir.open().unwrap().0), entries(1..=40, 1));
}

/// The reserve is space that an operator can free manually; the WAL also works without it.
#[test]
fn reserve_is_kept_and_may_be_missing() {
    for wal_dir in WalDir::both() {
        let with_reserve = Options { reserve_bytes: 100_000, ..options() };
        let open = || Wal::open(Arc::clone(&wal_dir.disk), &wal_dir.dir, with_reserve, identity());
        drop(open().unwrap());
        assert_eq!(wal_dir.read(&wal_dir.path("reserve")).len(), 100_000);
        wal_dir.disk.remove(&wal_dir.path("reserve")).unwrap();
        if let Some(memory) = &wal_dir.memory {
            memory.set_capacity(Some(150_000));
        }
        drop(open().unwrap());
    }
}

/// A vote whose sync failed may be visible to the next process without being on disk. If that
/// process overwrote the other slot first and failed, the previous vote would be lost too.
#[test]
fn failed_hard_state_write_never_loses_the_previous_one() {
    for before in 0..5 {
        let wal_dir = WalDir::memory();
        let memory = wal_dir.memory.as_ref().unwrap();
        let (mut wal, _) = wal_dir.open().unwrap();
        // The entries move the tail, so that halves of two different writes never form a valid
        // slot.
        for term in [4, 5] {
            wal.append(&[entry(term - 3, term)]).unwrap();
            wal.sync().unwrap();
            wal.store_hard_state(HardState { term, vote: 1, commit: 0 }).unwrap();
        }
        wal.append(&[entry(3, 5)]).unwrap();
        wal.sync().unwrap();
        memory.fail(Operation::Sync, 0, Fault::Broken);
        wal.store_hard_state(HardState { term: 6, vote: 1, commit: 0 }).unwrap_err();
        drop(wal);
        memory.fail(Operation::Write, before, Fault::Broken);
        drop(wal_dir.open());
        memory.heal();
        memory.crash(&mut fastrand::Rng::with_seed(1), Keep::All);
        let term = wal_dir.open().unwrap().1.hard_state.term;
        assert!(term >= 5, "write {before}: the vote of term 5 is gone, found term {term}");
    }
}

/// An unreadable file is treated as neither corrupt nor new.
#[test]
fn failed_read_refuses_and_changes_nothing() {
    let wal_dir = WalDir::memory();
    let all = wal_dir.filled(50);
    let memory = wal_dir.memory.as_ref().unwrap();
    for before in 0..12 {
        let image = wal_dir.image();
        memory.fail(Operation::Read, before, Fault::Broken);
        match wal_dir.open() {
            Err(WalError::Io { .. }) => {}
            Err(other) => panic!("read {before}: {other}"),
            Ok(_) => {
                assert!(before >= 5, "two slots and three headers; an index is optional");
                memory.heal();
                break;
            }
        }
        // The last read follows all checks, when bytes are rewritten unchanged.
        assert!(before >= 8 || wal_dir.image() == image, "read {before} changed the directory");
    }
    assert_eq!(contents(&wal_dir.open().unwrap().0), all);
}

/// A failed sync is never retried: the retry would succeed without having written anything.
#[test]
fn failed_sync_is_final() {
    let wal_dir = WalDir::memory();
    let memory = wal_dir.memory.as_ref().unwrap();
    let (mut wal, _) = wal_dir.open().unwrap();
    wal.append(&[entry(1, 1)]).unwrap();
    wal.sync().unwrap();
    wal.append(&[entry(2, 1)]).unwrap();
    memory.fail(Operation::Sync, 0, Fault::Broken);
    assert!(matches!(wal.sync().unwrap_err(), WalError::Poisoned { .. }));
    let syncs = memory.count(Operation::Sync);
    assert!(matches!(wal.sync().unwrap_err(), WalError::Poisoned { .. }));
    assert_eq!(memory.count(Operation::Sync), syncs, "the sync was retried");
    assert_eq!(wal.synced_index(), 1);
    drop(wal);

    // The next process still sees the entry in the page cache, and must not treat it as durable
    // until it has rewritten and synced it.
    let (wal, found) = wal_dir.open().unwrap();
    assert_eq!((found.last_index, wal.synced_index()), (2, 2));
    drop(wal);
    memory.crash(&mut fastrand::Rng::with_seed(1), Keep::Nothing);
    assert_eq!(wal_dir.open().unwrap().1.last_index, 2);
}
