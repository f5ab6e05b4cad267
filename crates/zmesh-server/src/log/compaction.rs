//! Key compaction: drops records that are superseded by a later record with the same key.
//!
//! A compaction round sweeps a topic from its oldest record, one index point (a small run of
//! records, see [`Point`]) after another. It rewrites the surviving records of each point at the
//! end of the Raft log. The leader selects the survivors
//! ([`Latest`](crate::log::index::key_offsets::Latest)) and proposes them in steps. Each step lists
//! the points that it replaces, called its sources. A replica accepts a step only if the sources
//! match by index and checksum, and the step does nothing but drop records.
//!
//! ```text
//! compact   topic | id u64 | round u64 | until u64 | sources u32 | source... | batch...
//! source    index u64 | checksum u32
//! ```
//!
//! A command with `round` 0 starts a round and has no sources. Later steps use the log index of
//! that command as their `round`. A round ends when it reaches `until`. It is aborted if one of its
//! points is relocated in the meantime, because that point has then been swept without being
//! compacted.
//!
//! Numbers are little endian; batches are encoded as in responses. Pure; decoding never panics and
//! copies nothing.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::log::batch::Batch;
use crate::log::command::{CARRY, COMPACT};
use crate::log::copy::Copy;
use crate::log::index::points::{self, POINT_BYTES, Point};
use crate::log::name::{put_name, take_name};
use crate::log::record;
use crate::log::schedule::release::RELEASE;

/// Maximum number of points that one command replaces.
pub(crate) const SOURCES_MAX: usize = 512;

/// A compaction round in progress.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Round {
    /// Index of the entry that started the round.
    pub(crate) id: u64,
    /// The offset at which the round ends.
    pub(crate) until: u64,
}

/// A command that starts a round or performs one step.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Compact {
    pub(crate) topic: Bytes,
    pub(crate) id: u64,
    /// The round id, or 0 to start a round.
    pub(crate) round: u64,
    pub(crate) until: u64,
    /// The log index and checksum of each point to replace. These must be the next points in the
    /// sweep.
    pub(crate) sources: Vec<(u64, u32)>,
    /// The surviving records of those points.
    pub(crate) batches: Bytes,
}

/// A point to be replaced.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source {
    pub(crate) point: Point,
    /// The offset at which the point ends.
    pub(crate) end: u64,
    /// Upper bounds on the [`timestamp`](Point::timestamp) and [`stamp`](Point::stamp) of the
    /// point's newest record.
    pub(crate) newest: (u64, u32),
}

impl Compact {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64 + 12 * self.sources.len() + self.batches.len());
        put_name(&mut out, &self.topic);
        for number in [self.id, self.round, self.until] {
            out.put_u64_le(number);
        }
        out.put_u32_le(u32::try_from(self.sources.len()).expect("source count is bounded"));
        for (index, checksum) in &self.sources {
            out.put_u64_le(*index);
            out.put_u32_le(*checksum);
        }
        out.put_slice(&self.batches);
        out.freeze()
    }

    /// Decodes the command body, or returns `None` if it is malformed.
    pub(crate) fn take(mut input: Bytes) -> Option<Self> {
        let topic = take_name(&mut input)?;
        let mut number = || input.try_get_u64_le().ok();
        let (id, round, until) = (number()?, number()?, number()?);
        let count = usize::try_from(input.try_get_u32_le().ok()?).ok()?;
        if count > SOURCES_MAX {
            return None;
        }
        let mut sources = Vec::with_capacity(count);
        for _ in 0..count {
            sources.push((input.try_get_u64_le().ok()?, input.try_get_u32_le().ok()?));
        }
        let is_beginning = round == 0;
        let has_records = !sources.is_empty() || !input.is_empty();
        (!is_beginning || !has_records).then_some(())?;
        Some(Self { topic, id, round, until, sources, batches: input })
    }

    /// Builds the points in entry `index` that replace the sources. Returns `None` if the records
    /// are out of order, missing, larger than before, or outside the sources.
    pub(crate) fn points(&self, index: u64, sources: &[Source], level: u32) -> Option<Vec<Point>> {
        let batches = Batch::take_all(&mut self.batches.clone()).ok()?;
        let (mut points, mut sources) = (Vec::<Point>::new(), sources.iter().peekable());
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

impl Source {
    /// Builds a point that starts with `batch`, unless the batch precedes this source.
    fn point_of(&self, index: u64, batch: &Batch, bytes: u32) -> Option<Point> {
        let (latest, newest) = self.newest;
        let is_first = batch.base == self.point.offset;
        (batch.base >= self.point.offset).then(|| Point {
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
pub(super) enum Moved {
    /// The body of a relocation.
    Carried(Bytes),
    /// A compaction step.
    Compacted(Compact),
    /// Records appended by a mirror.
    Copied(Copy),
    /// The parts of a release of scheduled records.
    Released(Bytes),
}

impl Moved {
    /// Decodes `command` if it is one of these commands.
    pub(super) fn peek(command: &Bytes) -> Option<Self> {
        match command.first() {
            Some(&CARRY) => Some(Self::Carried(command.slice(1..))),
            Some(&COMPACT) => Compact::take(command.slice(1..)).map(Self::Compacted),
            Some(&RELEASE) => Some(Self::Released(command.slice(1..))),
            Some(_) | None => Copy::peek(command).map(Self::Copied),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::record::{Record, encode};
    use crate::replica::FEATURE_LEVEL;
    use proptest::prelude::*;

    fn batch(base: u64, values: &[&'static str]) -> Batch {
        let record = |value: &&'static str| Record::with_key("k", *value).into();
        let records: Vec<_> = values.iter().map(record).collect();
        let count = u32::try_from(records.len()).unwrap();
        Batch { base, timestamp: 9, count, records: encode(&records).unwrap() }
    }

    fn source(offset: u64, end: u64, bytes: u32) -> Source {
        let (index, timestamp, stamp) = (offset + 2, offset, 1);
        let point = Point { offset, index, timestamp, stamp, bytes, span: 0, checksum: 5 };
        Source { point, end, newest: (end, 2) }
    }

    fn compact(batches: &[Batch]) -> Compact {
        let mut out = BytesMut::new();
        batches.iter().for_each(|batch| batch.put(&mut out));
        let (topic, batches) = (Bytes::from_static(b"t"), out.freeze());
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
            if let Some(compact) = Compact::take(Bytes::from(bytes)) {
                prop_assert_eq!(Compact::take(compact.encode()), Some(compact.clone()));
                drop(compact.points(7, &[source(0, 9, 50)], FEATURE_LEVEL));
            }
        }
    }
}
