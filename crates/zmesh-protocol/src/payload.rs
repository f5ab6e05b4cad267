//! Payloads: any serde type as one MessagePack value, checked before serde sees it.
//!
//! A deserializer trusts its input too much for network data: a value nested ten thousand deep
//! overflows the stack in a recursive type, and 16 MiB of `nil` expand to hundreds of MiB of
//! values. [`check`] scans the bytes first, without recursion or allocation, and accepts only one
//! well-formed value of bounded depth and element count. Fields and enum variants are encoded by
//! name, so sender and receiver may order them differently or have more or fewer fields. Structs
//! encoded as arrays in field order are decoded as well.
//!
//! To serde, the format is human-readable, like JSON. So a `Uuid` or an `IpAddr` is text, which
//! every language and port can read and send back.
//!
//! Pure. Invariant: [`check`] accepts everything that [`encode`] returns.

mod encoder;
pub mod typed_text;

use std::borrow::Cow;
use std::fmt::Display;

use bytes::Bytes;
use encoder::Encoder;
use serde::{Deserialize, Serialize};
use zmesh_base::buffers;

/// How the payload is encoded.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub enum Format {
    /// One MessagePack value.
    #[default]
    MessagePack,
    /// Bytes that only the application understands.
    Raw,
}

/// Maximum nesting depth of arrays, maps and enum variants.
pub const DEPTH_MAX: usize = 128;
/// Maximum total number of elements in all arrays and maps; a map entry counts twice.
pub const ELEMENTS_MAX: u64 = zmesh_base::limit::PAYLOAD_ELEMENTS;

/// Encodes a value as MessagePack, structs as maps.
///
/// A value that would not round-trip is an error here, whenever that can be detected from the value
/// alone. One case depends on the receiver's type and fails at decoding instead: in tagged and
/// untagged enums, serde cannot read 128-bit numbers.
///
/// # Errors
///
/// - [`PayloadError::Encode`]: serialization failed; or the value contains a `Some(None)` or
///   `Some(())`, which would arrive as `None`, or a 128-bit number in a flattened field.
/// - [`PayloadError::Depth`], [`PayloadError::Elements`]: a receiver would reject the value. The
///   bytes of a long `Vec<u8>` do not count as elements, except in tagged, untagged and flattened
///   types; those of a type that serializes as bytes never do.
///
/// # Examples
///
/// ```
/// # use zmesh_protocol as zmesh;
/// use zmesh_protocol::payload;
///
/// #[derive(serde::Serialize)]
/// struct Sent { from: String, to: String }
/// #[derive(serde::Deserialize)]
/// struct Read { to: String, #[serde(default)] copies: u8, from: String }
///
/// let bytes = payload::encode(&Sent { from: "ada".into(), to: "bob".into() })?;
/// let read: Read = payload::decode(&bytes)?;
/// assert_eq!((read.from.as_str(), read.to.as_str(), read.copies), ("ada", "bob", 0));
/// # Ok::<(), payload::PayloadError>(())
/// ```
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, PayloadError> {
    match Encoder::new(false).write(value) {
        Err(PayloadError::Elements) => Encoder::new(true).write(value),
        written => written,
    }
}

/// Like [`encode`], for the payload of a message. The buffer of a large one is reused.
///
/// # Errors
///
/// The same as for [`encode`].
pub fn encode_message<T: Serialize + ?Sized>(value: &T) -> Result<Bytes, PayloadError> {
    encode(value).map(|encoded| buffers::lend(encoded.into()))
}

/// Decodes one MessagePack value, which may borrow strings and byte strings from `bytes`.
///
/// It also reads serde's compact forms, such as the 16 bytes of a `Uuid`, which stored jobs and
/// results may have.
///
/// # Errors
///
/// The errors of [`check`], and [`PayloadError::Decode`] when the bytes are well-formed but are not
/// a value of this type.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, PayloadError> {
    check(bytes)?;
    decode_checked(bytes)
}

