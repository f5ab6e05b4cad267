//! Shell: Serves the connections of one protocol within resource limits.
//!
//! There are at most [`CONNECTIONS_MAX`] connections, each with a few KiB of its own buffers.
//! Larger requests and responses draw on shared memory budgets. The timeouts below limit how long a
//! client can hold these resources. A connection's next request is read only after the previous
//! response is written, so a client that does not read blocks only itself.

#[cfg(feature = "http")]
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

use super::wire::{Decode, Decoded};
use crate::error::{Effect, ErrorCode};
use crate::port::listen::Quota;
use crate::port::problem::Problem;
use crate::port::traffic;
use crate::port::write_timeout::WriteTimeout;
use crate::time::Clock;
#[cfg(feature = "http")]
use crate::time::histogram::Durations;

/// The maximum number of concurrent connections. Further ones get an error and are closed.
pub(crate) const CONNECTIONS_MAX: usize = 10_000;
/// Requests and responses up to this size are exempt from the memory budgets, and their buffers are
/// reused.
pub(crate) const SMALL_BYTES: usize = 16 << 10;
/// The memory budget for all in-flight requests larger than [`SMALL_BYTES`].
pub(crate) const REQUESTS_BYTES_MAX: usize = 64 << 20;
/// The memory budget for all unsent responses larger than [`SMALL_BYTES`].
pub(crate) const RESPONSES_BYTES_MAX: usize = 256 << 20;
/// The idle timeout of a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The timeout for receiving a request, from its first byte to its last.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a client may go without reading any of its response.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long input is discarded before closing, so that the client can read the error.
pub(crate) const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

type Stream = WriteTimeout<TcpStream>;
/// Request metrics by request name and outcome.
type Kinds = traffic::Traffic<(&'static str, &'static str)>;

/// A request/response protocol served over TCP.
pub(crate) trait Protocol: Send + Sync + 'static {
    /// The protocol's name in metrics.
    const NAME: &'static str;
    /// The decoder for its requests.
    type Decoder: Decode<Request: Send> + Send;

    /// Returns a request's name in metrics, and whether it is a write.
    fn describe(request: &<Self::Decoder as Decode>::Request) -> (&'static str, bool);

    /// Executes a request, writes the response, and returns the outcome label for metrics. An error
    /// is written by [`refuse`](Self::refuse) instead.
    fn answer(
        &self,
        request: <Self::Decoder as Decode>::Request,
        out: &mut BytesMut,
    ) -> impl Future<Output = Result<&'static str, Problem>> + Send;

    /// Writes an error response.
    fn refuse(&self, problem: &Problem, out: &mut BytesMut);
}

/// A server's counters. Clones share the same counters.
#[derive(Clone, Debug)]
pub struct Traffic(Arc<Counters>);

#[derive(Debug)]
struct Counters {
    protocol: &'static str,
    open: AtomicU64,
    refused: AtomicU64,
    requests: Kinds,
}

impl Traffic {
    pub(crate) fn new(protocol: &'static str) -> Self {
        let (open, refused) = (AtomicU64::new(0), AtomicU64::new(0));
        Self(Arc::new(Counters { protocol, open, refused, requests: Kinds::default() }))
    }

    /// Counts a connection as open until the guard is dropped, or as rejected if it is over the
    /// limit.
    pub(crate) fn admit(&self, quota: Quota) -> Option<Open<'_>> {
        let counter = if quota == Quota::Regular { &self.0.open } else { &self.0.refused };
        counter.fetch_add(1, Ordering::Relaxed);
        (quota == Quota::Regular).then(|| Open(counter))
    }

    pub(crate) fn count(&self, request: &'static str, outcome: &'static str, took: Duration) {
        self.0.requests.count((request, outcome), took);
    }

    /// Returns the name of the protocol.
    pub fn protocol(&self) -> &'static str {
        self.0.protocol
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> u64 {
        self.0.open.load(Ordering::Relaxed)
    }

    /// Returns the number of connections rejected at the limit since startup.
    pub fn refused(&self) -> u64 {
        self.0.refused.load(Ordering::Relaxed)
    }

    /// Returns the request latencies so far, by request name and outcome.
    #[cfg(feature = "http")]
    pub(crate) fn requests(&self) -> BTreeMap<(&'static str, &'static str), Durations> {
        self.0.requests.totals()
    }
}

/// A guard that counts a connection as open.
pub(crate) struct Open<'a>(&'a AtomicU64);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The state shared by all connections of a server.
pub(crate) struct Connections<P> {
    protocol: P,
    clock: Clock,
    traffic: Traffic,
    requests: Arc<Semaphore>,
    responses: Arc<Semaphore>,
}

/// A request and its share of the memory budget.
type Held<P> = (<<P as Protocol>::Decoder as Decode>::Request, Option<OwnedSemaphorePermit>);

impl<P: Protocol> Connections<P> {
    pub(crate) fn new(protocol: P, clock: Clock, traffic: Traffic) -> Self {
        let requests = Arc::new(Semaphore::new(REQUESTS_BYTES_MAX));
        let responses = Arc::new(Semaphore::new(RESPONSES_BYTES_MAX));
        Self { protocol, clock, traffic, requests, responses }
    }

