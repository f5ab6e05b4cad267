//! Serde values in the store and in topics.
//!
//! A stored value is plain bytes without a format tag, and every client and port returns it
//! unchanged. JSON is the one encoding that all of them can read and write.
//!
//! Pure. Invariant: [`encode`] returns only JSON that is within the limits of [`decode`].

use std::io;

use bytes::Bytes;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::payload::{self, Format, PayloadError};
use crate::{json, value};

/// Encodes a value as compact JSON, for any call that takes the value of a key or of a record.
///
/// # Errors
///
/// [`PayloadError`]: the value would not be read back unchanged. Examples are NaN, `Some(None)`, an
/// integer beyond 64 bits, and a map whose keys are structs.
///
/// # Examples
///
/// ```
/// # mod zmesh { pub use zmesh_protocol::stored as json; }
/// let bytes = zmesh::json::encode(&("tea", 2)).unwrap();
/// assert_eq!(bytes, r#"["tea",2]"#);
/// assert_eq!(zmesh::json::decode(&bytes), Ok(("tea".to_owned(), 2)));
/// ```
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Bytes, PayloadError> {
    let refused = |error: &dyn std::error::Error| PayloadError::Encode(error.to_string());
    let text = serde_json::to_vec(value).map_err(|error| refused(&error))?;
    json::Checked::new(&text).map_err(|error| refused(&error))?;
    decode::<IgnoredAny>(&text)?;
    // `serde_json` silently writes NaN and `Some(None)` as `null`. The path of a request does not.
    if text.windows(4).any(|word| word == b"null")
        && let Err(Some(refusal)) =
            json::write(Format::MessagePack, &payload::encode(value)?, io::sink())
    {
        return Err(refused(&refusal));
    }
    Ok(text.into())
}

/// Decodes the JSON value of a key or of a record. Empty bytes, such as a tombstone, are `null`.
///
/// # Errors
///
/// [`PayloadError`]: the bytes are not JSON, or not a value of this type.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PayloadError> {
    value::decode(Format::Raw, bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn values_are_stored_as_other_languages_would_write_them() {
        let value = (Ipv4Addr::LOCALHOST, BTreeMap::from([(1, None), (2, Some(0.5))]), u64::MAX);
        let bytes = encode(&value).unwrap();
        assert_eq!(bytes, r#"["127.0.0.1",{"1":null,"2":0.5},18446744073709551615]"#);
        assert_eq!(decode(&bytes), Ok(value));
        assert_eq!(decode::<Option<u8>>(b""), Ok(None));
    }

    #[test]
    fn value_that_would_change_is_refused() {
        encode(&[f64::NAN]).unwrap_err();
        encode(&Some(None::<u8>)).unwrap_err();
        encode(&u128::MAX).unwrap_err();
        encode(&BTreeMap::from([((1, 2), 3)])).unwrap_err();
        encode(&(0..200).fold(serde_json::json!(1), |it, _| serde_json::json!([it]))).unwrap_err();
    }
}
