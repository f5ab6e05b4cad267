//! The text of responses and events, within the node's memory budget for replies.
//!
//! Text is reserved as it grows. A large value is not copied into the text: the output refers to
//! it, and escapes or encodes it piece by piece while the client reads. Concurrent readers of one
//! value share its bytes and its reservation.
//!
//! Pure, except that it reserves memory.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use zmesh_protocol::json::{self, Coding, NoJsonForm, to_base64};
use zmesh_protocol::payload::Format;

use crate::memory::{Budget, Exhausted, Priority, Reservation, SMALL_BYTES_MAX};
use crate::port::charge::FREE_BYTES;
use crate::port::problem::Problem;

/// The size from which a value is shared instead of copied.
const SHARED_BYTES_MIN: usize = SMALL_BYTES_MAX + 1;
/// The bytes of a value that are encoded at a time. A multiple of 3, so that base64 has no padding.
const PIECE_BYTES: usize = 6 << 10;
/// The memory of an encoded piece: up to six bytes for each, in a buffer that has doubled.
const ENCODED_BYTES_MAX: usize = 8 * PIECE_BYTES;

/// The reply budget, and the large values that responses currently refer to.
#[derive(Clone, Debug)]
pub(super) struct ReplyBudget {
    budget: Budget,
    shared: Arc<Mutex<Vec<Weak<Shared>>>>,
}

/// A large value, measured once for all its readers.
#[derive(Debug)]
struct Shared {
    bytes: Bytes,
    /// The encoding, and the length of the JSON string without its quotes.
    form: OnceLock<(Coding, usize)>,
}

/// Keeps a [`Shared`] alive from within [`Bytes`].
struct BytesOwner(Arc<Shared>);

impl AsRef<[u8]> for BytesOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl ReplyBudget {
    pub(super) fn new(budget: Budget) -> Self {
        Self { budget, shared: Arc::default() }
    }

    /// Returns the text that `write` produces. A connection has one such output at a time, so a
    /// short one needs no reservation.
    pub(super) fn write(
        &self,
        write: impl FnOnce(&mut Writer<'_>),
    ) -> Result<Output, ReplyDropped> {
        self.write_beyond(FREE_BYTES, write)
    }

    /// Like [`write`](Self::write), for text that waits in a queue. All of it is reserved.
    pub(super) fn write_queued(
        &self,
        write: impl FnOnce(&mut Writer<'_>),
    ) -> Result<Output, ReplyDropped> {
        self.write_beyond(0, write)
    }

    fn write_beyond(
        &self,
        free: usize,
        write: impl FnOnce(&mut Writer<'_>),
    ) -> Result<Output, ReplyDropped> {
        let mut writer = Writer { free, ..self.writer()? };
        write(&mut writer);
        writer.finish()
    }

    /// Starts a text that is written in several steps.
    pub(super) fn writer(&self) -> Result<Writer<'_>, ReplyDropped> {
        let text = Vec::new();
        let values = Vec::new();
        let memory = self.reserve(0)?;
        Ok(Writer { replies: self, text, values, free: FREE_BYTES, memory, failure: None })
    }

    /// Charges existing bytes to the budget until the result is dropped.
    pub(super) fn hold(&self, bytes: Bytes) -> Result<Bytes, ReplyDropped> {
        if bytes.len() < SHARED_BYTES_MIN {
            Ok(self.reserve(bytes.len())?.attach(bytes))
        } else {
            self.budget.share(bytes, Priority::Reply).map_err(ReplyDropped)
        }
    }

    /// Reserves memory for other buffers of a response.
    pub(super) fn reserve(&self, bytes: usize) -> Result<Reservation, ReplyDropped> {
        // Grow instead of queueing: a reply that is sent frees memory for those who wait.
        let mut memory = self.budget.try_reserve(0, Priority::Reply).map_err(ReplyDropped)?;
        memory.try_grow(bytes).map(|()| memory).map_err(ReplyDropped)
    }

    fn share(&self, bytes: &Bytes) -> Result<Arc<Shared>, ReplyDropped> {
        let bytes = self.hold(bytes.clone())?;
        let mut all = self.shared.lock();
        all.retain(|known| known.strong_count() > 0);
        let is_same = |known: &Arc<Shared>| std::ptr::eq(&known.bytes[..], &bytes[..]);
        if let Some(known) = all.iter().filter_map(Weak::upgrade).find(is_same) {
            return Ok(known);
        }
        let shared = Arc::new(Shared { bytes, form: OnceLock::new() });
        all.push(Arc::downgrade(&shared));
        Ok(shared)
    }
}

/// The budget has no memory for a reply. The request itself has been handled.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyDropped(Exhausted);

impl From<ReplyDropped> for Problem {
    fn from(ReplyDropped(cause): ReplyDropped) -> Self {
        Self {
            message: format!("the response was dropped: {cause}"),
            ..Self::from(cause).in_part()
        }
    }
}

/// Writes JSON or events. Once the budget is exhausted, it ignores further input, and
/// [`ReplyBudget::write`] returns the error.
pub(super) struct Writer<'a> {
    replies: &'a ReplyBudget,
    text: Vec<u8>,
    /// The large values, each with its position in `text`.
    values: Vec<(usize, BodyPart)>,
    /// The bytes that it may still allocate without a reservation.
    free: usize,
    memory: Reservation,
    failure: Option<ReplyDropped>,
}

impl Writer<'_> {
    /// Writes text as it is.
    pub(super) fn text(&mut self, text: impl AsRef<[u8]>) {
        let text = text.as_ref();
        let capacity = self.text.capacity();
        let needed = self.text.len() + text.len();
        if needed > capacity {
            let grown = needed.max(capacity + capacity.clamp(256, 1 << 20));
            if !self.reserve(grown - capacity) {
                return;
            }
            self.text.reserve_exact(grown - self.text.len());
        }
        self.text.extend_from_slice(text);
    }

