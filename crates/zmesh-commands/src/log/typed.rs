//! Serde types in records.
//!
//! A job takes any type that a call takes. It is stored as JSON, which every client and port can
//! read, unless that would alter it.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::log::record::Record;
use crate::protocol::envelope::Format;
use crate::protocol::payload::{self, PayloadError};
use crate::protocol::{stored, value};

/// Precedes MessagePack. No text starts with this byte, and no MessagePack either.
const PACKED: u8 = 0xc1;

/// Encodes the payload or the result of a job: as JSON, or as the byte `c1` and MessagePack if it has
/// bytes, map keys other than strings, or numbers that are not finite.
///
/// # Errors
///
/// [`PayloadError`] if a call could not take the value either.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Bytes, PayloadError> {
    let packed = payload::encode(value)?;
    let json = payload::decode::<serde_json::Value>(&packed).and_then(|_| stored::encode(value));
    Ok(json.unwrap_or_else(|_| [&[PACKED], &packed[..]].concat().into()))
}

/// Decodes what [`encode`] returns.
///
/// # Errors
///
/// [`PayloadError`] if the bytes are not a `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PayloadError> {
    let (format, bytes) = split(bytes);
    value::decode(format, bytes)
}

/// The format of what [`encode`] returns, and its bytes in that format. JSON is raw.
pub fn split(bytes: &[u8]) -> (Format, &[u8]) {
    bytes.strip_prefix(&[PACKED]).map_or((Format::Raw, bytes), |rest| (Format::MessagePack, rest))
}

impl Record {
    /// Decodes the value as JSON. An empty value, such as a tombstone, is `null`.
    ///
    /// # Errors
    ///
    /// [`PayloadError`]: the value is not JSON, or not a `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        decode(&self.value)
    }
}
