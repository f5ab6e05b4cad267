//! Converts between the frames of a ZeroMQ publication, and a subject with one payload.
//!
//! `SUBJECT PAYLOAD` in two frames needs nothing else. Of the other forms headers keep the shape,
//! so that SUB sockets get the frames that were sent.
//!
//! Pure.

use std::fmt::Write;

use bytes::{Buf, BufMut, Bytes};
use zmesh_protocol::headers::{HEADERS_BYTES_MAX, Headers};
use zmesh_protocol::subject::SUBJECT_BYTES_MAX;

/// The sizes of the frames after the first, separated by spaces, or one of the following words.
const SHAPE_HEADER: &str = "zmesh-zeromq-frames";
/// The subject was the only frame.
const SUBJECT_ONLY: &str = "subject";
/// The subject, a space and the payload were one frame.
const ONE_FRAME: &str = "one";
/// The payload was the only frame.
const PAYLOAD_ONLY: &str = "payload";
/// The payload has all frames, each after its length in 4 bytes, because headers would be too large.
const PREFIXED: &str = "prefixed";
/// The first of several frames in hexadecimal, unless it is the subject.
const TOPIC_HEADER: &str = "zmesh-zeromq-topic";

/// A message of a PUB or PUSH socket.
pub(super) struct FramedMessage {
    pub(super) subject: String,
    pub(super) payload: Bytes,
    pub(super) headers: Vec<(&'static str, String)>,
}

/// What the subject of a message starts with, if its first frame starts with `topic`: the bytes before
/// the first space, percent-encoded where a subject cannot have them.
pub(super) fn subject_start(topic: &[u8]) -> String {
    let mut text = String::new();
    for &byte in topic.iter().take(SUBJECT_BYTES_MAX).take_while(|byte| **byte != b' ') {
        let is_plain = match byte {
            b'*' | b'>' => false,
            b'_' => !text.is_empty(),
            b'.' => !text.is_empty() && !text.ends_with('.') && text.len() + 1 < SUBJECT_BYTES_MAX,
            _ => byte.is_ascii_graphic(),
        };
        if is_plain {
            text.push(byte.into());
        } else {
            let _infallible = write!(text, "%{byte:02X}");
        }
    }
    text.truncate(SUBJECT_BYTES_MAX);
    text
}

/// The subject of a message with this first frame. `%` stands for an empty last word.
pub(super) fn subject_of(topic: &[u8]) -> String {
    let start = subject_start(topic);
    if start.is_empty() || start.ends_with('.') { start + "%" } else { start }
}

/// Reads at least one frame.
pub(super) fn join(frames: &[Bytes]) -> FramedMessage {
    let first = &frames[0];
    let rest = &frames[1..];
    let subject = subject_of(&frames[0]);
    let shaped = |word: &str| vec![(SHAPE_HEADER, word.to_owned())];
    let (mut payload, mut headers) = match (rest, first.strip_prefix(subject.as_bytes())) {
        ([], Some([])) => (Bytes::new(), shaped(SUBJECT_ONLY)),
        ([], Some([b' ', text @ ..])) => (first.slice_ref(text), shaped(ONE_FRAME)),
        ([], _) => (first.clone(), shaped(PAYLOAD_ONLY)),
        ([payload], _) => (payload.clone(), Vec::new()),
        _ => {
            let sizes = Vec::from_iter(rest.iter().map(|frame| frame.len().to_string()));
            (rest.concat().into(), shaped(&sizes.join(" ")))
        }
    };
    if !rest.is_empty() && *first != subject {
        let topic = first.slice(..first.len().min(HEADERS_BYTES_MAX));
        headers.push((TOPIC_HEADER, format!("{topic:x}")));
    }
    // The rest is left for the names, and for the headers that the node adds.
    if headers.iter().map(|(_, value)| value.len()).sum::<usize>() > HEADERS_BYTES_MAX - 512 {
        let mut all = Vec::new();
        for frame in frames {
            all.put_uint_le(frame.len() as u64, 4);
            all.put_slice(frame);
        }
        payload = all.into();
        headers = shaped(PREFIXED);
    }
    FramedMessage { subject, payload, headers }
}

/// Reverses [`join`]. Headers that do not fit the payload are ignored. So are those that name another
/// subject, which the publisher may not be allowed to use.
pub(super) fn split(subject: &str, payload: Bytes, headers: &Headers) -> Vec<Bytes> {
    let first = Bytes::copy_from_slice(subject.as_bytes());
    let is_genuine =
        |it: &Vec<Bytes>| it.first().is_some_and(|it| *it == first || subject_of(it) == subject);
    shaped(&first, payload.clone(), headers)
        .filter(is_genuine)
        .unwrap_or_else(|| vec![first, payload])
}

fn shaped(subject: &Bytes, mut payload: Bytes, headers: &Headers) -> Option<Vec<Bytes>> {
    let first = headers.get(TOPIC_HEADER).map_or_else(|| Some(subject.clone()), from_hex)?;
    let mut frames = vec![first];
    match headers.get(SHAPE_HEADER) {
        None => frames.push(std::mem::take(&mut payload)),
        Some(SUBJECT_ONLY) => {}
        Some(ONE_FRAME) => return Some(vec![[subject, &b" "[..], &payload].concat().into()]),
        Some(PAYLOAD_ONLY) => return Some(vec![payload]),
        Some(PREFIXED) => {
            frames.clear();
            while frames.len() < super::decoder::FRAMES_MAX
                && let Ok(size) = payload.try_get_u32_le()
            {
                frames.push(front(&mut payload, size as usize)?);
            }
        }
        Some(sizes) => {
            for size in sizes.split(' ') {
                frames.push(front(&mut payload, size.parse().ok()?)?);
            }
        }
    }
    payload.is_empty().then_some(frames)
}

fn front(payload: &mut Bytes, size: usize) -> Option<Bytes> {
    (size <= payload.len()).then(|| payload.split_to(size))
}

pub(super) fn from_hex(text: &str) -> Option<Bytes> {
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use zmesh_protocol::subject::Subject;

    use super::*;

    proptest! {
        #[test]
        fn subscriber_gets_the_frames_that_were_sent(
            pieces in prop::collection::vec("[a. _*%é\\x00]{0,4}", 1..4),
            repeats in prop::sample::select(&[[1, 1], [1, 1], [127, 1], [5_000, 1], [1, 2_000]][..]),
        ) {
            let mut frames = vec![Bytes::from(pieces[0].repeat(repeats[0]))];
            (0..repeats[1]).for_each(|_| frames.extend(pieces[1..].iter().cloned().map(Bytes::from)));
            let FramedMessage { subject, payload, headers } = join(&frames);
            prop_assert!(!Subject::new(&subject).unwrap().is_system());
            prop_assert_eq!(split(&subject, payload, &Headers::from_pairs(headers).unwrap()), frames);
        }
    }

    #[test]
    fn header_that_contradicts_the_message_is_ignored() {
        let shapes =
            ["1", "1 9", "x", SUBJECT_ONLY, PAYLOAD_ONLY, PREFIXED].map(|it| (SHAPE_HEADER, it));
        for header in shapes.into_iter().chain([(TOPIC_HEADER, "62"), (TOPIC_HEADER, "6")]) {
            assert_eq!(
                split("a", "123".into(), &Headers::from_pairs([header]).unwrap()),
                ["a", "123"]
            );
        }
    }
}