    /// Writes a value as JSON.
    pub(super) fn json(&mut self, value: &(impl Serialize + ?Sized)) {
        let written = serde_json::to_writer(&mut *self, value);
        debug_assert!(written.is_ok() || self.failure.is_some(), "responses have string keys");
    }

    /// Writes a JSON array, and each of its items with `write`.
    pub(super) fn list<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Self, T),
    ) {
        self.text("[");
        for (index, item) in items.into_iter().enumerate() {
            self.text(if index == 0 { "" } else { "," });
            write(self, item);
        }
        self.text("]");
    }

    /// Writes the object `fields`, with a field `name` whose value comes from `write`.
    pub(super) fn object<T>(
        &mut self,
        fields: &Value,
        name: &str,
        write: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let fields = fields.as_object().into_iter().flatten();
        self.text("{");
        for (other, value) in fields.clone().filter(|(other, _)| other.as_str() < name) {
            self.field(other, |writer| writer.json(value));
            self.text(",");
        }
        let result = self.field(name, write);
        for (other, value) in fields.filter(|(other, _)| other.as_str() > name) {
            self.text(",");
            self.field(other, |writer| writer.json(value));
        }
        self.text("}");
        result
    }

    /// Writes the object `fields` with the fields `value` and `encoding`: text if `value` is UTF-8,
    /// otherwise base64.
    pub(super) fn valued(&mut self, fields: Value, value: &Bytes) {
        self.valued_in(None, fields, value);
    }

    /// Like [`valued`](Self::valued), in the encoding `wanted` if that is base64.
    pub(super) fn valued_in(&mut self, wanted: Option<Coding>, mut fields: Value, value: &Bytes) {
        let shared = (value.len() >= SHARED_BYTES_MIN).then(|| self.replies.share(value));
        let Some(shared) = self.check(shared.transpose()) else { return };
        let (coding, bytes) = match (wanted, &shared) {
            (Some(Coding::Base64), _) => base64_form(value),
            (Some(Coding::Utf8) | None, Some(shared)) => *shared.form.get_or_init(|| form(value)),
            (Some(Coding::Utf8) | None, None) => form(value),
        };
        fields["encoding"] = if coding == Coding::Utf8 { "utf-8" } else { "base64" }.into();
        // Text without special characters is its own JSON.
        let coding = Some(coding).filter(|_| bytes != value.len());
        self.object(&fields, "value", |writer| {
            writer.text("\"");
            match (shared, coding) {
                (Some(shared), _) => {
                    writer.refer(BodyPart {
                        source: Bytes::from_owner(BytesOwner(shared)),
                        coding,
                        bytes,
                    });
                }
                (None, Some(coding)) => writer.text(encode(coding, value)),
                (None, None) => writer.text(value),
            }
            writer.text("\"");
        });
    }

    /// Writes a payload as JSON.
    pub(super) fn payload(&mut self, format: Format, bytes: &[u8]) -> Result<(), NoJsonForm> {
        let scratch =
            self.replies.reserve(json::writing_bytes(bytes.len()).saturating_sub(FREE_BYTES));
        let Some(_scratch) = self.check(scratch) else { return Ok(()) };
        json::write(format, bytes, self).or_else(|refusal| refusal.map_or(Ok(()), Err))
    }

    /// Runs `write`, and takes back its output if it fails.
    pub(super) fn attempt<E>(
        &mut self,
        write: impl FnOnce(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        let text = self.text.len();
        let values = self.values.len();
        write(self).inspect_err(|_| {
            self.text.truncate(text);
            self.values.truncate(values);
        })
    }

    /// Writes another output, and shares its large values.
    pub(super) fn append(&mut self, output: &Output) {
        for part in [&output.first].into_iter().chain(&output.rest) {
            if part.coding.is_none() && part.bytes < SHARED_BYTES_MIN {
                self.text(&part.source)
            } else {
                self.refer(part.clone())
            }
        }
    }

    fn field<T>(&mut self, name: &str, write: impl FnOnce(&mut Self) -> T) -> T {
        self.json(name);
        self.text(":");
        write(self)
    }

    fn refer(&mut self, part: BodyPart) {
        let is_first_encoded = self.values.iter().all(|(_, it)| it.coding.is_none());
        if part.coding.is_some() && is_first_encoded {
            self.reserve(ENCODED_BYTES_MAX);
        }
        self.values.push((self.text.len(), part));
    }

    fn reserve(&mut self, bytes: usize) -> bool {
        let charged = bytes.saturating_sub(self.free);
        self.free -= bytes - charged;
        self.failure =
            self.failure.or_else(|| self.memory.try_grow(charged).err().map(ReplyDropped));
        self.failure.is_none()
    }

    fn check<T>(&mut self, result: Result<T, ReplyDropped>) -> Option<T> {
        result.inspect_err(|error| self.failure = self.failure.or(Some(*error))).ok()
    }

    /// The length of the text so far.
    pub(super) fn bytes(&self) -> usize {
        self.text.len() + self.values.iter().map(|(_, part)| part.bytes).sum::<usize>()
    }

    /// Fails once the budget is exhausted.
    pub(super) fn status(&self) -> Result<(), ReplyDropped> {
        self.failure.map_or(Ok(()), Err)
    }

    pub(super) fn finish(self) -> Result<Output, ReplyDropped> {
        self.status()?;
        let Self { text, values, memory, .. } = self;
        let text = Bytes::from(text);
        let mut text = if memory.bytes() == 0 { text } else { memory.attach(text) };
        let mut rest = VecDeque::with_capacity(2 * values.len());
        for (position, part) in values.into_iter().rev() {
            rest.push_front(BodyPart::plain(text.split_off(position)));
            rest.push_front(part);
        }
        Ok(Output { first: BodyPart::plain(text), rest })
    }
}

