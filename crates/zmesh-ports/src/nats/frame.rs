//! Encodes what the port sends.
//!
//! Pure.

use std::fmt::Display;
use std::io::Write;

use bytes::Bytes;

use super::decoder::Message;
use crate::codec::Sink;
use crate::memory::SMALL_BYTES_MAX;

/// A `MSG` or `HMSG`, encoded once for all its subscribers. Its buffer is reused.
#[derive(Debug, Default)]
pub(super) struct Frame {
    bytes: Vec<u8>,
    /// Where each subscriber's id is inserted.
    sid_at: usize,
    /// A body that the subscribers share. It follows `bytes`.
    large: Option<Bytes>,
}

impl Frame {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.large = None;
    }

    /// Encodes a message into an empty frame.
    pub(super) fn set(&mut self, message: &Message<'_>) {
        let Message { subject, headers, payload, .. } = *message;
        put(&mut self.bytes, [if headers.is_empty() { b"MSG " } else { b"HMSG " }, subject, b" "]);
        self.sid_at = self.bytes.len();
        end_line(&mut self.bytes, message);
        if headers.len() + payload.len() <= SMALL_BYTES_MAX {
            put(&mut self.bytes, [headers, payload, b"\r\n"])
        } else {
            self.large = Some([headers, payload, b"\r\n"].concat().into())
        }
    }

    #[inline]
    pub(super) fn emit(&self, sid: &[u8], out: &mut dyn Sink) {
        let (head, tail) = self.bytes.split_at(self.sid_at);
        out.copy(head);
        out.copy(sid);
        out.copy(tail);
        if let Some(large) = &self.large {
            out.share(large);
        }
    }
}

/// Encodes a message as a client would send it.
pub(super) fn publication(message: &Message<'_>) -> Bytes {
    let Message { subject, reply, headers, payload } = *message;
    let mut out =
        Vec::with_capacity(32 + subject.len() + reply.len() + headers.len() + payload.len());
    put(&mut out, [if headers.is_empty() { b"PUB " } else { b"HPUB " }, subject]);
    end_line(&mut out, message);
    put(&mut out, [headers, payload, b"\r\n"]);
    out.into()
}

/// Encodes an `-ERR`.
pub(super) fn error(text: impl Display) -> Vec<u8> {
    let text = text.to_string().replace(['\r', '\n'], " ");
    format!("-ERR '{text}'\r\n").into_bytes()
}

/// Encodes the refusal of one `Publish` or `Subscription`. This is the only form of error after
/// which every client library keeps its connection.
pub(super) fn refusal(of: &str, subject: &[u8], reason: impl Display) -> Vec<u8> {
    let subject = String::from_utf8_lossy(subject);
    error(format_args!("Permissions Violation for {of} to \"{subject}\": {reason}"))
}

/// Like [`refusal`], for a subscription. A client finds it by its pattern and its queue group.
pub(super) fn denied_subscription(
    pattern: &[u8],
    group: Option<&[u8]>,
    reason: impl Display,
) -> Vec<u8> {
    let pattern =
        group.map_or_else(|| pattern.to_vec(), |it| [pattern, b"\" using queue \"", it].concat());
    refusal("Subscription", &pattern, reason)
}

/// Appends the reply subject and the sizes.
fn end_line(out: &mut Vec<u8>, &Message { reply, headers, payload, .. }: &Message<'_>) {
    if !reply.is_empty() {
        put(out, [b" ", reply]);
    }
    let _infallible = match headers.len() {
        0 => write!(out, " {}\r\n", payload.len()),
        bytes => write!(out, " {bytes} {}\r\n", bytes + payload.len()),
    };
}

fn put<const N: usize>(out: &mut Vec<u8>, parts: [&[u8]; N]) {
    parts.iter().for_each(|part| out.extend_from_slice(part));
}
