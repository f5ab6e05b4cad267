//! The wire format of announcements and replies, specified in `docs/internals/calls.md`.
//!
//! Pure; decoding never panics, and never allocates based on a declared length.

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_base::Incarnation;
use zmesh_protocol::codec::{Malformed, Reader, Writer};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::internals::*;
use zmesh_protocol::pattern::Pattern;
use zmesh_protocol::payload::Format;

use super::reply::Answer;
use crate::call::served::{Addressee, Entry, ServerTerms, ServerUpdate};

/// The request for a node's servers, now and whenever they change.
pub(super) const WATCH: &str = "_call.watch";
/// The request that sends changes to a watcher.
pub(super) const UPDATE: &str = "_call.update";
/// The request that carries a batch of a stream.
pub(super) const REPLIES: &str = "_call.replies";

const ADDRESSED: u8 = 1;
const FALLBACK: u8 = 2;
const MAY_ONLY_LISTEN: u8 = 4;

/// A request for a node's servers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct WatchServers {
    /// The sender's incarnation; unknown if it wants no updates.
    pub(super) watcher: Incarnation,
    /// The receiver's incarnation to which `known` refers.
    pub(super) origin: Incarnation,
    /// The revision that the sender has.
    pub(super) known: u64,
}

impl WatchServers {
    pub(super) fn encode(self) -> Bytes {
        [self.watcher.0, self.origin.0, self.known].map(u64::to_le_bytes).concat().into()
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let watcher = Incarnation(input.u64()?);
        let origin = Incarnation(input.u64()?);
        Ok(Self { watcher, origin, known: input.u64()? })
    }
}

pub(super) fn encode_update(update: &ServerUpdate) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u64_le(update.origin.0);
    out.put_u64_le(update.base);
    out.put_u64_le(update.revision);
    out.put_list(&update.added, |out, (id, entry)| {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        out.put_u64_le(*id);
        out.put_u8(
            flag(entry.is_addressed, ADDRESSED)
                | flag(entry.terms.is_fallback, FALLBACK)
                | flag(entry.terms.may_only_listen, MAY_ONLY_LISTEN),
        );
        out.put_name(entry.pattern.as_bytes());
        out.put_name(entry.terms.tag.as_bytes());
    });
    out.put_list(&update.removed, |out, id| out.put_u64_le(*id));
    out.freeze()
}

pub(super) fn decode_update(mut input: Bytes) -> Result<ServerUpdate, Malformed> {
    Ok(ServerUpdate {
        origin: Incarnation(input.u64()?),
        base: input.u64()?,
        revision: input.u64()?,
        added: input.list(|input| {
            let id = input.u64()?;
            let flags = input.u8()?;
            let pattern = input.text()?;
            if pattern.starts_with('_') || Pattern::new(&pattern).is_err() {
                return Err(Malformed);
            }
            let terms = ServerTerms {
                tag: input.text()?.into(),
                is_fallback: flags & FALLBACK != 0,
                may_only_listen: flags & MAY_ONLY_LISTEN != 0,
            };
            Ok((id, Entry { pattern: pattern.into(), terms, is_addressed: flags & ADDRESSED != 0 }))
        })?,
        removed: input.list(Reader::u64)?,
    })
}

/// Encodes the reply to an addressed call: its only answer, or nothing at the end of a stream.
pub(super) fn encode_answer(answer: Option<&Answer>) -> Bytes {
    let mut out = BytesMut::with_capacity(answer.map_or(0, answer_bytes));
    answer.into_iter().for_each(|answer| put_answer(&mut out, answer));
    out.freeze()
}

pub(super) fn encode_batch<'a>(
    stream: u64,
    answers: impl Iterator<Item = &'a Answer> + Clone,
) -> Bytes {
    let mut out = BytesMut::with_capacity(8 + answers.clone().map(answer_bytes).sum::<usize>());
    out.put_u64_le(stream);
    answers.for_each(|answer| put_answer(&mut out, answer));
    out.freeze()
}

