//! Makes a restored document replace the one of the same name.
//!
//! A document is a head key and one key per change, and readers apply every change that they find.
//! Changes that the store has after the dump's last one would therefore override the restored
//! document, and disagree with its head. Earlier ones are harmless, because a document's changes
//! start with a snapshot.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::kv::command::edit::Step;
use crate::kv::{KeyRange, Operation};
use zmesh_commands::internals::*;

/// The prefixes of docs/internals/documents.md. In a dump, all changes precede all heads.
const CHANGES: &[u8] = b"_document.changes/";
const HEADS: &[u8] = b"_document/";

/// The key whose existence means that the store has its own version of `key`. For the change of a
/// document that is its head, because two histories must not be mixed.
pub(super) fn owner_of(key: &Bytes) -> Bytes {
    let head = changed_document(key).map(|name| Bytes::from([HEADS, name].concat()));
    head.unwrap_or_else(|| key.clone())
}

/// The name of the document of which `key` is a change.
fn changed_document(key: &[u8]) -> Option<&[u8]> {
    let rest = key.strip_prefix(CHANGES)?;
    Some(&rest[..rest.iter().position(|byte| *byte == b'/')?])
}

/// The key of the last change of each document whose head is still to come, by name.
#[derive(Debug, Default)]
pub(super) struct OpenDocuments(BTreeMap<Bytes, Bytes>);

impl OpenDocuments {
    /// Notes a key of the dump. For the head of a document whose changes were in the dump, returns
    /// the step that deletes its later changes.
    pub(super) fn step_with(&mut self, key: &Bytes) -> Option<Step> {
        if let Some(name) = changed_document(key) {
            self.0.insert(key.slice_ref(name), key.clone());
            return None;
        }
        let name = key.strip_prefix(HEADS)?;
        let last = self.0.remove(name)?;
        let range = KeyRange::prefix([CHANGES, name, b"/"].concat()).without(&last, false);
        Some(Step::Operation(Operation::ClearRange { range }))
    }
}
