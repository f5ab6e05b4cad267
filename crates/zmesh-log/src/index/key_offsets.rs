//! Finds the records that are superseded by a later record with the same key.
//!
//! Before a compaction round, the part of the topic appended since the last round is scanned to
//! record the latest offset of each key. Keys are represented by 16-byte hashes, so that a million
//! of them need little memory. The hash is seeded randomly for every round; with a million keys, a
//! collision occurs in one of 10^26 rounds. Kafka's log cleaner works the same way.
//!
//! Pure: the caller supplies the hashers, and with them the randomness.

use std::collections::HashMap;
use std::hash::BuildHasher;

use bytes::{Bytes, BytesMut};
use zmesh_base::feature::LEVEL_MAX;

use crate::log::batch::Batch;
use crate::log::record::{self, InvalidRecord, Record};
use zmesh_commands::internals::*;

/// Maximum keys tracked per round: 1 million, or about 64 MiB. With more keys the round ends early,
/// and the next one continues from there.
pub const KEYS_MAX: usize = 1 << 20;

/// The latest offset of each key.
pub struct Latest<S> {
    /// Two 64-bit hashers, whose results are combined into one 128-bit hash.
    hashes: [S; 2],
    keys: HashMap<u128, u64>,
    keys_max: usize,
}

impl<S: BuildHasher> Latest<S> {
    pub fn new(hashes: [S; 2], keys_max: usize) -> Self {
        Self { hashes, keys: HashMap::new(), keys_max }
    }

    /// Records the keys of the next batch. Returns false, and records none of them, if they do not
    /// fit.
    pub(crate) fn record_keys(&mut self, batch: &Batch) -> Result<bool, InvalidRecord> {
        let mut offset = batch.base;
        let mut keys = Vec::new();
        record::walk(&batch.records, batch.count, LEVEL_MAX, |found| {
            keys.extend(found.record.key.map(|key| (key, offset)));
            offset += 1;
        })?;
        if self.keys.len() + keys.len() > self.keys_max && !self.keys.is_empty() {
            return Ok(false);
        }
        for (key, offset) in keys {
            self.keys.insert(self.hash(&key), offset);
        }
        Ok(true)
    }

    fn hash(&self, key: &Bytes) -> u128 {
        let [high, low] = self.hashes.each_ref().map(|hash| u128::from(hash.hash_one(key)));
        high << 64 | low
    }

    /// Writes the surviving records of a batch to `out`. Also drops tombstones below the offset
    /// `tombstones`.
    pub(crate) fn put_survivors(
        &self,
        batch: &Batch,
        tombstones: u64,
        out: &mut BytesMut,
    ) -> Result<(), InvalidRecord> {
        put_survivors(batch, |record, offset| self.stays(record, offset, tombstones), out)
    }

    fn stays(&self, record: &Record, offset: u64, tombstones: u64) -> bool {
        // A record without a key was appended before compaction was enabled, and is kept.
        let Some(key) = &record.key else { return true };
        let is_last = self.keys.get(&self.hash(key)).is_none_or(|last| *last <= offset);
        is_last && !(record.value.is_empty() && offset < tombstones)
    }
}

/// Writes those records of a batch to `out` of which `stays` holds, given each with its offset.
pub(crate) fn put_survivors(
    batch: &Batch,
    stays: impl Fn(&Record, u64) -> bool,
    out: &mut BytesMut,
) -> Result<(), InvalidRecord> {
    let mut left = Survivors { of: batch, from: None, at: 0, offset: batch.base };
    record::walk(&batch.records, batch.count, LEVEL_MAX, |found| {
        left.step(stays(&found.record, left.offset), found.encoded_bytes(), out);
    })?;
    left.end(out);
    Ok(())
}

/// Extracts the surviving records of a batch. Each run of adjacent survivors forms one batch.
struct Survivors<'a> {
    of: &'a Batch,
    /// The byte position and offset at which the current run starts.
    from: Option<(usize, u64)>,
    at: usize,
    offset: u64,
}

