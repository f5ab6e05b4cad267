//! Batches: consecutive requests, replies or ticks on one link, which share an envelope.
//!
//! A message joins the last envelope of its send queue for as long as the transport has not taken
//! that. So a lone message waits for nothing, and is a plain envelope. In a batch, the field `code`
//! is the size of the first message's headers and payload, and each further message is
//!
//! ```text
//! [request u64] | [time left u32] | entry
//! ```
//!
//! with the fields that its kind has. It shares all others with the first, except its sequence
//! number.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::{Incarnation, RequestId, buffers};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::internals::*;

use super::{
    CHECKSUM_AT, CODE_AT, Envelope, EnvelopeError, FLAG_BATCH, FLAGS_AT, HEADER_BYTES,
    HEADERS_LENGTH_BYTES, Header, Kind, Outgoing, PAYLOAD_BYTES_AT, SHARED_BYTES_MAX, time_left_of,
    whole_milliseconds,
};
use crate::wire::entry::{ENTRY_BYTES_MAX, Entry, Validator, take};

/// The most messages in one envelope, which bounds the work for a frame of very small ones.
pub(super) const MESSAGES_MAX: usize = 128;
/// The most bytes of a further message besides its subject, headers and payload.
const FOLLOWER_BYTES_MAX: usize = 8 + 4 + ENTRY_BYTES_MAX;

/// An envelope that is being written.
#[derive(Debug)]
pub(crate) struct Draft {
    bytes: Vec<u8>,
    kind: Kind,
    sent_ms: u32,
    messages: usize,
    /// Where the headers and the payload of the first message start.
    body_at: usize,
}

impl Draft {
    /// Starts an envelope with a message whose payload continues with `tail`.
    #[inline]
    pub(crate) fn new(first: &Outgoing<'_>, headers: &Headers, tail: &[u8]) -> Self {
        let headers = headers.as_bytes();
        let headers_bytes = match headers.len() {
            0 => 0,
            bytes => HEADERS_LENGTH_BYTES + bytes,
        };
        let header = first.header(headers_bytes);
        debug_assert_eq!(header.check_fields(first.kind, first.format), Ok(()), "{first:?}");
        let mut bytes = buffers::with_capacity(first.encoded_len() + headers_bytes + tail.len());
        header.write(&mut bytes);
        bytes.extend_from_slice(first.subject.as_bytes());
        let body_at = bytes.len();
        if !headers.is_empty() {
            let length = u16::try_from(headers.len()).expect("headers are limited");
            bytes.extend_from_slice(&length.to_le_bytes());
            bytes.extend_from_slice(headers);
        }
        bytes.extend_from_slice(first.payload);
        bytes.extend_from_slice(tail);
        Self { bytes, kind: first.kind, sent_ms: first.sent_ms, messages: 1, body_at }
    }

    /// Adds a message whose payload continues with `tail`, unless it needs an envelope of its own.
    #[inline]
    pub(crate) fn append(&mut self, next: &Outgoing<'_>, headers: &Headers, tail: &[u8]) -> bool {
        let entry = Entry {
            format: next.format,
            subject: next.subject.as_bytes(),
            headers: headers.as_bytes(),
            payload: next.payload,
        };
        let content = entry.subject.len() + entry.headers.len() + entry.payload.len() + tail.len();
        let fits = self.bytes.len() + FOLLOWER_BYTES_MAX + content <= SHARED_BYTES_MAX
            && self.messages < MESSAGES_MAX;
        if !(fits && next.kind == self.kind && self.kind.has_batches()) {
            return false;
        }
        if self.messages == 1 {
            self.begin_batch();
        }
        self.messages += 1;
        if self.kind.has_request() {
            self.bytes.extend_from_slice(&next.request.0.to_le_bytes());
        }
        if self.kind == Kind::Request {
            // The receiver counts every deadline from the time of the first message.
            let later_ms = next.sent_ms.wrapping_sub(self.sent_ms).cast_signed();
            let since_first =
                |left| whole_milliseconds(left).saturating_add_signed(later_ms).max(1);
            self.bytes.extend_from_slice(&next.time_left.map_or(0, since_first).to_le_bytes());
        }
        entry.put(tail.len(), &mut self.bytes);
        self.bytes.extend_from_slice(tail);
        true
    }

    fn begin_batch(&mut self) {
        let first_bytes = u16::try_from(self.bytes.len() - self.body_at).expect("a batch is small");
        self.bytes[FLAGS_AT] |= FLAG_BATCH;
        self.set(CODE_AT, first_bytes.to_le_bytes());
        self.bytes.reserve_exact(SHARED_BYTES_MAX - self.bytes.len());
    }

