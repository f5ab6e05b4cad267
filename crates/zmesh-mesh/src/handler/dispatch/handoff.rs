//! Shell: The driver's end of the [runners](super::runner): passes messages to them in batches, and
//! limits how many they hold.
//!
//! A runner that took each message as it arrives would compete with the driver for the same locks
//! and reference counts, which costs more than most handlers.
//!
//! Invariant: the batch is empty between two turns of the driver.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};

use super::job::{Callee, HandlerJob};
use super::runner::{Arrivals, HandlerRunner, weight};
use super::waiting::{BusyQueues, Claim, Queue, QueueId, QueuedJob, Tracking};
use crate::handler::registry::Order;
use crate::handler::unfinished::Key;

/// The runners of a node.
pub(super) struct Handoff {
    backlog: BusyQueues,
    arrivals: Arc<Arrivals>,
    runners: BTreeMap<QueueId, Arc<HandlerRunner>>,
    /// The runner of the last message.
    runner: Option<Arc<HandlerRunner>>,
    /// The messages that this runner has not been given yet, and their weight.
    batch: VecDeque<QueuedJob>,
    weight: usize,
    /// What the last of them share, and the requests among those.
    claim: Option<Arc<Claim>>,
    requests: Vec<Key>,
}

impl Handoff {
    pub(super) fn new(backlog: BusyQueues) -> Self {
        let payload_bytes_max = backlog.shared.payloads.limits().total_bytes_max;
        Self {
            backlog,
            arrivals: Arc::new(Arrivals::new(payload_bytes_max)),
            runners: BTreeMap::new(),
            runner: None,
            batch: VecDeque::new(),
            weight: 0,
            claim: None,
            requests: Vec::new(),
        }
    }

    /// Adds a message for the runner of `queue`.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        order: Order,
        id: &QueueId,
        queue: &Arc<Queue>,
        callee: &Callee,
        job: HandlerJob,
    ) {
        if !self.runner.as_ref().is_some_and(|runner| runner.feeds(queue)) {
            self.select(order, id, queue);
        }
        let claim = match &self.claim {
            Some(claim) if claim.callee.is(&callee.handler, callee.middleware.as_ref()) => claim,
            _ => self.begin_claim(callee),
        };
        let claim = Arc::clone(claim);
        if !job.is_tick() {
            self.requests.push((job.call.peer.origin.route, job.call.peer.request));
        }
        self.weight += weight(&job);
        self.batch.push_back(QueuedJob { job, held: None, claim });
    }

    fn select(&mut self, order: Order, id: &QueueId, queue: &Arc<Queue>) {
        self.flush();
        let runner = self.runners.entry(id.clone()).or_insert_with(|| {
            let backlog = self.backlog.clone();
            let arrivals = Arc::clone(&self.arrivals);
            Arc::new(HandlerRunner::new(backlog, arrivals, order, Arc::clone(queue)))
        });
        self.runner = Some(Arc::clone(runner));
    }

    fn begin_claim(&mut self, callee: &Callee) -> &Arc<Claim> {
        self.end_claim();
        let tracking = Tracking::Batch(self.backlog.shared.unfinished.hold_batch());
        self.claim.insert(Arc::new(Claim { callee: callee.clone(), tracking }))
    }

    fn end_claim(&mut self) {
        if let Some(claim) = self.claim.take()
            && let Tracking::Batch(hold) = &claim.tracking
        {
            hold.covers(self.requests.drain(..).collect());
        }
    }

    /// Passes the batch to its runner.
    pub(super) fn flush(&mut self) {
        self.end_claim();
        if !self.batch.is_empty()
            && let Some(runner) = &self.runner
        {
            runner.append(&mut self.batch, std::mem::take(&mut self.weight));
        }
        debug_assert!(self.batch.is_empty(), "a batch always has a runner");
    }

    /// Removes the idle runners, except those that `keeps` selects.
    pub(super) fn prune(&mut self, keeps: impl Fn(&QueueId) -> bool) {
        self.flush();
        self.runner = None;
        // A runner enters its queue before it becomes idle, so check the runner first.
        self.runners.retain(|id, runner| runner.is_busy() || keeps(id));
    }

    pub(super) fn has_runner(&self, id: &QueueId) -> bool {
        self.runners.contains_key(id)
    }

    /// Whether the runners can accept another message.
    #[inline]
    pub(super) fn has_capacity(&self) -> bool {
        self.arrivals.has_capacity(self.weight)
    }

    /// Ready when they can.
    pub(super) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        self.arrivals.poll_capacity(cx)
    }
}
