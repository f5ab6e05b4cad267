//! Key compaction: drops records that are superseded by a later record with the same key.
//!
//! A compaction round sweeps a topic from its oldest record, one index point (a small run of
//! records, see [`IndexPoint`]) after another. It rewrites the surviving records of each point at
//! the end of the Raft log. The leader selects the survivors
//! ([`Latest`](crate::index::key_offsets::Latest)) and proposes them in steps. Each step lists
//! the points that it replaces, called its sources. A replica accepts a step only if the sources
//! match by index and checksum, and the step does nothing but drop records.
//!
//! A command with `round` 0 starts a round and has no sources. Later steps use the log index of
//! that command as their `round`. A round ends when it reaches `until`. It is aborted if one of its
//! points is relocated in the meantime, because that point has then been swept without being
//! compacted.
//!
//! Pure; decoding never panics and copies no record.

use bytes::Bytes;

use crate::changes;
use crate::codec::{List, Plain, Rest, Wire};
use crate::index::points;
use crate::index::points::{IndexPoint, POINT_BYTES};
use crate::log::batch::Batch;
use crate::log::table::{CopyRecords, LogCommand};
use crate::log::{InvalidCommand, ValidName, record};

/// Maximum number of points that one command replaces.
pub(crate) const SOURCES_MAX: usize = 512;

/// As the end of a round in a topic with a subject index, this includes the last point.
pub(crate) const WHOLE_TOPIC: u64 = u64::MAX;

/// A compaction round in progress.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct CompactionRound {
    /// Index of the entry that started the round.
    pub(crate) id: u64,
    /// The offset at which the round ends.
    pub(crate) until: u64,
}

/// A command that starts a round or performs one step.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand, ensure = Self::is_valid)]
pub(crate) struct Compact {
    #[wire(with = ValidName)]
    pub(crate) topic: Bytes,
    pub(crate) id: u64,
    /// The round id, or 0 to start a round.
    pub(crate) round: u64,
    pub(crate) until: u64,
    /// The log index and checksum of each point to replace. These must be the next points in the
    /// sweep.
    #[wire(with = List<(Plain, Plain)>)]
    pub(crate) sources: Vec<(u64, u32)>,
    /// The surviving records of those points.
    #[wire(with = Rest)]
    pub(crate) batches: Bytes,
}

/// A point to be replaced.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SourcePoint {
    pub(crate) point: IndexPoint,
    /// The offset at which the point ends.
    pub(crate) end: u64,
    /// Upper bounds on the [`timestamp`](IndexPoint::timestamp) and [`stamp`](IndexPoint::stamp) of
    /// the point's newest record.
    pub(crate) newest: (u64, u32),
}

impl Compact {
    fn is_valid(&self) -> bool {
        let has_records = !self.sources.is_empty() || !self.batches.is_empty();
        self.sources.len() <= SOURCES_MAX && (self.round != 0 || !has_records)
    }

    /// Builds the points in entry `index` that replace the sources. Returns `None` if the records
    /// are out of order, missing, larger than before, or outside the sources.
    pub(crate) fn points(
        &self,
        index: u64,
        sources: &[SourcePoint],
        level: u32,
    ) -> Option<Vec<IndexPoint>> {
        let batches = Batch::take_all(&mut self.batches.clone()).ok()?;
        let mut points = Vec::<IndexPoint>::new();
        let mut sources = sources.iter().peekable();
        let mut left = sources.clone().map(|source| u64::from(source.point.bytes)).sum::<u64>();
        for batch in batches {
            record::walk(&batch.records, batch.count, level, |_| {}).ok()?;
            let end = batch.end()?;
            while sources.next_if(|source| source.end <= batch.base).is_some() {}
            let source = sources.peek().filter(|source| end <= source.end)?;
            let bytes = u32::try_from(batch.records.len()).ok()?;
            left = left.checked_sub(u64::from(bytes))?;
            let point = source.point_of(index, &batch, bytes)?;
            match points.last_mut() {
                Some(last) if last.bytes.saturating_add(bytes) <= POINT_BYTES => {
                    last.bytes += bytes;
                    last.checksum = points::checksum(last.checksum, &batch);
                }
                Some(_) | None => points.push(point),
            }
        }
        Some(points)
    }
}

impl SourcePoint {
    /// Builds a point that starts with `batch`, unless the batch precedes this source.
    fn point_of(&self, index: u64, batch: &Batch, bytes: u32) -> Option<IndexPoint> {
        let (latest, newest) = self.newest;
        let is_first = batch.base == self.point.offset;
        (batch.base >= self.point.offset).then(|| IndexPoint {
            offset: batch.base,
            index,
            // Clamp the batch timestamp so that point timestamps stay ordered.
            timestamp: batch.timestamp.max(self.point.timestamp).min(latest),
            stamp: if is_first { self.point.stamp } else { newest },
            bytes,
            span: 0,
            checksum: points::checksum(0, batch),
        })
    }
}

