//! Shell: The driver's end of the [lanes](super::lane): passes messages to them in batches, and
//! limits how many they hold.
//!
//! A lane that took each message as it arrives would compete with the driver for the same locks
//! and reference counts, which costs more than most handlers.
//!
//! Invariant: the batch is empty between two turns of the driver.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};

use super::lane::{Arrivals, HandlerLane, weight};
use super::{BusyQueues, QueueId, QueuedJob};
use crate::node::handler::queue::HandlerQueue;
use crate::node::handler::registry::Order;

/// The lanes of a node.
pub(super) struct Handoff {
    backlog: BusyQueues,
    arrivals: Arc<Arrivals>,
    lanes: BTreeMap<QueueId, Arc<HandlerLane>>,
    /// The lane of the last message.
    lane: Option<Arc<HandlerLane>>,
    /// The messages that this lane has not been given yet, and their weight.
    batch: VecDeque<QueuedJob>,
    weight: usize,
}

impl Handoff {
    /// `payload_bytes_max` is the node's limit on the payloads that wait for handlers.
    pub(super) fn new(backlog: BusyQueues, payload_bytes_max: usize) -> Self {
        Self {
            backlog,
            arrivals: Arc::new(Arrivals::new(payload_bytes_max)),
            lanes: BTreeMap::new(),
            lane: None,
            batch: VecDeque::new(),
            weight: 0,
        }
    }

    /// Adds a message for the lane of `queue`.
    #[inline]
    pub(super) fn push(
        &mut self,
        order: Order,
        id: &QueueId,
        queue: &Arc<HandlerQueue<QueuedJob>>,
        message: QueuedJob,
    ) {
        if !self.lane.as_ref().is_some_and(|lane| lane.feeds(queue)) {
            self.flush();
            let lane = self.lanes.entry(id.clone()).or_insert_with(|| {
                let (backlog, arrivals) = (self.backlog.clone(), Arc::clone(&self.arrivals));
                Arc::new(HandlerLane::new(backlog, arrivals, order, Arc::clone(queue)))
            });
            self.lane = Some(Arc::clone(lane));
        }
        self.weight += weight(&message);
        self.batch.push_back(message);
    }

    /// Passes the batch to its lane.
    pub(super) fn flush(&mut self) {
        if let Some(lane) = self.lane.as_ref().filter(|_| !self.batch.is_empty()) {
            lane.append(&mut self.batch, std::mem::take(&mut self.weight));
        }
    }

    /// Removes the idle lanes, except those that `keeps` selects.
    pub(super) fn prune(&mut self, keeps: impl Fn(&QueueId) -> bool) {
        self.flush();
        self.lane = None;
        // A lane enters its queue before it becomes idle, so check the lane first.
        self.lanes.retain(|id, lane| lane.is_busy() || keeps(id));
    }

    pub(super) fn has_lane(&self, id: &QueueId) -> bool {
        self.lanes.contains_key(id)
    }

    /// Whether the lanes can accept another message.
    #[inline]
    pub(super) fn has_capacity(&self) -> bool {
        self.arrivals.has_capacity(self.weight)
    }

    /// Ready when they can.
    pub(super) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        self.arrivals.poll_capacity(cx)
    }
}
