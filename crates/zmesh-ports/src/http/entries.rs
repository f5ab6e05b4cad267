//! JSON representations of store entries and change events. Values are added by the
//! [writer](super::output::Writer), which does not copy large ones.
//!
//! Pure.

use std::time::Duration;

use serde_json::{Value, json};
use zmesh_protocol::json::encoded;

use super::output::Writer;
use crate::kv::{Attributes, Entry, Event, Kind};

/// Writes a set or clear event.
pub(super) fn change(writer: &mut Writer<'_>, event: &Event) {
    let mut json = match &event.entry {
        Some(found) => entry(found),
        None => {
            let mut json = json!({ "revision": event.revision });
            put_key(&mut json, &event.key);
            json
        }
    };
    json["event"] = json!(if event.entry.is_some() { "set" } else { "clear" });
    match &event.entry {
        Some(found) => writer.valued(json, &found.value),
        None => writer.json(&json),
    }
}

/// Converts the key and metadata of an entry to JSON.
pub(super) fn entry(entry: &Entry) -> Value {
    let mut json = json!({
        "revision": entry.revision, "created": entry.created, "version": entry.version,
    });
    put_key(&mut json, &entry.key);
    if let Some(lease) = entry.lease {
        json["lease"] = lease.into();
    }
    json
}

/// Like [`entry`], with the key's type and expiry.
pub(super) fn with_attributes(found: &Entry, attributes: &Attributes) -> Value {
    let mut json = entry(found);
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
