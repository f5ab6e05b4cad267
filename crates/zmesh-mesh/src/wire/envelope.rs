//! The envelope: a fixed header, a subject and a payload. A [frame](super::frame) contains one or
//! more.
//!
//! Every message between two nodes is in an envelope, alone or in a batch. The header is parsed
//! by hand because it is the first untrusted input: every field is checked before use, and invalid
//! input causes an [`EnvelopeError`], never a panic or an allocation. `docs/internals/wire.md`
//! documents the same layout for other implementations.
//!
//! ```text
//!  0 magic "ZM"   2 version   3 kind   4 flags   5 subject bytes   6 code
//!  8 crc32c                           12 sequence
//! 16 request                          24 from
//! 32 to                               40 time left, ms   44 payload bytes
//! 48 sent at, ms
//! 52 subject, then headers, then payload, then the end of the frame
//! ```
//!
//! Headers are supported only by peers that [advertise the feature](super::handshake::Handshake::features).
//!
//! Pure: bytes in, bytes out. Invariant: [`Envelope::decode_with_headers`] inverts
//! [`Outgoing::encode_with`] for valid input, and no two frames decode to the same envelope.

mod batch;

use std::time::Duration;

use bytes::{Buf, Bytes};
use zmesh_base::{Incarnation, RequestId};
use zmesh_protocol::headers::{Headers, InvalidHeader};
use zmesh_protocol::internals::*;
use zmesh_protocol::payload::Format;
use zmesh_protocol::subject::{InvalidSubject, Subject};

pub(crate) use self::batch::Draft;
pub use self::batch::Followers;

/// Size of the header that precedes the subject and payload.
pub const HEADER_BYTES: usize = 52;
/// Maximum size of a frame with several messages. The limit is small because each payload is a
/// slice of its frame and keeps the whole frame in memory.
pub const SHARED_BYTES_MAX: usize = 8 * 1024;

/// The protocol version that this crate implements.
pub const PROTOCOL_VERSION: u8 = 1;
const MAGIC: [u8; 2] = *b"ZM";
const FLAGS_AT: usize = 4;
const CODE_AT: usize = 6;
const CHECKSUM_AT: usize = 8;
const PAYLOAD_BYTES_AT: usize = 44;
const CHECKSUM_BYTES: usize = 4;
const FLAG_RAW: u8 = 1;
const FLAG_HEADERS: u8 = 2;
const FLAG_BATCH: u8 = 4;
/// Size of the length prefix of the headers.
const HEADERS_LENGTH_BYTES: usize = 2;

/// The message type of an envelope. System kinds are below 16.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
#[repr(u8)]
pub enum Kind {
    /// [`super::system::System::Hello`].
    Hello = 1,
    /// [`super::system::System::Welcome`].
    Welcome = 2,
    /// [`super::system::System::Refuse`].
    Refuse = 3,
    /// [`super::system::System::HelloAgain`].
    HelloAgain = 4,
    /// [`super::system::System::Ping`].
    Ping = 5,
    /// [`super::system::System::Pong`].
    Pong = 6,
    /// [`super::system::System::Goodbye`].
    Goodbye = 7,
    /// [`super::system::System::Labels`].
    Labels = 8,
    /// [`super::system::System::Peers`].
    Peers = 9,
    /// A request that expects a reply.
    Request = 16,
    /// A handler's reply.
    Reply = 17,
    /// An error reply: `code` gives the reason, and the payload is a human-readable UTF-8 message.
    Error = 18,
    /// A one-way message.
    Tick = 19,
}

impl Kind {
    /// Every kind, in the order of their numbers.
    pub const ALL: &[Self] = &[
        Self::Hello,
        Self::Welcome,
        Self::Refuse,
        Self::HelloAgain,
        Self::Ping,
        Self::Pong,
        Self::Goodbye,
        Self::Labels,
        Self::Peers,
        Self::Request,
        Self::Reply,
        Self::Error,
        Self::Tick,
    ];

