//! Write protection for keys that mirror another cluster.
//!
//! The key `_mirror/keys/PREFIX` is a mark: it protects all keys that start with `PREFIX`. Its
//! value records the mirror's position in the source cluster, so every write by the mirror also
//! updates the mark. A write that changes marked keys without updating their mark must therefore
//! come from another client, and is rejected. System keys are never marked.
//!
//! Pure and deterministic.

use bytes::Bytes;

use crate::kv::command::{Failure, KeyRange};
use crate::mvcc::KeyStore;
use crate::rows::{MARKS, is_of_system};

/// Stands for the mark of all keys of a standby. No write can change it.
const STANDBY_MARK: &[u8] = b"";

/// Whether a key is a mirror mark.
pub(crate) fn is_mark(key: &[u8]) -> bool {
    key.starts_with(MARKS)
}

/// Whether the store has any mirror marks.
pub(crate) fn any(store: &KeyStore) -> bool {
    store.is_standby || store.range(&KeyRange::prefix(MARKS)).next().is_some()
}

/// Rejects a write that changes marked keys without changing their mark.
pub(crate) fn check<'a>(
    store: &KeyStore,
    keys: impl Iterator<Item = &'a Bytes> + Clone,
) -> Result<(), Failure> {
    let is_marked = |key: &Bytes| {
        mark(store, key).is_some_and(|mark| !keys.clone().any(|changed| *changed == *mark))
    };
    if keys.clone().any(is_marked) { Err(Failure::Mirrored) } else { Ok(()) }
}

/// Like [`check`], for a write that changes `keys`, which are all those in `range`.
pub(crate) fn check_range<'a>(
    store: &KeyStore,
    range: &KeyRange,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Result<(), Failure> {
    let mut marks = keys.filter_map(|key| mark(store, key));
    if marks.all(|mark| range.contains(mark)) { Ok(()) } else { Err(Failure::Mirrored) }
}

/// Whether only a mirror may change a key.
pub(crate) fn is_marked(store: &KeyStore, key: &[u8]) -> bool {
    mark(store, key).is_some_and(|mark| mark != key)
}

/// Finds the mark that covers a key.
fn mark<'a>(store: &'a KeyStore, key: &[u8]) -> Option<&'a [u8]> {
    if store.is_standby {
        return Some(STANDBY_MARK);
    }
    if is_of_system(key) {
        return None;
    }
    let mut longest = key;
    loop {
        // Find the last mark that sorts at or before `longest`. If it does not cover the key, any
        // mark that does is no longer than their common prefix, so search again from that prefix.
        let end = [MARKS, longest, &[0][..]].concat();
        let before = store.range(&KeyRange::between(MARKS, end)).next_back()?.key();
        let prefix = &before[MARKS.len()..];
        if key.starts_with(prefix) {
            return Some(before);
        }
        let shared = prefix.iter().zip(key).take_while(|(one, other)| one == other).count();
        longest = &key[..shared];
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::KvMachine;
    use crate::codec::Row;
    use crate::kv::table::{ClearKey, SetKey, Transact};
    use crate::kv::{Operation, Response, Transaction};
    use crate::mvcc::NewValue;
    use crate::replica::{Effects, StateMachine, image_bytes};

    fn store(prefixes: &[String]) -> KeyStore {
        let mut store = KeyStore::default();
        for (revision, prefix) in (1..).zip(prefixes) {
            let key = Bytes::from([MARKS, prefix.as_bytes()].concat());
            store.commit(
                revision,
                [(&key[..], Some(NewValue::of(&[])))],
                Default::default(),
                |_| {},
            );
        }
        store
    }

    proptest! {
        /// The optimized search must agree with a scan of all marks.
        #[test]
        fn marks_are_found(
            prefixes in prop::collection::vec("[ab]{0,4}", 0..6), key in "[ab]{1,6}",
        ) {
            let store = store(&prefixes);
            let is_marked = prefixes.iter().any(|prefix| key.starts_with(prefix));
            let found = mark(&store, key.as_bytes());
            prop_assert_eq!(found.is_some(), is_marked);
            let is_prefix = |mark: &[u8]| key.as_bytes().starts_with(&mark[MARKS.len()..]);
            prop_assert!(found.is_none_or(is_prefix));
            let changed = [Bytes::from(key.clone())];
            prop_assert_eq!(check(&store, changed.iter()).is_err(), is_marked);
            if let Some(mark) = found {
                let both = [changed[0].clone(), Bytes::copy_from_slice(mark)];
                prop_assert_eq!(check(&store, both.iter()), Ok(()));
            }
        }
    }

    /// Older releases accept these writes, so no member rejects them until all are upgraded.
    #[test]
    fn writes_are_refused_when_all_members_refuse_them() {
        const LEVEL: u32 = zmesh_base::feature::Feature::Mirrors.level();
        let mut machine = KvMachine::new();
        let mut apply = |index, command: Bytes, level| {
            let answer = machine.apply(index, &command, &mut Effects::at_level(level));
            matches!(
                Response::decode(&answer).unwrap(),
                Response::Done { .. } | Response::Transaction(_)
            )
        };
        let set =
            |key: &'static str| SetKey { key: key.into(), value: Bytes::new() }.request().unwrap();
        assert!(apply(1, set("_mirror/keys/a"), LEVEL) && apply(2, set("ab"), LEVEL - 1));
        assert!(
            !apply(3, set("ab"), LEVEL)
                && !apply(4, ClearKey { key: "ab".into() }.request().unwrap(), LEVEL)
        );
        let both = ["_mirror/keys/a", "ab"].map(|key| Operation::set(key, "v"));
        let both = Transaction { then: both.into(), ..Transaction::default() };
        assert!(
            apply(5, Transact { transaction: both }.request().unwrap(), LEVEL)
                && apply(6, set("b"), LEVEL)
        );
        let mut restored = KvMachine::new();
        restored.restore(&mut &image_bytes(machine.snapshot())[..]).unwrap();
        let answer = restored.apply(7, &set("ab"), &mut Effects::at_level(LEVEL));
        let refused = Response::Failed { operation: 0, failure: Failure::Mirrored };
        assert_eq!(Response::decode(&answer), Ok(refused), "the mirror was lost on restore");
    }

    /// A mirror of all keys must not protect lock keys, including its own.
    #[test]
    fn system_keys_are_never_marked() {
        let store = store(&[String::new()]);
        for (key, is_free) in [("_lock/a/1", true), ("_mirror/topics/t", true), ("_locks", false)] {
            let changed = [Bytes::from(key)];
            assert_eq!(check(&store, changed.iter()).is_ok(), is_free, "{key}");
        }
    }
}
