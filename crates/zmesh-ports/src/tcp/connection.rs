//! Shell: The connections of one protocol, within limits.
//!
//! What a client can cost: one of [`CONNECTIONS_MAX`] connections with a few KiB, a larger request or answer out of
//! what all of them may have together, and the times below. The next request of a connection is looked at when the
//! answer to the last one was taken, so a client that does not read holds up only itself.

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
use crate::listen::Quota;
use crate::listen::traffic;
use crate::listen::write_timeout::WriteTimeout;
use crate::problem::Problem;
use crate::time::Clock;
#[cfg(feature = "http")]
use crate::time::histogram::Durations;

/// Connections at once. Those beyond are told so, and closed.
pub(super) const CONNECTIONS_MAX: usize = 10_000;
/// Bytes that a request or an answer may have without being counted, and that a connection keeps for the next.
pub(super) const SMALL_BYTES: usize = 16 << 10;
/// Bytes of all larger requests that are under way.
pub(super) const REQUESTS_BYTES_MAX: usize = 64 << 20;
/// Bytes of all larger answers that wait for their clients.
pub(super) const ANSWERS_BYTES_MAX: usize = 256 << 20;
/// How long a connection may be idle.
const IDLE_MAX: Duration = Duration::from_secs(10 * 60);
/// Time for a request, from its first byte to its last.
pub(super) const REQUEST_WITHIN: Duration = Duration::from_secs(60);
/// How long a client may take nothing of its answer.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);
/// How long what a client still sends is passed over, so that it can read why it is sent away.
pub(super) const PARTING_MAX: Duration = Duration::from_secs(1);

type Stream = WriteTimeout<TcpStream>;
/// Requests by their name, and what came of them.
type Kinds = traffic::Traffic<(&'static str, &'static str)>;

/// What can be asked for, and how it is answered.
pub(super) trait Protocol: Send + Sync + 'static {
    /// Its name in metrics.
    const NAME: &'static str;
    /// Takes its requests out of bytes.
    type Decoder: Decode<Request: Send> + Send;

    /// The name of a request in metrics, and whether it can change anything.
    fn describe(request: &<Self::Decoder as Decode>::Request) -> (&'static str, bool);

    /// Does what is asked for, writes the answer, and says in a word for metrics what came of it. A problem is
    /// written by [`refuse`](Self::refuse).
    fn answer(
        &self,
        request: <Self::Decoder as Decode>::Request,
        out: &mut BytesMut,
    ) -> impl Future<Output = Result<&'static str, Problem>> + Send;

    /// Writes a problem.
    fn refuse(&self, problem: &Problem, out: &mut BytesMut);
}

/// What a server counts. Clones count together.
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
    pub(super) fn new(protocol: &'static str) -> Self {
        let (open, refused) = (AtomicU64::new(0), AtomicU64::new(0));
        Self(Arc::new(Counters { protocol, open, refused, requests: Kinds::default() }))
    }

    /// Counts a connection as open until the result is dropped, or as refused.
    pub(super) fn admit(&self, quota: Quota) -> Option<Open<'_>> {
        let counter = if quota == Quota::Regular { &self.0.open } else { &self.0.refused };
        counter.fetch_add(1, Ordering::Relaxed);
        (quota == Quota::Regular).then(|| Open(counter))
    }

    pub(super) fn count(&self, request: &'static str, outcome: &'static str, took: Duration) {
        self.0.requests.count((request, outcome), took);
    }

    /// The name of the protocol.
    pub fn protocol(&self) -> &'static str {
        self.0.protocol
    }

    /// Connections that are open.
    pub fn connections(&self) -> u64 {
        self.0.open.load(Ordering::Relaxed)
    }

    /// Connections that were too many, since the start.
    pub fn refused(&self) -> u64 {
        self.0.refused.load(Ordering::Relaxed)
    }

    /// Requests so far, by their name and what came of them.
    #[cfg(feature = "http")]
    pub(crate) fn requests(&self) -> BTreeMap<(&'static str, &'static str), Durations> {
        self.0.requests.totals()
    }
}

/// A connection that is counted.
pub(super) struct Open<'a>(&'a AtomicU64);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// All connections of a server.
pub(super) struct Connections<P> {
    protocol: P,
    clock: Clock,
    traffic: Traffic,
    requests: Arc<Semaphore>,
    answers: Arc<Semaphore>,
}

/// A request, with what it holds of the memory for all of them.
type Held<P> = (<<P as Protocol>::Decoder as Decode>::Request, Option<OwnedSemaphorePermit>);

impl<P: Protocol> Connections<P> {
    pub(super) fn new(protocol: P, clock: Clock, traffic: Traffic) -> Self {
        let requests = Arc::new(Semaphore::new(REQUESTS_BYTES_MAX));
        let answers = Arc::new(Semaphore::new(ANSWERS_BYTES_MAX));
        Self { protocol, clock, traffic, requests, answers }
    }

