//! Headers: string metadata sent with the payload, such as `traceparent` or a tenant name.
//!
//! Names follow HTTP: they are ASCII and case-insensitive. Each name has one value, and headers are
//! sorted by name, so equal sets have equal encodings.
//!
//! ```text
//! headers   (name bytes u8 | name | value bytes u16 | value)...
//! ```
//!
//! Pure. Invariant: a [`Headers`] value satisfies every rule and limit of this module.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zmesh_base::internals;

/// Maximum number of headers per message.
pub const HEADERS_MAX: usize = zmesh_base::limit::HEADERS;
/// Maximum total size of a message's headers. Each counts as its name and value plus three bytes.
pub const HEADERS_BYTES_MAX: usize = zmesh_base::limit::HEADER_BYTES;
/// Maximum length of a header name.
pub const HEADER_NAME_BYTES_MAX: usize = zmesh_base::limit::HEADER_NAME_BYTES;

/// Named string values sent with the payload of a message. Cheap to clone.
///
/// Names follow HTTP and are normalized to lower case. Each name has one value; setting it again
/// replaces it. Values may be any string without control characters other than tabs.
///
/// # Examples
///
/// ```
/// # use zmesh_protocol::headers as zmesh;
/// use zmesh::Headers;
/// let headers = Headers::from_pairs([("Tenant", "a"), ("traceparent", "00-…-01")])?;
/// assert_eq!(headers.get("tenant"), Some("a"));
/// assert_eq!(headers.iter().next(), Some(("tenant", "a")));
/// # Ok::<(), zmesh::InvalidHeader>(())
/// ```
#[derive(Clone, Default, Eq, Hash, PartialEq)]
pub struct Headers(Option<Arc<[u8]>>);

#[internals]
impl Headers {
    /// No headers.
    pub const fn new() -> Self {
        Self(None)
    }

    /// Builds headers from name-value pairs; the last value for a name wins.
    ///
    /// # Errors
    ///
    /// The same as for [`insert`](Self::insert).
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
    /// [`InvalidHeader`]: the name or value is malformed, or a limit is exceeded. The headers are unchanged.
    pub fn insert(&mut self, name: &str, value: &str) -> Result<(), InvalidHeader> {
        // The characters of the name are checked while they are copied.
        if !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) {
            return Err(invalid_name(name.as_bytes()));
        }
        check_value(name.as_bytes(), value.as_bytes())?;
        let too_large = |_| InvalidHeader::TooLarge { bytes: value.len() };
        let name_bytes = u8::try_from(name.len()).map_err(too_large)?;
        let value_bytes = u16::try_from(value.len()).map_err(too_large)?;
        let (before, after) = self.around(name);
        let entry_bytes = ENTRY_BYTES + name.len() + value.len();
        let bytes = before.len() + entry_bytes + after.len();
        // Messages get their headers one by one, so this is written in place.
        let mut encoded = Arc::<[u8]>::from_iter(std::iter::repeat_n(0, bytes));
        let all = Arc::make_mut(&mut encoded);
        let (to_before, rest) = all.split_at_mut(before.len());
        let (entry, to_after) = rest.split_at_mut(entry_bytes);
        let (to_name, to_value) = entry.split_at_mut(1 + name.len());
        to_name[0] = name_bytes;
        for (to, from) in to_name[1..].iter_mut().zip(name.bytes()) {
            *to = NAME_BYTES[usize::from(from)];
            if *to == 0 {
                return Err(invalid_name(name.as_bytes()));
            }
        }
        to_value[..2].copy_from_slice(&value_bytes.to_le_bytes());
        to_value[2..].copy_from_slice(value.as_bytes());
        let mut count = 1;
        if !self.is_empty() {
            to_before.copy_from_slice(before);
            to_after.copy_from_slice(after);
            count = HeaderEntries(all).count();
        }
        check_size(count, bytes)?;
        self.0 = Some(encoded);
        Ok(())
    }

    /// The encoded headers that sort before a name, and those that sort after it.
    #[inline]
    fn around(&self, name: &str) -> (&[u8], &[u8]) {
        let all = self.as_bytes();
        let mut entries = HeaderEntries(all);
        let mut rest = all;
        while let Some((other, _)) = entries.next() {
            let before = &all[..all.len() - rest.len()];
            match other.iter().copied().cmp(name.bytes().map(|byte| byte.to_ascii_lowercase())) {
                Ordering::Less => rest = entries.0,
                Ordering::Equal => return (before, entries.0),
                Ordering::Greater => return (before, rest),
            }
        }
        (all, &[])
    }

    /// Returns the headers without the one with this lower-case name.
    #[internal]
    #[must_use]
    pub(crate) fn without(&self, name: &str) -> Self {
        let (before, after) = self.around(name);
        let bytes = [before, after].concat();
        Self((!bytes.is_empty()).then(|| bytes.into()))
    }

    /// The value of a header.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&str> {
        let mut entries = HeaderEntries(self.as_bytes());
        let (_, value) = entries.find(|(known, _)| known.eq_ignore_ascii_case(name.as_bytes()))?;
        str::from_utf8(value).ok()
    }

    /// All headers, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        // The invariant makes both texts valid.
        let text = |bytes| str::from_utf8(bytes).unwrap_or_default();
        HeaderEntries(self.as_bytes()).map(move |(name, value)| (text(name), text(value)))
    }

    /// The names, which is cheaper than [`iter`](Self::iter).
    #[internal]
    #[inline]
    pub(crate) fn iter_names(&self) -> impl Iterator<Item = &[u8]> {
        HeaderEntries(self.as_bytes()).map(|(name, _)| name)
    }

    /// The number of headers.
    pub fn len(&self) -> usize {
        HeaderEntries(self.as_bytes()).count()
    }

    /// Whether there are no headers.
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The wire encoding; empty if there are no headers.
    #[internal]
    #[inline]
    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Decodes headers. Accepts only the canonical encoding of at least one header.
    ///
    /// # Errors
    ///
    /// [`InvalidHeader`]: the bytes violate a rule or a limit.
    #[internal]
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, InvalidHeader> {
        let mut entries = HeaderEntries(bytes);
        let mut count = 0;
        let mut last: &[u8] = &[];
        for (name, value) in entries.by_ref() {
            let is_canonical = |byte: &u8| *byte != 0 && NAME_BYTES[usize::from(*byte)] == *byte;
            if name.is_empty() || !name.iter().all(is_canonical) {
                return check_name(name).and(Err(InvalidHeader::Damaged));
            }
            // Most values are printable ASCII, which needs no second look.
            if !value.iter().all(|byte| (b' '..=b'~').contains(byte)) {
                str::from_utf8(value).map_err(|_| InvalidHeader::Damaged)?;
                check_value(name, value)?;
            }
            if count > 0 && name <= last {
                return Err(InvalidHeader::Damaged);
            }
            count += 1;
            last = name;
        }
        if count == 0 || !entries.0.is_empty() {
            return Err(InvalidHeader::Damaged);
        }
        check_size(count, bytes.len())?;
        Ok(Self(Some(bytes.into())))
    }
}

