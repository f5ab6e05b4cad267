//! The index files of sealed segments: they spare a start the records, and are never trusted over
//! their segment.

use zmesh_storage::wal::{Fault, Operation, SegmentScrub, Verdict, verify};

use super::*;

/// Flips a bit in the data of the fifth record of a segment, and returns the record's offset.
fn damage_fifth_record(wal_dir: &WalDir, segment: &Path) -> u64 {
    let offset = START + 4 * RECORD;
    wal_dir.damage(segment, |bytes| bytes[offset + 40] ^= 1);
    offset as u64
}

fn assert_refused_at(wal_dir: &WalDir, segment: &Path, at: u64) {
    match wal_dir.open() {
        Err(WalError::Corrupt { file, offset, .. }) => assert_eq!((&*file, offset), (segment, at)),
        other => panic!("{other:?}"),
    }
}

/// Opens the WAL, and returns how often that opened and read a file.
fn cost_of_start(wal_dir: &WalDir) -> [u64; 2] {
    let memory = wal_dir.memory.as_ref().unwrap();
    let counts = || [Operation::Open, Operation::Read].map(|operation| memory.count(operation));
    let before = counts();
    drop(wal_dir.open().unwrap());
    [0, 1].map(|at| counts()[at] - before[at])
}

/// Both logs have two segments after their checkpoint.
#[test]
fn start_costs_the_same_with_ten_times_the_segments() {
    let [small, large] = [18, 178].map(|segments| {
        let wal_dir = WalDir::memory();
        let all = wal_dir.filled(segments * 20);
        let cost = cost_of_start(&wal_dir);
        assert_eq!(contents(&wal_dir.open().unwrap().0), all);
        cost
    });
    assert_eq!(small, large);
}

#[test]
fn checkpoint_with_any_damaged_byte_is_rebuilt() {
    let wal_dir = WalDir::memory();
    let all = wal_dir.filled(330);
    let checkpoint = wal_dir.path("checkpoint");
    let cost = cost_of_start(&wal_dir);
    let intact = wal_dir.read(&checkpoint);
    for at in 0..intact.len() {
        let mut damaged = intact.clone();
        damaged[at] ^= 1;
        wal_dir.write(&checkpoint, &damaged);
        assert_eq!(contents(&wal_dir.open().unwrap().0), all, "byte {at}");
        assert!(cost_of_start(&wal_dir) <= cost, "byte {at}");
    }
}

/// A released build compacts, replaces and appends entries without updating the checkpoint.
#[test]
fn old_checkpoint_gives_the_same_log() {
    let wal_dir = WalDir::memory();
    wal_dir.filled(330);
    let checkpoint = wal_dir.path("checkpoint");
    let old = wal_dir.read(&checkpoint);
    for (term, compacted) in [(2, 100), (3, 310)] {
        let (mut wal, _) = wal_dir.open().unwrap();
        wal.compact(compacted).unwrap();
        entries(compacted + 9..=700, term).chunks(15).for_each(|batch| wal.append(batch).unwrap());
        let all = contents(&wal);
        drop(wal);
        wal_dir.write(&checkpoint, &old);
        assert_eq!(contents(&wal_dir.open().unwrap().0), all);
    }
}

#[test]
fn missing_segment_before_the_checkpoint_is_refused() {
    let wal_dir = WalDir::memory();
    wal_dir.filled(330);
    wal_dir.disk.remove(&wal_dir.segments()[3]).unwrap();
    assert!(matches!(wal_dir.open(), Err(WalError::MissingSegment { .. })));
}

/// The damaged segment is gone, so there is nothing to refuse, and the later starts are quick.
#[test]
fn damage_that_was_compacted_is_forgotten() {
    let wal_dir = WalDir::memory();
    let all = wal_dir.filled(330);
    damage_fifth_record(&wal_dir, &wal_dir.segments()[0]);
    let (mut wal, _) = wal_dir.open().unwrap();
    assert!(wal.entries(5, 6, 0).unwrap_err().is_damage());
    wal.compact(20).unwrap();
    drop(wal);
    assert_eq!(contents(&wal_dir.open().unwrap().0), all[20..]);
    assert!(!wal_dir.image().contains_key(&wal_dir.path("rescan")));
}

