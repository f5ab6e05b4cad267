//! Externally corrupted files. The WAL either opens with all synced entries, or refuses and reports
//! the location. A refusal modifies no file.

use zmesh_storage::wal::{HardState, LogReport, OpenMode, Verdict, verify};

use super::*;

/// Offset of the record of the `index`th entry of a segment, from 1.
const fn offset_of(index: usize) -> usize {
    START + (index - 1) * RECORD
}

/// Returns the report of the offline check.
fn inspect(wal_dir: &WalDir) -> LogReport {
    verify(&wal_dir.disk, &wal_dir.dir).unwrap()
}

/// Expects opening to fail and the offline check to report damage, both without modifying any file.
fn refusal(wal_dir: &WalDir) -> WalError {
    let before = wal_dir.image();
    assert!(!inspect(wal_dir).is_sound(), "{:?}", inspect(wal_dir));
    let error = match wal_dir.open() {
        Ok((wal, found)) => panic!("opened with {found:?} and {} entries", contents(&wal).len()),
        Err(error) => error,
    };
    assert!(wal_dir.image() == before, "a refusal changed the directory: {error}");
    error
}

/// Expects corruption of `file` at `offset`.
fn assert_corrupt(wal_dir: &WalDir, file: &Path, offset: usize, case: &str) {
    match refusal(wal_dir) {
        WalError::Corrupt { file: found, offset: at, reason } => {
            assert_eq!((found.as_path(), at), (file, offset as u64), "{case}: {reason}");
            let report = inspect(wal_dir);
            let verdict = Verdict::Damaged { offset: at, reason };
            let found = report.files.iter().any(|it| it.file == file && it.verdict == verdict);
            assert!(found, "{case}: {report:?}");
        }
        other => panic!("{case}: {other}"),
    }
}

/// Segments are preallocated to their full size, so a shorter one was truncated externally.
#[test]
fn segment_truncated_at_any_byte_is_refused() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(10);
        let image = wal_dir.image();
        let file = wal_dir.segments().remove(0);
        for length in offset_of(8)..offset_of(11) {
            wal_dir.damage(&file, |bytes| bytes.truncate(length));
            assert_corrupt(&wal_dir, &file, length, "truncated");
            wal_dir.restore(&image);
        }
        wal_dir.damage(&file, |bytes| bytes.truncate(bytes.len() - 1));
        assert!(matches!(refusal(&wal_dir), WalError::Corrupt { .. }), "only zeros were truncated");
        wal_dir.damage(&file, |bytes| bytes.truncate(START / 2));
        assert_corrupt(&wal_dir, &file, 0, "header truncated");
    }
}

/// A torn write leaves everything after some byte unwritten. The WAL opens with the complete
/// records and continues from there.
#[test]
fn write_torn_at_any_byte_is_truncated() {
    for wal_dir in WalDir::both() {
        let all = wal_dir.filled(10);
        let image = wal_dir.image();
        let file = wal_dir.segments().remove(0);
        // Each round costs a dozen syncs on the real disk.
        let step = if wal_dir.memory.is_some() { 1 } else { 7 };
        for length in (offset_of(8)..offset_of(11)).step_by(step) {
            wal_dir.damage(&file, |bytes| bytes[length..].fill(0));
            let before = wal_dir.image();
            let report = inspect(&wal_dir);
            assert!(report.is_sound() && wal_dir.image() == before, "{report:?}");
            let (mut wal, found) = wal_dir.open().unwrap();
            let harmless = |it: &Verdict| matches!(it, Verdict::Harmless { .. });
            let torn = report.files.iter().any(|file| harmless(&file.verdict));
            assert_eq!((report.last.index, torn), (found.last_index, found.torn_bytes > 0));
            // The last three bytes of each record are padding and zero anyway.
            let whole = (length - START + 3) / RECORD;
            assert_eq!(contents(&wal), all[..whole], "stopped at {length}");
            let torn = length.saturating_sub(offset_of(whole + 1));
            assert!(found.torn_bytes <= torn as u64, "stopped at {length}: {found:?}");
            assert!(wal_dir.read(&file)[offset_of(whole + 1)..].iter().all(|byte| *byte == 0));
            wal.append(&[entry(whole as u64 + 1, 1)]).unwrap();
            wal.sync().unwrap();
            drop(wal);
            assert_eq!(wal_dir.open().unwrap().1.last_index, whole as u64 + 1);
            wal_dir.restore(&image);
        }
    }
}

