//! Finds the records of a topic that a later record with the same key replaces.
//!
//! Before a round of compaction, the part of the topic that is new since the last round is read, and the last
//! offset of every key in it is remembered. A hash of 16 bytes stands for the key, so that a million keys fit
//! into little memory. It has new random keys in every round; two of a million keys have the same hash in one
//! of 10^26 rounds. Kafka's log cleaner works like this.
//!
//! Pure: the hash, and with it the randomness, comes from outside.

use std::collections::HashMap;
use std::hash::BuildHasher;

use bytes::{Bytes, BytesMut};

use crate::log::batch::Batch;
use crate::log::record::{self, HEADERS_LEVEL, InvalidRecord, Record};

/// The most keys that are remembered: 1 million, about 64 MiB. If there are more, the round ends earlier, and
/// the next one continues.
pub(crate) const KEYS_MAX: usize = 1 << 20;

/// The last offset of each key.
pub(crate) struct Latest<S> {
    /// Two of them make 128 bits.
    hashes: [S; 2],
    keys: HashMap<u128, u64>,
    keys_max: usize,
}

impl<S: BuildHasher> Latest<S> {
    pub(crate) fn new(hashes: [S; 2], keys_max: usize) -> Self {
        Self { hashes, keys: HashMap::new(), keys_max }
    }

    /// Remembers the keys of the next batch; returns whether there was room. If not, none of the batch's keys
    /// may have been remembered.
    pub(crate) fn see(&mut self, batch: &Batch) -> Result<bool, InvalidRecord> {
        let mut offset = batch.base;
        let mut keys = Vec::new();
        record::walk(&batch.records, batch.count, HEADERS_LEVEL, |found| {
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

    /// Adds the records of a batch that stay. Tombstones below an offset are dropped as well.
    pub(crate) fn put_left(
        &self,
        batch: &Batch,
        tombstones: u64,
        out: &mut BytesMut,
    ) -> Result<(), InvalidRecord> {
        let mut left = Left { of: batch, from: None, at: 0, offset: batch.base };
        record::walk(&batch.records, batch.count, HEADERS_LEVEL, |found| {
            let stays = self.stays(&found.record, left.offset, tombstones);
            left.step(stays, found.encoded_bytes(), out);
        })?;
        left.end(out);
        Ok(())
    }

    fn stays(&self, record: &Record, offset: u64, tombstones: u64) -> bool {
        // Those without a key are from before the topic was compacted.
        let Some(key) = &record.key else { return true };
        let is_last = self.keys.get(&self.hash(key)).is_none_or(|last| *last <= offset);
        is_last && !(record.value.is_empty() && offset < tombstones)
    }
}

/// Cuts the records that stay out of a batch; adjacent ones form one batch.
struct Left<'a> {
    of: &'a Batch,
    /// Where those that stay begin, as bytes and as an offset.
    from: Option<(usize, u64)>,
    at: usize,
    offset: u64,
}

impl Left<'_> {
    fn step(&mut self, stays: bool, bytes: usize, out: &mut BytesMut) {
        if stays {
            self.from.get_or_insert((self.at, self.offset));
        } else {
            self.end(out);
        }
        (self.at, self.offset) = (self.at + bytes, self.offset + 1);
    }

    fn end(&mut self, out: &mut BytesMut) {
        let Some((begin, base)) = self.from.take() else { return };
        let count = u32::try_from(self.offset - base).expect("a batch is limited");
        let (timestamp, records) = (self.of.timestamp, self.of.records.slice(begin..self.at));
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
        latest.put_left(batch, tombstones, &mut out).unwrap();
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
        /// Of each key the last record is left, with its offset; nothing else goes but tombstones,
        /// and those only from where they may.
        #[test]
        fn last_record_of_each_key_is_left(
            batches in prop::collection::vec(prop::collection::vec(some_record(), 1..9), 1..6),
            tombstones in 0_u64..40,
        ) {
            let (mut base, mut all, mut latest) = (0, Vec::new(), latest(100));
            for records in &batches {
                let batch = batch(base, records);
                prop_assert!(latest.see(&batch).unwrap());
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

    /// A topic with more keys than memory is compacted all the same, in more rounds.
    #[test]
    fn keys_are_limited() {
        let mut latest = latest(3);
        let keys = |names: [&'static str; 2]| names.map(|name| Record::with_key(name, "v"));
        assert!(latest.see(&batch(0, &keys(["a", "b"]))).unwrap());
        assert!(!latest.see(&batch(2, &keys(["a", "c"]))).unwrap(), "it does not count twice");
        let gone = left(&latest, &batch(0, &keys(["a", "b"])), 0);
        assert_eq!(gone.iter().map(|(offset, _)| *offset).collect::<BTreeSet<_>>(), [0, 1].into());
    }
}