/// A released directory has no index files.
#[test]
fn start_writes_missing_indexes() {
    for wal_dir in WalDir::both() {
        let all = wal_dir.filled(330);
        let image = wal_dir.image();
        let indexes = wal_dir.indexes();
        assert_eq!(indexes.len(), wal_dir.segments().len() - 1);
        indexes.iter().for_each(|index| wal_dir.disk.remove(index).unwrap());
        assert_eq!(contents(&wal_dir.open().unwrap().0), all);
        assert!(indexes.iter().all(|index| wal_dir.read(index) == image[index]));
    }
}

/// The start rebuilds a damaged summary, and the first read rebuilds damaged blocks.
#[test]
fn index_with_any_damaged_byte_is_rebuilt() {
    let wal_dir = WalDir::memory();
    let all = wal_dir.filled(50);
    let index = wal_dir.indexes().remove(0);
    let intact = wal_dir.read(&index);
    for at in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[at] ^= 1;
        for damaged in [&flipped[..], &intact[..at]] {
            wal_dir.write(&index, damaged);
            let report = verify(&wal_dir.disk, &wal_dir.dir).unwrap();
            let verdict = &report.files.iter().find(|it| it.file == index).unwrap().verdict;
            assert!(report.is_sound() && matches!(verdict, Verdict::Harmless { .. }), "{report:?}");
            assert_eq!(contents(&wal_dir.open().unwrap().0), all, "byte {at}");
            assert_eq!(wal_dir.read(&index), intact, "byte {at}");
        }
    }
}

#[test]
fn index_of_another_segment_is_rejected() {
    let wal_dir = WalDir::memory();
    let all = wal_dir.filled(50);
    let indexes = wal_dir.indexes();
    wal_dir.write(&indexes[0], &wal_dir.read(&indexes[1]));
    assert_eq!(contents(&wal_dir.open().unwrap().0), all);
}

/// After an interrupted rotation, a released build appends to the segment and leaves its index. The
/// segment may then even end with the same index and term as before.
#[test]
fn index_is_rejected_once_its_segment_has_grown() {
    let rotated = WalDir::memory();
    let grown = WalDir::memory();
    let other = Entry { data: Bytes::from_static(b"other"), ..entry(5, 1) };
    for (wal_dir, more) in [(&rotated, &[][..]), (&grown, std::slice::from_ref(&other))] {
        let (mut wal, _) = wal_dir.open().unwrap();
        for batch in [&entries(1..=5, 1)[..], more, &entries(6..=25, 1)[..]] {
            wal.append(batch).unwrap();
        }
    }
    let index = grown.indexes().remove(0);
    grown.write(&index, &rotated.read(&index));
    assert_eq!(grown.open().unwrap().0.entries(5, 6, u64::MAX).unwrap(), [other]);
}

/// Entries that were replaced by a later segment stay in the index of their own.
#[test]
fn replaced_entries_of_indexed_segments_stay_replaced() {
    let wal_dir = WalDir::memory();
    wal_dir.filled(50);
    let (mut wal, _) = wal_dir.open().unwrap();
    wal.append(&entries(15..=18, 2)).unwrap();
    wal.append(&entries(19..=38, 3)).unwrap();
    let all = [entries(1..=14, 1), entries(15..=18, 2), entries(19..=38, 3)].concat();
    assert_eq!(contents(&wal), all);
    drop(wal);
    assert_eq!(contents(&wal_dir.open().unwrap().0), all);
}

/// A released build deletes segments without their indexes.
#[test]
fn indexes_are_deleted_with_their_segments_or_by_the_next_start() {
    let wal_dir = WalDir::memory();
    wal_dir.filled(50);
    let image = wal_dir.image();
    let indexes = wal_dir.indexes();
    wal_dir.open().unwrap().0.compact(25).unwrap();
    assert_eq!(wal_dir.indexes(), indexes[1..]);
    wal_dir.write(&indexes[0], &image[&indexes[0]]);
    drop(wal_dir.open().unwrap());
    assert_eq!(wal_dir.indexes(), indexes[1..]);
}

