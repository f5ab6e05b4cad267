//! JSON representations of store entries and change events.
//!
//! Pure.

use serde_json::{Value, json};

use crate::kv::{Entry, Event};
use crate::protocol::json::encoded;

/// Converts a set or clear event to JSON.
pub(super) fn change(event: &Event) -> Value {
    let mut json = match &event.entry {
        Some(found) => entry(found, false),
        None => {
            let mut json = json!({ "revision": event.revision });
            put_key(&mut json, &event.key);
            json
        }
    };
    json["event"] = json!(if event.entry.is_some() { "set" } else { "clear" });
    json
}

/// Converts an entry and its metadata to JSON.
pub(super) fn entry(entry: &Entry, key_only: bool) -> Value {
    let mut json = json!({
        "revision": entry.revision, "created": entry.created, "version": entry.version,
    });
    put_key(&mut json, &entry.key);
    if !key_only {
        let (value, encoding) = encoded(&entry.value);
        json["value"] = value.into();
        json["encoding"] = encoding.into();
    }
    if let Some(lease) = entry.lease {
        json["lease"] = lease.into();
    }
    json
}

fn put_key(json: &mut Value, key: &[u8]) {
    let (key, encoding) = encoded(key);
    json["key"] = key.into();
    json["key_encoding"] = encoding.into();
}
