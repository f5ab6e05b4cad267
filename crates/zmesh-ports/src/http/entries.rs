//! JSON representations of store entries and change events.
//!
//! Pure.

use std::time::Duration;

use serde_json::{Value, json};

use crate::kv::{Attributes, Entry, Event, Kind};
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

/// Like [`entry`], with the key's type and expiry.
pub(super) fn with_attributes(found: &Entry, attributes: &Attributes, key_only: bool) -> Value {
    let mut json = entry(found, key_only);
    json["type"] = attributes.kind.name().into();
    if attributes.kind != Kind::String {
        json["length"] = attributes.length.into();
    }
    if let Some((ttl, expires_at)) = attributes.ttl.zip(attributes.expires_at) {
        json["ttl_ms"] = milliseconds(ttl).into();
        json["expires_at"] = expires_at.into();
    }
    json
}

/// Converts a TTL to milliseconds.
pub(super) fn milliseconds(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)
}

fn put_key(json: &mut Value, key: &[u8]) {
    let (key, encoding) = encoded(key);
    json["key"] = key.into();
    json["key_encoding"] = encoding.into();
}
