//! The wire format of Zue, a log server with a custom protocol.
//!
//! ```text
//! packet    bytes u32 | type u8 | payload              `bytes` counts type and payload
//! 0x01      record                                     append
//! 0x02      offset u64                                 appended
//! 0x03      offset u64                                 read
//! 0x04      record                                     read response
//! 0xff      code u8 | bytes i32 | message              error
//! record    key bytes i32, -1 none | key | value bytes i32 | value
//! ```
//!
//! Integers are little-endian. Pure.

use bytes::{Buf, Bytes, BytesMut};

use crate::codec::Sink;
use crate::error::{Effect, ErrorCode};
use crate::log::Record;
use crate::port::problem::Problem;
use crate::simple::wire::{Decode, Decoded, Malformed, four_bytes};

/// The maximum size of type and payload. It is Zue's limit, and exceeds the largest record.
const PACKET_BYTES_MAX: usize = 10 << 20;

const APPEND: u8 = 0x01;
const APPENDED: u8 = 0x02;
const READ: u8 = 0x03;
const FOUND: u8 = 0x04;
const ERROR: u8 = 0xff;
/// The key length of a record without a key.
const NO_KEY: [u8; 4] = (-1_i32).to_le_bytes();
/// The packet types that Zue uses for replication.
const REPLICATION: std::ops::RangeInclusive<u8> = 0x10..=0x31;

/// A client request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Request {
    /// Appends a record.
    Append(Record),
    /// An invalid packet. The framing is intact, so the next packet can still be read.
    Invalid(&'static str),
    /// Reads the record at an offset.
    Read {
        /// The offset.
        offset: u64,
    },
}

/// A response to a client.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Answer {
    /// The record was appended.
    Appended {
        /// Its offset.
        offset: u64,
    },
    /// The request failed.
    Error {
        /// The error code.
        code: Code,
        /// The reason, and whether the request may still have taken effect.
        message: String,
    },
    /// The record at the offset.
    Found(Record),
}

/// Zue's error codes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
#[expect(missing_docs, reason = "docs/reference/tcp.md documents each code")]
pub enum Code {
    Unknown = 0x00,
    InvalidOffset = 0x01,
    RecordNotFound = 0x02,
    IoError = 0x03,
    SerializationError = 0x04,
    InvalidMessage = 0x05,
    LogFull = 0x06,
    NotLeader = 0x10,
    QuorumFailed = 0x11,
    ReplicationTimeout = 0x12,
    OffsetMismatch = 0x13,
    InsufficientIsr = 0x14,
}

/// Decodes the requests of one connection.
#[derive(Clone, Debug, Default)]
pub struct Decoder;

impl Decode for Decoder {
    type Request = Request;

    fn decode(&mut self, input: &mut BytesMut) -> Result<Decoded<Request>, Malformed> {
        let Some(bytes) = four_bytes(input, 0) else { return Ok(Decoded::Wants(4)) };
        let bytes = usize::try_from(u32::from_le_bytes(bytes)).unwrap_or(usize::MAX);
        if !(1..=PACKET_BYTES_MAX).contains(&bytes) {
            let limit = format!("a packet must be 1 to {PACKET_BYTES_MAX} bytes, not {bytes}");
            return Err(Malformed(limit));
        }
        if input.len() < 4 + bytes {
            return Ok(Decoded::Wants(4 + bytes));
        }
        let mut packet = input.split_to(4 + bytes).freeze();
        packet.advance(4);
        Ok(Decoded::Request(match packet.get_u8() {
            APPEND => match record(&mut packet) {
                Some(record) if packet.is_empty() => Request::Append(record),
                Some(_) | None => Request::Invalid("the packet must contain exactly one record"),
            },
            READ => match packet.try_get_u64_le() {
                Ok(offset) if packet.is_empty() => Request::Read { offset },
                Ok(_) | Err(_) => Request::Invalid("an offset must be 8 bytes"),
            },
            kind if REPLICATION.contains(&kind) => {
                Request::Invalid("members replicate over the mesh, not here")
            }
            _ => Request::Invalid("the packet type is not a request type"),
        }))
    }
}

/// Decodes a record. Zue allows an empty key, which is treated as no key.
fn record(input: &mut Bytes) -> Option<Record> {
    let key = match input.try_get_i32_le().ok()? {
        ..0 => Bytes::new(),
        bytes => take(input, bytes)?,
    };
    let bytes = input.try_get_i32_le().ok()?;
    Some(Record { key: Some(key).filter(|key| !key.is_empty()), value: take(input, bytes)? })
}

fn take(input: &mut Bytes, bytes: i32) -> Option<Bytes> {
    let bytes = usize::try_from(bytes).ok().filter(|bytes| *bytes <= input.len())?;
    Some(input.split_to(bytes))
}

impl Answer {
    /// Writes the response as a packet.
    ///
    /// # Panics
    ///
    /// Panics if a key, value or message is 2 GiB or larger.
    pub fn put(&self, out: &mut BytesMut) {
        self.emit(out);
    }

