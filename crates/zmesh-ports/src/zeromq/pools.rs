//! Shell: The calls that wait for a worker, in one queue for each pattern.
//!
//! A worker takes a call only when it can start it. So one that hangs or dies holds up no other
//! call, and a call that was not taken is known to have had no effect.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;
use zmesh_base::NodeId;
use zmesh_base::limit::ZEROMQ_WAITING_CALLS;
use zmesh_mesh::internals::*;
use zmesh_mesh::{Call, HandlerError};
use zmesh_node::Node;
use zmesh_protocol::payload::Format;

use super::multipart::{CLIENT_HEADER, Multipart};
use crate::access::Identity;
use crate::call::{Answer, Offer, OfferOptions};
use crate::error::{Effect, ErrorCode};
use crate::port::problem::Problem;
use crate::time::{Clock, Time};

/// By how much the deadlines of two attempts of one call may differ.
const DEADLINE_SLACK: Duration = Duration::from_millis(100);

/// The pools of a port, by pattern.
#[derive(Default)]
pub(super) struct Pools(Mutex<BTreeMap<String, Weak<PatternPool>>>);

/// The queue of one pattern, which its workers own. When the last has left, the calls fail.
pub(super) struct PatternPool {
    submitter: Submitter,
    /// Idle workers wait for this lock in order, which makes them take turns.
    waiting: tokio::sync::Mutex<WaitingCalls>,
}

struct WaitingCalls {
    /// A call that a worker has seen and left.
    first: Option<QueuePlace>,
    queue: mpsc::Receiver<QueuePlace>,
}

/// Adds calls to a [`PatternPool`], without keeping it alive.
#[derive(Clone)]
struct Submitter {
    queue: mpsc::Sender<QueuePlace>,
    /// The latest deadline of the calls that have given up since the queue was empty. Such a call
    /// returns through the offers of the pool's other workers, and must not wait again.
    given_up: Arc<Mutex<Option<Time>>>,
}

/// The node of a caller, its identity, and its socket if it has one.
pub(super) type ClientId = (NodeId, Option<Identity>, Option<String>);

/// A call for a worker.
pub(super) struct PoolJob {
    pub(super) client: ClientId,
    pub(super) subject: Bytes,
    pub(super) format: Format,
    pub(super) message: Multipart,
    pub(super) deadline: Time,
}

/// Receives the worker's reply.
pub(super) type Reply = oneshot::Sender<Result<Answer, Problem>>;

/// A place in a queue. The caller owns the job, so one that has left holds no payload here.
struct QueuePlace {
    job: Weak<Mutex<Option<PoolJob>>>,
    reply: Reply,
}

impl Pools {
    /// Returns the pool of a pattern, which is created if it has no workers.
    pub(super) fn join(&self, pattern: &str) -> Arc<PatternPool> {
        let mut pools = self.0.lock();
        pools.get(pattern).and_then(Weak::upgrade).unwrap_or_else(|| {
            pools.retain(|_, pool| pool.strong_count() > 0);
            let (queue, waiting) = mpsc::channel(ZEROMQ_WAITING_CALLS);
            let submitter = Submitter { queue, given_up: Arc::default() };
            let pool = Arc::new(PatternPool {
                submitter,
                waiting: WaitingCalls { first: None, queue: waiting }.into(),
            });
            pools.insert(pattern.to_owned(), Arc::downgrade(&pool));
            pool
        })
    }
}

impl PatternPool {
    /// Offers a pattern for one worker of this pool. A call that has waited `wait_max` for a worker
    /// goes elsewhere.
    pub(super) fn offer(
        &self,
        node: &Node,
        pattern: &str,
        wait_max: Duration,
    ) -> Result<Offer, Problem> {
        let submitter = self.submitter.clone();
        let clock = node.clock();
        // Calls wait in the pool, where any worker can take them.
        let options = OfferOptions::new().concurrent(ZEROMQ_WAITING_CALLS);
        let offer = node
            .offer(pattern, options, move |call| submitter.clone().handle(clock, call, wait_max));
        offer.map_err(|error| Problem::invalid(format!("{pattern:.255}: {error}")))
    }

    /// Waits for the next call whose caller still waits. If the worker `may_be_busy` by then, returns
    /// `None` and leaves the call to others. Cancel safe.
    pub(super) async fn take(&self, may_be_busy: impl Fn() -> bool) -> Option<(PoolJob, Reply)> {
        let mut waiting = self.waiting.lock().await;
        loop {
            let WaitingCalls { queue, first } = &mut *waiting;
            if first.is_none() {
                if queue.is_empty() {
                    *self.submitter.given_up.lock() = None;
                }
                *first = queue.recv().await;
            }
            if first.as_ref().is_some_and(|it| it.job.strong_count() > 0) && may_be_busy() {
                return None;
            }
            let QueuePlace { job, reply } = first.take().expect("the pool holds a sender");
            if let Some(job) = job.upgrade().and_then(|job| job.lock().take()) {
                return Some((job, reply));
            }
        }
    }
}

impl Submitter {
    /// Handles a call from the mesh. This runs on the node's runtime.
    async fn handle(
        self,
        clock: Clock,
        call: Call,
        wait_max: Duration,
    ) -> Result<Answer, HandlerError> {
        let Call { peer: caller, format, payload, .. } = call;
        let subject = Bytes::copy_from_slice(caller.subject().as_bytes());
        let time_left = caller.time_left().unwrap_or(Duration::MAX).min(wait_max.saturating_mul(2));
        let message = Multipart::split(payload, caller.headers());
        let socket = caller.headers().get(CLIENT_HEADER).map(str::to_owned);
        let client = (caller.id().clone(), caller.identity().cloned(), socket);
        let job = PoolJob { client, subject, format, message, deadline: clock.now() + time_left };
        tokio::select! {
            biased;
            replied = self.call(clock, job) => {
                replied.map_err(|Problem { code, message, .. }| HandlerError::new(code, message))
            }
            () = caller.cancelled() => {
                Err(HandlerError::new(ErrorCode::RequestTimeout, "the ZeroMQ worker has not replied"))
            }
        }
    }

    /// Returns a worker's reply. The call waits for a worker for half of its remaining time, which
    /// leaves the other half for another node.
    async fn call(&self, clock: Clock, job: PoolJob) -> Result<Answer, Problem> {
        let now = clock.now();
        let deadline = job.deadline;
        let busy = || Problem::busy("no ZeroMQ worker was free");
        if self.given_up.lock().is_some_and(|latest| deadline <= latest + DEADLINE_SLACK) {
            return Err(busy());
        }
        let last_start = now + deadline.saturating_since(now) / 2;
        let job = Arc::new(Mutex::new(Some(job)));
        let (reply, mut replied) = oneshot::channel();
        // If the queue is full or closed, this drops `reply`.
        drop(self.queue.try_send(QueuePlace { job: Arc::downgrade(&job), reply }));
        let early = timeout_at(clock.instant(last_start), &mut replied).await;
        if job.lock().take().is_some() {
            if early.is_err() {
                let mut given_up = self.given_up.lock();
                *given_up = (*given_up).max(Some(deadline));
            }
            return Err(busy());
        }
        let replied = match early {
            Ok(replied) => replied,
            Err(_running) => replied.await,
        };
        replied.unwrap_or_else(|_dropped| {
            let (code, message) = if clock.now() < deadline {
                (ErrorCode::PeerLost, "the ZeroMQ worker disconnected before it replied")
            } else {
                (ErrorCode::RequestTimeout, "the ZeroMQ worker did not reply in time")
            };
            Err(Problem::new(code, Effect::Unknown, message))
        })
    }
}