/// Decodes a value that has passed [`check`].
pub(super) fn decode_checked<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, PayloadError> {
    let mut readable = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
    T::deserialize(&mut readable).or_else(|error| {
        // Senders write the readable forms, so the first error is the one that explains.
        rmp_serde::from_slice(bytes).map_err(|_| PayloadError::Decode(error.to_string()))
    })
}

/// Like [`check`], and returns the value without the zones of its [typed text](typed_text).
pub(super) fn checked_without_zones(bytes: &[u8]) -> Result<Cow<'_, [u8]>, PayloadError> {
    let mut scan = Scan::new(bytes);
    scan.finish()?;
    Ok(if scan.may_have_zones { typed_text::without_zones(bytes)?.into() } else { bytes.into() })
}

/// Checks that `bytes` are exactly one well-formed MessagePack value within [`DEPTH_MAX`] and
/// [`ELEMENTS_MAX`], in linear time and without allocating.
///
/// Strings are not validated as UTF-8; the decoded type does that.
///
/// # Errors
///
/// [`PayloadError`] names the violated rule.
pub fn check(bytes: &[u8]) -> Result<(), PayloadError> {
    Scan::new(bytes).finish()
}

/// Why a payload cannot be decoded or encoded.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum PayloadError {
    /// The bytes are well-formed but are not a value of the requested type.
    #[error("the payload is not of the expected type: {0}")]
    Decode(String),
    /// The value is nested too deep.
    #[error("the payload is nested deeper than {DEPTH_MAX} levels")]
    Depth,
    /// Arrays and maps have too many elements.
    #[error("the payload has more than {ELEMENTS_MAX} elements")]
    Elements,
    /// The value cannot be serialized.
    #[error("the value cannot be encoded: {0}")]
    Encode(String),
    /// A declared length exceeds the input, or the value is truncated.
    #[error("the payload is truncated")]
    Length,
    /// The byte 0xc1, which MessagePack never uses.
    #[error("the payload has an invalid MessagePack marker")]
    Marker,
    /// The payload is raw bytes, which only the application can interpret.
    #[error("the payload is raw bytes, not MessagePack or JSON")]
    NotMessagePack,
    /// There are bytes after the value.
    #[error("{bytes} bytes follow the payload's value")]
    Trailing {
        /// The number of trailing bytes.
        bytes: usize,
    },
}

impl PayloadError {
    /// A stable name for counters and logs.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Decode(_) => "payload_type",
            Self::Depth => "payload_depth",
            Self::Elements => "payload_elements",
            Self::Encode(_) => "payload_encode",
            Self::Length => "payload_length",
            Self::Marker => "payload_marker",
            Self::NotMessagePack => "payload_raw",
            Self::Trailing { .. } => "payload_trailing",
        }
    }
}

impl serde::ser::Error for PayloadError {
    fn custom<T: Display>(reason: T) -> Self {
        Self::Encode(reason.to_string())
    }
}

/// A scan over one value. `open[..depth]` holds the number of elements that each open container
/// still expects; between two values, each is at least 1.
struct Scan<'a> {
    rest: &'a [u8],
    elements: u64,
    open: [u32; DEPTH_MAX],
    depth: usize,
    /// Whether a string had the format of typed text, and the end of a zone.
    may_have_zones: bool,
}

