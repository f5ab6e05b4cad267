//! Prints entries and the store's size as text or JSON.

use std::time::Duration;

use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use zmesh::config::{Period, Size};
use zmesh::kv::{Attributes, Entry, Eviction, Kind, State, Usage};
use zmesh_protocol::json::encoded;

use crate::cli::Context;
use crate::cli::output::TableRow;
use crate::cli::output::failure::Failure;

/// One key in a list.
pub(super) struct Row {
    entry: Entry,
    attributes: Attributes,
    /// Whether the value was not fetched.
    is_key_only: bool,
}

/// A [`Row`] with all columns. Only a terminal gets it, because scripts count the columns.
#[derive(Serialize)]
#[serde(transparent)]
pub(super) struct WideRow(pub(super) Row);

impl Row {
    pub(super) fn new(entry: &Entry, attributes: &Attributes, is_key_only: bool) -> Self {
        Self { entry: entry.clone(), attributes: *attributes, is_key_only }
    }
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = entry(&self.entry, &self.attributes);
        if self.is_key_only {
            // The field is omitted, so that it is not mistaken for an empty value.
            json.as_object_mut().map(|fields| (fields.remove("value"), fields.remove("encoding")));
        }
        json.serialize(serializer)
    }
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &["key", "revision", "version", "lease", "value"];

    fn cells(&self) -> Vec<String> {
        let Entry { key, value, revision, version, lease, .. } = &self.entry;
        let lease = lease.map_or_else(|| "-".to_owned(), |lease| lease.to_string());
        let value = if self.is_key_only { String::new() } else { text(value) };
        vec![text(key), revision.to_string(), version.to_string(), lease, value]
    }
}

impl TableRow for WideRow {
    const COLUMNS: &'static [&'static str] =
        &["key", "type", "ttl", "revision", "version", "lease", "value"];

    fn cells(&self) -> Vec<String> {
        let Attributes { kind, ttl, .. } = self.0.attributes;
        let mut cells = self.0.cells();
        cells.splice(1..1, [kind.to_string(), ttl.map_or_else(|| "-".to_owned(), seconds)]);
        cells
    }
}

/// Adds a key to a JSON object in the form that commands accept, with `key_encoding` if it is not
/// UTF-8.
pub(super) fn keyed(key: &[u8], mut line: Value) -> Value {
    let (key, encoding) = encoded(key);
    if encoding == "base64" {
        line["key_encoding"] = encoding.into();
    }
    line["key"] = key.into();
    line
}

/// Returns a key with its value and metadata as JSON. A collection has `type` and `length` instead
/// of a value.
pub(super) fn entry(entry: &Entry, attributes: &Attributes) -> Value {
    let mut line = if attributes.kind == Kind::String {
        let (value, encoding) = encoded(&entry.value);
        json!({ "value": value, "encoding": encoding })
    } else {
        json!({ "type": attributes.kind.name(), "length": attributes.length })
    };
    line["revision"] = json!(entry.revision);
    line["created"] = json!(entry.created);
    line["version"] = json!(entry.version);
    line = keyed(&entry.key, line);
    if let Some(lease) = entry.lease {
        line["lease"] = json!(lease);
    }
    if let Some(ttl) = attributes.ttl {
        line["ttl_ms"] = json!(millis(ttl));
        line["expires_at"] = json!(attributes.expires_at);
    }
    line
}

/// Prints the store's size, limits and eviction policy.
pub(super) fn usage(usage: &Usage, context: &Context) -> Result<(), Failure> {
    let Usage { state: size, expiring, leases, evicted, reserve_bytes, .. } = usage;
    if context.out.is_json() {
        return context.out.json(usage);
    }
    context.out.text(&format!(
        "{}\nfull     {}\nreserve  {} for locks, leased keys and queue consumers\n\
             expiring {expiring}\nleases   {leases}\neviction {}, {evicted} keys evicted{}",
        state(size),
        if usage.is_full { "yes" } else { "no" },
        Size(*reserve_bytes),
        if usage.eviction == Eviction::Off { "off" } else { "expiring" },
        lowered(usage),
    ))
}

/// A further line if the members' memory lowers the limits.
fn lowered(usage: &Usage) -> String {
    let limits = usage.configured();
    if limits == usage.state.limits {
        return String::new();
    }
    format!(
        "\nmemory   a member has too little for the limits of {} and {}: see --memory-max",
        Size(limits.bytes_max),
        Size(limits.history_bytes_max),
    )
}

fn state(state: &State) -> String {
    let limits = &state.limits;
    format!(
        "revision {}\nkeys     {}\nbytes    {} of {}\n\
         history  {} changes of {}, {} bytes of {}, readable from revision {}",
        state.revision,
        state.keys,
        state.bytes,
        Size(limits.bytes_max),
        state.history_changes,
        limits.history_changes_max,
        state.history_bytes,
        Size(limits.history_bytes_max),
        state.first,
    )
}

/// Converts a TTL for JSON.
pub(super) fn millis(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// Renders a TTL, rounded up to seconds.
pub(super) fn seconds(ttl: Duration) -> String {
    Period(Duration::from_secs(millis(ttl).div_ceil(1_000))).to_string()
}

/// Renders arbitrary bytes on one line, escaping control characters.
pub(super) fn text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    if text.chars().any(char::is_control) {
        text.escape_debug().to_string()
    } else {
        text.into_owned()
    }
}
