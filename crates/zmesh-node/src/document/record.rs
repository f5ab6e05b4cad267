//! What lies in the store: the number of the last version, and the latest changes, each in a key of its own.
//!
//! ```text
//! _document/NAME                     the last change: VERSION@LIFE, the version as a decimal number
//! _document.changes/NAME/VERSION     the change that made this version; 16 hexadecimal digits
//! ```
//!
//! A change is JSON: who made it, the patch, and now and then the whole document after it. docs/guide/documents.md
//! has the details. Both keys are written in one transaction, under the condition that the last change is the
//! one on which the new one was made.
//!
//! Pure.

use bytes::Bytes;
use json_patch::Patch;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::kv::{Condition, Entry, KeyRange, Operation, Selection, Transaction};

/// The prefix of the keys with the last versions.
pub(super) const HEADS: &str = "_document/";
const CHANGES: &str = "_document.changes/";

/// A change as it lies in the store.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct Record {
    /// The node that made it.
    pub(super) from: String,
    /// The opened document on which it was made; random, so that it knows its own changes.
    pub(super) origin: String,
    /// The document: another one has another life, also if it has the name and the versions of this one.
    pub(super) life: String,
    /// What was changed; none if that is everything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) patch: Option<Patch>,
    /// The whole document after it. `null` is one, too.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(super) document: Option<Value>,
}

fn present<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(input).map(Some)
}

pub(super) fn head_key(name: &str) -> Bytes {
    format!("{HEADS}{name}").into()
}

fn change_key(name: &str, version: u64) -> Bytes {
    format!("{CHANGES}{name}/{version:016x}").into()
}

/// The version that a change has made, by its key.
pub(super) fn version(key: &[u8]) -> Option<u64> {
    let (_, digits) = std::str::from_utf8(key).ok()?.rsplit_once('/')?;
    u64::from_str_radix(digits, 16).ok()
}

/// What the first key has after a change.
pub(super) fn head(version: u64, life: &str) -> String {
    format!("{version}@{life}")
}

/// The last version, as its key says; 0 if it says something else.
pub(super) fn last_version(head: &Entry) -> u64 {
    let text = std::str::from_utf8(&head.value).unwrap_or_default();
    text.split_once('@').and_then(|(version, _)| version.parse().ok()).unwrap_or(0)
}

/// The keys of all changes of a document.
pub(super) fn changes(name: &str) -> KeyRange {
    KeyRange::prefix(format!("{CHANGES}{name}/"))
}

/// The keys of the changes after a version.
fn changes_after(name: &str, version: u64) -> KeyRange {
    let end = KeyRange::prefix(format!("{CHANGES}{name}/"));
    end.starting_at(&change_key(name, version.saturating_add(1)), false)
}

/// Writes a change if the last one, of which the version and the life are given, still is. Otherwise lists
/// what has come since. Version 0 is no document. The changes before `kept_from` go.
pub(super) fn write(
    name: &str,
    (last, life): (u64, &str),
    (version, record): (u64, &Record),
    kept_from: Option<u64>,
) -> Transaction {
    let key = head_key(name);
    let is_last = match last {
        0 => Condition::absent(key.clone()),
        _ => Condition::value(key.clone(), head(last, life)),
    };
    let text = serde_json::to_vec(record).expect("a record has only string keys");
    let mut then = vec![
        Operation::set(key, head(version, &record.life)),
        Operation::set(change_key(name, version), text),
    ];
    then.extend(kept_from.map(|first| {
        let range = KeyRange::between(change_key(name, 0), change_key(name, first));
        Operation::ClearRange { range }
    }));
    let since = Operation::List { selection: Selection::of(changes_after(name, last)) };
    Transaction { conditions: vec![is_last], then, otherwise: vec![since] }
}

/// Removes a document.
pub(super) fn delete(name: &str) -> Transaction {
    let then =
        vec![Operation::clear(head_key(name)), Operation::ClearRange { range: changes(name) }];
    Transaction { then, ..Transaction::default() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Clients in other languages read and write these bytes.
    #[test]
    fn keys_and_records_are_as_documented() {
        assert_eq!(head_key("plan"), "_document/plan");
        assert_eq!(change_key("plan", 17), "_document.changes/plan/0000000000000011");
        assert_eq!(version(&change_key("a.b", u64::MAX)), Some(u64::MAX));
        assert_eq!(version(b"_document/plan"), None);
        let text = r#"{"from":"ada","origin":"01","life":"02","patch":[{"op":"remove","path":"/a"}],"document":null}"#;
        let record: Record = serde_json::from_str(text).unwrap();
        assert_eq!(record.document, Some(json!(null)), "null is a document");
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
        let short: Record =
            serde_json::from_str(r#"{"from":"a","origin":"b","life":"c","new":1}"#).unwrap();
        assert_eq!((short.patch, short.document), (None, None));
    }

    #[test]
    fn names_that_begin_alike_are_apart() {
        let key = change_key("plan.b", 1);
        assert!(changes("plan.b").contains(&key) && !changes("plan").contains(&key));
        let after = changes_after("plan", 16);
        assert!(
            after.contains(&change_key("plan", 17)) && !after.contains(&change_key("plan", 16))
        );
        assert!(!after.contains(&change_key("plan.b", 17)));
    }
}
