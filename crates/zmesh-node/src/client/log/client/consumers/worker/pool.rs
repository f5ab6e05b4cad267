//! Shell: The task of a worker: it fetches records, starts handlers, extends their deliveries and
//! acknowledges them.
//!
//! A handler's slot is free as soon as it returns, so fetches and acknowledgements overlap with the
//! next handlers, and each is one log entry for a whole batch.
//!
//! Invariant: the consumer stays in its consumer group until every handler has ended.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::{JoinError, JoinSet};
use tokio::time::MissedTickBehavior;
use zmesh_base::watch;

use super::queue::{JobHandler, JobLimits, JobQueue, RunningJob, work};
use crate::log::client::consumers::delivery::{Confirmation, Delivery};
use crate::log::client::consumers::error::GroupError;
use crate::log::client::consumers::group::Group;
use crate::log::client::consumers::member::Member;
use crate::log::consumers::{BATCH_MAX, GroupOptions, Outcome, Verdict};
use crate::node::Node;
use crate::node::lifecycle::Phase;
use crate::time::Clock;

/// Extensions per [lease](WorkerPool::lease).
const EXTENSIONS: u32 = 4;

/// What a worker has been asked to do. It only advances.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum PoolMode {
    Run,
    Drain,
    Abort,
}

/// The handlers of a worker, and the deliveries before and after them.
pub(super) struct WorkerPool {
    node: Node,
    clock: Clock,
    group: Group,
    handler: JobHandler,
    /// How long a confirmed extension keeps a record assigned to this consumer, at least.
    lease: Duration,
    queue: Arc<Mutex<JobQueue>>,
    /// The tasks that run handlers.
    tasks: JoinSet<()>,
    /// The unconfirmed acknowledgements, oldest first, with their offsets.
    acks: VecDeque<(u64, Confirmation)>,
    extensions: JoinSet<Option<()>>,
}

fn lease_of(options: GroupOptions) -> Duration {
    options.ack_timeout.min(options.session_timeout)
}

