//! Shell: Answers: a status, headers, and a body that is there, or that comes bit by bit through a channel.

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

/// The type of JSON.
pub(super) const JSON: &str = "application/json";
/// The type of bytes that are taken as they are.
pub(super) const BYTES: &str = "application/octet-stream";

/// Bytes that are handed on at once. The rest stays here, and is counted, until the client has taken them.
const PART_BYTES: usize = 64 << 10;

/// The body of an answer.
#[derive(Debug)]
pub(super) enum Body {
    /// What is there and not yet sent, and what it holds of the memory for all answers.
    Whole(Bytes, Option<OwnedSemaphorePermit>),
    /// What comes, until the other end is dropped.
    Coming(Receiver<Bytes>),
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let next = match &mut *self {
            Self::Whole(bytes, _) if bytes.is_empty() => Poll::Ready(None),
            Self::Whole(bytes, _) => Poll::Ready(Some(bytes.split_to(bytes.len().min(PART_BYTES)))),
            Self::Coming(receiver) => receiver.poll_recv(cx),
        };
        next.map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Whole(bytes, _) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes, _) => SizeHint::with_exact(bytes.len() as u64),
            Self::Coming(_) => SizeHint::default(),
        }
    }
}

impl Body {
    /// Its size, if it is there.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Whole(bytes, _) => bytes.len(),
            Self::Coming(_) => 0,
        }
    }

    /// Holds this until it is sent.
    pub(super) fn hold(&mut self, permit: OwnedSemaphorePermit) {
        if let Self::Whole(_, held) = self {
            *held = Some(permit);
        }
    }
}

/// Bytes of a type.
pub(super) fn whole(
    status: StatusCode,
    kind: &'static str,
    bytes: impl Into<Bytes>,
) -> Response<Body> {
    with(status, kind, Body::Whole(bytes.into(), None))
}

/// A value as JSON.
pub(super) fn json(status: StatusCode, value: &impl Serialize) -> Response<Body> {
    let mut text = serde_json::to_vec(value).expect("our own answers have texts as keys");
    text.push(b'\n');
    whole(status, JSON, text)
}

/// No content.
pub(super) fn empty(status: StatusCode) -> Response<Body> {
    let mut answer = Response::new(Body::Whole(Bytes::new(), None));
    *answer.status_mut() = status;
    answer
}

/// A body that comes, of a type.
pub(super) fn coming(kind: &'static str, receiver: Receiver<Bytes>) -> Response<Body> {
    with(StatusCode::OK, kind, Body::Coming(receiver))
}

fn with(status: StatusCode, kind: &'static str, body: Body) -> Response<Body> {
    let mut answer = Response::new(body);
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    // Everything here is as it is now.
    answer.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    answer
}
