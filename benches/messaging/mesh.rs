//! The zmesh client, which uses only the public API.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use zmesh::route::Filter;
use zmesh::transport::Kind;
use zmesh::{Builder, Node, RequestError, TickError};
use zmesh_testkit::bench::usage::Usage;

use crate::process::Server;
use crate::subjects::{COUNT, ECHO, TICK, subjects};
use crate::{Case, Load, Outcome, Sample};

/// The name of the case that sends to an absent peer.
pub(crate) const ABSENT: &str = "request to an absent peer";
/// The number of ticks between clock checks. After each batch the driver may run.
const BATCH: u64 = 128;
/// The backoff when the queue is full. The queue does not run empty in this time.
const QUEUE_FULL_BACKOFF: Duration = Duration::from_millis(1);

/// A node connected to the server.
pub(crate) struct Client {
    server: Server,
    pub(crate) node: Node,
    /// The number of subjects that the messages of a case use in turn.
    pub(crate) subjects: usize,
}

impl Client {
    pub(crate) async fn new(server: Server, client: Builder, transport: Kind) -> Outcome<Self> {
        let node = client.transport_kind(transport).connect(server.address()).start()?;
        node.wait_for_peers(&Filter::any(), 1, Duration::from_secs(10)).await?;
        Ok(Self { server, node, subjects: 1 })
    }

    pub(crate) async fn stop(&self) {
        self.node.stop().await;
    }

    /// Runs a case for about `time`.
    pub(crate) async fn measure(&self, case: Case, time: Duration) -> Outcome<Sample> {
        let payload = Bytes::from(vec![0; case.bytes]);
        let client = Usage::own()?;
        let server = self.server.usage()?;
        let start = Instant::now();
        let (messages, latencies) = match case.load {
            Load::RoundTrips => self.round_trips(payload, start + time).await?,
            Load::Window(size) => (self.window(payload, size, time).await?, Vec::new()),
            Load::Ticks => (self.ticks(payload, start + time).await?, Vec::new()),
        };
        let elapsed = start.elapsed();
        let client = Usage::own()? - client;
        let server = self.server.usage()? - server;
        Ok(Sample { messages, elapsed, latencies, client, server })
    }

    async fn round_trips(&self, payload: Bytes, end: Instant) -> Outcome<(u64, Vec<Duration>)> {
        let mut latencies = Vec::new();
        let subjects = subjects(ECHO, self.subjects);
        let mut before = Instant::now();
        while before < end {
            let subject = &subjects[latencies.len() % subjects.len()];
            self.node.request_raw("server", subject, payload.clone()).await?;
            let after = Instant::now();
            latencies.push(after - before);
            before = after;
        }
        latencies.sort_unstable();
        Ok((latencies.len().try_into()?, latencies))
    }

    async fn window(&self, payload: Bytes, size: usize, time: Duration) -> Outcome<u64> {
        let over = Arc::new(AtomicBool::new(false));
        let mut tasks = tokio::task::JoinSet::new();
        for subject in subjects(ECHO, self.subjects).into_iter().cycle().take(size) {
            let node = self.node.clone();
            let payload = payload.clone();
            let over = Arc::clone(&over);
            tasks.spawn(async move {
                let mut replies: u64 = 0;
                while !over.load(Ordering::Relaxed) {
                    node.request_raw("server", &subject, payload.clone()).await?;
                    replies += 1;
                }
                Ok::<u64, RequestError>(replies)
            });
        }
        tokio::time::sleep(time).await;
        over.store(true, Ordering::Relaxed);
        let mut replies = 0;
        while let Some(task) = tasks.join_next().await {
            replies += task??;
        }
        Ok(replies)
    }

    async fn ticks(&self, payload: Bytes, end: Instant) -> Outcome<u64> {
        let before = self.counted().await?;
        let subjects = subjects(TICK, self.subjects);
        let mut sent = 0_u64;
        while Instant::now() < end {
            for (_, subject) in (0..BATCH).zip(subjects.iter().cycle()) {
                self.tick(subject, &payload).await?;
            }
            sent += BATCH;
            tokio::task::yield_now().await;
        }
        let counted = self.counted().await? - before;
        if counted == sent {
            Ok(sent)
        } else {
            Err(format!("{sent} ticks were sent, {counted} counted").into())
        }
    }

    /// Sends one tick, waiting for queue capacity if necessary.
    pub(crate) async fn tick(&self, subject: &str, payload: &Bytes) -> Result<(), TickError> {
        loop {
            match self.node.tick_raw("server", subject, payload.clone()) {
                Err(TickError::Full { .. }) => tokio::time::sleep(QUEUE_FULL_BACKOFF).await,
                result => return result,
            }
        }
    }

    /// The server's count of the ticks sent so far.
    pub(crate) async fn counted(&self) -> Outcome<u64> {
        loop {
            match self.node.request_raw("server", COUNT, Bytes::new()).await {
                Err(RequestError::Full { .. }) => tokio::time::sleep(QUEUE_FULL_BACKOFF).await,
                reply => return Ok(u64::from_le_bytes(reply?[..].try_into()?)),
            }
        }
    }

    /// The sorted latencies of requests that fail because the peer is absent.
    pub(crate) async fn measure_absent(&self) -> Outcome<Vec<Duration>> {
        let mut latencies = Vec::new();
        for _ in 0..1_000 {
            let before = Instant::now();
            let result = self.node.request_raw("nobody", ECHO, Bytes::new()).await;
            latencies.push(before.elapsed());
            if !matches!(result, Err(RequestError::NoPeer { .. })) {
                return Err(format!("a request to an absent peer returned {result:?}").into());
            }
        }
        latencies.sort_unstable();
        Ok(latencies)
    }
}
