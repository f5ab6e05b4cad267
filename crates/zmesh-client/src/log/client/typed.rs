//! Reads stored and delivered records as serde types.

use serde::de::DeserializeOwned;

use super::consumers::delivery::Delivery;
use super::topic::Stored;
use crate::protocol::payload::PayloadError;

impl Stored {
    /// Decodes the record's value as JSON.
    ///
    /// # Errors
    ///
    /// As [`Record::decode`](crate::log::Record::decode).
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        self.record.decode()
    }
}

impl Delivery {
    /// Decodes the record's value as JSON.
    ///
    /// # Errors
    ///
    /// As [`Record::decode`](crate::log::Record::decode).
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        self.record.decode()
    }
}
