//! Keys of the store and their changes, as JSON.
//!
//! Pure.

use serde_json::{Value, json};

use crate::kv::{Entry, Event};
use crate::protocol::json::encoded;

/// A key that was set or cleared.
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

/// A key with everything that is known about it.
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
