//! Shell: Answers the requests of a REQ or DEALER socket.
//!
//! Requests with routing frames run concurrently, because those frames identify the reply. The
//! others run one after another, so that their replies are in order. Input is read meanwhile, to
//! answer pings; while too much is pending for that, the port sends pongs unasked. A disconnect cancels the requests that are pending,
//! except at a bridge.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use zmesh_base::limit::{
    STOP_GRACE, STOP_WAIT_GRACE, ZEROMQ_BRIDGE_WAIT, ZEROMQ_MESSAGE_BYTES, ZEROMQ_REQUESTS,
};
use zmesh_mesh::internals::*;

use super::decoder::{ZmtpInput, size};
use super::delivery::BridgedClient;
use super::multipart::{self, Multipart};
use super::operations::{self, Reply};
use super::peer::{BATCH_BYTES, ZmqPeer};
use super::request::{OK, Request, describe, envelope_frames, error_frames};
use super::shared::{Shared, outcome};
use crate::memory::{Priority, Reservation};
use crate::port::charge::FREE_BYTES;
use crate::port::grace;
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::time::Time;

/// The pending requests of one socket.
struct Requester<'a> {
    shared: &'a Arc<Shared>,
    /// Set if the socket names no subjects. It then knows no error frames either.
    bridged: Option<BridgedClient>,
    stop: watch::Receiver<()>,
    running: JoinSet<(PendingReply, Result<ReadyReply, Problem>)>,
    /// The requests that wait for their turn; `None` while no ordered request runs.
    ordered: Option<VecDeque<PendingReply>>,
}

struct PendingReply {
    frames: Vec<Bytes>,
    /// The number of frames in the envelope.
    envelope: usize,
    received: Time,
    /// The memory that the connection has reserved for the frames, if it could.
    retained: Result<usize, Problem>,
}

/// A reply that waits for the connection.
struct ReadyReply {
    /// The frames before those of the reply.
    head: Vec<Bytes>,
    reply: Reply,
    is_read: bool,
    memory: Option<Reservation>,
}

/// Serves the socket until it disconnects, or until the port stops and nothing is pending.
pub(super) async fn serve(
    shared: &Arc<Shared>,
    peer: &mut ZmqPeer<'_>,
    bridged: Option<BridgedClient>,
    mut stop: watch::Receiver<()>,
) -> Result<(), Ended> {
    let mut requester =
        Requester { shared, bridged, stop: stop.clone(), running: JoinSet::new(), ordered: None };
    let served = requester.serve(peer, &mut stop).await;
    if requester.bridged.is_some() {
        requester.pass_on_pending(peer).await;
    }
    served
}