impl Survivors<'_> {
    fn step(&mut self, stays: bool, bytes: usize, out: &mut BytesMut) {
        if stays {
            self.from.get_or_insert((self.at, self.offset));
        } else {
            self.end(out);
        }
        self.at += bytes;
        self.offset += 1;
    }

    fn end(&mut self, out: &mut BytesMut) {
        let Some((begin, base)) = self.from.take() else { return };
        let count = u32::try_from(self.offset - base).expect("batch size is bounded");
        let timestamp = self.of.timestamp;
        let records = self.of.records.slice(begin..self.at);
        Batch { base, timestamp, count, records }.put(out);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::hash::{BuildHasherDefault, DefaultHasher};

    use super::*;
    use crate::log::record::encode;
    use proptest::prelude::*;

    type Hash = BuildHasherDefault<DefaultHasher>;

    fn latest(keys_max: usize) -> Latest<Hash> {
        Latest::new(Default::default(), keys_max)
    }

    fn batch(base: u64, records: &[Record]) -> Batch {
        let count = u32::try_from(records.len()).unwrap();
        let records: Vec<_> = records.iter().cloned().map(Into::into).collect();
        Batch { base, timestamp: base, count, records: encode(&records).unwrap() }
    }

    fn left(latest: &Latest<Hash>, batch: &Batch, tombstones: u64) -> Vec<(u64, Record)> {
        let mut out = BytesMut::new();
        latest.put_survivors(batch, tombstones, &mut out).unwrap();
        let batches = Batch::take_all(&mut out.freeze()).unwrap();
        batches.iter().flat_map(|of| (of.base..).zip(of.decode().unwrap())).collect()
    }

    fn some_record() -> impl Strategy<Value = Record> {
        (prop::option::weighted(0.9, 0_u8..6), 0_usize..3).prop_map(|(key, bytes)| Record {
            key: key.map(|key| vec![key + 1].into()),
            value: vec![7; bytes].into(),
        })
    }

    proptest! {
        /// The latest record of each key survives at its offset, except for tombstones below the
        /// given offset.
        #[test]
        fn last_record_of_each_key_survives(
            batches in prop::collection::vec(prop::collection::vec(some_record(), 1..9), 1..6),
            tombstones in 0_u64..40,
        ) {
            let mut base = 0;
            let mut all = Vec::new();
            let mut latest = latest(100);
            for records in &batches {
                let batch = batch(base, records);
                prop_assert!(latest.record_keys(&batch).unwrap());
                base += records.len() as u64;
                all.push(batch);
            }
            let found: Vec<_> =
                all.iter().flat_map(|batch| left(&latest, batch, tombstones)).collect();
            let flat: Vec<_> = (0_u64..).zip(batches.into_iter().flatten()).collect();
            let last: BTreeMap<_, _> =
                flat.iter().map(|(offset, record)| (record.key.clone(), *offset)).collect();
            let expected = flat.into_iter().filter(|(offset, record)| {
                let is_gone = record.value.is_empty() && *offset < tombstones;
                record.key.is_none() || (last[&record.key] == *offset && !is_gone)
            });
            prop_assert_eq!(found, expected.collect::<Vec<_>>());
        }
    }

    /// A topic whose keys do not fit in memory is compacted over several rounds.
    #[test]
    fn keys_are_limited() {
        let mut latest = latest(3);
        let keys = |names: [&'static str; 2]| names.map(|name| Record::with_key(name, "v"));
        assert!(latest.record_keys(&batch(0, &keys(["a", "b"]))).unwrap());
        assert!(
            !latest.record_keys(&batch(2, &keys(["a", "c"]))).unwrap(),
            "the batch exceeds the key limit"
        );
        let gone = left(&latest, &batch(0, &keys(["a", "b"])), 0);
        assert_eq!(gone.iter().map(|(offset, _)| *offset).collect::<BTreeSet<_>>(), [0, 1].into());
    }
}