    /// The number on the wire.
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// The kind with this number, if there is one.
    pub const fn from_number(number: u8) -> Option<Self> {
        Some(match number {
            1 => Self::Hello,
            2 => Self::Welcome,
            3 => Self::Refuse,
            4 => Self::HelloAgain,
            5 => Self::Ping,
            6 => Self::Pong,
            7 => Self::Goodbye,
            8 => Self::Labels,
            9 => Self::Peers,
            16 => Self::Request,
            17 => Self::Reply,
            18 => Self::Error,
            19 => Self::Tick,
            _ => return None,
        })
    }

    /// Whether this is a system message rather than an application message.
    pub const fn is_system(self) -> bool {
        self.number() < Self::Request.number()
    }

    /// Whether the envelope is addressed to a handler and so has a subject and a time limit.
    pub const fn is_addressed(self) -> bool {
        matches!(self, Self::Request | Self::Tick)
    }

    /// Whether the envelope is a request or a reply to one.
    pub const fn has_request(self) -> bool {
        matches!(self, Self::Request | Self::Reply | Self::Error)
    }

    /// Whether several messages of this kind can share an envelope.
    const fn has_batches(self) -> bool {
        matches!(self, Self::Request | Self::Reply | Self::Tick)
    }
}

/// A message between two nodes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Envelope {
    /// The message type.
    pub kind: Kind,
    /// How the payload is encoded.
    pub format: Format,
    /// For [`Kind::Error`]: the number of an [`ErrorCode`](zmesh_base::ErrorCode). Otherwise 0.
    pub code: u16,
    /// The sequence number per link and direction, starting at 0 and wrapping. A gap means a lost
    /// envelope.
    pub sequence: u32,
    /// For a request, its id. For a reply, the id of the request. Otherwise [`RequestId::NONE`].
    pub request: RequestId,
    /// The sender's incarnation.
    pub from: Incarnation,
    /// The receiver's incarnation; [`Incarnation::UNKNOWN`] before the handshake.
    pub to: Incarnation,
    /// For [`Kind::Request`] and [`Kind::Tick`]: the time remaining when sent, rounded up to whole
    /// milliseconds on the wire; `None` for no limit.
    pub time_left: Option<Duration>,
    /// The sender's clock at send time, in milliseconds, wrapping. Two nodes' clocks are unrelated,
    /// but changes in their difference show how long the message was delayed.
    pub sent_ms: u32,
    /// The subject of a request or tick; otherwise empty.
    pub subject: Subject,
    /// The payload, no larger than the payload limit.
    pub payload: Bytes,
}

impl Envelope {
    /// Encodes the envelope as one frame. See [`Outgoing::encode`].
    ///
    /// # Panics
    ///
    /// If the payload is 4 GiB or larger; callers check [`Limits`] first.
    pub fn encode(&self) -> Bytes {
        self.as_outgoing().encode()
    }