impl io::Write for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.text(bytes);
        self.failure.map_or(Ok(bytes.len()), |_| Err(io::ErrorKind::OutOfMemory.into()))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Text that is ready to send. It iterates over its pieces, none of which is empty.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// Most outputs have one part, which then needs no allocation.
    first: BodyPart,
    rest: VecDeque<BodyPart>,
}

#[derive(Clone, Debug, Default)]
struct BodyPart {
    source: Bytes,
    /// How `source` becomes the content of a JSON string. `None` sends it as it is.
    coding: Option<Coding>,
    /// The length once encoded.
    bytes: usize,
}

impl Output {
    /// Returns the length of the remaining pieces.
    pub(super) fn bytes(&self) -> usize {
        self.first.bytes + self.rest.iter().map(|part| part.bytes).sum::<usize>()
    }
}

/// Bytes that are small, static or [held](ReplyBudget::hold).
impl From<Bytes> for Output {
    fn from(bytes: Bytes) -> Self {
        Self { first: BodyPart::plain(bytes), rest: VecDeque::new() }
    }
}

impl Iterator for Output {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        while self.first.source.is_empty() {
            self.first = self.rest.pop_front()?;
        }
        let BodyPart { source, coding, bytes } = &mut self.first;
        let piece = match coding {
            None => std::mem::take(source),
            Some(coding) => encode(*coding, &source.split_to(source.len().min(PIECE_BYTES))).into(),
        };
        *bytes -= piece.len();
        Some(piece)
    }
}

