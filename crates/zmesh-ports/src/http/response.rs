//! Shell: HTTP responses, with a body that is either buffered or streamed through a channel.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::Receiver;

/// The media type of JSON.
pub(super) const JSON: &str = "application/json";
/// The media type of raw bytes.
pub(super) const BYTES: &str = "application/octet-stream";

/// The size of the chunks passed to hyper. The rest of the body stays in [`Body`], and counts
/// against the memory budget, until the client has read the earlier chunks.
const CHUNK_BYTES: usize = 64 << 10;

/// A response body.
#[derive(Debug)]
pub(super) enum Body {
    /// The unsent bytes, and their share of the memory budget for responses.
    Buffered(Bytes, Option<OwnedSemaphorePermit>),
    /// A stream that ends when the sender is dropped.
    Streaming(Receiver<Bytes>),
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let next = match &mut *self {
            Self::Buffered(bytes, _) if bytes.is_empty() => Poll::Ready(None),
            Self::Buffered(bytes, _) => {
                Poll::Ready(Some(bytes.split_to(bytes.len().min(CHUNK_BYTES))))
            }
            Self::Streaming(receiver) => receiver.poll_recv(cx),
        };
        next.map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Buffered(bytes, _) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(bytes, _) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streaming(_) => SizeHint::default(),
        }
    }
}

impl Body {
    /// Returns the size of a buffered body, or 0 for a stream.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Buffered(bytes, _) => bytes.len(),
            Self::Streaming(_) => 0,
        }
    }

    /// Holds `permit` until the body is sent.
    pub(super) fn hold(&mut self, permit: OwnedSemaphorePermit) {
        if let Self::Buffered(_, held) = self {
            *held = Some(permit);
        }
    }
}

/// Builds a buffered response with the media type `kind`.
pub(super) fn buffered(
    status: StatusCode,
    kind: &'static str,
    bytes: impl Into<Bytes>,
) -> Response<Body> {
    with(status, kind, Body::Buffered(bytes.into(), None))
}

/// Builds a JSON response.
pub(super) fn json(status: StatusCode, value: &impl Serialize) -> Response<Body> {
    let mut text = serde_json::to_vec(value).expect("responses only have string keys");
    text.push(b'\n');
    buffered(status, JSON, text)
}

/// Builds a response without a body.
pub(super) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::Buffered(Bytes::new(), None));
    *response.status_mut() = status;
    response
}

/// Builds a streaming response with the media type `kind`.
pub(super) fn streaming(kind: &'static str, receiver: Receiver<Bytes>) -> Response<Body> {
    with(StatusCode::OK, kind, Body::Streaming(receiver))
}

fn with(status: StatusCode, kind: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    // Responses describe live state and must not be cached.
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