/// A command that stores records at explicit offsets. Relocation and compaction keep the records'
/// original offsets, and a mirror keeps the offsets from the source cluster.
#[derive(Clone, Debug)]
pub(crate) enum Moved {
    /// The body of a relocation.
    Carried(Bytes),
    /// A compaction step.
    Compacted(Compact),
    /// Records appended by a mirror.
    Copied(CopyRecords),
    /// The parts of a release of scheduled records.
    Released(Bytes),
    /// The batches of each change that a standby has staged.
    Staged(Vec<Bytes>),
}

impl Moved {
    /// Decodes `command` if it is one of these commands.
    pub(crate) fn peek(command: &Bytes) -> Option<Self> {
        if let Some(batches) = changes::staged_batches(command) {
            return Some(Self::Staged(batches));
        }
        match LogCommand::decode(command, |_| true)? {
            Ok(LogCommand::CompactTopic(it)) => {
                Compact::from_bytes(it.step).ok().map(Self::Compacted)
            }
            Ok(LogCommand::CopyRecords(it)) => Some(Self::Copied(it)),
            Ok(LogCommand::ReleaseScheduled(it)) => Some(Self::Released(it.parts)),
            Ok(LogCommand::RelocateRecords(it)) => Some(Self::Carried(it.parts)),
            Ok(_) | Err(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::record::{Record, encode};
    use crate::replica::FEATURE_LEVEL;
    use bytes::BytesMut;
    use proptest::prelude::*;

    fn batch(base: u64, values: &[&'static str]) -> Batch {
        let record = |value: &&'static str| Record::with_key("k", *value).into();
        let records: Vec<_> = values.iter().map(record).collect();
        let count = u32::try_from(records.len()).unwrap();
        Batch { base, timestamp: 9, count, records: encode(&records).unwrap() }
    }

    fn source(offset: u64, end: u64, bytes: u32) -> SourcePoint {
        let index = offset + 2;
        let timestamp = offset;
        let stamp = 1;
        let point = IndexPoint { offset, index, timestamp, stamp, bytes, span: 0, checksum: 5 };
        SourcePoint { point, end, newest: (end, 2) }
    }

    fn compact(batches: &[Batch]) -> Compact {
        let mut out = BytesMut::new();
        batches.iter().for_each(|batch| batch.put(&mut out));
        let topic = Bytes::from_static(b"t");
        let batches = out.freeze();
        Compact { topic, id: 2, round: 3, until: 9, sources: vec![(2, 5)], batches }
    }

    /// A step permanently replaces its sources, so it must only be able to remove records.
    #[test]
    fn step_can_only_remove_records() {
        let sources = [source(0, 4, 100), source(4, 8, 100)];
        let points = |batches: &[Batch]| compact(batches).points(50, &sources, FEATURE_LEVEL);
        let left = [batch(1, &["a"]), batch(3, &["b"]), batch(6, &["c", "d"])];
        let one = points(&left).unwrap();
        assert_eq!(one.len(), 1, "small batches share one point");
        assert_eq!((one[0].offset, one[0].index, one[0].stamp), (1, 50, 2));
        assert_eq!(one[0].bytes as usize, left.iter().map(|of| of.records.len()).sum::<usize>());
        assert_eq!(one[0].timestamp, 4, "clamped to the next point's timestamp");
        assert_eq!(points(&[]).unwrap(), [], "no survivors");
        assert_eq!(points(&[batch(0, &["a"])]).unwrap()[0].stamp, 1);
        for forged in [
            vec![batch(3, &["a", "b"])],
            vec![batch(8, &["a"])],
            vec![batch(4, &["a"]), batch(1, &["b"])],
            vec![batch(1, &["a"]), batch(1, &["b"])],
            vec![batch(0, &["12345678901234567890123456789012345678901234567890"; 4])],
            vec![Batch { count: 2, ..batch(0, &["a"]) }],
            vec![Batch { records: Bytes::from_static(b"no record"), ..batch(0, &["a"]) }],
        ] {
            assert_eq!(points(&forged), None, "{forged:?}");
        }
    }

    /// Survivors are split into points of the usual size, which keeps lookups cheap.
    #[test]
    fn large_step_is_split_into_points() {
        let value: &'static str = "x".repeat(1_500).leak();
        let batches: Vec<_> = (0..6).map(|at| batch(at, &[value])).collect();
        let points = compact(&batches).points(50, &[source(0, 6, 10_000)], FEATURE_LEVEL).unwrap();
        assert_eq!(points.iter().map(|point| point.offset).collect::<Vec<_>>(), [0, 2, 4]);
        assert!(points.iter().all(|point| point.bytes <= POINT_BYTES));
    }

    proptest! {
        /// Arbitrary client input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..90)) {
            if let Ok(compact) = Compact::from_bytes(Bytes::from(bytes)) {
                prop_assert_eq!(Compact::from_bytes(compact.to_bytes()), Ok(compact.clone()));
                drop(compact.points(7, &[source(0, 9, 50)], FEATURE_LEVEL));
            }
        }
    }
}