/// Splits a batch into its stream id and its answers, of which there is at least one.
pub(super) fn decode_batch(mut input: Bytes) -> Result<(u64, Bytes), Malformed> {
    let stream = input.u64()?;
    if input.is_empty() { Err(Malformed) } else { Ok((stream, input)) }
}

/// Takes the next answer; `None` if the input is empty.
pub(super) fn read_answer(input: &mut Bytes) -> Result<Option<Answer>, Malformed> {
    if input.is_empty() {
        return Ok(None);
    }
    let format = if input.flag()? { Format::Raw } else { Format::MessagePack };
    let headers = match input.key()? {
        none if none.is_empty() => Headers::new(),
        headers => Headers::decode(&headers).map_err(|_| Malformed)?,
    };
    Ok(Some(Answer { format, headers, payload: input.value()? }))
}

fn put_answer(out: &mut BytesMut, answer: &Answer) {
    out.put_u8(u8::from(answer.format == Format::Raw));
    out.put_key(answer.headers.as_bytes());
    out.put_value(&answer.payload);
}

fn answer_bytes(answer: &Answer) -> usize {
    1 + 2 + answer.headers.as_bytes().len() + 4 + answer.payload.len()
}

/// Runs every decoder of calls on `input`.
///
/// # Panics
///
/// If something that was decoded changes when it is encoded and decoded again.
pub fn fuzz(input: &[u8]) {
    let input = Bytes::copy_from_slice(input);
    if let Ok(watch) = WatchServers::decode(input.clone()) {
        assert_eq!(WatchServers::decode(watch.encode()), Ok(watch));
    }
    if let Ok(update) = decode_update(input.clone()) {
        assert_eq!(decode_update(encode_update(&update)), Ok(update));
    }
    if let Ok((to, subject, payload)) = Addressee::decode(input.clone()) {
        let again =
            Addressee::decode([to.encode(subject.as_str()), payload.clone()].concat().into());
        assert_eq!(again, Ok((to, subject, payload)));
    }
    let mut answers = decode_batch(input).map(|(_, answers)| answers).unwrap_or_default();
    while let Ok(Some(answer)) = read_answer(&mut answers) {
        assert_eq!(read_answer(&mut encode_answer(Some(&answer))), Ok(Some(answer)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update() -> ServerUpdate {
        let terms = ServerTerms { tag: "t".into(), is_fallback: true, may_only_listen: false };
        let added = vec![(2, Entry { pattern: "a.*".into(), terms, is_addressed: true })];
        ServerUpdate { origin: Incarnation(0x1122), base: 1, revision: 3, added, removed: vec![1] }
    }

    /// `docs/internals/calls.md` shows these bytes: clients in other languages are tested with
    /// them.
    #[test]
    fn bytes_are_those_of_the_document() {
        let document = include_str!("../../../../docs/internals/calls.md");
        let origin = Incarnation(0x1122);
        let hi = Bytes::from_static(b"\xa2hi");
        let watch = WatchServers { watcher: Incarnation(0x3344), origin, known: 1 };
        let call = Addressee { incarnation: origin, offer: 2, stream: 7 }.encode("a.b");
        let call = Bytes::from([&call[..], &hi].concat());
        let headers = Headers::from_pairs([("k", "v")]).unwrap();
        let answer = Answer::new(Format::MessagePack, hi).with_headers(headers);
        for (name, bytes) in [
            ("watch", watch.encode()),
            ("update", encode_update(&update())),
            ("call", call),
            ("replies", encode_batch(7, std::iter::once(&answer))),
        ] {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            let row = format!("| `{name}` | `{hex}` |");
            assert!(document.contains(&row), "docs/internals/calls.md lacks {row}");
        }
    }

    /// Later builds may append fields; truncated input is rejected.
    #[test]
    fn trailing_bytes_are_ignored_and_truncation_is_rejected() {
        let whole = encode_update(&update());
        for end in 0..whole.len() {
            assert_eq!(decode_update(whole.slice(..end)), Err(Malformed), "{end} bytes");
        }
        assert_eq!(decode_update([&whole[..], b"more"].concat().into()), Ok(update()));
    }
}