    /// Borrows this envelope as an [`Outgoing`].
    pub fn as_outgoing(&self) -> Outgoing<'_> {
        Outgoing {
            kind: self.kind,
            format: self.format,
            code: self.code,
            sequence: self.sequence,
            request: self.request,
            from: self.from,
            to: self.to,
            time_left: self.time_left,
            sent_ms: self.sent_ms,
            subject: self.subject.as_str(),
            payload: &self.payload,
        }
    }

    /// The declared size of the envelope at the start of `bytes`; `None` if the header is
    /// incomplete.
    pub fn length(bytes: &[u8]) -> Option<usize> {
        usize::try_from(Header::parse(bytes).ok()?.length()).ok()
    }

    /// The unverified id of the request at the start of `bytes`; `None` if it is not a request.
    pub fn partial_request_id(bytes: &[u8]) -> Option<RequestId> {
        let header = Header::parse(bytes).ok()?;
        (header.kind == Kind::Request.number()).then_some(header.request)
    }

    /// Like [`decode_owned`](Self::decode_owned), but borrows the frame.
    ///
    /// # Errors
    ///
    /// The same as for [`decode_owned`](Self::decode_owned).
    pub fn decode(frame: &Bytes, limits: &Limits) -> Result<Self, EnvelopeError> {
        Self::decode_owned(frame.clone(), limits)
    }

    /// Decodes a received frame without copying: the payload keeps the frame alive.
    ///
    /// # Errors
    ///
    /// [`EnvelopeError`] names the violated rule. The frame must be dropped: after a checksum or
    /// length error no field can be trusted, not even the sender. A frame with headers is rejected
    /// as having unknown flags.
    pub fn decode_owned(frame: Bytes, limits: &Limits) -> Result<Self, EnvelopeError> {
        Self::decode_with_flags(frame, limits, FLAG_RAW, &Headers::new())
            .map(|(envelope, ..)| envelope)
    }

    /// Like [`decode_owned`](Self::decode_owned), but accepts headers. The payload limit applies to
    /// the headers and payload together.
    ///
    /// # Errors
    ///
    /// The same as for [`decode_owned`](Self::decode_owned).
    pub fn decode_with_headers(
        frame: Bytes,
        limits: &Limits,
    ) -> Result<(Self, Headers), EnvelopeError> {
        Self::decode_with_flags(frame, limits, FLAG_RAW | FLAG_HEADERS, &Headers::new())
            .map(|(envelope, headers, _)| (envelope, headers))
    }

    /// Like [`decode_with_headers`](Self::decode_with_headers), but accepts a batch, and returns
    /// its further messages too. Does not allocate for headers that equal those of an `earlier`
    /// envelope.
    ///
    /// # Errors
    ///
    /// As [`decode_with_headers`](Self::decode_with_headers).
    #[inline]
    pub fn decode_batch(
        frame: Bytes,
        limits: &Limits,
        earlier: &Headers,
    ) -> Result<(Self, Headers, Option<Followers>), EnvelopeError> {
        Self::decode_with_flags(frame, limits, FLAG_RAW | FLAG_HEADERS | FLAG_BATCH, earlier)
    }

    #[inline]
    fn decode_with_flags(
        mut frame: Bytes,
        limits: &Limits,
        flags_known: u8,
        earlier: &Headers,
    ) -> Result<(Self, Headers, Option<Followers>), EnvelopeError> {
        let mut header = Header::parse(&frame)?;
        header.check_lengths(frame.len(), limits)?;
        if checksum(&frame) != header.checksum {
            return Err(EnvelopeError::Checksum);
        }
        let kind = Kind::from_number(header.kind).ok_or(EnvelopeError::Kind(header.kind))?;
        if header.flags & !flags_known != 0 {
            return Err(EnvelopeError::Flags(header.flags));
        }
        let format = match header.flags & FLAG_RAW {
            0 => Format::MessagePack,
            _ => Format::Raw,
        };
        let payload_at = HEADER_BYTES + usize::from(header.subject_bytes);
        let mut further = None;
        if header.flags & FLAG_BATCH != 0 {
            let first_end = payload_at + usize::from(std::mem::take(&mut header.code));
            if !kind.has_batches() || first_end >= frame.len() || frame.len() > SHARED_BYTES_MAX {
                return Err(EnvelopeError::Batch);
            }
            further = Some(frame.split_off(first_end));
        }
        header.check_fields(kind, format)?;
        let subject = match header.subject_bytes {
            0 => Subject::default(),
            _ => Subject::from_wire(&frame[HEADER_BYTES..payload_at])?,
        };
        frame.advance(payload_at);
        let headers = match header.flags & FLAG_HEADERS {
            0 => Headers::new(),
            _ => take_headers(&mut frame, earlier)?,
        };
        let envelope = Self {
            kind,
            format,
            code: header.code,
            sequence: header.sequence,
            request: header.request,
            from: header.from,
            to: header.to,
            time_left: time_left_of(header.time_left_ms),
            sent_ms: header.sent_ms,
            subject,
            payload: frame,
        };
        let followers = further.map(|bytes| Followers::after(&envelope, &headers, bytes));
        Ok((envelope, headers, followers))
    }
}