impl BodyPart {
    fn plain(source: Bytes) -> Self {
        Self { bytes: source.len(), source, coding: None }
    }
}

/// Returns the encoding of a value, and the length of its JSON string without the quotes.
fn form(value: &[u8]) -> (Coding, usize) {
    match str::from_utf8(value) {
        Ok(_) if is_plain(value) => (Coding::Utf8, value.len()),
        Ok(_) => (Coding::Utf8, value.iter().map(|byte| escaped(*byte).1).sum()),
        Err(_) => base64_form(value),
    }
}

/// Whether no byte is [`escaped`]. Without an early exit, the loop takes many bytes at a time.
fn is_plain(text: &[u8]) -> bool {
    text.iter().fold(true, |all, byte| all & !matches!(byte, ..b' ' | b'"' | b'\\'))
}

fn base64_form(value: &[u8]) -> (Coding, usize) {
    (Coding::Base64, value.len().div_ceil(3) * 4)
}

/// Encodes a piece of a value. Escapes replace only ASCII, so a piece may end within a character.
fn encode(coding: Coding, piece: &[u8]) -> Vec<u8> {
    if coding == Coding::Base64 {
        return to_base64(piece).into_bytes();
    }
    let mut text = Vec::with_capacity(piece.len());
    for (bytes, length) in piece.iter().map(|byte| escaped(*byte)) {
        text.extend_from_slice(&bytes[..length]);
    }
    text
}

/// Returns a byte as `serde_json` writes it within a string, and the length of that.
const fn escaped(byte: u8) -> ([u8; 6], usize) {
    let letter = match byte {
        b'"' | b'\\' => byte,
        0x08 => b'b',
        b'\t' => b't',
        b'\n' => b'n',
        0x0c => b'f',
        b'\r' => b'r',
        0x20.. => return ([byte; 6], 1),
        _ => {
            let low = b"0123456789abcdef"[(byte & 0xf) as usize];
            return ([b'\\', b'u', b'0', b'0', b'0' + (byte >> 4), low], 6);
        }
    };
    ([b'\\', letter, 0, 0, 0, 0], 2)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn write(replies: &ReplyBudget, value: &Bytes) -> Result<Output, ReplyDropped> {
        replies.write(|writer| writer.valued(json!({ "a": 1, "version": 2 }), value))
    }

    #[test]
    fn streamed_values_are_what_serde_would_write() {
        let replies = ReplyBudget::new(Budget::new(4 << 20));
        let special: String = ('\0'..='\u{7f}').chain(['é', '€']).collect();
        for unit in [b"plain", special.as_bytes(), b"\xff\x00"] {
            for count in [0, 1, SHARED_BYTES_MIN / unit.len() + 2] {
                let value = Bytes::from(unit.repeat(count));
                let (text, encoding) = json::encoded(&value);
                let expected = json!({ "a": 1, "encoding": encoding, "value": text, "version": 2 });
                let output = write(&replies, &value).unwrap();
                let copy = replies.write(|writer| writer.append(&output)).unwrap();
                for output in [output, copy] {
                    assert_eq!(output.bytes(), expected.to_string().len());
                    assert_eq!(
                        output.flatten().collect::<Vec<_>>(),
                        expected.to_string().as_bytes()
                    );
                }
            }
        }
        assert_eq!(replies.budget.usage(Priority::Reply).used, 0);
    }

    #[test]
    fn readers_of_one_value_share_its_reservation() {
        let replies = ReplyBudget::new(Budget::new(4 << 20));
        let [value, other] = [b'a', b'b'].map(|byte| Bytes::from(vec![byte; 1 << 20]));
        let outputs: Vec<_> = (0..300).map(|_| write(&replies, &value).unwrap()).collect();
        let raw = replies.hold(value).unwrap();
        assert!(write(&replies, &other).unwrap_err().0.is_temporary());
        drop((outputs, raw));
        write(&replies, &other).unwrap();
    }

    #[test]
    fn text_beyond_the_budget_is_refused() {
        let replies = ReplyBudget::new(Budget::new(1 << 20));
        let zeros = vec![0; 100_000];
        let written = replies.write(|writer| writer.payload(Format::Raw, &zeros).unwrap());
        assert!(!written.unwrap_err().0.is_temporary());
    }
}