#[test]
fn wal_works_without_space_for_indexes() {
    let wal_dir = WalDir::memory();
    let all = wal_dir.filled(250);
    wal_dir.indexes().iter().for_each(|index| wal_dir.disk.remove(index).unwrap());
    let memory = wal_dir.memory.as_ref().unwrap();
    memory.set_capacity(Some(wal_dir.image().values().map(|bytes| bytes.len() as u64).sum()));
    assert_eq!(contents(&wal_dir.open().unwrap().0), all);
    assert!(wal_dir.indexes().is_empty());
    memory.set_capacity(None);
    drop(wal_dir.open().unwrap());
    assert_eq!(wal_dir.indexes().len(), 12);
}

/// Only a few segments are open, and one that cannot be opened fails only that read.
#[test]
fn sealed_segments_are_opened_on_demand() {
    let wal_dir = WalDir::memory();
    let all = wal_dir.filled(250);
    let (wal, _) = wal_dir.open().unwrap();
    assert_eq!(contents(&wal), all);
    wal_dir.memory.as_ref().unwrap().fail(Operation::Open, 0, Fault::Broken);
    assert_eq!(wal.entries(230, 231, 0).unwrap(), all[229..230], "it is still open");
    assert!(matches!(wal.entries(1, 2, 0), Err(WalError::Io { .. })));
    assert_eq!(wal.entries(1, 2, 0).unwrap(), all[..1]);
}

/// Entries of any size are found within and across blocks, up to the byte limit.
#[test]
fn reads_return_exactly_the_entries_that_fit() {
    let wal_dir = WalDir::memory();
    let options = Options { segment_bytes: 100_000, ..options() };
    let open = || Wal::open(Arc::clone(&wal_dir.disk), &wal_dir.dir, options, identity());
    let mut rng = fastrand::Rng::with_seed(1);
    let mut sized = |index| {
        let bytes = if index % 29 == 0 { 20_000 } else { rng.usize(..2_000) };
        Entry { data: vec![7; bytes].into(), ..entry(index, 1) }
    };
    let all: Vec<Entry> = (1..=300).map(&mut sized).collect();
    let (mut wal, _) = open().unwrap();
    all.chunks(7).for_each(|batch| wal.append(batch).unwrap());
    drop(wal);
    let (wal, _) = open().unwrap();
    for (place, first) in all.iter().enumerate() {
        let bytes_max = rng.usize(..60_000);
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            bytes += (32 + entry.data.len()).next_multiple_of(8);
            bytes <= bytes_max
        };
        let count = all[place..].iter().take_while(fits).count().max(1);
        let found = wal.entries(first.index, 301, bytes_max as u64).unwrap();
        assert!(found == all[place..place + count], "from {}", first.index);
    }
}

/// The other entries stay readable meanwhile.
#[test]
fn damage_found_by_a_read_refuses_the_next_start() {
    for wal_dir in WalDir::both() {
        let all = wal_dir.filled(330);
        let segment = wal_dir.segments().remove(0);
        let offset = damage_fifth_record(&wal_dir, &segment);
        assert!(!verify(&wal_dir.disk, &wal_dir.dir).unwrap().is_sound());
        let (wal, _) = wal_dir.open().unwrap();
        assert!(wal.entries(5, 6, 0).unwrap_err().is_damage());
        assert_eq!(wal.entries(6, 331, u64::MAX).unwrap(), all[5..]);
        assert_eq!(wal.entries(1, 5, u64::MAX).unwrap(), all[..4]);
        drop(wal);
        assert_refused_at(&wal_dir, &segment, offset);
    }
}

#[test]
fn damage_found_by_a_scrub_refuses_the_next_start() {
    let wal_dir = WalDir::memory();
    wal_dir.filled(50);
    let segment = wal_dir.segments().remove(0);
    let offset = damage_fifth_record(&wal_dir, &segment);
    let mut scrub = SegmentScrub::begin(&wal_dir.disk, &segment, &identity()).unwrap().unwrap();
    assert!(scrub.step(1 << 20).unwrap_err().is_damage());
    assert_refused_at(&wal_dir, &segment, offset);
}
