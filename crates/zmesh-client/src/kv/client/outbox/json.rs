//! The JSON form of pending records, which the command line and HTTP share.
//!
//! Pure.

use serde_json::Value;

use super::PendingRecord;
use crate::log::Stored;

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
