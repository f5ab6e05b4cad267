//! Reads stored and delivered records as serde types.

use serde::de::DeserializeOwned;
use zmesh_protocol::payload::PayloadError;

use super::consumers::delivery::Delivery;
use super::topic::Stored;

impl Stored {
    /// Decodes the record's value as JSON.
    ///
    /// # Errors
    ///
    /// As [`Record::decode`](zmesh_commands::log::Record::decode).
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        self.record.decode()
    }
}

impl Delivery {
    /// Decodes the record's value as JSON.
    ///
    /// # Errors
    ///
    /// As [`Record::decode`](zmesh_commands::log::Record::decode).
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        self.record.decode()
    }
}