/// A borrowed envelope for sending, so that the payload is copied only once, into the frame. The
/// fields are those of [`Envelope`].
#[derive(Clone, Copy, Debug)]
pub struct Outgoing<'a> {
    /// The message type.
    pub kind: Kind,
    /// How the payload is encoded.
    pub format: Format,
    /// For [`Kind::Error`]: the error code. Otherwise 0.
    pub code: u16,
    /// The sequence number on the link.
    pub sequence: u32,
    /// For a request, its id. For a reply, the id of the request.
    pub request: RequestId,
    /// The sender's incarnation.
    pub from: Incarnation,
    /// The receiver's incarnation.
    pub to: Incarnation,
    /// Time left; rounded up to whole milliseconds, at least 1, at most 49 days.
    pub time_left: Option<Duration>,
    /// The sender's clock, in milliseconds.
    pub sent_ms: u32,
    /// A valid subject (see [`Subject::check`]), or empty.
    pub subject: &'a str,
    /// The payload.
    pub payload: &'a [u8],
}

impl Outgoing<'_> {
    /// Encodes the envelope as one frame, in one allocation of exactly its size.
    ///
    /// The receiver checks the field rules for each kind; debug builds also check them here.
    ///
    /// # Panics
    ///
    /// If the subject is longer than 255 bytes, or the payload is 4 GiB or larger.
    pub fn encode(&self) -> Bytes {
        self.encode_with(&Headers::new())
    }

    /// Like [`encode`](Self::encode), but with headers, for a peer that
    /// [supports](super::handshake::Handshake::features) them.
    ///
    /// # Panics
    ///
    /// The same as for [`encode`](Self::encode).
    pub fn encode_with(&self, headers: &Headers) -> Bytes {
        Draft::new(self, headers, &[]).finish(&[])
    }

    /// The size of the encoded frame, excluding headers.
    pub const fn encoded_len(&self) -> usize {
        HEADER_BYTES + self.subject.len() + self.payload.len()
    }

    fn header(&self, headers_bytes: usize) -> Header {
        let subject_bytes = u8::try_from(self.subject.len());
        let payload_bytes = u32::try_from(headers_bytes + self.payload.len());
        let flag_headers = if headers_bytes == 0 { 0 } else { FLAG_HEADERS };
        Header {
            version: PROTOCOL_VERSION,
            kind: self.kind.number(),
            flags: flag_headers
                | match self.format {
                    Format::MessagePack => 0,
                    Format::Raw => FLAG_RAW,
                },
            subject_bytes: subject_bytes.expect("subjects are checked before they are sent"),
            code: self.code,
            checksum: 0,
            sequence: self.sequence,
            request: self.request,
            from: self.from,
            to: self.to,
            time_left_ms: self.time_left.map_or(0, whole_milliseconds),
            payload_bytes: payload_bytes.expect("payload limits are below 4 GiB"),
            sent_ms: self.sent_ms,
        }
    }
}

/// Limits on received envelopes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Limits {
    /// Maximum payload size [default: 8 MiB]. Larger: one message costs more memory. Both ends of a
    /// link need the same limit.
    pub payload_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { payload_bytes_max: 8 * 1024 * 1024 }
    }
}