    /// Completes the envelope. On the wire, it is followed by `tail`, which ends its only payload.
    #[inline]
    pub(crate) fn finish(mut self, tail: &[u8]) -> Bytes {
        let body_bytes = self.bytes.len() - self.body_at + tail.len();
        let body_bytes = u32::try_from(body_bytes).expect("payload limits are below 4 GiB");
        self.set(PAYLOAD_BYTES_AT, body_bytes.to_le_bytes());
        let mut checksum = crc32c::crc32c(&self.bytes);
        if !tail.is_empty() {
            checksum = crc32c::crc32c_append(checksum, tail);
        }
        self.set(CHECKSUM_AT, checksum.to_le_bytes());
        // A send queue counts only the length.
        if self.bytes.len() < self.bytes.capacity() / 2 {
            self.bytes.shrink_to_fit();
        }
        buffers::lend(self.bytes.into())
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    fn set<const BYTES: usize>(&mut self, at: usize, field: [u8; BYTES]) {
        self.bytes[at..at + BYTES].copy_from_slice(&field);
    }
}

/// Reads the messages that follow the first one of an envelope.
#[derive(Debug)]
pub struct Followers {
    bytes: Bytes,
    at: usize,
    read: usize,
    kind: Kind,
    sequence: u32,
    from: Incarnation,
    to: Incarnation,
    sent_ms: u32,
    validator: Validator,
}

impl Followers {
    pub(super) fn after(first: &Envelope, headers: &Headers, bytes: Bytes) -> Self {
        Self {
            bytes,
            at: 0,
            read: 1,
            kind: first.kind,
            sequence: first.sequence,
            from: first.from,
            to: first.to,
            sent_ms: first.sent_ms,
            validator: Validator::after(first.subject.clone(), headers.clone()),
        }
    }

    #[inline]
    fn read(&mut self) -> Option<(Envelope, Headers)> {
        let mut input = &self.bytes[self.at..];
        let (request, time_left_ms, entry) = read_follower(self.kind, &mut input)?;
        self.at = self.bytes.len() - input.len();
        self.read += 1;
        self.sequence = self.sequence.wrapping_add(1);
        let is_valid = self.read <= MESSAGES_MAX
            && self.kind.has_request() == (request != RequestId::NONE)
            && self.kind.is_addressed() != entry.subject.is_empty();
        if !is_valid {
            return None;
        }
        let headers = self.validator.headers(&entry)?;
        let envelope = Envelope {
            kind: self.kind,
            format: entry.format,
            code: 0,
            sequence: self.sequence,
            request,
            from: self.from,
            to: self.to,
            time_left: time_left_of(time_left_ms),
            sent_ms: self.sent_ms,
            subject: self.validator.subject(&entry)?,
            payload: self.bytes.slice(self.at - entry.payload.len()..self.at),
        };
        Some((envelope, headers))
    }
}

impl Iterator for Followers {
    /// Each message as if it had an envelope of its own. Nothing follows an error.
    type Item = Result<(Envelope, Headers), EnvelopeError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.at == self.bytes.len() {
            return None;
        }
        let Some(message) = self.read() else {
            self.at = self.bytes.len();
            return Some(Err(EnvelopeError::Batch));
        };
        Some(Ok(message))
    }
}

impl Envelope {
    /// The ids of the requests in an envelope that this node has written.
    pub(crate) fn request_ids(bytes: &[u8]) -> Vec<RequestId> {
        let header = Header::parse(bytes).ok();
        let Some(header) = header.filter(|it| it.kind == Kind::Request.number()) else {
            return Vec::new();
        };
        let mut ids = vec![header.request];
        if header.flags & FLAG_BATCH != 0 {
            let first_bytes = usize::from(header.subject_bytes) + usize::from(header.code);
            let mut input = &bytes[HEADER_BYTES + first_bytes..];
            while let Some((request, ..)) = read_follower(Kind::Request, &mut input) {
                ids.push(request);
            }
        }
        ids
    }
}

