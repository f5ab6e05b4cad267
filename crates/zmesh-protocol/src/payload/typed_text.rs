//! Strings that stand for a value of another type, such as a decimal or a date.
//!
//! MessagePack and JSON lack these types, and an extension would not be text for other readers. So
//! the value is written as its usual text, with a mark that every parser skips. Python restores a
//! marked string, whose syntax names the type.
//!
//! In MessagePack, the mark is the format `str 32` for a string that a shorter format would hold.
//! A time may end with its zone, as in RFC 9557: `12:00:00+01:00[Europe/Oslo]`. That is no part of
//! its usual text, so only Python receives it.
//!
//! Pure.

use std::iter;

use rmp::Marker;
use serde::{Serialize, Serializer};

use super::{PayloadError, Scan};

/// The name by which the encoder recognizes a [`TypedText`].
pub(super) const SERDE_NAME: &str = "$zmesh::TypedText";

/// The usual text of a value, with its zone in brackets if it has one. It is marked in a payload
/// and in a job, and is a plain string for any other serializer.
#[derive(Clone, Copy, Debug)]
pub struct TypedText<'a>(pub &'a str);

impl Serialize for TypedText<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_newtype_struct(SERDE_NAME, self.0)
    }
}

/// Returns whether `string` is marked. A deserializer must have borrowed it from `packed`: serde
/// passes no marks on, so they are found by its position.
pub(crate) fn is_marked(packed: &[u8], string: &str) -> bool {
    let (Some((before, _)), Some(header)) = (around(packed, string), header(string.len())) else {
        return false;
    };
    before.ends_with(&header)
}

/// Returns the bytes before and after a string that is a part of `bytes`.
pub(crate) fn around<'a>(bytes: &'a [u8], string: &str) -> Option<(&'a [u8], &'a [u8])> {
    let start = string.as_ptr().addr().checked_sub(bytes.as_ptr().addr())?;
    let (before, rest) = bytes.split_at_checked(start)?;
    Some((before, rest.get(string.len()..)?))
}

/// Yields an item for each string of a value that has passed [`check`](super::check): its text if
/// it is marked.
pub(crate) fn strings(packed: &[u8]) -> impl Iterator<Item = Option<&str>> {
    tokens(packed).filter(|token| is_string(token)).map(text_of)
}

/// Returns whether a MessagePack value may have marks. This is much faster than finding them.
pub(crate) fn may_have_marks(packed: &[u8]) -> bool {
    packed.contains(&Marker::Str32.to_u8())
}

/// Returns a string that was borrowed from `packed`, without its zone.
pub(crate) fn without_zone<'a>(packed: &[u8], string: &'a str) -> &'a str {
    let has_zone = string.ends_with(']') && is_marked(packed, string);
    if has_zone { split_zone(string).0 } else { string }
}

/// Copies a MessagePack value that has passed [`check`](super::check), and omits its zones.
pub(super) fn without_zones(packed: &[u8]) -> Result<Vec<u8>, PayloadError> {
    let mut plain = Vec::with_capacity(packed.len());
    for token in tokens(packed) {
        match text_of(token) {
            Some(text) => write(split_zone(text).0, &mut plain)?,
            None => plain.extend_from_slice(token),
        }
    }
    Ok(plain)
}

/// Appends a marked string to MessagePack.
pub(super) fn write(text: &str, out: &mut Vec<u8>) -> Result<(), PayloadError> {
    let too_long = || PayloadError::Encode("a number or a time has 64 KiB of text".to_owned());
    out.extend(header(text.len()).ok_or_else(too_long)?);
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

/// Returns the header of a marked string. No shorter header can be the end of these bytes.
fn header(length: usize) -> Option<[u8; 5]> {
    let [high, low] = u16::try_from(length).ok()?.to_be_bytes();
    Some([Marker::Str32.to_u8(), 0, 0, high, low])
}

/// Returns the scalars and the headers of the containers of a well-formed value.
fn tokens(packed: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut scan = Scan::new(packed);
    iter::from_fn(move || {
        let before = scan.rest;
        // In a well-formed value, only the end fails.
        scan.value().ok()?;
        scan.close();
        before.get(..before.len() - scan.rest.len())
    })
}

fn is_string(token: &[u8]) -> bool {
    let marker = Marker::from_u8(token[0]);
    matches!(marker, Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32)
}

/// Returns the text of a token that is a marked string.
fn text_of(token: &[u8]) -> Option<&str> {
    let (start, text) = token.split_first_chunk()?;
    if header(text.len())? == *start { str::from_utf8(text).ok() } else { None }
}

/// Separates the zone from the text of a time.
pub(crate) fn split_zone(string: &str) -> (&str, Option<&str>) {
    let is_of_time = |byte: u8| byte.is_ascii_digit() || b"+-.:TZ".contains(&byte);
    match string.strip_suffix(']').and_then(|it| it.split_once('[')) {
        Some((time, zone)) if !time.is_empty() && time.bytes().all(is_of_time) => {
            (time, Some(zone))
        }
        _ => (string, None),
    }
}