/// Resets the synced tail position in the metadata, and changes nothing else.
fn forget_tail(wal_dir: &WalDir) {
    wal_dir.damage(&wal_dir.path("meta"), |bytes| {
        for slot in [0, 69_632] {
            let slot = &mut bytes[slot..];
            let length = usize::from(slot[12]);
            slot[104..108].copy_from_slice(&u32::try_from(START).unwrap().to_le_bytes());
            let crc = crc32c::crc32c(&slot[12..length]);
            slot[8..12].copy_from_slice(&crc.to_le_bytes());
        }
    });
}

/// Checks that a WAL of ten records is refused if its end is zeroed, at a record boundary or not.
fn assert_lost_tail_is_refused(wal_dir: &WalDir) {
    let image = wal_dir.image();
    let file = wal_dir.segments().remove(0);
    for length in [offset_of(8), offset_of(9) + 1, offset_of(10), offset_of(10) + 50] {
        wal_dir.damage(&file, |bytes| bytes[length..].fill(0));
        let record = START + (length - START) / RECORD * RECORD;
        assert_corrupt(wal_dir, &file, record, "zeroed");
        wal_dir.restore(&image);
    }
}

/// A lost tail below the stored commit index was acknowledged. The commit index is enough to detect
/// it.
#[test]
fn log_that_ends_below_its_commit_is_refused() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(10);
        let (mut wal, _) = wal_dir.open().unwrap();
        wal.store_hard_state(HardState { term: 1, vote: 0, commit: 10 }).unwrap();
        drop(wal);
        forget_tail(&wal_dir);
        assert_lost_tail_is_refused(&wal_dir);
    }
}

/// A lost tail below the synced position in the metadata is refused, whether committed or not.
#[test]
fn log_that_ends_below_its_synced_tail_is_refused() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(10);
        drop(wal_dir.open().unwrap());
        assert_lost_tail_is_refused(&wal_dir);
    }
}

/// The checksum covers every bit of a record in the middle: header, data and padding.
#[test]
fn every_flipped_bit_of_a_middle_record_is_refused() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(10);
        let image = wal_dir.image();
        let file = wal_dir.segments().remove(0);
        for bit in offset_of(5) * 8..offset_of(6) * 8 {
            wal_dir.damage(&file, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
            assert_corrupt(&wal_dir, &file, offset_of(5), &format!("bit {bit}"));
            wal_dir.restore(&image);
        }
    }
}