impl<'a> Scan<'a> {
    const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, elements: 0, open: [0; DEPTH_MAX], depth: 0, may_have_zones: false }
    }

    /// Reads the whole value, which must end the input.
    fn finish(&mut self) -> Result<(), PayloadError> {
        loop {
            self.value()?;
            if !self.close() {
                break;
            }
        }
        match self.rest.len() {
            0 => Ok(()),
            bytes => Err(PayloadError::Trailing { bytes }),
        }
    }

    /// Reads one scalar or one container header.
    #[inline]
    fn value(&mut self) -> Result<(), PayloadError> {
        let marker = self.take::<1>()?[0];
        match marker {
            // Small numbers, nil, false, true.
            0x00..=0x7f | 0xc0 | 0xc2 | 0xc3 | 0xe0..=0xff => Ok(()),
            0x80..=0x8f => self.open(2 * u64::from(marker & 0x0f)),
            0x90..=0x9f => self.open(u64::from(marker & 0x0f)),
            0xa0..=0xbf => self.skip(u64::from(marker & 0x1f)),
            0xc1 => Err(PayloadError::Marker),
            // Byte strings and strings with a length field of 1, 2 or 4 bytes.
            0xc4 | 0xd9 => self.length8().and_then(|bytes| self.skip(bytes)),
            0xc5 | 0xda => self.length16().and_then(|bytes| self.skip(bytes)),
            0xc6 => self.length32().and_then(|bytes| self.skip(bytes)),
            0xdb => self.string32(),
            // Extensions: a type byte, then data of the declared length.
            0xc7 => self.length8().and_then(|bytes| self.skip(1 + bytes)),
            0xc8 => self.length16().and_then(|bytes| self.skip(1 + bytes)),
            0xc9 => self.length32().and_then(|bytes| self.skip(1 + bytes)),
            0xd4..=0xd8 => self.skip(1 + (1 << (marker - 0xd4))),
            // Numbers of 1, 2, 4 and 8 bytes.
            0xcc | 0xd0 => self.skip(1),
            0xcd | 0xd1 => self.skip(2),
            0xca | 0xce | 0xd2 => self.skip(4),
            0xcb | 0xcf | 0xd3 => self.skip(8),
            0xdc => self.length16().and_then(|count| self.open(count)),
            0xdd => self.length32().and_then(|count| self.open(count)),
            0xde => self.length16().and_then(|count| self.open(2 * count)),
            0xdf => self.length32().and_then(|count| self.open(2 * count)),
        }
    }

    fn string32(&mut self) -> Result<(), PayloadError> {
        let bytes = self.length32()?;
        let before = self.rest;
        self.skip(bytes)?;
        self.may_have_zones |= before[..before.len() - self.rest.len()].ends_with(b"]");
        Ok(())
    }

    /// Opens a container of `elements` values. Every element takes at least one byte, so a count
    /// that exceeds the remaining input is rejected immediately.
    fn open(&mut self, elements: u64) -> Result<(), PayloadError> {
        if elements > self.rest.len() as u64 {
            return Err(PayloadError::Length);
        }
        self.elements += elements;
        let bounded = u32::try_from(elements).ok().filter(|_| self.elements <= ELEMENTS_MAX);
        let elements = bounded.ok_or(PayloadError::Elements)?;
        if self.depth == DEPTH_MAX {
            return Err(PayloadError::Depth);
        }
        // Add one, because the next call to `close` counts this header as an element.
        self.open[self.depth] = elements + 1;
        self.depth += 1;
        Ok(())
    }

    /// Counts the value just read against its container, and closes every container that is now
    /// complete. Returns whether a container is still open.
    fn close(&mut self) -> bool {
        while self.depth > 0 {
            let wanted = &mut self.open[self.depth - 1];
            *wanted -= 1;
            if *wanted > 0 {
                return true;
            }
            self.depth -= 1;
        }
        false
    }

    fn length8(&mut self) -> Result<u64, PayloadError> {
        self.take().map(u8::from_be_bytes).map(u64::from)
    }

    fn length16(&mut self) -> Result<u64, PayloadError> {
        self.take().map(u16::from_be_bytes).map(u64::from)
    }

    fn length32(&mut self) -> Result<u64, PayloadError> {
        self.take().map(u32::from_be_bytes).map(u64::from)
    }

    fn take<const BYTES: usize>(&mut self) -> Result<[u8; BYTES], PayloadError> {
        let (taken, rest) = self.rest.split_first_chunk().ok_or(PayloadError::Length)?;
        self.rest = rest;
        Ok(*taken)
    }

    fn skip(&mut self, bytes: u64) -> Result<(), PayloadError> {
        let bytes = usize::try_from(bytes).map_err(|_| PayloadError::Length)?;
        self.rest = self.rest.get(bytes..).ok_or(PayloadError::Length)?;
        Ok(())
    }
}

#[cfg(test)]
mod shapes;
#[cfg(test)]
mod tests;