/// Why a frame is not a valid envelope.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum EnvelopeError {
    /// The messages of a batch cannot be told apart, or are too many.
    #[error("the batch is malformed")]
    Batch,
    /// The checksum does not match: the frame is corrupt or was not produced by zmesh.
    #[error("the checksum does not match")]
    Checksum,
    /// A field is set that this kind must not have, or a required field is missing.
    #[error("an envelope of kind {kind:?} may not have this {field}")]
    Field {
        /// The kind.
        kind: Kind,
        /// The name of the field.
        field: &'static str,
    },
    /// Flags are set that this version does not support.
    #[error("unknown flags {0:#04x}")]
    Flags(u8),
    /// The headers are malformed.
    #[error(transparent)]
    Headers(#[from] InvalidHeader),
    /// No kind has this number.
    #[error("unknown kind {0}")]
    Kind(u8),
    /// The frame is longer or shorter than its header declares.
    #[error("the frame has {got} bytes and should have {expected}")]
    Length {
        /// The declared length.
        expected: u64,
        /// The actual length.
        got: usize,
    },
    /// The frame does not start with the envelope magic.
    #[error("not an envelope")]
    NotAnEnvelope,
    /// The payload is larger than the receiver's limit.
    #[error("payload of {bytes} bytes is over the limit of {max}")]
    PayloadTooLarge {
        /// The size of the payload.
        bytes: u32,
        /// The limit.
        max: usize,
    },
    /// The subject is malformed.
    #[error("malformed subject: {0}")]
    Subject(#[from] InvalidSubject),
    /// The frame ends within the header.
    #[error("the frame of {bytes} bytes ends within the header")]
    Truncated {
        /// The size of the frame.
        bytes: usize,
    },
    /// The sender uses another protocol version.
    #[error("unknown protocol version {0}")]
    Version(u8),
}

impl EnvelopeError {
    /// A stable name for counters and logs.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Batch => "batch",
            Self::Checksum => "checksum",
            Self::Field { .. } => "field",
            Self::Flags(_) => "flags",
            Self::Headers(_) => "headers",
            Self::Kind(_) => "kind",
            Self::Length { .. } => "length",
            Self::NotAnEnvelope => "not_an_envelope",
            Self::PayloadTooLarge { .. } => "payload_too_large",
            Self::Subject(_) => "subject",
            Self::Truncated { .. } => "truncated",
            Self::Version(_) => "version",
        }
    }
}

/// The raw wire header. Only its magic and version have been checked.
#[derive(Clone, Copy, Debug)]
struct Header {
    version: u8,
    kind: u8,
    flags: u8,
    subject_bytes: u8,
    code: u16,
    checksum: u32,
    sequence: u32,
    request: RequestId,
    from: Incarnation,
    to: Incarnation,
    time_left_ms: u32,
    payload_bytes: u32,
    sent_ms: u32,
}

impl Header {
    /// Parses the header. Magic and version are checked first, because nothing else is known about
    /// another protocol or version, not even its header length.
    #[inline]
    fn parse(frame: &[u8]) -> Result<Self, EnvelopeError> {
        if !frame.starts_with(&MAGIC) {
            return Err(EnvelopeError::NotAnEnvelope);
        }
        match frame.get(MAGIC.len()) {
            Some(&version) if version != PROTOCOL_VERSION => {
                return Err(EnvelopeError::Version(version));
            }
            Some(_) | None => {}
        }
        let header: &[u8; HEADER_BYTES] =
            frame.first_chunk().ok_or(EnvelopeError::Truncated { bytes: frame.len() })?;
        Ok(Self {
            version: header[2],
            kind: header[3],
            flags: header[FLAGS_AT],
            subject_bytes: header[5],
            code: u16::from_le_bytes(field(header, CODE_AT)),
            checksum: u32::from_le_bytes(field(header, CHECKSUM_AT)),
            sequence: u32::from_le_bytes(field(header, 12)),
            request: RequestId(u64::from_le_bytes(field(header, 16))),
            from: Incarnation(u64::from_le_bytes(field(header, 24))),
            to: Incarnation(u64::from_le_bytes(field(header, 32))),
            time_left_ms: u32::from_le_bytes(field(header, 40)),
            payload_bytes: u32::from_le_bytes(field(header, PAYLOAD_BYTES_AT)),
            sent_ms: u32::from_le_bytes(field(header, 48)),
        })
    }