/// Reads the request id, the milliseconds that are left, and the entry of a further message.
#[inline]
fn read_follower<'a>(kind: Kind, input: &mut &'a [u8]) -> Option<(RequestId, u32, Entry<'a>)> {
    let request = if kind.has_request() { u64::from_le_bytes(take(input)?) } else { 0 };
    let time_left_ms = if kind == Kind::Request { u32::from_le_bytes(take(input)?) } else { 0 };
    Some((RequestId(request), time_left_ms, Entry::read(input)?))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use zmesh_protocol::payload::Format;

    use super::*;
    use crate::wire::envelope::Limits;

    type Content = (String, Option<String>, Vec<u8>, Option<u32>, bool);

    fn content() -> impl Strategy<Value = Content> {
        let payload = prop::collection::vec(any::<u8>(), 0..200);
        let time_left = prop::option::of(1..100_000_u32);
        ("[ab]{1,30}", prop::option::of("[xy]{0,2}"), payload, time_left, any::<bool>())
    }

    fn outgoing(kind: Kind, number: u32, content: &Content) -> (Outgoing<'_>, Headers) {
        let (subject, header, payload, time_left, is_raw) = content;
        let time_left = time_left.filter(|_| kind == Kind::Request);
        let outgoing = Outgoing {
            kind,
            format: if *is_raw { Format::Raw } else { Format::MessagePack },
            code: 0,
            // The numbers wrap around within the batch.
            sequence: number.wrapping_sub(3),
            request: RequestId(if kind.has_request() { u64::from(number) + 1 } else { 0 }),
            from: Incarnation(1),
            to: Incarnation(2),
            time_left: time_left.map(|ms| Duration::from_millis(ms.into())),
            sent_ms: 7,
            subject: if kind.is_addressed() { subject } else { "" },
            payload,
        };
        let header = header.iter().filter(|_| kind.is_addressed());
        (outgoing, Headers::from_pairs(header.map(|value| ("k", value))).unwrap())
    }

    fn read(envelope: Bytes) -> Result<Vec<(Envelope, Headers)>, EnvelopeError> {
        let (first, headers, followers) =
            Envelope::decode_batch(envelope, &Limits::default(), &Headers::new())?;
        std::iter::once(Ok((first, headers))).chain(followers.into_iter().flatten()).collect()
    }

    proptest! {
        #[test]
        fn request_keeps_its_deadline_in_a_batch_of_another_time(
            first_ms: u32,
            later_ms in -50..5_000_i32,
            left_ms in 51..100_000_u32,
        ) {
            let content = ("a".to_owned(), None, Vec::new(), Some(left_ms), false);
            let (request, headers) = outgoing(Kind::Request, 0, &content);
            let mut draft = Draft::new(&Outgoing { sent_ms: first_ms, ..request }, &headers, &[]);
            let sent_ms = first_ms.wrapping_add_signed(later_ms);
            let (follower, _) = outgoing(Kind::Request, 1, &content);
            let follower = Outgoing { sent_ms, ..follower };
            prop_assert!(draft.append(&follower, &headers, &[]));

            let (received, _) = read(draft.finish(&[])).unwrap().pop().unwrap();
            let deadline = received.sent_ms.wrapping_add(whole_milliseconds(received.time_left.unwrap()));
            prop_assert_eq!(deadline, sent_ms.wrapping_add(left_ms));
        }

        #[test]
        fn messages_of_a_batch_equal_those_sent_alone(
            kind in prop::sample::select(&[Kind::Request, Kind::Reply, Kind::Tick]),
            contents in prop::collection::vec(content(), 1..150),
        ) {
            let mut alone = Vec::new();
            let mut drafts: Vec<Draft> = Vec::new();
            for (number, content) in (0..).zip(&contents) {
                let (message, headers) = outgoing(kind, number, content);
                alone.extend(read(Draft::new(&message, &headers, &[]).finish(&[])).unwrap());
                if !drafts.last_mut().is_some_and(|draft| draft.append(&message, &headers, &[])) {
                    drafts.push(Draft::new(&message, &headers, &[]));
                }
            }
            prop_assert!(drafts.len() <= 1 + contents.len() / 20);
            let envelopes = Vec::from_iter(drafts.into_iter().map(|draft| draft.finish(&[])));
            let ids = envelopes.iter().flat_map(|envelope| Envelope::request_ids(envelope));
            let requests = alone.iter().filter(|_| kind == Kind::Request);
            prop_assert!(ids.eq(requests.map(|(message, _)| message.request)));
            let batched = envelopes.into_iter().flat_map(|envelope| read(envelope).unwrap());
            prop_assert_eq!(Vec::from_iter(batched), alone);
        }

        /// The checksum is right, as it is from a faulty sender.
        #[test]
        fn damaged_batch_is_refused_or_read_without_a_panic(
            contents in prop::collection::vec(content(), 2..6),
            (at, byte) in (any::<prop::sample::Index>(), any::<u8>()),
        ) {
            let (first, headers) = outgoing(Kind::Request, 0, &contents[0]);
            let mut draft = Draft::new(&first, &headers, &[]);
            for (number, content) in (1..).zip(&contents[1..]) {
                let (message, headers) = outgoing(Kind::Request, number, content);
                prop_assert!(draft.append(&message, &headers, &[]));
            }
            *at.get_mut(&mut draft.bytes) = byte;
            let messages = read(draft.finish(&[])).map_or(0, |all| all.len());
            prop_assert!(messages <= MESSAGES_MAX);
        }
    }
}
