//! Maps the names of streams and consumers to those of topics and consumer groups, and back.
//!
//! Most names are the same on both sides. JetStream forbids dots, so `.XX` can stand for a byte that
//! the log forbids. The dots of any other native name appear as `~`.
//!
//! Pure. Invariant: different names never share a native name.

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use zmesh_base::limit::NATS_LINE_BYTES;

use crate::log::{self, ValidName};
use crate::nats::trie::{is_pattern, is_wildcard, words};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// Whether a stream or a consumer may have this name, apart from its length.
pub(super) fn is_valid(name: &str) -> bool {
    !name.is_empty() && !name.contains(|it: char| it.is_ascii_whitespace() || ".*>/\\".contains(it))
}

/// Returns the native name, unless that would be empty or too long.
pub(super) fn to_native(name: &str) -> Option<ValidName> {
    let dotted = name.replace('~', ".");
    let is_native = log::is_name(dotted.as_bytes()) && unescape(&dotted).is_none();
    Bytes::from(if is_native { dotted } else { escape(name) }).try_into().ok()
}

pub(super) fn from_native(native: &[u8]) -> String {
    let native = String::from_utf8_lossy(native);
    unescape(&native).unwrap_or_else(|| native.replace('.', "~"))
}

/// Whether a client could subscribe to this pattern.
pub(super) fn is_filter(pattern: impl AsRef<[u8]>) -> bool {
    let pattern = pattern.as_ref();
    pattern.len() <= NATS_LINE_BYTES
        && is_pattern(pattern)
        && !pattern.iter().any(u8::is_ascii_whitespace)
}

pub(super) fn has_wildcard(pattern: &str) -> bool {
    words(pattern.as_bytes()).any(is_wildcard)
}

fn escape(name: &str) -> String {
    utf8_percent_encode(name, ESCAPED).to_string().replace('%', ".")
}

/// Returns the name of which this is the escaped form, if it has any escapes.
fn unescape(native: &str) -> Option<String> {
    let encoded = native.contains('.').then(|| native.replace('.', "%"))?;
    let name = percent_decode_str(&encoded).decode_utf8().ok()?;
    (is_valid(&name) && escape(&name) == native).then(|| name.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_survive_the_round_trip() {
        for (name, native) in [
            ("KV_a-1", "KV_a-1"),
            ("a:b", "a.3Ab"),
            ("orders~eu", "orders.eu"),
            ("a~3Ab", "a.7E3Ab"),
        ] {
            assert_eq!(*to_native(name).unwrap(), native);
            assert_eq!(from_native(native.as_bytes()), name);
        }
    }
}
