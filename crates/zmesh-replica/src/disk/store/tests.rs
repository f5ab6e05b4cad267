//! Tests of the on-disk state after a power failure during a write.

use bytes::Bytes;

use super::*;
use crate::consensus::membership::Member;
use crate::wal::{EntryKind, Fault, Keep, MemoryDisk, Operation};

fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    let data = Bytes::from_static(b"x");
    let entry = |index| Entry { term, index, kind: EntryKind::Normal, data: data.clone() };
    indexes.map(entry).collect()
}

fn options() -> wal::Options {
    wal::Options { segment_bytes: 1 << 14, reserve_bytes: 0, ..wal::Options::default() }
}

/// A deposed leader's entries are overwritten by a write that also carries the commit index. If
/// only part of that write survives, the old entries must not count as committed.
#[test]
fn commit_index_never_covers_entries_that_are_about_to_be_replaced() {
    let member = Member { raft_id: 7, node: "a".parse().unwrap(), voter: true };
    let bootstrap = Bootstrap::new(vec![member]).unwrap();
    let mut completed = 0;
    for (operation, keep) in [
        (Operation::Write, Keep::Nothing),
        (Operation::Write, Keep::Torn),
        (Operation::Sync, Keep::Nothing),
        (Operation::Sync, Keep::Torn),
    ] {
        for before in 0..8 {
            let disk = MemoryDisk::new();
            let shared = || Arc::new(disk.clone());
            let node = "a".parse().unwrap();
            let dir = Path::new("/data");
            let store = Store::create(shared(), dir, options(), node, 7, &bootstrap);
            let mut store = store.unwrap();
            let old = Persist { number: 1, hard_state: None, entries: entries(2..=6, 1) };
            store.persist(&old).unwrap();
            let hard_state = Some(HardState { term: 2, vote: 0, commit: 8 });
            let new = Persist { number: 2, hard_state, entries: entries(4..=9, 2) };
            disk.fail(operation, before, Fault::Broken);
            let done = store.persist(&new).is_ok();
            drop(store);
            disk.heal();
            disk.crash(&mut fastrand::Rng::with_seed(before), keep);
            let store = Store::open(shared(), dir, options()).unwrap().unwrap();
            let commit = store.hard_state().commit;
            let log = store.log();
            for index in 4..=commit {
                assert_eq!(log.term(index), Some(2), "{operation:?} {before}: commit {commit}");
            }
            if done {
                assert_eq!((commit, log.last_index()), (8, 9), "not all of it was durable");
                completed += 1;
            }
        }
    }
    assert!((4..28).contains(&completed), "{completed} of 32 writes completed");
}

fn lone_store(disk: &MemoryDisk) -> Store {
    let member = Member { raft_id: 7, node: "a".parse().unwrap(), voter: true };
    let bootstrap = Bootstrap::new(vec![member]).unwrap();
    let shared = Arc::new(disk.clone());
    let node = "a".parse().unwrap();
    Store::create(shared, Path::new("/data"), options(), node, 7, &bootstrap).unwrap()
}

/// The members of a cluster in which `b` has this Raft id.
fn pair(raft_id: u64) -> Bootstrap {
    let member = |raft_id, node: &str| Member { raft_id, node: node.parse().unwrap(), voter: true };
    Bootstrap::new(vec![member(7, "a"), member(raft_id, "b")]).unwrap()
}