/// Why a header is invalid.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidHeader {
    /// The encoded headers are malformed.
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
    /// The total size of the headers exceeds the limit.
    #[error("headers of {bytes} bytes are over the limit of {HEADERS_BYTES_MAX} for one message")]
    TooLarge {
        /// The total size.
        bytes: usize,
    },
    /// There are too many headers.
    #[error("{count} headers are over the limit of {HEADERS_MAX} for one message")]
    TooMany {
        /// The number of headers.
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

/// Iterates over encoded headers, stopping at the end or at malformed bytes.
struct HeaderEntries<'a>(&'a [u8]);

impl<'a> Iterator for HeaderEntries<'a> {
    type Item = (&'a [u8], &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (&name_bytes, rest) = self.0.split_first()?;
        let (name, rest) = rest.split_at_checked(name_bytes.into())?;
        let (value_bytes, rest) = rest.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(u16::from_le_bytes(*value_bytes).into())?;
        self.0 = rest;
        Some((name, value))
    }
}

/// Encoding overhead per header.
const ENTRY_BYTES: usize = 3;

/// The lower case of each byte that a name may have, and 0 for all others.
static NAME_BYTES: [u8; 256] = {
    let allowed = b"abcdefghijklmnopqrstuvwxyz0123456789!#$%&'*+-.^_`|~";
    let mut table = [0; 256];
    let mut at = 0;
    while at < allowed.len() {
        table[allowed[at] as usize] = allowed[at];
        table[allowed[at].to_ascii_uppercase() as usize] = allowed[at];
        at += 1;
    }
    table
};

#[inline]
fn check_name(name: &[u8]) -> Result<(), InvalidHeader> {
    let is_name_byte = |byte: &u8| NAME_BYTES[usize::from(*byte)] != 0;
    if (1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) && name.iter().all(is_name_byte) {
        Ok(())
    } else {
        Err(invalid_name(name))
    }
}

#[cold]
fn invalid_name(name: &[u8]) -> InvalidHeader {
    InvalidHeader::Name { name: shown(name).chars().take(64).collect() }
}

#[inline]
fn check_value(name: &[u8], value: &[u8]) -> Result<(), InvalidHeader> {
    if value.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t') {
        Err(InvalidHeader::Value { name: shown(name) })
    } else {
        Ok(())
    }
}

#[cold]
fn shown(name: &[u8]) -> String {
    String::from_utf8_lossy(name).to_ascii_lowercase()
}

#[inline]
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

    /// Names may be written in any case and order, and each has one value.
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

    /// Tests both sides of each limit. A rejected header leaves no trace.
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
        /// Untrusted input is either rejected or a canonical encoding.
        #[test]
        fn only_the_canonical_encoding_is_accepted(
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