/// A complete but modified last record is not torn: truncating it would lose an acknowledged entry.
/// Only a flip that makes its end inspect unwritten could be mistaken for a torn write.
#[test]
fn every_flipped_bit_of_the_last_record_is_refused() {
    let wal_dir = WalDir::memory();
    wal_dir.filled(10);
    let image = wal_dir.image();
    let file = wal_dir.segments().remove(0);
    for bit in offset_of(10) * 8..offset_of(11) * 8 {
        wal_dir.damage(&file, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        assert_corrupt(&wal_dir, &file, offset_of(10), &format!("bit {bit}"));
        wal_dir.restore(&image);
    }
}

/// Validation of the rest of the segment depends on its header.
#[test]
fn every_flipped_bit_of_a_segment_header_is_refused() {
    let wal_dir = WalDir::memory();
    wal_dir.filled(3);
    let image = wal_dir.image();
    let file = wal_dir.segments().remove(0);
    for bit in 0..START * 8 {
        wal_dir.damage(&file, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        assert_corrupt(&wal_dir, &file, 0, &format!("bit {bit}"));
        wal_dir.restore(&image);
    }
}

/// Zeroes a block before later records, in the unsynced tail, and below the recorded synced tail.
#[test]
fn zeroed_block_is_refused_unless_it_may_be_an_unsynced_tail() {
    for wal_dir in WalDir::both() {
        let big = Options { segment_bytes: 65_536, ..options() };
        let open = || Wal::open(Arc::clone(&wal_dir.disk), &wal_dir.dir, big, identity());
        let (mut wal, _) = open().unwrap();
        let all = entries(1..=300, 1);
        for batch in all.chunks(10) {
            wal.append(batch).unwrap();
            wal.sync().unwrap();
        }
        drop(wal);
        let image = wal_dir.image();
        let file = wal_dir.segments().remove(0);
        let before = (8_192 - START) / RECORD;
        wal_dir.damage(&file, |bytes| bytes[8_192..12_288].fill(0));
        assert_corrupt(&wal_dir, &file, offset_of(before + 1), "middle");
        wal_dir.restore(&image);

        let tail = offset_of(301) / 4_096 * 4_096;
        wal_dir.damage(&file, |bytes| bytes[tail..tail + 4_096].fill(0));
        let (wal, _) = open().unwrap();
        assert_eq!(contents(&wal), all[..(tail - START) / RECORD]);
        drop(wal);
        wal_dir.restore(&image);

        // Opening and closing records the synced tail position.
        drop(open().unwrap());
        wal_dir.damage(&file, |bytes| bytes[tail..tail + 4_096].fill(0));
        assert_corrupt(&wal_dir, &file, offset_of((tail - START) / RECORD + 1), "synced tail");
    }
}

/// The next segment records where a sealed segment ends.
#[test]
fn sealed_segment_that_lost_its_end_is_refused() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(50);
        let image = wal_dir.image();
        let files = wal_dir.segments();
        assert_eq!(files.len(), 3);
        wal_dir.damage(&files[1], |bytes| bytes[offset_of(20)..].fill(0));
        assert_corrupt(&wal_dir, &files[1], offset_of(20), "lost its last record");
        wal_dir.restore(&image);
        wal_dir.damage(&files[1], |bytes| bytes[offset_of(20) + 40..].fill(0));
        assert_corrupt(&wal_dir, &files[1], offset_of(20), "lost half of its last record");
    }
}

/// Opening stops at the first corruption, but an operator needs all of them to decide what can be
/// saved.
#[test]
fn offline_check_finds_all_corruption() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(50);
        let files = wal_dir.segments();
        for file in &files[..2] {
            wal_dir.damage(file, |bytes| bytes[offset_of(5) + 40] ^= 1);
        }
        wal_dir.damage(&files[2], |bytes| bytes[offset_of(3) + 40] ^= 1);
        let report = inspect(&wal_dir);
        let damaged = report.files.iter().filter_map(|file| match file.verdict {
            Verdict::Damaged { offset, .. } => Some((&file.file, offset)),
            _ => None,
        });
        let damaged: Vec<_> = damaged.collect();
        let [five, three] = [offset_of(5) as u64, offset_of(3) as u64];
        assert_eq!(damaged, [(&files[0], five), (&files[1], five), (&files[2], three)]);
    }
}

/// This includes the last segment, since the metadata records the segment count.
#[test]
fn missing_segment_is_reported() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(50);
        let image = wal_dir.image();
        for (number, file) in wal_dir.segments().iter().enumerate() {
            wal_dir.disk.remove(file).unwrap();
            match refusal(&wal_dir) {
                WalError::MissingSegment { file } => {
                    assert_eq!(file, wal_dir.path(&format!("{:010}-*.wal", number + 1)));
                }
                other => panic!("{other}"),
            }
            wal_dir.restore(&image);
        }
    }
}

