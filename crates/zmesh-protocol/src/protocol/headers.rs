//! Headers: a few texts beside the payload, such as `traceparent` or the name of a tenant.
//!
//! Names are those of HTTP: ASCII, and upper or lower case makes no difference. Each has one value, and they are
//! kept in the order of their names, so that two sets with the same headers are the same bytes.
//!
//! ```text
//! headers   (name bytes u8 | name | value bytes u16 | value)...
//! ```
//!
//! Pure. Invariant: what is in a [`Headers`] keeps every rule and limit of this module.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The most headers of one message.
pub const HEADERS_MAX: usize = 64;
/// The most bytes of all headers of one message, with three for each of them besides its name and value.
pub const HEADERS_BYTES_MAX: usize = 8 * 1024;
/// The most bytes of a name.
pub const HEADER_NAME_BYTES_MAX: usize = 255;

/// Texts beside the payload of a message, by name. Cheap to clone.
///
/// Names are as in HTTP, and in lower case here, however they were written. A name has one value: to set it again
/// replaces it. Values are any text without control characters other than tabs.
///
/// # Examples
///
/// ```
/// use zmesh::Headers;
/// let headers = Headers::from_pairs([("Tenant", "a"), ("traceparent", "00-…-01")])?;
/// assert_eq!(headers.get("tenant"), Some("a"));
/// assert_eq!(headers.iter().next(), Some(("tenant", "a")));
/// # Ok::<(), zmesh::InvalidHeader>(())
/// ```
#[derive(Clone, Default, Eq, Hash, PartialEq)]
pub struct Headers(Option<Arc<[u8]>>);

impl Headers {
    /// No headers.
    pub const fn new() -> Self {
        Self(None)
    }

    /// Headers with these names and values; the last value of a name counts.
    ///
    /// # Errors
    ///
    /// As [`insert`](Self::insert).
    pub fn from_pairs<N, V>(pairs: impl IntoIterator<Item = (N, V)>) -> Result<Self, InvalidHeader>
    where
        N: AsRef<str>,
        V: AsRef<str>,
    {
        let mut headers = Self::new();
        for (name, value) in pairs {
            headers.insert(name.as_ref(), value.as_ref())?;
        }
        Ok(headers)
    }

    /// Sets a header.
    ///
    /// # Errors
    ///
    /// [`InvalidHeader`]: the name or the value is malformed, or there are too many. Nothing has changed.
    pub fn insert(&mut self, name: &str, value: &str) -> Result<(), InvalidHeader> {
        let name = name.to_ascii_lowercase();
        check_name(&name)?;
        check_value(&name, value)?;
        let others = || self.iter().filter(|(other, _)| *other != name);
        let mut bytes = Vec::with_capacity(self.as_bytes().len() + ENTRY_BYTES + name.len());
        for (name, value) in others().filter(|(other, _)| *other < &*name) {
            put(&mut bytes, name, value)?;
        }
        put(&mut bytes, &name, value)?;
        for (name, value) in others().filter(|(other, _)| *other > &*name) {
            put(&mut bytes, name, value)?;
        }
        check_size(others().count() + 1, bytes.len())?;
        self.0 = Some(bytes.into());
        Ok(())
    }

    /// The value of a header.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    /// All headers, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        Entries(self.as_bytes())
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Whether there is none.
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The bytes on the wire; none if there is no header.
    #[doc(hidden)]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Reads headers. There is at least one, and no other bytes mean the same.
    ///
    /// # Errors
    ///
    /// [`InvalidHeader`]: the bytes break a rule or a limit.
    #[doc(hidden)]
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidHeader> {
        let mut entries = Entries(bytes);
        let (mut count, mut last) = (0, "");
        for (name, value) in entries.by_ref() {
            check_name(name)?;
            check_value(name, value)?;
            if name <= last || name.contains(|c: char| c.is_ascii_uppercase()) {
                return Err(InvalidHeader::Damaged);
            }
            (count, last) = (count + 1, name);
        }
        if count == 0 || !entries.0.is_empty() {
            return Err(InvalidHeader::Damaged);
        }
        check_size(count, bytes.len())?;
        Ok(Self(Some(bytes.into())))
    }
}

/// Why something cannot be a header.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidHeader {
    /// The bytes are not those of headers.
    #[error("the headers are damaged")]
    Damaged,
    /// The name is malformed.
    #[error(
        "header name {name:?} is malformed: 1 to {HEADER_NAME_BYTES_MAX} letters, digits and any of !#$%&'*+-.^_`|~"
    )]
    Name {
        /// The name.
        name: String,
    },
    /// All headers together are too large.
    #[error("headers of {bytes} bytes are over the limit of {HEADERS_BYTES_MAX} for one message")]
    TooLarge {
        /// Bytes of all headers.
        bytes: usize,
    },
    /// There are too many.
    #[error("{count} headers are over the limit of {HEADERS_MAX} for one message")]
    TooMany {
        /// How many there are.
        count: usize,
    },
    /// A value has control characters.
    #[error("the value of header {name:?} has a control character, such as the end of a line")]
    Value {
        /// The name of the header.
        name: String,
    },
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl Serialize for Headers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for Headers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pairs = std::collections::BTreeMap::<String, String>::deserialize(deserializer)?;
        Self::from_pairs(pairs).map_err(serde::de::Error::custom)
    }
}

