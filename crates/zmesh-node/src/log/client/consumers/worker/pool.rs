//! Shell: The task of a worker: it fetches records, starts handlers, extends their deliveries and
//! acknowledges them.
//!
//! A handler's slot is free as soon as it returns, so fetches and acknowledgements overlap with the
//! next handlers, and each is one log entry for a whole batch.
//!
//! Invariant: the consumer stays in its consumer group until every handler has ended.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{self, JoinError, JoinSet};
use tokio::time::MissedTickBehavior;
use zmesh_base::watch;

use super::job::{Job, JobError};
use super::prefetch::{Prefetch, WAIT_MAX};
use crate::log::client::consumers::delivery::Delivery;
use crate::log::client::consumers::error::GroupError;
use crate::log::client::consumers::group::Group;
use crate::log::client::consumers::member::Member;
use crate::log::consumers::{BATCH_MAX, GroupOptions, Outcome, Settlement, Verdict};
use crate::node::Node;
use crate::node::lifecycle::Phase;
use crate::time::{Clock, Time};

/// Extensions per [lease](Pool::lease).
const EXTENSIONS: u32 = 4;

pub(super) type Handler = Arc<dyn Fn(Job) -> Handling + Send + Sync>;
type Handling = Pin<Box<dyn Future<Output = Result<(), JobError>> + Send>>;

/// What a worker has been asked to do. It only advances.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Mode {
    Run,
    Drain,
    Abort,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) concurrency: usize,
    pub(super) prefetch: usize,
    /// The number of jobs that may still be started.
    pub(super) jobs: u64,
}

/// The handlers of a worker, and the deliveries before and after them.
pub(super) struct Pool {
    node: Node,
    clock: Clock,
    group: Group,
    handler: Handler,
    limits: Limits,
    /// How long a confirmed extension keeps a record assigned to this consumer, at least.
    lease: Duration,
    prefetch: Prefetch,
    /// The deliveries that wait for a handler, with the time at which each is released.
    waiting: VecDeque<(Time, Delivery)>,
    /// Each task returns the delivery to acknowledge, if any.
    handlers: JoinSet<Option<Delivery>>,
    running: BTreeMap<task::Id, Running>,
    acks: JoinSet<()>,
    extensions: JoinSet<Option<()>>,
}

/// The delivery of a running handler.
#[derive(Clone)]
struct Running {
    member: u64,
    settlement: Settlement,
    started: Time,
    expires: watch::Sender<Time>,
}

impl Pool {
    pub(super) fn new(
        group: Group,
        options: GroupOptions,
        limits: Limits,
        handler: Handler,
    ) -> Self {
        let node = group.topic().log().node.clone();
        // The other half is being acknowledged while a batch is fetched.
        let prefetch = limits.prefetch.min(options.member_pending_max as usize / 2);
        Self {
            clock: node.clock(),
            node,
            group,
            handler,
            limits: Limits { prefetch, ..limits },
            lease: options.ack_timeout.min(options.session_timeout),
            prefetch: Prefetch::default(),
            waiting: VecDeque::new(),
            handlers: JoinSet::new(),
            running: BTreeMap::new(),
            acks: JoinSet::new(),
            extensions: JoinSet::new(),
        }
    }

    /// Works until no job may be started and none is unfinished.
    pub(super) async fn run(
        mut self,
        member: &mut Member,
        mut mode: watch::Receiver<Mode>,
    ) -> Result<(), GroupError> {
        let mut extend = tokio::time::interval(self.lease / EXTENSIONS);
        extend.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Set when the consumer receives no more records.
        let mut ended = None;
        loop {
            self.dispatch();
            if self.limits.jobs == 0 && self.handlers.is_empty() && self.acks.is_empty() {
                return ended.unwrap_or(Ok(()));
            }
            let demand = self.demand();
            let release = self.waiting.front().map(|(until, _)| self.clock.instant(*until));
            let overdue = async move {
                tokio::time::sleep_until(release?).await;
                Some(())
            };
            tokio::select! {
                biased;
                Ok(()) = mode.changed() => {
                    self.limits.jobs = 0;
                    if *mode.borrow() == Mode::Abort {
                        self.handlers.abort_all();
                    }
                }
                _ = extend.tick() => self.extend(),
                Some(handled) = self.handlers.join_next_with_id() => self.finish(handled),
                Some(_) = self.acks.join_next() => while self.acks.try_join_next().is_some() {},
                // Also without demand: what an earlier demand fetched must not expire unseen.
                received = member.receive(demand, BATCH_MAX), if ended.is_none() => {
                    ended = self.accept(received);
                }
                Some(()) = overdue => {}
            }
        }
    }

    /// The number of records to fetch.
    fn demand(&self) -> usize {
        let Limits { concurrency, prefetch, jobs } = self.limits;
        let ahead = self.prefetch.records(concurrency).min(prefetch);
        let wanted = (concurrency - self.handlers.len()).saturating_add(ahead);
        wanted.min(usize::try_from(jobs).unwrap_or(usize::MAX)).saturating_sub(self.waiting.len())
    }