    /// Serves a connection until it ends.
    pub(super) async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        quota: Quota,
        mut stop: watch::Receiver<()>,
    ) {
        let mut stream = WriteTimeout::new(stream, PATIENCE);
        let Some(open) = self.traffic.admit(quota) else {
            let many = Problem::busy(format!("{CONNECTIONS_MAX} connections are open"));
            return self.send_away(stream, &many).await;
        };
        let ended = self.converse(&mut stream, &mut stop).await;
        drop(open);
        if let Err(problem) = ended {
            self.send_away(stream, &problem).await;
        }
    }

    /// Answers one request after the other. Ends with an error if the client has to be told why.
    async fn converse(
        &self,
        stream: &mut Stream,
        stop: &mut watch::Receiver<()>,
    ) -> Result<(), Problem> {
        let (mut decoder, mut input) = (P::Decoder::default(), BytesMut::new());
        let mut out = BytesMut::new();
        loop {
            let next = self.next(&mut decoder, &mut input, stream, stop).await?;
            let Some((request, request_bytes)) = next else { return Ok(()) };
            let answer_bytes = self.answer(request, &mut out).await;
            if stream.write_all(&out).await.is_err() {
                return Ok(());
            }
            // The memory of a large request or answer goes with it.
            if request_bytes.is_some() {
                input = BytesMut::from(&input[..]);
            }
            match answer_bytes {
                Some(_) => out = BytesMut::new(),
                None => out.clear(),
            }
        }
    }

    /// Answers a request, and counts a large answer until it is taken. If too much waits already, it is dropped.
    async fn answer(
        &self,
        request: <P::Decoder as Decode>::Request,
        out: &mut BytesMut,
    ) -> Option<OwnedSemaphorePermit> {
        let (name, is_write) = P::describe(&request);
        let began = self.clock.now();
        let mut answered = self.protocol.answer(request, out).await;
        let mut held = None;
        if out.len() > SMALL_BYTES {
            let bytes = u32::try_from(out.len()).unwrap_or(u32::MAX);
            held = Arc::clone(&self.answers).try_acquire_many_owned(bytes).ok();
            if held.is_none() {
                let effect = if is_write { Effect::Unknown } else { Effect::None };
                let message = "too many answers wait for their clients, and this one was dropped";
                answered = Err(Problem::new(ErrorCode::Busy, effect, message));
            }
        }
        let outcome = match &answered {
            Ok(outcome) => outcome,
            Err(Problem { effect: Effect::None, .. }) => "refused",
            Err(Problem { effect: Effect::Unknown, .. }) => "unknown",
        };
        if let Err(problem) = answered {
            out.clear();
            self.protocol.refuse(&if is_write { problem } else { problem.of_read() }, out);
        }
        let took = self.clock.now().saturating_since(began);
        self.traffic.count(name, outcome, took);
        held
    }

    /// The next request; none if the client or the server has come to its end.
    async fn next(
        &self,
        decoder: &mut P::Decoder,
        input: &mut BytesMut,
        stream: &mut Stream,
        stop: &mut watch::Receiver<()>,
    ) -> Result<Option<Held<P>>, Problem> {
        let next = async {
            if input.is_empty() {
                match timeout(IDLE_MAX, read(stream, input, 1)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) | Err(_) => return Ok(None),
                }
            }
            let whole = timeout(REQUEST_WITHIN, self.whole(decoder, input, stream)).await;
            whole.unwrap_or_else(|_late| {
                let message = format!("the request was not complete within {REQUEST_WITHIN:?}");
                Err(Problem::invalid(message))
            })
        };
        tokio::select! {
            biased;
            // What has already come is answered, even at the end.
            next = next => next,
            _ = stop.changed() => Ok(None),
        }
    }

    /// Reads until a request is there.
    async fn whole(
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
                // All of it at once: parts that wait for each other would never be whole.
                let bytes = u32::try_from(wants).unwrap_or(u32::MAX);
                held = Arc::clone(&self.requests).acquire_many_owned(bytes).await.ok();
            }
            if read(stream, input, wants.saturating_sub(input.len())).await.is_err() {
                return Ok(None);
            }
        }
    }

    /// Says why, and closes the connection.
    async fn send_away(&self, mut stream: Stream, problem: &Problem) {
        let mut out = BytesMut::new();
        self.protocol.refuse(problem, &mut out);
        if stream.write_all(&out).await.is_err() || stream.shutdown().await.is_err() {
            return;
        }
        // If something came that nobody reads, the system would drop what is on its way to the client.
        let mut rest = [0; 4_096];
        let all = async { while matches!(stream.read(&mut rest).await, Ok(1..)) {} };
        let _late = timeout(PARTING_MAX, all).await;
    }
}

/// Reads something, with room for at least `wants` bytes. Its end is an error.
async fn read(stream: &mut Stream, input: &mut BytesMut, wants: usize) -> io::Result<()> {
    input.reserve(wants.max(SMALL_BYTES / 4));
    match stream.read_buf(input).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}
