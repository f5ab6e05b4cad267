//! The JSON forms of feeds and pending records, which the command line and HTTP share.
//!
//! Pure.

use serde_json::{Value, json};

use super::PendingRecord;
use crate::kv::Feed;
use crate::log::Stored;
use crate::protocol::json::encoded;

impl Feed {
    /// Converts the feed to JSON. A prefix that is not UTF-8 is in base64.
    pub fn to_json(&self) -> Value {
        let (prefix, encoding) = encoded(&self.prefix);
        json!({
            "name": self.name, "topic": self.topic, "prefix": prefix, "key_encoding": encoding,
            "is_copying": self.copying.is_some(),
        })
    }
}

impl PendingRecord {
    /// Converts the record to JSON, like a stored one with `revision` instead of `offset`.
    pub fn to_json(&self) -> Value {
        let stored = Stored { offset: 0, timestamp: 0, record: self.record.clone() };
        let mut json = stored.to_json_with(&self.headers);
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|name, _| name != "offset" && name != "timestamp");
            fields.insert("revision".to_owned(), self.revision.into());
        }
        json
    }
}
