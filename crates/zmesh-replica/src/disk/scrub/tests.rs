//! Scrub tests: corruption is detected, and reads are rate limited.

use bytes::Bytes;

use super::*;
use crate::Store;
use crate::consensus::Persist;
use crate::consensus::membership::{Bootstrap, Member, Membership};
use crate::wal::{self, Entry, EntryKind, MemoryDisk, Point};

const DIR: &str = "/data";

/// A store with several segments and a snapshot.
fn filled() -> (MemoryDisk, Store) {
    let disk = MemoryDisk::new();
    let member = Member { raft_id: 1, node: "a".parse().unwrap(), voter: true };
    let bootstrap = Bootstrap::new(vec![member.clone()]).unwrap();
    let options = wal::Options { segment_bytes: 4_096, reserve_bytes: 0, window_bytes_max: 1 };
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let dir = std::path::Path::new(DIR);
    let mut store = Store::create(shared, dir, options, member.node, 1, &bootstrap).unwrap();
    for index in 2..100 {
        // One entry is larger than a step.
        let data = Bytes::from(vec![7; if index == 50 { 9_000 } else { 200 }]);
        let entries = vec![Entry { term: 1, index, kind: EntryKind::Normal, data }];
        let persist = Persist { number: index, entries, hard_state: None };
        store.persist(&persist).unwrap();
    }
    let image = Box::new(|out: &mut dyn std::io::Write| out.write_all(&[9; 200_000]));
    let point = Point { index: 60, term: 1 };
    store.files().write(point, Membership::new(&bootstrap), image).unwrap();
    (disk, store)
}

fn scrubber(store: &Store) -> Scrubber {
    store.scrubber()
}

/// Runs a full pass, and returns the intact bytes and all steps that reported a problem.
fn pass(store: &Store, bytes_max: usize) -> (u64, Vec<ScrubStep>) {
    let mut scrubber = scrubber(store);
    let mut bytes = 0;
    let mut others = Vec::new();
    loop {
        match scrubber.step(bytes_max) {
            ScrubStep::Read(more) => bytes += more,
            ScrubStep::Ended => return (bytes, others),
            step @ (ScrubStep::Damaged { .. } | ScrubStep::Failed { .. }) => others.push(step),
        }
    }
}

/// For any step size, all sealed segments and the snapshot are read once.
#[test]
fn pass_reads_everything_once_and_finds_it_sound() {
    let (_, store) = filled();
    let (bytes, others) = pass(&store, 4_096);
    assert!(others.is_empty(), "{others:?}");
    assert!(bytes > 200_000 + 6 * 4_000, "{bytes}");
    for size in [1, 33, 500, 1 << 20] {
        assert_eq!(pass(&store, size), (bytes, Vec::new()), "steps of {size}");
    }
}

/// Each file is corrupted in turn. The report names the file, and the pass continues with the
/// others.
#[test]
fn damage_anywhere_is_found_and_named() {
    let (disk, store) = filled();
    let mut files = disk.list(std::path::Path::new(DIR)).unwrap();
    files.retain(|file| file.extension().is_some_and(|it| it == "wal" || it == "snapshot"));
    let active = files.iter().rfind(|file| file.extension().is_some_and(|it| it == "wal"));
    let active = active.unwrap().clone();
    for file in files {
        let before = disk.contents(&file).unwrap();
        let used = before.iter().rposition(|byte| *byte != 0).unwrap();
        for at in [3, 100, used / 2, used] {
            let mut damaged = before.clone();
            damaged[at] ^= 1;
            disk.overwrite(&file, damaged);
            let (_, others) = pass(&store, 1_000);
            let case = format!("{} at {at}: {others:?}", file.display());
            let expected = if file == active { 0 } else { 1 };
            assert_eq!(others.len(), expected, "{case}");
            for step in others {
                let ScrubStep::Damaged { reason } = step else { panic!("{case}") };
                assert!(reason.contains(&file.display().to_string()), "{case}");
            }
        }
        disk.overwrite(&file, before);
    }
}

/// A start reads the entries after the snapshot. It leaves the older ones to the first pass.
#[test]
fn start_refuses_damage_after_the_snapshot_and_damage_that_a_pass_found() {
    for is_after_snapshot in [true, false] {
        let (disk, store) = filled();
        drop(store);
        let dir = std::path::Path::new(DIR);
        let mut segments = disk.list(dir).unwrap();
        segments.retain(|file| file.extension().is_some_and(|it| it == "wal"));
        let damaged = if is_after_snapshot { segments.len() - 2 } else { 0 };
        disk.flip_bit(&segments[damaged], 200 * 8);
        let open = || Store::open(Arc::new(disk.clone()), dir, wal::Options::default());
        if !is_after_snapshot {
            let (_, found) = pass(&open().unwrap().unwrap(), 4_096);
            assert!(matches!(found[..], [ScrubStep::Damaged { .. }]), "{found:?}");
        }
        let error = open().unwrap_err().to_string();
        assert!(error.contains("is corrupt at byte 80"), "{error}");
    }
}

/// A start does not open old segments, so only a pass notices this.
#[test]
fn segment_whose_last_records_became_zeros_is_found() {
    let (disk, store) = filled();
    let files = disk.list(std::path::Path::new(DIR)).unwrap();
    let file = files.iter().find(|file| file.extension().is_some_and(|it| it == "wal")).unwrap();
    let mut bytes = disk.contents(file).unwrap();
    bytes[80 + 232..].fill(0);
    disk.overwrite(file, bytes);
    let (_, found) = pass(&store, 1_000);
    assert!(matches!(&found[..], [ScrubStep::Damaged { reason }] if reason.contains("should end")));
}

/// A member that restarts more often than the interval is still scrubbed.
#[test]
fn first_pass_does_not_wait_for_the_interval() {
    let limiter = RateLimiter::new(&Options::default(), Time::ZERO);
    assert_eq!(limiter.due(), Some(Time::ZERO + FIRST_PASS_AFTER));
}

/// The WAL is compacted and snapshots are pruned while a pass is in progress.
#[test]
fn files_deleted_during_a_pass_are_not_corruption() {
    let (disk, store) = filled();
    let mut scrubber = scrubber(&store);
    assert!(matches!(scrubber.step(500), ScrubStep::Read(_)));
    for file in disk.list(std::path::Path::new(DIR)).unwrap() {
        disk.remove(&file).unwrap();
    }
    loop {
        match scrubber.step(500) {
            ScrubStep::Read(_) => {}
            ScrubStep::Ended => break,
            step @ (ScrubStep::Damaged { .. } | ScrubStep::Failed { .. }) => panic!("{step:?}"),
        }
    }
}

/// The configured rate holds for any step size, and nothing is read between passes.
#[test]
fn limiter_keeps_the_rate() {
    let second = Duration::from_secs(1);
    let options = Options {
        scrub_bytes_per_second: 5 << 20,
        scrub_interval: 10 * second,
        ..Options::default()
    };
    let start = Time::from_start(second);
    let mut limiter = RateLimiter::new(&options, start);
    assert_eq!((limiter.due(), limiter.step_bytes()), (Some(start + 10 * second), 1 << 20));
    limiter.stepped(start, 5 << 20);
    assert_eq!(limiter.due(), Some(start + second));
    limiter.ended(start + second);
    assert_eq!(limiter.due(), Some(start + 11 * second));

    let never = Options { scrub_bytes_per_second: 0, ..options };
    let mut limiter = RateLimiter::new(&never, start);
    limiter.stepped(start, 1);
    assert_eq!(limiter.due(), None);
}