/// Tests a copy next to the original, and an original under another name.
#[test]
fn copied_and_renamed_segments_are_distinguished() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(50);
        let image = wal_dir.image();
        let files = wal_dir.segments();
        for name in [
            "0000000002-00000000000000000022.wal",
            "0000000004-00000000000000000051.wal",
            "copy.wal",
        ] {
            let copy = wal_dir.path(name);
            wal_dir.disk.open(&copy, OpenMode::CreateNew).unwrap();
            wal_dir.write(&copy, &wal_dir.read(&files[1]));
            match refusal(&wal_dir) {
                WalError::DuplicateSegment { file, other } => {
                    assert_eq!((&file, &other), (&copy, &files[1]));
                }
                other => panic!("{name}: {other}"),
            }
            wal_dir.restore(&image);

            wal_dir.disk.rename(&files[1], &copy).unwrap();
            match refusal(&wal_dir) {
                WalError::MisnamedSegment { file, found } => {
                    assert_eq!((&file, wal_dir.path(&found)), (&copy, files[1].clone()));
                }
                other => panic!("{name}: {other}"),
            }
            wal_dir.restore(&image);
        }
        wal_dir.write(&files[1], &wal_dir.read(&files[0]));
        assert!(matches!(refusal(&wal_dir), WalError::DuplicateSegment { .. }), "copied over");
    }
}

/// Tests a segment and a whole directory of another replica, even of the same node and cluster.
#[test]
fn foreign_files_are_refused() {
    for (wal_dir, other) in WalDir::both().into_iter().zip(WalDir::both()) {
        wal_dir.filled(50);
        let theirs = Identity { raft_id: 12, ..identity() };
        let (mut wal, _) =
            Wal::open(Arc::clone(&other.disk), &other.dir, options(), theirs.clone()).unwrap();
        for batch in entries(1..=50, 1).chunks(1) {
            wal.append(batch).unwrap();
        }
        wal.sync().unwrap();
        drop(wal);
        let file = wal_dir.segments().remove(1);
        let name = file.file_name().unwrap().to_str().unwrap();
        wal_dir.write(&file, &other.read(&other.path(name)));
        match refusal(&wal_dir) {
            WalError::Foreign { file: at, found, .. } => {
                assert_eq!((at, found.contains("replica c of")), (file, true), "{found}");
            }
            other => panic!("{other}"),
        }
        let refused = other.open().unwrap_err();
        assert!(matches!(refused, WalError::Foreign { .. }), "{refused}");
        assert_eq!(Wal::identity(&*other.disk, &other.dir).unwrap(), Some(theirs));
    }
}

/// A replica that lost its term and vote must not vote again.
#[test]
fn log_without_metadata_is_refused() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(5);
        let meta = wal_dir.path("meta");
        let image = wal_dir.image();
        wal_dir.disk.remove(&meta).unwrap();
        assert_corrupt(&wal_dir, &meta, 0, "missing");
        wal_dir.restore(&image);
        wal_dir.write(&meta, b"");
        assert_corrupt(&wal_dir, &meta, 0, "empty");
        wal_dir.damage(&meta, |bytes| bytes.resize(139_264, 0));
        assert_corrupt(&wal_dir, &meta, 0, "zeroed");
        wal_dir.restore(&image);
        wal_dir.damage(&meta, |bytes| bytes.iter_mut().for_each(|byte| *byte ^= 0x55));
        assert_corrupt(&wal_dir, &meta, 0, "both slots bad");
    }
}

