//! The storage layout of a document: its latest version, and its recent changes with one key each.
//!
//! ```text
//! _document/NAME                     the head: VERSION@LIFE, a decimal version and an incarnation
//! _document.changes/NAME/VERSION     the change that produced this version; 16 hexadecimal digits
//! ```
//!
//! A change is JSON: its author, the patch, and periodically a snapshot of the resulting document.
//! docs/guide/documents.md has the details. Both keys are written in one transaction, on the
//! condition that the new change's base is still the last change.
//!
//! Pure.

use bytes::Bytes;
use json_patch::Patch;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use zmesh_commands::internals::*;
use zmesh_commands::kv::{Condition, Entry, KeyRange, Operation, Selection, Transaction};

/// The prefix of the head keys, which hold the latest versions.
pub(super) const HEADS: &str = "_document/";
const CHANGES: &str = "_document.changes/";

/// A change in its stored form.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct ChangeRecord {
    /// The node that made the change.
    pub(super) from: String,
    /// A random id of the open copy that made the change. A copy uses it to recognize its own
    /// changes.
    pub(super) origin: String,
    /// The document's incarnation. A recreated document gets a new incarnation, even if its name
    /// and versions are the same.
    pub(super) life: String,
    /// The patch, or `None` if the whole document was replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) patch: Option<Patch>,
    /// A snapshot of the document after the change. `null` is a valid document.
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

/// Parses the version from a change's key.
pub(super) fn version(key: &[u8]) -> Option<u64> {
    let (_, digits) = std::str::from_utf8(key).ok()?.rsplit_once('/')?;
    u64::from_str_radix(digits, 16).ok()
}

/// Returns the value of the head key after a change.
pub(super) fn head(version: u64, life: &str) -> String {
    format!("{version}@{life}")
}

/// Parses the version from a head entry. Returns 0 if the entry is malformed.
pub(super) fn last_version(head: &Entry) -> u64 {
    let text = std::str::from_utf8(&head.value).unwrap_or_default();
    text.split_once('@').and_then(|(version, _)| version.parse().ok()).unwrap_or(0)
}

/// Returns the key range of all changes of a document.
pub(super) fn changes(name: &str) -> KeyRange {
    KeyRange::prefix(format!("{CHANGES}{name}/"))
}

/// Returns the key range of the changes after `version`.
fn changes_after(name: &str, version: u64) -> KeyRange {
    let end = KeyRange::prefix(format!("{CHANGES}{name}/"));
    end.starting_at(&change_key(name, version.saturating_add(1)), false)
}

/// Builds the transaction that writes a change if the head still has the given version and
/// incarnation, and otherwise lists the later changes. Version 0 means no document. Changes before
/// `kept_from` are deleted.
pub(super) fn write(
    name: &str,
    last: u64,
    life: &str,
    version: u64,
    record: &ChangeRecord,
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
    let since = Operation::List { selection: Selection::first_page(changes_after(name, last)) };
    Transaction { conditions: vec![is_last], then, otherwise: vec![since] }
}

/// Builds the transaction that deletes a document.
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
        let record: ChangeRecord = serde_json::from_str(text).unwrap();
        assert_eq!(record.document, Some(json!(null)), "null is a document");
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
        let short: ChangeRecord =
            serde_json::from_str(r#"{"from":"a","origin":"b","life":"c","new":1}"#).unwrap();
        assert_eq!((short.patch, short.document), (None, None));
    }

    #[test]
    fn names_with_a_common_prefix_do_not_collide() {
        let key = change_key("plan.b", 1);
        assert!(changes("plan.b").contains(&key) && !changes("plan").contains(&key));
        let after = changes_after("plan", 16);
        assert!(
            after.contains(&change_key("plan", 17)) && !after.contains(&change_key("plan", 16))
        );
        assert!(!after.contains(&change_key("plan.b", 17)));
    }
}
