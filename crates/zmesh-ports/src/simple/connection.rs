//! Shell: Serves a request/response protocol as a [`Port`].
//!
//! A connection's next request runs only after the previous response is written, so a client that
//! does not read blocks only itself.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::watch;
use tokio::time::timeout;
use zmesh_base::limit::{STOP_GRACE, TCP_IDLE_TIMEOUT};

use super::wire::{Decode, Decoded};
use crate::codec::Sink;
use crate::error::Effect;
use crate::port::caller::{Caller, Rejection};
use crate::port::charge::FREE_BYTES;
use crate::port::credentials::Credential;
use crate::port::grace::cut_off;
use crate::port::problem::Problem;
use crate::port::socket::{Ended, Socket};
use crate::port::{Connection, Port};
use crate::replica::until_caller_leaves;

/// A request/response protocol without authentication. It acts on behalf of the port's
/// [anonymous](crate::port::credentials::anonymous) identity.
pub(crate) trait Protocol: Send + Sync + 'static {
    /// See [`Port::NAME`].
    const NAME: &'static str;
    /// See [`Port::THREAD`].
    const THREAD: &'static str;
    /// The decoder for its requests.
    type Decoder: Decode<Request: Send> + Send;
    /// A response, which may be an error.
    type Response: Send;

    /// Returns a request's name in metrics, and whether it is a write.
    fn describe(request: &Request<Self>) -> (&'static str, bool);

    /// Executes a request. Returns the outcome label for metrics, and the response.
    fn answer(
        &self,
        request: Request<Self>,
    ) -> impl Future<Output = Result<(&'static str, Self::Response), Problem>> + Send;

    /// Converts an error to a response.
    fn refuse(problem: &Problem) -> Self::Response;

    /// Encodes a response.
    fn encode(&self, response: &Self::Response, out: &mut dyn Sink);

    /// Advertises the listen address to other nodes until the result is dropped.
    fn advertise(&self, _: SocketAddr) -> Option<Box<dyn Send>> {
        None
    }
}

type Request<P> = <<P as Protocol>::Decoder as Decode>::Request;

/// The port of a [`Protocol`].
pub(crate) struct Simple<P>(pub(crate) P);

impl<P: Protocol> Port for Simple<P> {
    const NAME: &'static str = P::NAME;
    const THREAD: &'static str = P::THREAD;

    async fn serve(&self, Connection { stream, caller, stop }: Connection<'_>) {
        let mut socket = Socket::new(stream, caller);
        let ended = tokio::select! {
            biased;
            Err(ended) = self.serve_requests(&mut socket, caller, stop.clone()) => ended,
            problem = cut_off(&stop, STOP_GRACE) => problem.into(),
        };
        if let Ended::Refused(problem) = ended
            && self.put(&mut socket, P::refuse(&problem)).is_ok()
        {
            let _gone = socket.flush().await;
        }
    }

    fn refusal(&self, problem: &Problem) -> Bytes {
        let mut out = BytesMut::new();
        self.0.encode(&P::refuse(problem), &mut out);
        out.freeze()
    }

    fn background(
        self: Arc<Self>,
        address: SocketAddr,
    ) -> impl Future<Output = ()> + Send + 'static {
        let advertised = self.0.advertise(address);
        async move {
            let _advertised = advertised;
            std::future::pending().await
        }
    }
}

impl<P: Protocol> Simple<P> {
    async fn serve_requests(
        &self,
        socket: &mut Socket<'_>,
        caller: &Caller,
        mut stop: watch::Receiver<()>,
    ) -> Result<Infallible, Ended> {
        let mut decoder = P::Decoder::default();
        let mut is_admitted = false;
        loop {
            let decoded = decoder.decode(socket.input());
            let decoded = decoded.map_err(|error| Problem::invalid(error.to_string()))?;
            // A client is admitted with its first request, or as soon as that needs memory.
            if !matches!(decoded, Decoded::Wants(..=FREE_BYTES))
                && !std::mem::replace(&mut is_admitted, true)
                && let Err(Rejection::Full(problem)) = caller.authenticate(Credential::Nothing)
            {
                return Err(problem.into());
            }
            match decoded {
                Decoded::Request(request) => {
                    socket.end_request();
                    self.answer(request, socket, caller).await?;
                    socket.flush().await?;
                }
                Decoded::Wants(bytes) => tokio::select! {
                    biased;
                    // A request that has already arrived is handled even during shutdown.
                    filled = timeout(TCP_IDLE_TIMEOUT, socket.fill(bytes)) => {
                        filled.map_err(|_idle| Ended::Gone)??;
                    }
                    _ = stop.changed() => return Err(Ended::Gone),
                },
            }
        }
    }

    /// Executes a request and buffers its response. An error replaces a response that the memory
    /// budget does not allow.
    async fn answer(
        &self,
        request: Request<P>,
        socket: &mut Socket<'_>,
        caller: &Caller,
    ) -> Result<(), Problem> {
        let (name, is_write) = P::describe(&request);
        let started = caller.clock().now();
        let answered = until_caller_leaves(socket.closed(), pin!(self.0.answer(request))).await;
        let answered = answered.and_then(|(outcome, response)| {
            self.put(socket, response).map(|()| outcome).map_err(Problem::in_part)
        });
        let answered = answered.map_err(|it| if is_write { it } else { it.of_read() });
        let outcome = match &answered {
            Ok(outcome) => outcome,
            Err(Problem { effect: Effect::None, .. }) => "refused",
            Err(Problem { effect: Effect::Unknown, .. }) => "unknown",
        };
        caller.traffic().count(name, outcome, caller.clock().now().saturating_since(started));
        answered.map(drop).or_else(|problem| self.put(socket, P::refuse(&problem)))
    }

    fn put(&self, socket: &mut Socket<'_>, response: P::Response) -> Result<(), Problem> {
        socket.put(|out| self.0.encode(&response, out))
    }
}
