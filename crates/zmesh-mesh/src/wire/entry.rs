//! Entries: the messages of a batch.
//!
//! A batch of requests, replies or ticks is an [envelope](super::envelope) whose first message is
//! followed by entries. A batch of publications is a tick whose payload ends with entries.
//!
//! ```text
//! flags u8 | subject bytes u8 | subject | [header bytes u16 | headers] | payload bytes | payload
//! ```
//!
//! Pure. Invariant: an entry refers to no other, so any selection of entries is a batch.

use zmesh_protocol::headers::Headers;
use zmesh_protocol::internals::*;
use zmesh_protocol::payload::Format;
use zmesh_protocol::subject::Subject;

const FLAG_RAW: u8 = 1;
const FLAG_HEADERS: u8 = 2;
/// The size of the payload has four bytes instead of two.
const FLAG_LONG: u8 = 4;
/// The most bytes of an entry besides its subject, headers and payload.
pub const ENTRY_BYTES_MAX: usize = 8;

/// One message, whose subject and headers have not been validated.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Entry<'a> {
    /// How the payload is encoded.
    pub format: Format,
    /// Empty for a reply.
    pub subject: &'a [u8],
    /// The encoded headers.
    pub headers: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Reads the entry at the start of `input`; `None` if it is malformed.
    #[inline]
    pub fn read(input: &mut &'a [u8]) -> Option<Self> {
        let [flags, subject_bytes] = take(input)?;
        if flags & !(FLAG_RAW | FLAG_HEADERS | FLAG_LONG) != 0 {
            return None;
        }
        let format = if flags & FLAG_RAW == 0 { Format::MessagePack } else { Format::Raw };
        let subject = input.split_off(..usize::from(subject_bytes))?;
        let header_bytes = match flags & FLAG_HEADERS {
            0 => 0,
            _ => u16::from_le_bytes(take(input)?),
        };
        let headers = input.split_off(..usize::from(header_bytes))?;
        let payload_bytes = match flags & FLAG_LONG {
            0 => u16::from_le_bytes(take(input)?).into(),
            _ => u32::from_le_bytes(take(input)?),
        };
        let payload = input.split_off(..usize::try_from(payload_bytes).ok()?)?;
        Some(Self { format, subject, headers, payload })
    }

    /// Writes the entry. Its payload continues with `further_bytes`, which the caller provides.
    ///
    /// # Panics
    ///
    /// If the subject or the headers exceed their limits, or the payload has 4 GiB.
    #[inline]
    pub fn put(&self, further_bytes: usize, out: &mut Vec<u8>) {
        let payload_bytes = self.payload.len() + further_bytes;
        let short = u16::try_from(payload_bytes);
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags = flag(self.format == Format::Raw, FLAG_RAW)
            | flag(!self.headers.is_empty(), FLAG_HEADERS)
            | flag(short.is_err(), FLAG_LONG);
        let subject_bytes = u8::try_from(self.subject.len()).expect("subjects are limited");
        out.extend_from_slice(&[flags, subject_bytes]);
        out.extend_from_slice(self.subject);
        if !self.headers.is_empty() {
            let header_bytes = u16::try_from(self.headers.len()).expect("headers are limited");
            out.extend_from_slice(&header_bytes.to_le_bytes());
            out.extend_from_slice(self.headers);
        }
        if let Ok(short) = short {
            out.extend_from_slice(&short.to_le_bytes());
        } else {
            let long = u32::try_from(payload_bytes).expect("payload limits are below 4 GiB");
            out.extend_from_slice(&long.to_le_bytes());
        }
        if !self.payload.is_empty() {
            out.extend_from_slice(self.payload);
        }
    }
}

/// Validates the subjects and headers of consecutive entries, which usually repeat them.
#[derive(Debug, Default)]
pub struct Validator {
    subject: Subject,
    headers: Headers,
}

impl Validator {
    /// A validator for the entries that follow a message.
    pub(crate) const fn after(subject: Subject, headers: Headers) -> Self {
        Self { subject, headers }
    }

    /// The subject of an entry; `None` if it is invalid, or empty after one that was not.
    #[inline]
    pub fn subject(&mut self, entry: &Entry<'_>) -> Option<Subject> {
        if entry.subject != self.subject.as_bytes() {
            self.subject = Subject::from_wire(entry.subject).ok()?;
        }
        Some(self.subject.clone())
    }

    /// The headers of an entry; `None` if they are invalid.
    #[inline]
    pub fn headers(&mut self, entry: &Entry<'_>) -> Option<Headers> {
        if entry.headers.is_empty() {
            return Some(Headers::new());
        }
        if entry.headers != self.headers.as_bytes() {
            self.headers = Headers::decode(entry.headers).ok()?;
        }
        Some(self.headers.clone())
    }
}

/// Takes a field of a fixed size.
#[inline]
pub(super) fn take<const BYTES: usize>(input: &mut &[u8]) -> Option<[u8; BYTES]> {
    let (field, rest) = input.split_first_chunk()?;
    *input = rest;
    Some(*field)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_is_read_back_whole_or_not_at_all() {
        for (headers, bytes) in [(&b""[..], 0), (b"abc", 65_535), (b"", 65_536)] {
            let payload = vec![7; bytes];
            let entry = Entry { format: Format::Raw, subject: b"a.b", headers, payload: &payload };
            let mut out = Vec::new();
            entry.put(0, &mut out);
            assert!(out.len() <= ENTRY_BYTES_MAX + 3 + headers.len() + bytes);
            let mut input = &out[..];
            assert_eq!(Entry::read(&mut input), Some(entry));
            assert!(input.is_empty());
            assert_eq!(Entry::read(&mut &out[..out.len() - 1]), None);
        }
    }
}
