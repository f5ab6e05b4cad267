//! What the JSON of all requests and configurations has in common.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::error::{ApiError, ApiResult};
use crate::nats::info::{API_LEVEL, VERSION};

pub(super) const DESCRIPTION_BYTES_MAX: usize = 4 << 10;
const METADATA_BYTES_MAX: usize = 128 << 10;
/// The memory of a parsed object, and of each value, apart from their texts.
const OBJECT_BYTES: usize = 768;
const VALUE_BYTES: usize = 128;

/// The fields that select a feature which the port lacks.
const UNSUPPORTED: [(&str, &str); 15] = [
    ("allow_atomic", "atomic batches"),
    ("allow_batched", "fast batches"),
    ("allow_msg_counter", "counters"),
    ("direct", "consumers for mirrors and sources"),
    ("mirror", "stream mirrors"),
    ("placement", "placement"),
    ("priority_groups", "priority groups"),
    ("priority_policy", "priority groups"),
    ("priority_timeout", "priority groups"),
    ("republish", "republishing"),
    ("sample_freq", "sampling of acknowledgements"),
    ("sources", "stream sources"),
    ("sourcing", "consumers for mirrors and sources"),
    ("subject_transform", "subject transforms"),
    ("template_owner", "stream templates"),
];

pub(super) type ApiMetadata = BTreeMap<String, String>;

/// Parses a request. An empty one has no fields, and `null` leaves a field unset.
pub(super) fn parse<T: DeserializeOwned>(text: &[u8]) -> ApiResult<T> {
    serde_json::from_value(tree(text)?).map_err(ApiError::invalid_json)
}

/// Estimates the memory for parsing a request.
pub(super) fn tree_bytes(text: &[u8]) -> usize {
    let bytes = |byte: &u8| match byte {
        b'{' => OBJECT_BYTES,
        b',' | b'[' => VALUE_BYTES,
        _ => 1,
    };
    text.iter().map(bytes).sum()
}

pub(super) fn encode(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("all keys are strings").into()
}

/// Removes the fields that are `null`, at any depth.
pub(super) fn without_nulls(mut value: Value) -> Value {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|_, it| !it.is_null());
        fields.values_mut().for_each(|it| *it = without_nulls(it.take()));
    }
    value
}

/// Refuses the fields of a configuration that the port does not know, unless they ask for nothing.
pub(super) fn check_unknown(fields: &Map<String, Value>) -> ApiResult<()> {
    let Some((name, _)) = fields.iter().find(|(_, value)| is_set(value)) else { return Ok(()) };
    Err(match UNSUPPORTED.iter().find(|(field, _)| field == name) {
        Some((_, feature)) => ApiError::unsupported(format_args!("{feature} ({name})")),
        None => ApiError::invalid_json(format_args!("json: unknown field {name:?}")),
    })
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

pub(super) fn is_oversized(metadata: &ApiMetadata) -> bool {
    metadata.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
        > METADATA_BYTES_MAX
}

/// Adds the entries by which a server describes itself, and the API level that a configuration needs.
pub(super) fn add_versions(metadata: &mut ApiMetadata, required_level: u32) {
    metadata.insert("_nats.level".to_owned(), API_LEVEL.to_string());
    metadata.insert("_nats.req.level".to_owned(), required_level.to_string());
    metadata.insert("_nats.ver".to_owned(), VERSION.to_owned());
}

/// Removes those entries, which clients send back with an update.
pub(super) fn remove_versions(metadata: &mut ApiMetadata) {
    metadata.retain(|name, _| !name.starts_with("_nats."));
}

fn tree(text: &[u8]) -> ApiResult<Value> {
    let fields: Option<Map<String, Value>> = match text.trim_ascii() {
        [] => None,
        text => serde_json::from_slice(text).map_err(ApiError::invalid_json)?,
    };
    Ok(without_nulls(fields.unwrap_or_default().into()))
}

fn is_set(value: &Value) -> bool {
    match value {
        Value::Array(items) => !items.is_empty(),
        Value::Bool(is_set) => *is_set,
        Value::Null => false,
        Value::Number(number) => number.as_u64() != Some(0),
        Value::Object(fields) => fields.values().any(is_set),
        Value::String(text) => !matches!(text.as_str(), "" | "0" | "0%" | "none"),
    }
}
