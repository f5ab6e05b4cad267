//! Prints entries, changes and the store's size as text or JSON.

use serde::Serialize;
use serde_json::{Value, json};
use zmesh::config::Size;
use zmesh::kv::{Entry, Event, State};
use zmesh::protocol::json::encoded;

use super::super::Context;
use super::super::failure::Failure;
use super::super::output::Record;

/// One key in a list.
#[derive(Serialize)]
#[serde(transparent)]
pub(super) struct Row {
    json: Value,
    #[serde(skip)]
    cells: [String; 5],
}

impl Row {
    pub(super) fn new(found: &Entry, is_key_only: bool) -> Self {
        let mut json = entry(found);
        let mut value = text(&found.value);
        if is_key_only {
            // The value was not fetched. Omit the field, so that it is not mistaken for an empty
            // value.
            json.as_object_mut().map(|fields| (fields.remove("value"), fields.remove("encoding")));
            value = String::new();
        }
        let lease = found.lease.map_or_else(|| "-".to_owned(), |lease| lease.to_string());
        let (revision, version) = (found.revision.to_string(), found.version.to_string());
        Self { json, cells: [text(&found.key), revision, version, lease, value] }
    }
}

impl Record for Row {
    const COLUMNS: &'static [&'static str] = &["key", "revision", "version", "lease", "value"];

    fn cells(&self) -> Vec<String> {
        self.cells.to_vec()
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

/// Returns a key with its value and metadata as JSON.
pub(super) fn entry(entry: &Entry) -> Value {
    let (value, encoding) = encoded(&entry.value);
    let mut line = keyed(
        &entry.key,
        json!({
            "value": value,
            "encoding": encoding,
            "revision": entry.revision,
            "created": entry.created,
            "version": entry.version,
        }),
    );
    if let Some(lease) = entry.lease {
        line["lease"] = json!(lease);
    }
    line
}

/// Prints a change as `REVISION set KEY VALUE`, `REVISION clear KEY`, or one line of JSON.
pub(super) fn event(event: &Event, context: &Context) -> Result<(), Failure> {
    let revision = event.revision;
    if !context.out.is_json() {
        let key = text(&event.key);
        return context.out.text(&match &event.entry {
            Some(entry) => format!("{revision} set {key} {}", text(&entry.value)),
            None => format!("{revision} clear {key}"),
        });
    }
    let mut line = match &event.entry {
        Some(found) => entry(found),
        None => keyed(&event.key, json!({ "revision": revision })),
    };
    line["event"] = json!(if event.entry.is_some() { "set" } else { "clear" });
    if let Some(previous) = &event.previous {
        line["previous"] = entry(previous);
    }
    context.out.json(&line)
}

pub(super) fn state(state: &State, context: &Context) -> Result<(), Failure> {
    if context.out.is_json() {
        return context.out.json(state);
    }
    let limits = &state.limits;
    let size = |bytes: u64| Size(bytes).to_string();
    context.out.text(&format!(
        "revision {}\nkeys     {}\nbytes    {} of {}\n\
         history  {} changes of {}, {} bytes of {}, readable from revision {}",
        state.revision,
        state.keys,
        state.bytes,
        size(limits.bytes_max),
        state.history_changes,
        limits.history_changes_max,
        state.history_bytes,
        size(limits.history_bytes_max),
        state.first,
    ))
}

/// Renders arbitrary bytes on one line, escaping control characters.
pub(super) fn text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    match text.chars().any(char::is_control) {
        true => text.escape_debug().to_string(),
        false => text.into_owned(),
    }
}
