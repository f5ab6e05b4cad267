//! Converts between the frames of a request or a reply, and a payload with headers.
//!
//! One frame is the payload itself, so that any handler can read it. Several are joined, each after
//! its length.
//!
//! Pure.

use bytes::{Buf, BufMut, Bytes};
use zmesh_protocol::headers::Headers;

use super::decoder::FRAMES_MAX;
use super::publication::from_hex;

/// The number of frames in the payload, unless that is one.
const FRAMES_HEADER: &str = "zmesh-zeromq-parts";
/// The frames of the envelope in hexadecimal, each followed by a dot; `-` for none. It is omitted for
/// the usual envelope, which is one empty frame.
const ENVELOPE_HEADER: &str = "zmesh-zeromq-envelope";
/// Tells apart the sockets that call through one node.
pub(super) const CLIENT_HEADER: &str = "zmesh-zeromq-client";
/// The most bytes of routing frames, counting one more for each. A longer start is no envelope.
const ENVELOPE_BYTES_MAX: usize = 1_024;

/// The frames of a message.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Multipart {
    /// The routing frames and the empty delimiter, which a DEALER may omit.
    pub(super) envelope: Vec<Bytes>,
    /// There is at least one frame.
    pub(super) body: Vec<Bytes>,
}

/// Returns how many frames of a request are its envelope. The last frame is never the delimiter.
pub(super) fn envelope_frames(frames: &[Bytes]) -> usize {
    let before_last = &frames[..frames.len().saturating_sub(1)];
    let count = before_last.iter().position(Bytes::is_empty).map_or(0, |delimiter| delimiter + 1);
    let bytes: usize = frames[..count].iter().map(|frame| frame.len() + 1).sum();
    if bytes <= ENVELOPE_BYTES_MAX { count } else { 0 }
}

impl Multipart {
    /// A message with the usual envelope.
    pub(super) fn of_body(body: Vec<Bytes>) -> Self {
        Self { envelope: vec![Bytes::new()], body }
    }

    /// Returns the payload and the headers.
    pub(super) fn join(&self) -> (Bytes, Headers) {
        let mut headers = Headers::new();
        let mut set = |name, value: &str| headers.insert(name, value).expect("both are short");
        match &self.envelope[..] {
            [] => set(ENVELOPE_HEADER, "-"),
            [_delimiter] => {}
            frames => {
                set(ENVELOPE_HEADER, &String::from_iter(frames.iter().map(|it| format!("{it:x}."))))
            }
        }
        if let [frame] = &self.body[..] {
            return (frame.clone(), headers);
        }
        set(FRAMES_HEADER, &self.body.len().to_string());
        let mut payload = Vec::with_capacity(self.body.iter().map(|frame| 4 + frame.len()).sum());
        for frame in &self.body {
            payload.put_uint_le(frame.len() as u64, 4);
            payload.put_slice(frame);
        }
        (payload.into(), headers)
    }

    /// Reverses [`join`](Self::join). Headers that do not fit are ignored.
    pub(super) fn split(payload: Bytes, headers: &Headers) -> Self {
        let body = frames_of(payload.clone(), headers).unwrap_or_else(|| vec![payload]);
        match envelope_of(headers) {
            Some(envelope) => Self { envelope, body },
            None => Self::of_body(body),
        }
    }
}

fn frames_of(mut payload: Bytes, headers: &Headers) -> Option<Vec<Bytes>> {
    let count =
        headers.get(FRAMES_HEADER)?.parse().ok().filter(|it| (1..=FRAMES_MAX).contains(it))?;
    let frame = |_| {
        let size = payload.try_get_u32_le().ok()? as usize;
        (size <= payload.len()).then(|| payload.split_to(size))
    };
    let frames = (0..count).map(frame).collect::<Option<_>>()?;
    payload.is_empty().then_some(frames)
}

fn envelope_of(headers: &Headers) -> Option<Vec<Bytes>> {
    match headers.get(ENVELOPE_HEADER)? {
        "-" => Some(Vec::new()),
        text => {
            let frames: Vec<_> = text.split_terminator('.').map(from_hex).collect::<Option<_>>()?;
            let message = [&frames[..], &[Bytes::new()]].concat();
            (envelope_frames(&message) == frames.len()).then_some(frames)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_frames_pass_whole(
            frames in prop::collection::vec(
                prop_oneof![Just(0), 1..4_usize, 300..1_100_usize]
                    .prop_flat_map(|size| prop::collection::vec(any::<u8>(), size)),
                1..8,
            ),
        ) {
            let mut envelope = Vec::from_iter(frames.into_iter().map(Bytes::from));
            let body = envelope.split_off(envelope_frames(&envelope));
            let message = Multipart { envelope, body };
            let (payload, headers) = message.join();
            prop_assert_eq!(Multipart::split(payload, &headers), message);
        }
    }
}