/// A torn metadata write leaves one bad slot, and the other slot holds the last acknowledged state.
/// The bad slot is rewritten immediately, so that the next torn write leaves a good one.
#[test]
fn one_bad_metadata_slot_is_survived_and_healed() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(5);
        let (mut wal, _) = wal_dir.open().unwrap();
        wal.store_hard_state(HardState { term: 4, vote: 11, commit: 3 }).unwrap();
        wal.store_hard_state(HardState { term: 5, vote: 12, commit: 4 }).unwrap();
        drop(wal);
        let meta = wal_dir.path("meta");
        let bytes = wal_dir.read(&meta);
        let generation = |slot: usize| bytes[slot + 24];
        let slots = [0, 69_632];
        let newer = if generation(slots[0]) > generation(slots[1]) { 0 } else { 1 };
        for (slot, terms) in [(slots[newer], [4, 4]), (slots[1 - newer], [5, 5])] {
            wal_dir.write(&meta, &bytes);
            wal_dir.damage(&meta, |bytes| bytes[slot + 60] ^= 1);
            for term in terms {
                assert_eq!(wal_dir.open().unwrap().1.hard_state.term, term);
                let other = slots[0] + slots[1] - slot;
                wal_dir.damage(&meta, |bytes| bytes[other + 60] ^= 1);
            }
        }
    }
}

/// Bit rot in the newer slot looks like a torn write. It is detectable only if the WAL continues in
/// a segment that the older slot does not list.
#[test]
fn metadata_older_than_the_log_is_refused() {
    let wal_dir = WalDir::memory();
    wal_dir.filled(21);
    let meta = wal_dir.path("meta");
    let bytes = wal_dir.read(&meta);
    let newer = if bytes[24] > bytes[69_632 + 24] { 0 } else { 69_632 };
    wal_dir.damage(&meta, |bytes| bytes[newer + 60] ^= 1);
    assert_corrupt(&wal_dir, &wal_dir.segments()[1], START, "older metadata");
}

/// Writes a format version into a file and fixes its checksum, as a newer zmesh would.
fn set_version(
    bytes: &mut [u8],
    (at, version): (usize, u32),
    crc_at: usize,
    crc: impl Fn(&[u8]) -> u32,
) {
    bytes[at..at + 4].copy_from_slice(&version.to_le_bytes());
    let crc = crc(bytes);
    bytes[crc_at..crc_at + 4].copy_from_slice(&crc.to_le_bytes());
}

/// A newer format is reported as such, with a next step, and not as corruption.
#[test]
fn newer_format_is_reported() {
    for wal_dir in WalDir::both() {
        wal_dir.filled(5);
        let image = wal_dir.image();
        let file = wal_dir.segments().remove(0);
        wal_dir.damage(&file, |bytes| {
            set_version(bytes, (40, 2), 4, |bytes| {
                crc32c::crc32c_append(crc32c::crc32c(&bytes[..4]), &bytes[8..START])
            });
        });
        match refusal(&wal_dir) {
            WalError::NewerFormat { file: at, found: 2, supported: 1 } => assert_eq!(at, file),
            other => panic!("{other}"),
        }
        wal_dir.restore(&image);
        let meta = wal_dir.path("meta");
        wal_dir.damage(&meta, |bytes| {
            let length = usize::from(bytes[12]);
            // The format of a directory is the feature level of its cluster.
            let next = zmesh_replica::FEATURE_LEVEL + 1;
            set_version(bytes, (16, next), 8, |bytes| crc32c::crc32c(&bytes[12..length]));
        });
        match refusal(&wal_dir) {
            WalError::NewerFormat { file: at, .. } => assert_eq!(at, meta),
            other => panic!("{other}"),
        }
    }
}

/// After bit rot in an open WAL, a reader gets an error, never a wrong entry or modified bytes.
#[test]
fn corruption_is_detected_when_an_entry_is_read() {
    for wal_dir in WalDir::both() {
        let (mut wal, _) = wal_dir.open().unwrap();
        wal.append(&entries(1..=10, 1)).unwrap();
        wal.sync().unwrap();
        let file = wal_dir.segments().remove(0);
        wal_dir.damage(&file, |bytes| bytes.copy_within(offset_of(2)..offset_of(3), offset_of(4)));
        let error = wal.entries(3, 6, u64::MAX).unwrap_err();
        let at = offset_of(4) as u64;
        assert!(matches!(error, WalError::Corrupt { offset, .. } if offset == at), "{error}");
        assert_eq!(wal.entries(3, 4, u64::MAX).unwrap(), entries(3..=3, 1));
    }
}