/// While a cluster forms, `a` fails to create its directory and `b` returns with an empty one,
/// twice. Only a completed directory stays bound to its cluster.
#[test]
#[ignore = "full tier: 4,096 pairs of faults"]
fn interrupted_creation_is_redone_for_another_cluster() {
    let dir = Path::new("/data");
    let operations = [Operation::Write, Operation::Sync, Operation::Remove, Operation::SyncDir];
    let faults = || operations.into_iter().flat_map(|it| (0..16).map(move |before| (it, before)));
    let mut incomplete = 0;
    for (seed, (first, second)) in (0..).zip(faults().flat_map(|a| faults().map(move |b| (a, b)))) {
        let disk = MemoryDisk::new();
        let mut rng = fastrand::Rng::with_seed(seed);
        let create = |bootstrap: &Bootstrap| {
            let node = "a".parse().unwrap();
            Store::create(Arc::new(disk.clone()), dir, options(), node, 7, bootstrap)
        };
        for (raft_id, (operation, before)) in [(8, first), (9, second)] {
            disk.fail(operation, before, Fault::Broken);
            drop(create(&pair(raft_id)));
            disk.heal();
            disk.crash(&mut rng, Keep::Torn);
        }
        let found = Store::open(Arc::new(disk.clone()), dir, options()).map(|it| it.is_some());
        let created = create(&pair(10)).map(|store| store.identity().cluster);
        match found {
            Ok(true) => assert!(matches!(created, Err(StoreError::Wal(WalError::Foreign { .. })))),
            Ok(false) | Err(StoreError::Incomplete { .. }) => {
                incomplete += usize::from(found.is_err());
                assert_eq!(created.unwrap(), pair(10).cluster_id(), "{first:?}, {second:?}");
            }
            Err(error) => panic!("{first:?}, {second:?}: {error}"),
        }
    }
    assert!(incomplete > 0, "no creation was interrupted after the log was there");
}

/// If any part of a write hits a full disk, retrying the write gives the same result as if it had
/// succeeded.
#[test]
fn write_to_a_full_disk_can_be_retried() {
    let mut refused = 0;
    for before in 0..8 {
        let disk = MemoryDisk::new();
        let mut store = lone_store(&disk);
        let old = Persist { number: 1, hard_state: None, entries: entries(2..=6, 1) };
        store.persist(&old).unwrap();
        let hard_state = Some(HardState { term: 2, vote: 0, commit: 8 });
        let new = Persist { number: 2, hard_state, entries: entries(4..=9, 2) };
        disk.fail(Operation::Write, before, Fault::Full);
        if let Err(error) = store.persist(&new) {
            assert!(error.is_retryable(), "{error}");
            refused += 1;
            store.persist(&new).unwrap();
        }
        disk.heal();
        drop(store);
        disk.crash(&mut fastrand::Rng::with_seed(before), Keep::Nothing);
        let store = Store::open(Arc::new(disk), Path::new("/data"), options()).unwrap().unwrap();
        let log = store.log();
        assert_eq!((store.hard_state().commit, log.last_index()), (8, 9), "write {before}");
        assert_eq!((log.term(3), log.term(4)), (Some(1), Some(2)));
    }
    assert!(refused >= 3, "{refused} refusals are too few to prove anything");
}

/// A full disk has no space for the unsynced-writes marker, so writes are synced until it does.
#[test]
fn full_disk_syncs_until_the_marker_fits() {
    let disk = MemoryDisk::new();
    let mut store = lone_store(&disk);
    disk.set_capacity(Some(0));
    store.begin(SyncMode::Never).unwrap();
    assert_eq!(store.mode(), SyncMode::Always);
    let after = |seconds| Time::from_start(Duration::from_secs(seconds));
    assert!(!store.retry_sync_mode(after(1)));
    disk.set_capacity(None);
    assert!(!store.retry_sync_mode(after(1)), "it was just tried");
    assert!(store.retry_sync_mode(after(2)));
    assert_eq!(store.mode(), SyncMode::Never);
    drop(store);
    disk.crash(&mut fastrand::Rng::with_seed(1), Keep::Nothing);
    let store = Store::open(Arc::new(disk), Path::new("/data"), options()).unwrap().unwrap();
    assert_eq!(store.confidence(), Confidence::Doubtful, "the mark is there");
}

/// Without the marker, a replica would assume after a power cut that it had lost nothing, and vote.
#[test]
fn writes_stay_synced_if_the_marker_cannot_be_written() {
    let disk = MemoryDisk::new();
    let mut store = lone_store(&disk);
    disk.set_capacity(Some(0));
    store.begin(SyncMode::Never).unwrap();
    disk.set_capacity(None);
    disk.fail(Operation::Write, 0, Fault::Broken);
    assert!(!store.retry_sync_mode(Time::from_start(Duration::from_secs(1))));
    assert_eq!(store.mode(), SyncMode::Always);
}