/// Reads one header after the other, and stops where the bytes are none.
struct Entries<'a>(&'a [u8]);

impl<'a> Iterator for Entries<'a> {
    type Item = (&'a str, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        let (&name_bytes, rest) = self.0.split_first()?;
        let (name, rest) = rest.split_at_checked(name_bytes.into())?;
        let (value_bytes, rest) = rest.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(u16::from_le_bytes(*value_bytes).into())?;
        let entry = (str::from_utf8(name).ok()?, str::from_utf8(value).ok()?);
        self.0 = rest;
        Some(entry)
    }
}

/// Bytes of a header besides its name and value.
const ENTRY_BYTES: usize = 3;

fn put(out: &mut Vec<u8>, name: &str, value: &str) -> Result<(), InvalidHeader> {
    let too_large = |_| InvalidHeader::TooLarge { bytes: value.len() };
    out.push(u8::try_from(name.len()).map_err(too_large)?);
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(&u16::try_from(value.len()).map_err(too_large)?.to_le_bytes());
    out.extend_from_slice(value.as_bytes());
    Ok(())
}

fn check_name(name: &str) -> Result<(), InvalidHeader> {
    let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    match (1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_of_name) {
        true => Ok(()),
        false => Err(InvalidHeader::Name { name: name.chars().take(64).collect() }),
    }
}

fn check_value(name: &str, value: &str) -> Result<(), InvalidHeader> {
    match value.bytes().any(|byte| byte.is_ascii_control() && byte != b'\t') {
        true => Err(InvalidHeader::Value { name: name.to_owned() }),
        false => Ok(()),
    }
}

fn check_size(count: usize, bytes: usize) -> Result<(), InvalidHeader> {
    match (count > HEADERS_MAX, bytes > HEADERS_BYTES_MAX) {
        (true, _) => Err(InvalidHeader::TooMany { count }),
        (false, true) => Err(InvalidHeader::TooLarge { bytes }),
        (false, false) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A program may write names as it likes and in any order, and gets one value for each.
    #[test]
    fn names_are_found_in_any_case_and_have_one_value() {
        let mut headers =
            Headers::from_pairs([("Tenant", "a"), ("b", "ü\t"), ("TENANT", "c")]).unwrap();
        assert_eq!(headers.iter().collect::<Vec<_>>(), [("b", "ü\t"), ("tenant", "c")]);
        assert_eq!((headers.get("teNant"), headers.get("x"), headers.len()), (Some("c"), None, 2));
        headers.insert("a", "").unwrap();
        assert_eq!(
            headers,
            Headers::from_pairs([("a", ""), ("b", "ü\t"), ("tenant", "c")]).unwrap()
        );
        assert_eq!(format!("{headers:?}"), r#"{"a": "", "b": "ü\t", "tenant": "c"}"#);
    }

    /// Both sides of each limit, and nothing of a refused header stays.
    #[test]
    fn malformed_headers_and_those_above_a_limit_are_refused() {
        let mut headers = Headers::new();
        for name in ["", "a b", "a:b", "ü", "a\n", &"a".repeat(256)] {
            assert!(
                matches!(headers.insert(name, ""), Err(InvalidHeader::Name { .. })),
                "{name:?}"
            );
        }
        for value in ["a\r\nb", "\0", "\x7f"] {
            assert!(matches!(headers.insert("a", value), Err(InvalidHeader::Value { .. })));
        }
        assert!(headers.is_empty());
        let most = HEADERS_BYTES_MAX - ENTRY_BYTES - 1;
        headers.insert("a", &"x".repeat(most)).unwrap();
        for bytes in [most + 1, 70_000] {
            let refused = headers.insert("a", &"x".repeat(bytes));
            assert!(matches!(refused, Err(InvalidHeader::TooLarge { .. })));
        }
        let many =
            |count: usize| Headers::from_pairs((0..count).map(|name| (name.to_string(), "")));
        assert_eq!(many(HEADERS_MAX).map(|headers| headers.len()), Ok(HEADERS_MAX));
        assert_eq!(many(HEADERS_MAX + 1), Err(InvalidHeader::TooMany { count: HEADERS_MAX + 1 }));
    }

    proptest! {
        /// Whatever a stranger sends is refused, or is the only encoding of what it means.
        #[test]
        fn bytes_are_headers_in_one_way_only(
            pairs in prop::collection::vec(("[a-zA-Z-]{1,3}", "\\PC{0,5}"), 1..9),
            cut in any::<prop::sample::Index>(),
            changed in any::<(prop::sample::Index, u8)>(),
        ) {
            let headers = Headers::from_pairs(pairs).unwrap();
            let bytes = headers.as_bytes();
            prop_assert_eq!(Headers::decode(bytes), Ok(headers.clone()));
            let mut other = bytes.to_vec();
            other[changed.0.index(bytes.len())] = changed.1;
            for other in [&other[..], &bytes[..cut.index(bytes.len())]] {
                if let Ok(decoded) = Headers::decode(other) {
                    let again = Headers::from_pairs(decoded.iter()).unwrap();
                    prop_assert_eq!(again.as_bytes(), other);
                }
            }
        }
    }
}
