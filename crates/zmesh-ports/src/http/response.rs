//! Shell: HTTP responses, with a body that is either buffered or streamed through a channel.

use std::convert::Infallible;
use std::io::IoSlice;
use std::mem::take;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use hyper::body::{Frame, SizeHint};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use serde::Serialize;
use tokio::sync::mpsc::Receiver;

use super::output::{Output, ReplyBudget, ReplyDropped, Writer};
use crate::port::charge::FREE_BYTES;

/// The media type of JSON.
pub(super) const JSON: &str = "application/json";
/// The media type of raw bytes.
pub(super) const BYTES: &str = "application/octet-stream";
/// The media type of an event stream.
pub(super) const EVENTS: &str = "text/event-stream";

/// A response body.
#[derive(Debug)]
pub(super) enum Body {
    /// Bytes that were not reserved by the handler; see [`Body::hold`].
    Buffered(Bytes),
    /// The first event, and a stream that ends when the sender is dropped.
    Streaming(Output, Receiver<Output>),
    /// Reserved text.
    Written(Output),
}

impl hyper::body::Body for Body {
    type Data = Chunk;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, Infallible>>> {
        let output = match &mut *self {
            Self::Buffered(bytes) => take(bytes).into(),
            Self::Streaming(first, receiver) if first.bytes() == 0 => {
                ready!(receiver.poll_recv(cx)).unwrap_or_default()
            }
            Self::Streaming(output, _) | Self::Written(output) => take(output),
        };
        Poll::Ready(Chunk::of(output).map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.size_hint().exact() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streaming(..) => SizeHint::default(),
            Self::Written(output) => SizeHint::with_exact(output.bytes() as u64),
        }
    }
}

impl Body {
    /// Returns the whole body, or the start of a stream.
    pub(super) fn into_bytes(self) -> Bytes {
        match self {
            Self::Buffered(bytes) => bytes,
            Self::Streaming(output, _) | Self::Written(output) => output.flatten().collect(),
        }
    }

    /// Charges a buffered body to the budget until it is sent. Such a body is a value that exists
    /// already, or a report of limited size.
    pub(super) fn hold(&mut self, replies: &ReplyBudget) -> Result<(), ReplyDropped> {
        if let Self::Buffered(bytes) = self
            && bytes.len() > FREE_BYTES
        {
            *self = Self::Written(replies.hold(take(bytes))?.into());
        }
        Ok(())
    }
}

/// An [`Output`] that is encoded while hyper writes it. As one chunk of the transfer coding, an
/// event reaches even a client that only splits the stream into lines.
#[derive(Debug)]
pub(super) struct Chunk {
    /// Empty only at the end.
    piece: Bytes,
    rest: Output,
}

impl Chunk {
    fn of(mut output: Output) -> Option<Self> {
        Some(Self { piece: output.next()?, rest: output })
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.piece.len() + self.rest.bytes()
    }

    fn chunk(&self) -> &[u8] {
        &self.piece
    }

    fn advance(&mut self, mut bytes: usize) {
        while bytes >= self.piece.len() && !self.piece.is_empty() {
            bytes -= self.piece.len();
            self.piece = self.rest.next().unwrap_or_default();
        }
        self.piece.advance(bytes);
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let Some((first, others)) = slices.split_first_mut() else { return 0 };
        *first = IoSlice::new(&self.piece);
        if self.rest.bytes() == 0 {
            return 1;
        }
        // hyper would fill free slots with what follows this chunk, ahead of its later pieces.
        others.fill(IoSlice::new(&[]));
        slices.len()
    }
}

/// Builds a buffered response with the media type `kind`.
pub(super) fn buffered(
    status: StatusCode,
    kind: &'static str,
    bytes: impl Into<Bytes>,
) -> Response<Body> {
    with(status, kind, Body::Buffered(bytes.into()))
}

/// Builds a JSON response that has no values or payloads.
pub(super) fn json(status: StatusCode, value: &impl Serialize) -> Response<Body> {
    let mut text = serde_json::to_vec(value).expect("responses only have string keys");
    text.push(b'\n');
    buffered(status, JSON, text)
}

/// Builds a successful JSON response whose size depends on stored data or on a peer.
pub(super) fn written(
    replies: &ReplyBudget,
    write: impl FnOnce(&mut Writer<'_>),
) -> Result<Response<Body>, ReplyDropped> {
    let output = replies.write(|writer| {
        write(writer);
        writer.text("\n");
    })?;
    Ok(with(StatusCode::OK, JSON, Body::Written(output)))
}

/// Builds a response without a body.
pub(super) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::Buffered(Bytes::new()));
    *response.status_mut() = status;
    response
}

/// Builds an event stream that starts with `first`.
pub(super) fn events(first: Output, receiver: Receiver<Output>) -> Response<Body> {
    let mut response = with(StatusCode::OK, EVENTS, Body::Streaming(first, receiver));
    // By default, nginx holds a response back until its buffers are full.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

fn with(status: StatusCode, kind: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    // Responses describe live state and must not be cached.
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
