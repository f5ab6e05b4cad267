//! Reads records as serde types, from the JSON that [`stored::encode`] writes.

use serde::de::DeserializeOwned;

use super::consumers::delivery::Delivery;
use super::topic::Stored;
use crate::log::record::Record;
use crate::protocol::payload::PayloadError;
use crate::protocol::stored;

impl Record {
    /// Decodes the value as JSON. An empty value, such as a tombstone, is `null`.
    ///
    /// # Errors
    ///
    /// [`PayloadError`]: the value is not JSON, or not a `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        stored::decode(&self.value)
    }
}

impl Stored {
    /// Decodes the record's value as JSON.
    ///
    /// # Errors
    ///
    /// As [`Record::decode`].
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        self.record.decode()
    }
}

impl Delivery {
    /// Decodes the record's value as JSON.
    ///
    /// # Errors
    ///
    /// As [`Record::decode`].
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        self.record.decode()
    }
}