    fn write(&self, frame: &mut Vec<u8>) {
        frame.extend_from_slice(&MAGIC);
        frame.extend_from_slice(&[self.version, self.kind, self.flags, self.subject_bytes]);
        frame.extend_from_slice(&self.code.to_le_bytes());
        frame.extend_from_slice(&self.checksum.to_le_bytes());
        frame.extend_from_slice(&self.sequence.to_le_bytes());
        frame.extend_from_slice(&self.request.0.to_le_bytes());
        frame.extend_from_slice(&self.from.0.to_le_bytes());
        frame.extend_from_slice(&self.to.0.to_le_bytes());
        frame.extend_from_slice(&self.time_left_ms.to_le_bytes());
        frame.extend_from_slice(&self.payload_bytes.to_le_bytes());
        frame.extend_from_slice(&self.sent_ms.to_le_bytes());
        debug_assert_eq!(frame.len(), HEADER_BYTES);
    }

    /// Checks the payload limit, then the frame length. In this order, an oversized payload is
    /// reported as too large, not as a length mismatch.
    fn check_lengths(&self, got: usize, limits: &Limits) -> Result<(), EnvelopeError> {
        let max = limits.payload_bytes_max;
        if usize::try_from(self.payload_bytes).map_or(true, |bytes| bytes > max) {
            return Err(EnvelopeError::PayloadTooLarge { bytes: self.payload_bytes, max });
        }
        let expected = self.length();
        if got as u64 == expected { Ok(()) } else { Err(EnvelopeError::Length { expected, got }) }
    }

    fn length(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.subject_bytes) + u64::from(self.payload_bytes)
    }

    /// Checks that exactly the fields of this kind are set, so that every envelope has one
    /// encoding.
    fn check_fields(&self, kind: Kind, format: Format) -> Result<(), EnvelopeError> {
        let field = |field| Err(EnvelopeError::Field { kind, field });
        if kind.is_system() && format == Format::Raw {
            return field("format");
        }
        if kind.is_system() && self.flags & FLAG_HEADERS != 0 {
            return field("headers");
        }
        if kind != Kind::Error && self.code != 0 {
            return field("code");
        }
        if kind.has_request() != (self.request != RequestId::NONE) {
            return field("request id");
        }
        if !kind.is_addressed() && self.time_left_ms != 0 {
            return field("time left");
        }
        if kind.is_addressed() != (self.subject_bytes != 0) {
            return field("subject");
        }
        Ok(())
    }
}

/// Splits the headers off the front of the payload.
fn take_headers(payload: &mut Bytes, earlier: &Headers) -> Result<Headers, InvalidHeader> {
    let length = payload.try_get_u16_le().map_err(|_| InvalidHeader::Damaged)?;
    match usize::from(length) {
        bytes if bytes > payload.len() => Err(InvalidHeader::Damaged),
        bytes if bytes > 0 && payload[..bytes] == *earlier.as_bytes() => {
            payload.advance(bytes);
            Ok(earlier.clone())
        }
        bytes => Headers::decode(&payload.split_to(bytes)),
    }
}

/// The bytes of one header field.
fn field<const BYTES: usize>(header: &[u8; HEADER_BYTES], at: usize) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    bytes.copy_from_slice(&header[at..at + BYTES]);
    bytes
}

/// The expected checksum of the frame, computed with the checksum field zeroed.
fn checksum(frame: &[u8]) -> u32 {
    // Copying the header is cheaper than extra checksum calls on its pieces.
    let mut header: [u8; HEADER_BYTES] = *frame.first_chunk().expect("the header was parsed");
    header[CHECKSUM_AT..CHECKSUM_AT + CHECKSUM_BYTES].fill(0);
    crc32c::crc32c_append(crc32c::crc32c(&header), &frame[HEADER_BYTES..])
}

#[inline]
fn time_left_of(milliseconds: u32) -> Option<Duration> {
    (milliseconds != 0).then(|| Duration::from_millis(milliseconds.into()))
}

/// Rounds up, so that a request never gets less time than its sender allows. The minimum is 1,
/// because 0 means no limit.
#[inline]
fn whole_milliseconds(time_left: Duration) -> u32 {
    let seconds = u32::try_from(time_left.as_secs()).unwrap_or(u32::MAX);
    let fraction = time_left.subsec_nanos().div_ceil(1_000_000);
    seconds.saturating_mul(1_000).saturating_add(fraction).max(1)
}

#[cfg(test)]
mod tests;