    pub(super) fn emit(&self, out: &mut dyn Sink) {
        let mut begin = |kind: u8, payload_bytes: usize| {
            out.copy(&length(1 + payload_bytes));
            out.copy(&[kind]);
        };
        match self {
            Self::Appended { offset } => {
                begin(APPENDED, 8);
                out.copy(&offset.to_le_bytes());
            }
            Self::Error { code, message } => {
                begin(ERROR, 5 + message.len());
                out.copy(&[*code as u8]);
                out.copy(&length(message.len()));
                out.copy(message.as_bytes());
            }
            Self::Found(Record { key, value }) => {
                begin(FOUND, 8 + key.as_ref().map_or(0, Bytes::len) + value.len());
                out.copy(&key.as_ref().map_or(NO_KEY, |key| length(key.len())));
                out.copy(key.as_deref().unwrap_or_default());
                out.copy(&length(value.len()));
                out.share(value);
            }
        }
    }
}

fn length(bytes: usize) -> [u8; 4] {
    i32::try_from(bytes).expect("records are limited").to_le_bytes()
}

impl From<&Problem> for Answer {
    fn from(problem: &Problem) -> Self {
        Self::Error { code: Code::of(problem), message: problem.to_string() }
    }
}

impl Code {
    /// Returns the closest Zue error code.
    fn of(problem: &Problem) -> Self {
        use ErrorCode as Known;
        #[expect(clippy::wildcard_enum_match_arm, reason = "Zue has no code for the others")]
        match problem.code {
            // Whatever the cause, the record may have been appended.
            _ if problem.effect == Effect::Unknown => Self::ReplicationTimeout,
            Known::Corrupt | Known::IoError => Self::IoError,
            Known::InsufficientIsr => Self::InsufficientIsr,
            Known::InvalidEnvelope | Known::InvalidPayload | Known::PayloadTooLarge => {
                Self::InvalidMessage
            }
            Known::LogLimit | Known::NoSpace | Known::QuotaExceeded => Self::LogFull,
            Known::NoQuorum | Known::NoReplica | Known::NotFormed => Self::QuorumFailed,
            Known::NotFound | Known::OffsetTooOld => Self::RecordNotFound,
            Known::NotLeader => Self::NotLeader,
            // Zue reports a record that does not exist yet as an invalid offset.
            Known::OffsetMismatch | Known::TopicUnknown => Self::InvalidOffset,
            _ => Self::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BufMut;
    use proptest::prelude::*;

    /// Encodes a request as a client would.
    fn encode(request: &Request) -> BytesMut {
        let mut out = BytesMut::new();
        match request {
            // A request is encoded like a response, except for the type.
            Request::Append(record) => {
                Answer::Found(record.clone()).put(&mut out);
                out[4] = APPEND;
            }
            Request::Invalid(_) => out.put_slice(&[1, 0, 0, 0, 0x77]),
            Request::Read { offset } => {
                Answer::Appended { offset: *offset }.put(&mut out);
                out[4] = READ;
            }
        }
        out
    }

    fn some_request() -> impl Strategy<Value = Request> {
        let bytes = |least| prop::collection::vec(any::<u8>(), least..9).prop_map(Bytes::from);
        let record = (prop::option::of(bytes(1)), bytes(0));
        prop_oneof![
            record.prop_map(|(key, value)| Request::Append(Record { key, value })),
            any::<u64>().prop_map(|offset| Request::Read { offset }),
            Just(Request::Invalid("the packet type is not a request type")),
        ]
    }

    proptest! {
        /// Input can be split anywhere, and an invalid packet does not affect the others.
        #[test]
        fn packets_decode_across_any_split(
            requests in prop::collection::vec(some_request(), 1..6),
            piece in prop_oneof![Just(1_usize), 1..40_usize],
        ) {
            let bytes: Vec<u8> = requests.iter().flat_map(encode).collect();
            let mut input = BytesMut::new();
            let mut found = vec![];
            for piece in bytes.chunks(piece) {
                input.extend_from_slice(piece);
                while let Decoded::Request(request) = Decoder.decode(&mut input).unwrap() {
                    found.push(request);
                }
            }
            prop_assert_eq!(found, requests);
            prop_assert!(input.is_empty());
        }

        /// Arbitrary input is decoded, rejected, or waits for at most the maximum packet size.
        #[test]
        fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(prop_oneof![Just(0), any::<u8>()], 0..60)) {
            let mut input = BytesMut::from(&bytes[..]);
            loop {
                match Decoder.decode(&mut input) {
                    Ok(Decoded::Request(_)) => {}
                    Ok(Decoded::Wants(bytes)) => {
                        prop_assert!(bytes > input.len() && bytes <= 4 + PACKET_BYTES_MAX);
                        break;
                    }
                    Err(_) => break,
                }
            }
        }
    }

    /// Zue's own client sends empty keys, and `-1` for no key.
    #[test]
    fn zue_key_encodings_are_accepted() {
        for (packet, key) in [
            (&b"\x0a\0\0\0\x01\xff\xff\xff\xff\x01\0\0\0v"[..], None),
            (b"\x0a\0\0\0\x01\0\0\0\0\x01\0\0\0v", None),
            (b"\x0b\0\0\0\x01\x01\0\0\0k\x01\0\0\0v", Some(Bytes::from_static(b"k"))),
        ] {
            let record = Record { key, value: Bytes::from_static(b"v") };
            let decoded = Decoder.decode(&mut BytesMut::from(packet));
            assert_eq!(decoded, Ok(Decoded::Request(Request::Append(record))));
        }
        for packet in [&b"\0\0\0\0"[..], b"\x01\0\xa0\0"] {
            assert!(Decoder.decode(&mut BytesMut::from(packet)).is_err());
        }
    }
}
