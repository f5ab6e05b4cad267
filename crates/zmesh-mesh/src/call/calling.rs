//! A call that is about to be sent, and its options.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;

use zmesh_protocol::headers::Headers;

use super::reply::{DecodeReply, Reply};
use super::retry::{Attempts, Options};
use super::stream_receiver::Replies;
use crate::error::RequestError;
use crate::handler::context::Context;
use crate::mesh::Mesh;
use crate::message::body::{Encoded, MessageBody};

/// A call that is sent when it is awaited. See [`Mesh::call`].
#[must_use = "a call is sent when it is awaited"]
pub struct Calling<R> {
    node: Mesh,
    body: Encoded,
    options: Options,
    decode: DecodeReply<R>,
}

impl<R> Calling<R> {
    pub(super) fn new(node: &Mesh, subject: &str, body: Encoded, decode: DecodeReply<R>) -> Self {
        let options = Options { subject: subject.into(), ..Options::default() };
        Self { node: node.weak(), body, options, decode }
    }

    /// Waits for the reply at most this long, including all retries. An inherited deadline that is
    /// earlier still applies. For a [stream](Self::stream), this limits the wait for each reply.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    /// Adds a header, as [`Request::header`](crate::message::request::Request::header) does.
    pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        self.body = self.body.and_then(|body| body.with_header(name.as_ref(), value.as_ref()));
        self
    }

    /// Replaces all headers that were set so far.
    pub fn headers(mut self, headers: Headers) -> Self {
        self.body = self.body.map(|body| MessageBody { headers, ..body });
        self
    }

    /// Declares that the request may be handled more than once.
    ///
    /// If its server is lost, the call goes to another one immediately. If its server has not
    /// replied after 1 s or a third of the timeout, whichever is shorter, a second one gets the
    /// call too, and the first reply wins. An error that a handler returns is final.
    pub fn idempotent(mut self) -> Self {
        self.options.is_idempotent = true;
        self
    }

    /// Never sends the call to an offer with this [tag](super::OfferOptions::tag).
    pub fn except(mut self, tag: &str) -> Self {
        self.options.except = Some(tag.into());
        self
    }

    /// Inherits from `context` instead of from the handler that awaits the call. With
    /// `Context::default()`, the call inherits nothing.
    pub fn context(mut self, context: Context) -> Self {
        self.options.context = Some(context);
        self
    }

    /// Returns the reply without decoding it, with its headers and the node that sent it.
    pub fn undecoded(self) -> Calling<Reply> {
        let Self { node, body, options, decode: _ } = self;
        Calling { node, body, options, decode: Ok }
    }

    /// Sends the call, and returns the stream of its replies. A server that does not
    /// [stream](Mesh::serve_stream) sends one reply.
    ///
    /// Until the first reply arrives, the call goes elsewhere as any call does. After that it
    /// stays with its server. Only an inherited deadline limits the duration of the whole stream.
    ///
    /// # Errors
    ///
    /// [`RequestError`]: the call could not be sent to any server. Errors of the server are
    /// returned by [`Replies::next`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the call.
    pub async fn stream(self) -> Result<Replies<R>, RequestError> {
        let options = Options { is_stream: true, ..self.options };
        Replies::open(Attempts::new(self.node, self.body, options)?, self.decode).await
    }
}

impl<R: 'static> IntoFuture for Calling<R> {
    type Output = Result<R, RequestError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    /// Sends the call immediately if a server is known.
    fn into_future(self) -> Self::IntoFuture {
        let decode = self.decode;
        let mut attempts = Attempts::new(self.node, self.body, self.options);
        let first = attempts.as_mut().map_err(|error| error.clone()).and_then(Attempts::try_send);
        Box::pin(async move {
            // Borrowed, because a move would store the state twice.
            let attempts = attempts.as_mut().map_err(|error| error.clone())?;
            let reply = attempts.reply(first).await;
            reply.and_then(decode).inspect_err(|error| attempts.span.failed(error))
        })
    }
}

impl<R> fmt::Debug for Calling<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Calling").field("subject", &self.options.subject).finish_non_exhaustive()
    }
}
