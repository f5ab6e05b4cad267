//! Shell: Serves SET, GET, CLEAR and PING over the key-value protocol in docs/reference/tcp.md.

use bytes::Bytes;
use zmesh_node::__private::{is_catching_up, is_stalled};

mod wire;

pub use wire::{Decoder, Replies, Request};

use super::connection::Protocol;
use crate::codec::Sink;
use crate::kv::Kv;
use crate::port::credentials::anonymous;
use crate::port::problem::Problem;

/// The error text for a missing key.
const NOT_FOUND: &str = "Key not found";

/// Serves the store over this protocol.
pub(crate) struct Service {
    kv: Kv,
    replies: Replies,
}

impl Service {
    pub(crate) fn new(kv: &Kv, replies: Replies) -> Self {
        Self { kv: kv.on_behalf_of(anonymous(Self::NAME)), replies }
    }

    async fn set(&self, key: Bytes, value: Bytes) -> Result<Bytes, Problem> {
        let answer = match self.replies {
            Replies::Blog => Bytes::from_static(b"OK"),
            Replies::Code => key.clone(),
        };
        self.kv.set(key, value).await?;
        Ok(answer)
    }

    async fn clear(&self, key: Bytes) -> Result<Bytes, Problem> {
        let clear = self.kv.clear(key);
        match self.replies {
            Replies::Blog => {
                clear.await?;
                Ok(Bytes::from_static(b"OK"))
            }
            Replies::Code => {
                let cleared = clear.with_previous().await?;
                Ok(cleared.previous.map(|entry| entry.value).unwrap_or_default())
            }
        }
    }
}

impl Protocol for Service {
    const NAME: &'static str = "kv";
    const THREAD: &'static str = "zmesh-tcp-kv";
    type Decoder = Decoder;
    /// The result or the error text.
    type Response = Result<Bytes, Bytes>;

    fn describe(request: &Request) -> (&'static str, bool) {
        match request {
            Request::Clear { .. } => ("CLEAR", true),
            Request::Get { .. } => ("GET", false),
            Request::Ping { .. } => ("PING", false),
            Request::Set { .. } => ("SET", true),
        }
    }

    async fn answer(&self, request: Request) -> Result<(&'static str, Self::Response), Problem> {
        let answer = match request {
            Request::Clear { key } => self.clear(key).await?,
            Request::Get { key } => match self.kv.get(key).await? {
                Some(entry) => entry.value,
                None => return Ok(("not_found", Err(NOT_FOUND.into()))),
            },
            Request::Ping { .. } if is_stalled(self.kv.client()) => {
                return Err(Problem::busy("this member is stalled: use another"));
            }
            Request::Ping { .. } if is_catching_up(self.kv.client()) => {
                return Err(Problem::busy("this member is catching up: use another"));
            }
            Request::Ping { text } if text.is_empty() => Bytes::from_static(b"PONG"),
            Request::Ping { text } => text,
            Request::Set { key, value } => self.set(key, value).await?,
        };
        Ok(("ok", Ok(answer)))
    }

    fn refuse(problem: &Problem) -> Self::Response {
        Err(problem.to_string().into())
    }

    fn encode(&self, response: &Self::Response, out: &mut dyn Sink) {
        let (Ok(text) | Err(text)) = response;
        out.copy(&self.replies.head(response.is_err(), text.len()));
        out.share(text);
    }
}