/// The times at which to extend the running jobs, beginning now.
fn extensions(lease: Duration) -> tokio::time::Interval {
    let mut interval = tokio::time::interval(lease / EXTENSIONS);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

impl WorkerPool {
    pub(super) fn new(
        group: Group,
        options: GroupOptions,
        limits: JobLimits,
        handler: JobHandler,
    ) -> Self {
        let node = group.topic().log().node.clone();
        // The other half is being acknowledged while a batch is fetched.
        let prefetch = limits.prefetch.min(options.member_pending_max as usize / 2);
        let clock = node.clock();
        let lease = lease_of(options);
        Self {
            node,
            clock,
            group,
            handler,
            lease,
            queue: Arc::new(Mutex::new(JobQueue::new(
                clock,
                JobLimits { prefetch, ..limits },
                lease,
            ))),
            tasks: JoinSet::new(),
            acks: VecDeque::new(),
            extensions: JoinSet::new(),
        }
    }

    /// Works until no job may be started and none is unfinished.
    pub(super) async fn run(
        mut self,
        member: &mut Member,
        mut mode: watch::Receiver<PoolMode>,
    ) -> Result<(), GroupError> {
        let mut extend = extensions(self.lease);
        // Set when the consumer receives no more records.
        let mut ended = None;
        loop {
            let lease = lease_of(member.options());
            if lease != self.lease {
                self.lease = lease;
                self.queue.lock().lease = lease;
                extend = extensions(lease);
            }
            let (demand, release) = {
                let mut queue = self.queue.lock();
                let release = queue.release_overdue(self.clock.now());
                self.acks.extend(queue.acks.drain(..));
                if queue.is_closed() && self.tasks.is_empty() && self.acks.is_empty() {
                    return ended.unwrap_or(Ok(()));
                }
                (queue.demand(), release.map(|until| self.clock.instant(until)))
            };
            self.spawn_tasks();
            let overdue = async move {
                tokio::time::sleep_until(release?).await;
                Some(())
            };
            tokio::select! {
                biased;
                Ok(()) = mode.changed() => {
                    self.queue.lock().close();
                    if *mode.borrow() == PoolMode::Abort {
                        self.tasks.abort_all();
                    }
                }
                _ = extend.tick() => self.extend(),
                Some(joined) = self.tasks.join_next() => self.reap(joined),
                () = confirm(&mut self.acks), if !self.acks.is_empty() => {}
                // Also without demand: what an earlier demand fetched must not expire unseen.
                received = member.receive(demand, BATCH_MAX), if ended.is_none() => {
                    ended = self.accept(received);
                }
                Some(()) = overdue => {}
            }
        }
    }

    /// Starts tasks for the waiting deliveries, up to the concurrency limit.
    fn spawn_tasks(&mut self) {
        let needed = self.queue.lock().tasks_needed(self.tasks.len());
        for _ in 0..needed {
            self.tasks.spawn(work(Arc::clone(&self.queue), Arc::clone(&self.handler), self.clock));
        }
    }

    /// Queues fetched records. Returns the worker's result if no more will arrive.
    fn accept(
        &mut self,
        received: Result<Vec<Delivery>, GroupError>,
    ) -> Option<Result<(), GroupError>> {
        let result = match received {
            Ok(deliveries) => {
                self.queue.lock().extend(deliveries);
                return None;
            }
            Err(_) if self.node.has_reached(Phase::Leaving) => Ok(()),
            Err(error) if error.is_retryable() => {
                tracing::warn!(group = self.group.name(), %error, "no response; retrying");
                return None;
            }
            Err(error) => {
                self.queue.lock().running().for_each(|running| running.lease.lose());
                Err(error)
            }
        };
        self.queue.lock().close();
        Some(result)
    }

    /// Frees the slots of this task and of all others that have ended.
    fn reap(&mut self, first: Result<(), JoinError>) {
        let others = std::iter::from_fn(|| self.tasks.try_join_next());
        for error in std::iter::once(first).chain(others).filter_map(Result::err) {
            self.queue.lock().finish(error.id(), self.clock.now());
        }
    }

    /// Extends the deliveries of all running handlers, unless an extension is still in flight.
    fn extend(&mut self) {
        while self.extensions.try_join_next().is_some() {}
        if !self.extensions.is_empty() {
            return;
        }
        // After a rejoin, the deliveries belong to several consumer ids.
        let mut all: Vec<RunningJob> = self.queue.lock().extendable().cloned().collect();
        all.sort_by_key(|running| (running.member, running.settlement.offset));
        let members = all.chunk_by(|one, other| one.member == other.member);
        for batch in members.flat_map(|of_member| of_member.chunks(BATCH_MAX)) {
            let extending = extend(self.group.clone(), batch.to_vec(), self.lease);
            self.extensions.spawn(self.node.internal(extending));
        }
    }
}

/// Waits until the oldest acknowledgement has a result, and removes all that have one. Cancel safe.
async fn confirm(acks: &mut VecDeque<(u64, Confirmation)>) {
    let before = acks.len();
    poll_fn(|cx| {
        while let Some((offset, confirmation)) = acks.front_mut()
            && let Poll::Ready(result) = Pin::new(confirmation).poll(cx)
        {
            match result {
                Ok(()) => {}
                // A transaction of the handler may have acknowledged it already.
                Err(error @ GroupError::Stale { .. }) => {
                    tracing::debug!(%error, "not acknowledged")
                }
                Err(error) => {
                    tracing::warn!(offset, %error, "not acknowledged: the job may be repeated");
                }
            }
            acks.pop_front();
        }
        if acks.len() < before { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Extends the deliveries of one consumer id, and notifies their jobs of the outcome.
async fn extend(group: Group, batch: Vec<RunningJob>, lease: Duration) {
    let sent = group.topic().clock().now();
    let settlements = batch.iter().map(|it| it.settlement).collect();
    let outcomes = match group.settle_all(batch[0].member, Verdict::Extend, settlements).await {
        Ok(outcomes) => outcomes,
        Err(error) => return tracing::warn!(%error, "failed to extend the running jobs"),
    };
    for (running, outcome) in batch.iter().zip(outcomes) {
        match outcome {
            Outcome::Done => running.lease.set(sent + lease),
            Outcome::Full | Outcome::Stale => running.lease.lose(),
        }
    }
}