    /// Queues fetched records. Returns the worker's result if no more will arrive.
    fn accept(
        &mut self,
        received: Result<Vec<Delivery>, GroupError>,
    ) -> Option<Result<(), GroupError>> {
        let result = match received {
            Ok(deliveries) => {
                let until = self.clock.now() + WAIT_MAX;
                self.waiting.extend(deliveries.into_iter().map(|it| (until.min(it.expires()), it)));
                return None;
            }
            Err(_) if self.node.has_reached(Phase::Leaving) => Ok(()),
            Err(error) if error.is_retryable() => {
                tracing::warn!(group = self.group.name(), %error, "no response; retrying");
                return None;
            }
            Err(error) => {
                self.running.values().for_each(Running::lose);
                Err(error)
            }
        };
        self.limits.jobs = 0;
        Some(result)
    }

    /// Starts handlers for the waiting deliveries, and releases those that cannot start in time.
    fn dispatch(&mut self) {
        let now = self.clock.now();
        while let Some((until, delivery)) = self.waiting.pop_front() {
            if self.limits.jobs == 0 || until <= now {
                // The estimate was wrong, and would fetch the same records again.
                self.prefetch = Prefetch::default();
                delivery.release();
            } else if self.handlers.len() < self.limits.concurrency {
                self.start(delivery, now);
            } else {
                return self.waiting.push_front((until, delivery));
            }
        }
    }

    fn start(&mut self, delivery: Delivery, now: Time) {
        self.limits.jobs -= 1;
        let (expires, watched) = watch::channel(delivery.expires().min(now + self.lease));
        let (member, settlement) = (delivery.member(), delivery.settlement());
        let (offset, tries, handler) = (delivery.offset, delivery.tries, Arc::clone(&self.handler));
        let (job, returned) = Job::new(delivery, watched, self.clock);
        let task = self.handlers.spawn(async move {
            if let Err(error) = handler(job).await {
                tracing::warn!(offset, tries, %error, "the job failed");
                return None;
            }
            returned.await.ok()
        });
        self.running.insert(task.id(), Running { member, settlement, started: now, expires });
    }

    /// Frees the slots of this handler and of all others that have ended.
    fn finish(&mut self, first: Result<(task::Id, Option<Delivery>), JoinError>) {
        let (now, mut next) = (self.clock.now(), Some(first));
        while let Some(handled) = next {
            let (id, succeeded) = handled.unwrap_or_else(|error| {
                if error.is_panic() {
                    tracing::warn!(group = self.group.name(), %error, "the job failed");
                }
                (error.id(), None)
            });
            if let Some(running) = self.running.remove(&id) {
                self.prefetch.observe(now - running.started);
            }
            if let Some(delivery) = succeeded {
                self.acks.spawn(acknowledge(delivery));
            }
            next = self.handlers.try_join_next_with_id();
        }
    }

    /// Extends the deliveries of all running handlers, unless an extension is still in flight.
    fn extend(&mut self) {
        while self.extensions.try_join_next().is_some() {}
        if !self.extensions.is_empty() {
            return;
        }
        // After a rejoin, the deliveries belong to several consumer ids.
        let mut all: Vec<Running> = self.running.values().cloned().collect();
        all.sort_by_key(|running| (running.member, running.settlement.offset));
        let members = all.chunk_by(|one, other| one.member == other.member);
        for batch in members.flat_map(|of_member| of_member.chunks(BATCH_MAX)) {
            let extending = extend(self.group.clone(), batch.to_vec(), self.lease);
            self.extensions.spawn(self.node.internal(extending));
        }
    }
}

impl Running {
    fn lose(&self) {
        self.expires.send_replace(Time::ZERO);
    }
}

async fn acknowledge(delivery: Delivery) {
    let offset = delivery.offset;
    match delivery.ack().await {
        Ok(()) => {}
        // A transaction of the handler may have acknowledged it already.
        Err(error @ GroupError::Stale { .. }) => tracing::debug!(%error, "not acknowledged"),
        Err(error) => tracing::warn!(offset, %error, "not acknowledged: the job may be repeated"),
    }
}

/// Extends the deliveries of one consumer id, and notifies their jobs of the outcome.
async fn extend(group: Group, batch: Vec<Running>, lease: Duration) {
    let clock = group.topic().clock();
    let (sent, settlements) = (clock.now(), batch.iter().map(|it| it.settlement).collect());
    let outcomes = match group.settle_all(batch[0].member, Verdict::Extend, settlements).await {
        Ok(outcomes) => outcomes,
        Err(error) => return tracing::warn!(%error, "failed to extend the running jobs"),
    };
    for (running, outcome) in batch.iter().zip(outcomes) {
        if outcome != Outcome::Done {
            running.lose();
        } else if clock.now() < *running.expires.borrow() {
            // A job that was reported as lost stays lost.
            running.expires.send_replace(sent + lease);
        }
    }
}
