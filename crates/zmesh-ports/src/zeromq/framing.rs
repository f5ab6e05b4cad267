//! Converts between the frames of a ZeroMQ publication, and a subject with one payload.
//!
//! `SUBJECT PAYLOAD` in two frames needs nothing else. Of the other forms a header keeps the shape,
//! so that SUB sockets get the frames that were sent.
//!
//! Pure.

use bytes::Bytes;

use super::request::subject;
use crate::port::problem::Problem;
use crate::protocol::headers::Headers;

/// The sizes of the frames after the subject, separated by spaces, or else [`ONE_FRAME`].
pub(super) const HEADER: &str = "zmesh-zeromq-frames";
/// The subject, a space and the payload were one frame.
const ONE_FRAME: &str = "one";

/// A message of a PUB or PUSH socket.
pub(super) struct FramedMessage<'a> {
    pub(super) subject: &'a str,
    pub(super) payload: Bytes,
    /// The value of the [`HEADER`], if one is needed.
    pub(super) shape: Option<String>,
}

/// Reads at least one frame.
pub(super) fn join(frames: &[Bytes]) -> Result<FramedMessage<'_>, Problem> {
    let (first, rest) = (&frames[0], &frames[1..]);
    let (first, payload, shape) = match (rest, first.iter().position(|byte| *byte == b' ')) {
        ([], Some(space)) => (&first[..space], first.slice(space + 1..), Some(ONE_FRAME.into())),
        ([], None) => (&first[..], Bytes::new(), None),
        ([payload], _) => (&first[..], payload.clone(), None),
        _ => {
            let sizes = Vec::from_iter(rest.iter().map(|frame| frame.len().to_string()));
            (&first[..], rest.concat().into(), Some(sizes.join(" ")))
        }
    };
    Ok(FramedMessage { subject: subject(first)?, payload, shape })
}

/// Reverses [`join`]. A header that does not fit the payload is ignored.
pub(super) fn split(subject: &str, payload: Bytes, headers: &Headers) -> Vec<Bytes> {
    let first = Bytes::copy_from_slice(subject.as_bytes());
    let shaped = headers.get(HEADER).and_then(|shape| {
        if shape == ONE_FRAME {
            return Some(vec![[&first[..], b" ", &payload].concat().into()]);
        }
        let (mut frames, mut rest) = (vec![first.clone()], payload.clone());
        for size in shape.split(' ') {
            frames.push(rest.split_to(size.parse().ok().filter(|size| *size <= rest.len())?));
        }
        rest.is_empty().then_some(frames)
    });
    shaped.unwrap_or_else(|| vec![first, payload])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriber_gets_the_frames_that_were_sent_whatever_their_form() {
        for text in ["a|1", "a 1 2", "a ", "a|1||23"] {
            let frames = Vec::from_iter(text.split('|').map(Bytes::from));
            let FramedMessage { subject, payload, shape } = join(&frames).unwrap();
            let headers = Headers::from_pairs(shape.map(|shape| (HEADER, shape))).unwrap();
            assert_eq!((subject, split(subject, payload, &headers)), ("a", frames.clone()));
        }
        for shape in ["1", "1 9", "x"] {
            let headers = Headers::from_pairs([(HEADER, shape)]).unwrap();
            assert_eq!(split("a", "123".into(), &headers), ["a", "123"]);
        }
    }
}
