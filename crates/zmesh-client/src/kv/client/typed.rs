//! Reads values as serde types, from the JSON that `json::encode` writes.

use serde::de::DeserializeOwned;
use zmesh_commands::kv::Entry;

use super::read::Get;
use crate::kv::error::Error;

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