    /// Serves a connection until it closes.
    pub(crate) async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        quota: Quota,
        mut stop: watch::Receiver<()>,
    ) {
        let mut stream = WriteTimeout::new(stream, WRITE_TIMEOUT);
        let Some(open) = self.traffic.admit(quota) else {
            let many = Problem::busy(format!("{CONNECTIONS_MAX} connections are open"));
            return self.close_with_error(stream, &many).await;
        };
        let ended = self.serve_requests(&mut stream, &mut stop).await;
        drop(open);
        if let Err(problem) = ended {
            self.close_with_error(stream, &problem).await;
        }
    }

    /// Handles requests sequentially. The caller must send a returned error to the client before
    /// closing the connection.
    async fn serve_requests(
        &self,
        stream: &mut Stream,
        stop: &mut watch::Receiver<()>,
    ) -> Result<(), Problem> {
        let (mut decoder, mut input) = (P::Decoder::default(), BytesMut::new());
        let mut out = BytesMut::new();
        loop {
            let next = self.next(&mut decoder, &mut input, stream, stop).await?;
            let Some((request, request_bytes)) = next else { return Ok(()) };
            let response_bytes = self.answer(request, &mut out).await;
            if stream.write_all(&out).await.is_err() {
                return Ok(());
            }
            // Free the buffer of a large request or response.
            if request_bytes.is_some() {
                input = BytesMut::from(&input[..]);
            }
            match response_bytes {
                Some(_) => out = BytesMut::new(),
                None => out.clear(),
            }
        }
    }

    /// Handles a request. A large response is charged to the budget until it is sent, or dropped if
    /// the budget is exhausted.
    async fn answer(
        &self,
        request: <P::Decoder as Decode>::Request,
        out: &mut BytesMut,
    ) -> Option<OwnedSemaphorePermit> {
        let (name, is_write) = P::describe(&request);
        let started = self.clock.now();
        let mut result = self.protocol.answer(request, out).await;
        let mut held = None;
        if out.len() > SMALL_BYTES {
            let bytes = u32::try_from(out.len()).unwrap_or(u32::MAX);
            held = Arc::clone(&self.responses).try_acquire_many_owned(bytes).ok();
            if held.is_none() {
                let effect = if is_write { Effect::Unknown } else { Effect::None };
                let message = "the response was dropped: too many responses are queued for clients";
                result = Err(Problem::new(ErrorCode::Busy, effect, message));
            }
        }
        let outcome = match &result {
            Ok(outcome) => outcome,
            Err(Problem { effect: Effect::None, .. }) => "refused",
            Err(Problem { effect: Effect::Unknown, .. }) => "unknown",
        };
        if let Err(problem) = result {
            out.clear();
            self.protocol.refuse(&if is_write { problem } else { problem.of_read() }, out);
        }
        let took = self.clock.now().saturating_since(started);
        self.traffic.count(name, outcome, took);
        held
    }

    /// Returns the next request, or `None` if the client disconnects or the server stops.
    async fn next(
        &self,
        decoder: &mut P::Decoder,
        input: &mut BytesMut,
        stream: &mut Stream,
        stop: &mut watch::Receiver<()>,
    ) -> Result<Option<Held<P>>, Problem> {
        let next = async {
            if input.is_empty() {
                match timeout(IDLE_TIMEOUT, read(stream, input, 1)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) | Err(_) => return Ok(None),
                }
            }
            let request = timeout(REQUEST_TIMEOUT, self.read_request(decoder, input, stream)).await;
            request.unwrap_or_else(|_late| {
                let message = format!("the request was not complete within {REQUEST_TIMEOUT:?}");
                Err(Problem::invalid(message))
            })
        };
        tokio::select! {
            biased;
            // A request that has already arrived is handled even during shutdown.
            next = next => next,
            _ = stop.changed() => Ok(None),
        }
    }

    /// Reads until a complete request is available.
    async fn read_request(
        &self,
        decoder: &mut P::Decoder,
        input: &mut BytesMut,
        stream: &mut Stream,
    ) -> Result<Option<Held<P>>, Problem> {
        let mut held = None;
        loop {
            let decoded = decoder.decode(input);
            let wants = match decoded.map_err(|error| Problem::invalid(error.to_string()))? {
                Decoded::Request(request) => return Ok(Some((request, held))),
                Decoded::Wants(bytes) => bytes,
            };
            if wants > SMALL_BYTES && held.is_none() {
                // Reserve the full size in one step: partial reservations could deadlock.
                let bytes = u32::try_from(wants).unwrap_or(u32::MAX);
                held = Arc::clone(&self.requests).acquire_many_owned(bytes).await.ok();
            }
            if read(stream, input, wants.saturating_sub(input.len())).await.is_err() {
                return Ok(None);
            }
        }
    }

    /// Sends an error and closes the connection.
    async fn close_with_error(&self, mut stream: Stream, problem: &Problem) {
        let mut out = BytesMut::new();
        self.protocol.refuse(problem, &mut out);
        if stream.write_all(&out).await.is_err() || stream.shutdown().await.is_err() {
            return;
        }
        // Closing with unread input resets the connection and discards unsent output.
        let mut rest = [0; 4_096];
        let all = async { while matches!(stream.read(&mut rest).await, Ok(1..)) {} };
        let _late = timeout(LINGER_TIMEOUT, all).await;
    }
}

/// Reads into `input` after reserving at least `wants` bytes. End of stream is an error.
async fn read(stream: &mut Stream, input: &mut BytesMut, wants: usize) -> io::Result<()> {
    input.reserve(wants.max(SMALL_BYTES / 4));
    match stream.read_buf(input).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}
