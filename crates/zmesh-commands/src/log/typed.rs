//! Serde types in records.
//!
//! A job takes any type that a call takes. It is stored as JSON, which every client and port can
//! read, unless that would alter it.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use zmesh_protocol::json::marks::mark_json;
use zmesh_protocol::payload::{self, Format, PayloadError};
use zmesh_protocol::{stored, value};

use crate::log::record::Record;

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
    Ok(match json {
        Ok(json) => mark_json(json, &packed),
        Err(_) => [&[PACKED], &packed[..]].concat().into(),
    })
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

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use uuid::Uuid;

    use super::*;

    #[derive(Debug, serde::Deserialize, PartialEq, Serialize)]
    struct Order {
        id: Uuid,
        from: IpAddr,
    }

    fn order() -> Order {
        let id = "67e55044-10b1-426f-9247-bb680e5fe0c8".parse().unwrap();
        Order { id, from: [10, 0, 0, 7].into() }
    }

    #[test]
    fn job_with_an_id_is_stored_as_json() {
        assert_eq!(encode(&order()).unwrap(), serde_json::to_vec(&order()).unwrap());
    }

    /// These are the bytes that version 0.4.0 stores.
    #[test]
    fn job_in_the_compact_form_is_decoded() {
        let id = order().id.into_bytes();
        let from = b"\xa4from\x81\xa2V4\x94\x0a\x00\x00\x07";
        let stored = [&b"\xc1\x82\xa2id\xc4\x10"[..], &id[..], &from[..]].concat();
        assert_eq!(decode(&stored), Ok(order()));
    }
}
