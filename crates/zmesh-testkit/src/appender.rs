//! A client that appends to several lists in one transaction, and reads all of them.
//!
//! The store has no list type. A value is a list in text form, and an append is a write conditional
//! on the revision that this client last saw.

use bytes::Bytes;
use zmesh::kv::{Condition, Entry, KeyRange, Kv, Operation, Settled, StepResult, Txn};

use crate::lists::Transaction;

const LISTS: usize = 4;
const PREFIX: &str = "list/";

/// Whole lists, by key.
type Reads = Vec<(usize, Vec<u64>)>;

/// Builds transactions over the lists and decodes their results.
#[derive(Clone, Debug, Default)]
pub struct Appender {
    /// The last observed revision and contents of each list.
    seen: [(u64, Vec<u64>); LISTS],
}

impl Appender {
    /// The key range of all lists.
    pub fn range() -> KeyRange {
        KeyRange::prefix(PREFIX)
    }

    /// Randomly chooses up to two lists to append `element` to.
    pub fn draw(rng: &mut fastrand::Rng, element: u64) -> Vec<(usize, u64)> {
        let first = rng.usize(..LISTS);
        let keys = [first, (first + rng.usize(1..LISTS)) % LISTS];
        keys[..rng.usize(..=2)].iter().map(|key| (*key, element)).collect()
    }

    /// Builds a transaction that reads all lists, and appends if the target lists are unchanged
    /// since the last read.
    pub fn transaction(&self, kv: &Kv, appends: &[(usize, u64)]) -> Txn {
        let see = |txn: Txn, key| {
            txn.then(Operation::get(name(key))).otherwise(Operation::get(name(key)))
        };
        let seen = (0..LISTS).fold(kv.txn(), see);
        appends.iter().fold(seen, |txn, (key, element)| {
            let (revision, list) = &self.seen[*key];
            let longer: Vec<String> = list.iter().chain([element]).map(u64::to_string).collect();
            txn.when(Condition::revision(name(*key), *revision))
                .then(Operation::set(name(*key), longer.join(" ")))
        })
    }

    /// Adds the observed lists to `transaction`, and clears its appends if a condition failed.
    pub fn settled(&mut self, settled: &Settled, transaction: &mut Transaction) {
        let found = settled.results.iter().filter_map(|result| {
            let StepResult::Got(entry) = result else { return None };
            entry.as_ref()
        });
        transaction.reads = self.read(found);
        if settled.unmet.is_some() {
            transaction.appends.clear();
        }
        for (key, element) in &transaction.appends {
            self.seen[*key].0 = settled.revision;
            self.seen[*key].1.push(*element);
        }
    }

    /// Decodes and caches the lists in `entries`. A list without an entry is empty.
    pub fn read<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) -> Reads {
        self.seen = Default::default();
        for entry in entries {
            let key = (0..LISTS).find(|key| name(*key) == entry.key).expect("the key of a list");
            let text = std::str::from_utf8(&entry.value).expect("text");
            let list = text.split(' ').map(|element| element.parse().expect("a number"));
            self.seen[key] = (entry.revision, list.collect());
        }
        self.remembered()
    }

    /// The cached lists.
    pub fn remembered(&self) -> Reads {
        self.seen.iter().map(|(_, list)| list.clone()).enumerate().collect()
    }
}

fn name(key: usize) -> Bytes {
    Bytes::from(format!("{PREFIX}{key}"))
}
