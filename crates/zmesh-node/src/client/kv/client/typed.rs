//! Reads values as serde types, from the JSON that [`stored::encode`] writes.

use serde::de::DeserializeOwned;

use super::read::Get;
use crate::kv::command::{Entry, Event};
use crate::kv::error::Error;
use crate::protocol::payload::PayloadError;
use crate::protocol::stored;

impl Get {
    /// Runs the read and decodes the value as JSON. Returns `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// As [`Get`], and [`Error::Payload`] if the value is not a `T`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn decode<T: DeserializeOwned>(self) -> Result<Option<T>, Error> {
        Ok(self.await?.as_ref().map(Entry::decode).transpose()?)
    }
}

impl Entry {
    /// Decodes the value as JSON.
    ///
    /// # Errors
    ///
    /// [`PayloadError`]: the value is not JSON, or not a `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        stored::decode(&self.value)
    }
}

impl Event {
    /// Decodes the new value as JSON. Returns `None` if the key was deleted.
    ///
    /// # Errors
    ///
    /// As [`Entry::decode`].
    pub fn decode<T: DeserializeOwned>(&self) -> Result<Option<T>, PayloadError> {
        self.entry.as_ref().map(Entry::decode).transpose()
    }
}