impl Requester<'_> {
    async fn serve(
        &mut self,
        peer: &mut ZmqPeer<'_>,
        stop: &mut watch::Receiver<()>,
    ) -> Result<(), Ended> {
        // An error in the input. It ends the connection once the earlier requests are answered.
        let mut broken: Option<Problem> = None;
        loop {
            if let Some(problem) = broken.take_if(|_| self.running.is_empty()) {
                if self.bridged.is_none() {
                    // The rest of the message is missing, so its last frame may be the delimiter.
                    let frames = [peer.partial(), &[Bytes::new()]].concat();
                    peer.put(
                        &[&frames[..envelope_frames(&frames)], &error_frames(&problem)].concat(),
                    )?;
                }
                return Err(problem.into());
            }
            let may_read = broken.is_none()
                && self.pending() < ZEROMQ_REQUESTS
                && peer.retained() < ZEROMQ_MESSAGE_BYTES;
            let is_bridged = self.bridged.is_some();
            let next = async {
                if may_read {
                    return peer.next().await;
                }
                if is_bridged {
                    peer.flush().await?;
                    return peer.hold_back(std::future::pending()).await;
                }
                match peer.send_pongs().await? {}
            };
            let is_idle = self.running.is_empty();
            tokio::select! {
                biased;
                Some(done) = self.running.join_next() => {
                    let (pending, answered) = done.map_err(|_panicked| Ended::Gone)?;
                    self.finish(peer, pending, answered).await?;
                }
                decoded = next => match decoded {
                    Ok(ZmtpInput::Message(frames)) => self.accept(peer, frames),
                    Ok(_) => {}
                    Err(Ended::Gone) => return Err(Ended::Gone),
                    Err(Ended::Refused(problem)) => broken = Some(problem),
                },
                _ = stop.changed(), if is_idle => return Ok(()),
            }
        }
    }

    /// A program may close its socket right after it has sent, and expects its messages to arrive.
    async fn pass_on_pending(&mut self, peer: &mut ZmqPeer<'_>) {
        // Replies are discarded from now on.
        let _gone = peer.half_close().await;
        loop {
            if self.pending() < ZEROMQ_REQUESTS
                && let Some(Ok(decoded)) = peer.next().now_or_never()
            {
                if let ZmtpInput::Message(frames) = decoded {
                    self.accept(peer, frames);
                }
                continue;
            }
            match timeout(ZEROMQ_BRIDGE_WAIT, self.running.join_next()).await {
                Ok(Some(Ok((pending, answered)))) => {
                    drop(self.finish(peer, pending, answered).await)
                }
                Ok(Some(Err(_)) | None) => return,
                Err(_late) => {
                    let problem = Problem::busy(format!("{} were unanswered", self.pending()));
                    return self.shared.warn(
                        peer,
                        "dropped the requests of a closed socket",
                        &problem,
                    );
                }
            }
        }
    }

    fn accept(&mut self, peer: &mut ZmqPeer<'_>, mut frames: Vec<Bytes>) {
        let is_bridged = self.bridged.is_some();
        let envelope =
            if is_bridged { multipart::envelope_frames(&frames) } else { envelope_frames(&frames) };
        let size = size(&frames);
        let retained = peer.retain(size).map(|()| size);
        if retained.is_err() {
            frames.truncate(envelope);
        }
        let pending =
            PendingReply { frames, envelope, received: peer.caller.clock().now(), retained };
        if pending.is_ordered() {
            match &mut self.ordered {
                Some(waiting) => return waiting.push_back(pending),
                None => self.ordered = Some(VecDeque::new()),
            }
        }
        self.start(pending);
    }

    fn start(&mut self, pending: PendingReply) {
        let shared = Arc::clone(self.shared);
        let stop = self.stop.clone();
        let bridged = self.bridged.clone();
        self.running.spawn(async move {
            let answered = pending.run(&shared, bridged.as_ref(), &stop).await;
            (pending, answered)
        });
    }

    /// Buffers a reply, and starts the request that has waited for it.
    async fn finish(
        &mut self,
        peer: &mut ZmqPeer<'_>,
        pending: PendingReply,
        answered: Result<ReadyReply, Problem>,
    ) -> Result<(), Ended> {
        let (envelope, body) = pending.frames.split_at(pending.envelope);
        let sent = answered.and_then(|answered| answered.put(peer));
        match (&sent, &self.bridged) {
            (Ok(()), _) => {}
            (Err(problem), Some(_)) => {
                self.shared.warn(peer, "a request of a ZeroMQ socket gets no reply", problem);
            }
            (Err(problem), None) => {
                // A small reply always fits into an empty buffer.
                peer.flush().await?;
                peer.put(&[envelope, &error_frames(problem)].concat())?;
            }
        }
        let took = peer.caller.clock().now().saturating_since(pending.received);
        let body = if self.bridged.is_some() { &[] } else { body };
        peer.caller.traffic().count(describe(body).0, outcome(&sent), took);
        if pending.is_ordered() {
            match self.ordered.as_mut().and_then(VecDeque::pop_front) {
                Some(next) => self.start(next),
                None => self.ordered = None,
            }
        }
        drop(pending.frames);
        peer.release(pending.retained.unwrap_or(0));
        if peer.unsent() >= BATCH_BYTES { peer.flush().await } else { Ok(()) }
    }

    fn pending(&self) -> usize {
        self.running.len() + self.ordered.as_ref().map_or(0, VecDeque::len)
    }
}

impl PendingReply {
    /// Returns whether the request has no routing frames.
    fn is_ordered(&self) -> bool {
        self.envelope <= 1
    }

    async fn run(
        &self,
        shared: &Shared,
        bridged: Option<&BridgedClient>,
        stop: &watch::Receiver<()>,
    ) -> Result<ReadyReply, Problem> {
        self.retained.clone()?;
        let (envelope, body) = self.frames.split_at(self.envelope);
        if let Some(client) = bridged {
            let request = Multipart { envelope: envelope.to_vec(), body: body.to_vec() };
            let reply = client.call(shared, &request, stop).await?;
            let Multipart { envelope: kept, body } =
                Multipart::split(reply.payload, &reply.headers);
            let head = if kept.is_empty() { kept } else { request.envelope };
            return ReadyReply::new(shared, head, (reply.format, body), false);
        }
        let request = Request::parse(body)?;
        if stop.has_changed().is_err() {
            return Err(grace::refusal());
        }
        let is_read = request.is_read();
        let waits = matches!(request, Request::Read { wait: Some(_), .. });
        let interrupted = grace::cut_off(stop, if waits { STOP_WAIT_GRACE } else { STOP_GRACE });
        let answered = async {
            let reply = tokio::select! {
                biased;
                reply = operations::run(shared, request) => reply?,
                problem = interrupted => return Err(problem),
            };
            ReadyReply::new(shared, [envelope, &[OK]].concat(), reply, is_read)
        };
        answered.await.map_err(|problem| if is_read { problem.of_read() } else { problem })
    }
}

impl ReadyReply {
    fn new(
        shared: &Shared,
        head: Vec<Bytes>,
        reply: Reply,
        is_read: bool,
    ) -> Result<Self, Problem> {
        let memory = Some(size(&reply.1)).filter(|size| *size > FREE_BYTES);
        let memory = memory.map(|size| shared.node.budget().try_reserve(size, Priority::Reply));
        let memory = memory.transpose().map_err(|error| Problem::from(error).in_part())?;
        Ok(Self { head, reply, is_read, memory })
    }

    fn put(self, peer: &mut ZmqPeer<'_>) -> Result<(), Problem> {
        let Self { head, reply: (format, body), is_read, memory } = self;
        // The output buffer has its own reservation.
        drop(memory);
        let sent = peer.put_converted(&head, format, body);
        sent.map_err(|problem| if is_read { problem } else { problem.in_part() })
    }
}
