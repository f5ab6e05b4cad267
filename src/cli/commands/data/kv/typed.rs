//! Tells a collection from a string in events and in the results of writes.
//!
//! These carry no attributes: a collection appears as an entry whose value is a description, such as
//! `(hash of length 3)`. A string may have the same text, so the store is asked about such an entry.

use serde_json::Value;
use zmesh::kv::{Attributes, Entry, Kind};
use zmesh_commands::internals::*;

use super::{StoreSession, print};

/// Returns an entry as JSON. It was current just before or just after `revision`.
pub(super) async fn json(store: &StoreSession, entry: &Entry, revision: u64) -> Value {
    print::entry(entry, &attributes(store, entry, revision).await)
}

/// Returns the entry's type and length. If the store cannot confirm that a description is a string,
/// it counts as a collection, so that it is never taken for a value.
async fn attributes(store: &StoreSession, entry: &Entry, revision: u64) -> Attributes {
    let Some(described) = described(&entry.value) else { return Attributes::default() };
    let kv = store.kv().with_timeout(store.client.timeout());
    for at in [revision.saturating_sub(1).max(entry.revision), revision] {
        if let Ok(Some((found, attributes))) =
            kv.get(entry.key.clone()).at(at).with_attributes().await
            && found.revision == entry.revision
        {
            return if attributes.kind == Kind::String { Attributes::default() } else { described };
        }
    }
    described
}

/// Parses a description.
fn described(value: &[u8]) -> Option<Attributes> {
    let text = str::from_utf8(value.strip_prefix(b"(")?.strip_suffix(b")")?).ok()?;
    let (name, length) = text.split_once(" of length ")?;
    let mut kinds = (1..).map_while(|number| Kind::from_number(number).ok());
    let mut attributes = Attributes::default();
    attributes.kind = kinds.find(|kind| kind.name() == name)?;
    attributes.length = length.parse().ok()?;
    Some(attributes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_description_is_recognized() {
        for kind in (1..).map_while(|number| Kind::from_number(number).ok()) {
            let found = described(&kind.describe(12)).unwrap();
            assert_eq!((found.kind, found.length), (kind, 12));
        }
        for value in ["", "(string of length 1)", "(hash of length x)", "hash of length 1"] {
            assert_eq!(described(value.as_bytes()), None, "{value}");
        }
    }
}
