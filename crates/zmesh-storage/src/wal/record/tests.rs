//! The parser handles arbitrary input and distinguishes torn writes from corruption.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::wal::zeros::is_zero;

const SEED: u32 = 0x5EED;

fn entry(index: u64, payload_bytes: usize) -> Entry {
    // Never zero, so that a missing byte is always detectable.
    let data = (0..payload_bytes).map(|at| u8::try_from(at % 255).unwrap() + 1).collect::<Vec<_>>();
    Entry { term: 7, index, kind: EntryKind::Normal, data: Bytes::from(data) }
}

/// A segment with three entries followed by zeros. The last two entries belong to one unsynced
/// write.
fn segment(payload_bytes: [usize; 3]) -> (Vec<u8>, [usize; 4]) {
    let mut bytes = Vec::new();
    let mut ends = [0; 4];
    for (position, size) in payload_bytes.into_iter().enumerate() {
        let synced = if position == 0 { 0 } else { u32::try_from(ends[1]).unwrap() };
        WalRecord::entry(&entry(position as u64 + 1, size), synced).encode(SEED, &mut bytes);
        ends[position + 1] = bytes.len();
    }
    bytes.resize(bytes.len() + 600, 0);
    (bytes, ends)
}

fn walk(bytes: &[u8]) -> (Vec<u64>, Step<'_>) {
    let mut walk = Walk::new(bytes, SEED, 0);
    let mut found = Vec::new();
    loop {
        match walk.step() {
            Step::Record { record, .. } => found.push(record.index),
            stop @ (Step::End { .. } | Step::Damaged { .. }) => return (found, stop),
        }
    }
}

/// Format version 1 must not change: existing WALs have to stay readable.
#[test]
fn format_is_as_documented() {
    let entry =
        Entry { term: 3, index: 5, kind: EntryKind::Membership, data: Bytes::from_static(b"abc") };
    let mut bytes = Vec::new();
    WalRecord::entry(&entry, 64).encode(SEED, &mut bytes);
    assert_eq!(bytes.len(), 40);
    assert_eq!(bytes[..4], [35, 0, 0, 0]);
    assert_eq!(bytes[8..10], [2, 1]);
    assert_eq!(bytes[12..16], [64, 0, 0, 0]);
    assert_eq!(bytes[16..32], [3, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(&bytes[32..], b"abc\0\0\0\0\0");
    let crc = crc32c::crc32c_append(crc32c::crc32c_append(SEED, &bytes[..4]), &bytes[8..35]);
    assert_eq!(bytes[4..8], crc.to_le_bytes());
    let (parsed, padded_bytes) = parse(&bytes, SEED).unwrap();
    assert_eq!((parsed, padded_bytes), (WalRecord::entry(&entry, 64), 40));
}

/// A record copied from another segment is invalid.
#[test]
fn record_of_another_segment_is_rejected() {
    let (bytes, _) = segment([10, 20, 30]);
    assert_eq!(parse(&bytes, SEED + 1), Err(Damage::Header));
}

/// Every single-bit error is detected, including in the padding and the header.
#[test]
fn every_flipped_bit_is_classified_as_corrupt() {
    let (bytes, ends) = segment([10, 700, 30]);
    for bit in ends[1] * 8..ends[2] * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        let (found, stop) = walk(&damaged);
        assert_eq!(found, [1], "bit {bit}");
        let Step::Damaged { offset, .. } = stop else { panic!("bit {bit} ended the log") };
        assert_eq!(offset, ends[1]);
        assert_eq!(classify(&damaged, SEED, offset), DamageCause::Corrupt, "bit {bit}");
    }
}

/// A crash leaves a prefix of the write: complete records survive and the rest is classified as
/// torn.
#[test]
fn every_prefix_of_the_last_write_is_torn_or_ends() {
    let (bytes, ends) = segment([10, 700, 1_100]);
    for end in ends[1]..ends[3] {
        let mut torn = bytes.clone();
        torn[end..].fill(0);
        let (found, stop) = walk(&torn);
        match stop {
            Step::End { offset } => assert!(ends.contains(&offset), "end {end}"),
            Step::Damaged { offset, .. } => {
                assert_eq!(classify(&torn, SEED, offset), DamageCause::Torn, "end {end}");
            }
            Step::Record { .. } => unreachable!("`walk` never stops at a valid record"),
        }
        assert_eq!(found.len(), ends[1..].iter().filter(|at| whole(&bytes, **at, end)).count());
    }
}

/// Whether the record that ends at `at` is still intact after the bytes from `end` onwards are
/// zeroed.
fn whole(bytes: &[u8], at: usize, end: usize) -> bool {
    at <= end || is_zero(&bytes[end..at])
}

/// Damage below the `synced` of a later record is corruption even if it looks like a lost sector.
#[test]
fn lost_sector_below_a_later_sync_is_corrupt() {
    let (mut bytes, ends) = segment([2_000, 10, 10]);
    bytes[512..1_024].fill(0);
    assert!(matches!(walk(&bytes).1, Step::Damaged { offset: 0, .. }));
    assert_eq!(classify(&bytes, SEED, 0), DamageCause::Corrupt);
    bytes[ends[1]..].fill(0);
    assert_eq!(classify(&bytes, SEED, 0), DamageCause::Torn);
}

proptest! {
    /// Walking arbitrary bytes terminates and stays in bounds.
    #[test]
    fn any_bytes_are_walked_without_panic(
        mut bytes in proptest::collection::vec(any::<u8>(), 0..2_000),
        start in 0_usize..64,
        with_record: bool,
    ) {
        if with_record {
            let mut record = Vec::new();
            WalRecord::entry(&entry(1, 40), 0).encode(SEED, &mut record);
            bytes.splice(0..0, record);
        }
        let mut walk = Walk::new(&bytes, SEED, start);
        loop {
            match walk.step() {
                Step::Record { offset, record } => {
                    prop_assert!(offset + HEADER_BYTES + record.payload.len() <= bytes.len());
                }
                Step::End { .. } => break,
                Step::Damaged { offset, .. } => {
                    classify(&bytes, SEED, offset);
                    break;
                }
            }
        }
    }

    /// Losing any subset of the sectors of the last write is either invisible or classified as
    /// torn.
    #[test]
    fn any_lost_sectors_of_the_last_write_are_torn(
        sizes in proptest::array::uniform3(0_usize..3_000),
        lost in proptest::collection::vec(any::<bool>(), 20),
    ) {
        let (whole, ends) = segment(sizes);
        let mut bytes = whole.clone();
        for (sector, lost) in lost.into_iter().enumerate() {
            let start = (sector * SECTOR).max(ends[1]).min(bytes.len());
            let end = ((sector + 1) * SECTOR).max(ends[1]).min(bytes.len());
            if lost {
                bytes[start..end].fill(0);
            }
        }
        let (found, stop) = walk(&bytes);
        prop_assert!(!found.is_empty(), "the synced record is gone");
        if let Step::Damaged { offset, .. } = stop {
            prop_assert_eq!(classify(&bytes, SEED, offset), DamageCause::Torn);
        }
        if let Step::End { .. } = stop {
            prop_assert!(found.len() == 3 || bytes != whole);
        }
    }
}
