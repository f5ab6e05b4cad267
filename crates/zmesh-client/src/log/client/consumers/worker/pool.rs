//! Shell: The task of a worker: it fetches records, starts handlers, extends their deliveries and
//! acknowledges them.
//!
//! A handler's slot is free as soon as it returns, so fetches and acknowledgements overlap with the
//! next handlers, and each is one log entry for a whole batch. Of several consumer groups, one is
//! asked for records only while all before it have none. One that has got records then goes behind
//! the others of its priority.
//!
//! Invariant: the consumer stays in its consumer group until every handler has ended.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Interval, MissedTickBehavior};
use zmesh_base::{Clock, watch};
use zmesh_commands::log::consumers::{BATCH_MAX, Outcome, Verdict};
use zmesh_commands::log::jobs::StopReason;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::Phase;

use super::queue::{JobLimits, JobQueue, LaneQueue, RunningJob, WorkerLane, work};
use crate::log::client::consumers::FailureText;
use crate::log::client::consumers::consumer::Consumer;
use crate::log::client::consumers::delivery::{Confirmation, Delivery};
use crate::log::client::consumers::error::GroupError;
use crate::log::client::consumers::group::{DeliveryReport, Group};

/// Extensions per [lease](LaneQueue::lease).
const EXTENSIONS: u32 = 4;
/// A handler that runs this long beyond its time limit is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// After this long its job becomes a dead letter, because a retry would stop the next worker too.
const BURIED_AFTER: Duration = Duration::from_secs(20);

/// What a worker has been asked to do. It only advances.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum PoolMode {
    Run,
    Drain,
    /// Releases the running jobs, and cancels their handlers.
    Interrupt,
    Abort,
}

/// The handlers of a worker, and the deliveries before and after them.
pub(super) struct WorkerPool {
    node: Mesh,
    clock: Clock,
    lanes: Arc<[WorkerLane]>,
    /// Notified when a lane gets its first record or loses its last.
    priorities: Arc<Notify>,
    queue: Arc<Mutex<JobQueue>>,
    /// The tasks that run handlers.
    tasks: JoinSet<()>,
    /// The unconfirmed acknowledgements, oldest first, with their offsets.
    acks: VecDeque<(u64, Confirmation)>,
    extensions: JoinSet<Option<()>>,
}

/// Ticks that begin now.
fn every(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

impl WorkerPool {
    pub(super) fn new(
        node: Mesh,
        lanes: Vec<WorkerLane>,
        limits: JobLimits,
        priorities: Arc<Notify>,
    ) -> Self {
        let clock = node.clock();
        let queue = JobQueue::new(clock, limits, &lanes, node.attached_or_default());
        Self {
            node,
            clock,
            queue: Arc::new(Mutex::new(queue)),
            lanes: lanes.into(),
            priorities,
            tasks: JoinSet::new(),
            acks: VecDeque::new(),
            extensions: JoinSet::new(),
        }
    }

    /// Prefetches nothing for these lanes, whose consumer groups have a rate.
    pub(super) fn follow_rates(&self, have_rates: Vec<bool>) {
        let lanes = &mut self.queue.lock().lanes;
        lanes.iter_mut().zip(have_rates).for_each(|(lane, has_rate)| lane.has_rate = has_rate);
    }

    /// Works until no job may be started and none is unfinished. `members` are those of the lanes.
    pub(super) async fn run(
        mut self,
        members: &mut [Consumer],
        mut mode: watch::Receiver<PoolMode>,
    ) -> Result<(), GroupError> {
        let mut extend = every(self.follow_options(members));
        let mut watch = every(STUCK_AFTER);
        let is_limited = self.lanes.iter().any(|lane| lane.time_limit.is_some());
        // Set when the consumers receive no more records.
        let mut ended = None;
        loop {
            let period = self.follow_options(members);
            if period != extend.period() {
                extend = every(period);
            }
            let (is_closed, release) = {
                let mut queue = self.queue.lock();
                self.acks.extend(queue.acks.drain(..));
                (queue.is_closed(), queue.release_overdue(self.clock.now()))
            };
            if is_closed && self.tasks.is_empty() && self.acks.is_empty() {
                return ended.unwrap_or(Ok(()));
            }
            self.spawn_tasks();
            self.ask(members);
            let release = release.map(|until| self.clock.instant(until));
            let overdue = async move {
                tokio::time::sleep_until(release?).await;
                Some(())
            };
            let is_watched = is_limited && !self.tasks.is_empty();
            tokio::select! {
                biased;
                Ok(()) = mode.changed() => {
                    let mode = *mode.borrow();
                    self.enter(mode).await;
                }
                _ = extend.tick() => self.extend(),
                Some(joined) = self.tasks.join_next() => self.reap(joined, members),
                () = confirm(&mut self.acks), if !self.acks.is_empty() => {}
                // Also without demand: what an earlier demand fetched must not expire unseen.
                (lane, received) = receive(members), if ended.is_none() => {
                    ended = self.accept(lane, received);
                }
                Some(()) = overdue => {}
                () = self.priorities.notified(), if self.lanes.len() > 1 => {}
                _ = watch.tick(), if is_watched => {
                    self.note_stuck(members);
                    self.bury_stuck().await;
                }
            }
        }
    }

    /// Takes over the options of the consumer groups. Returns the time between two extensions.
    fn follow_options(&self, members: &[Consumer]) -> Duration {
        let lanes = &mut self.queue.lock().lanes;
        lanes.iter_mut().zip(members).for_each(|(lane, member)| lane.options = member.options());
        lanes.iter().map(LaneQueue::lease).min().unwrap_or(STUCK_AFTER) / EXTENSIONS
    }

    /// Asks for records, down to the first consumer group that may have some.
    fn ask(&self, members: &mut [Consumer]) {
        let mut is_reached = true;
        let queue = self.queue.lock();
        for &lane in &queue.turns {
            let member = &mut members[lane];
            let demand = if is_reached { queue.demand(lane) } else { 0 };
            member.want(demand);
            let priority = member.consumer.priority.as_ref();
            is_reached &= priority.is_some_and(|it| it.is_empty.load(Ordering::Relaxed));
        }
    }

    /// Starts tasks for the waiting deliveries, up to the concurrency limit.
    fn spawn_tasks(&mut self) {
        let needed = self.queue.lock().tasks_needed(self.tasks.len());
        for _ in 0..needed {
            self.tasks.spawn(work(Arc::clone(&self.queue), Arc::clone(&self.lanes), self.clock));
        }
    }

    /// Queues fetched records. Returns the worker's result if no more will arrive.
    fn accept(
        &mut self,
        lane: usize,
        received: Result<Vec<Delivery>, GroupError>,
    ) -> Option<Result<(), GroupError>> {
        let result = match received {
            Ok(deliveries) => {
                self.queue.lock().extend(lane, deliveries);
                return None;
            }
            Err(_) if self.node.has_reached(Phase::Leaving) => Ok(()),
            Err(error) if error.is_retryable() => {
                tracing::warn!(group = self.lanes[lane].group.name(), %error, "no response; retrying");
                return None;
            }
            Err(error) => {
                self.running(|it| it.lane == lane).iter().for_each(|running| running.lease.lose());
                Err(error)
            }
        };
        self.queue.lock().close();
        Some(result)
    }

    /// Frees the slots of this task and of all others that have ended.
    fn reap(&mut self, first: Result<(), JoinError>, members: &[Consumer]) {
        let others = std::iter::from_fn(|| self.tasks.try_join_next());
        for error in std::iter::once(first).chain(others).filter_map(Result::err) {
            self.queue.lock().finish(error.id(), self.clock.now());
        }
        if self.queue.lock().is_stuck {
            self.note_stuck(members);
        }
    }

    async fn enter(&mut self, mode: PoolMode) {
        self.queue.lock().close();
        if mode == PoolMode::Interrupt {
            // A stuck handler has failed, however it is interrupted.
            self.abandon(
                |it| self.is_over_limit(it, Duration::ZERO),
                DeliveryReport::Failed { buries: false },
            )
            .await;
            self.abandon(|_| true, DeliveryReport::Verdict(Verdict::Release)).await;
        }
        if mode >= PoolMode::Interrupt {
            self.tasks.abort_all();
        }
    }

    fn is_over_limit(&self, job: &RunningJob, by: Duration) -> bool {
        let limit = self.lanes[job.lane].time_limit.filter(|_| !job.lease.has_returned());
        limit.is_some_and(|it| {
            self.clock.now().saturating_since(job.started) >= it.saturating_add(by)
        })
    }

    /// Takes no jobs while a handler is stuck, and has the consumer groups say so.
    fn note_stuck(&self, members: &[Consumer]) {
        let mut queue = self.queue.lock();
        let stuck = queue.running.values().find(|it| self.is_over_limit(it, STUCK_AFTER));
        let stuck =
            stuck.map(|it| (self.lanes[it.lane].group.topic().name(), it.settlement.offset));
        if let Some((topic, offset)) = stuck.filter(|_| !queue.is_stuck) {
            tracing::warn!(
                topic,
                offset,
                "a handler has not ended at its time limit; taking no more jobs"
            );
        }
        queue.is_stuck = stuck.is_some();
        members.iter().for_each(|it| it.consumer.set_stopped(StopReason::Stuck, queue.is_stuck));
    }

    async fn bury_stuck(&mut self) {
        let is_hopeless = |it: &RunningJob| self.is_over_limit(it, BURIED_AFTER);
        self.abandon(is_hopeless, DeliveryReport::Failed { buries: true }).await;
        let queue = self.queue.lock();
        // A drain does not wait for them.
        if queue.is_closed() && queue.running.values().all(|it| it.is_abandoned) && queue.is_stuck {
            self.tasks.abort_all();
        }
    }

    /// Settles some jobs whose handlers are running.
    async fn abandon(&self, is_selected: impl Fn(&RunningJob) -> bool, report: DeliveryReport) {
        let jobs = self.running(&is_selected);
        self.queue.lock().running.values_mut().for_each(|it| {
            it.is_abandoned |= jobs.iter().any(|job| Arc::ptr_eq(&job.lease, &it.lease));
        });
        for batch in batches(&jobs) {
            batch.iter().for_each(|job| job.lease.lose());
            let RunningJob { lane, member, .. } = batch[0];
            let WorkerLane { group, time_limit, .. } = &self.lanes[lane];
            let limit = time_limit.unwrap_or_default();
            let error = format!("the handler has not ended at its time limit of {limit:?}");
            let errors = vec![FailureText::new(&error, ""); batch.len()];
            let settlements = batch.iter().map(|it| it.settlement).collect();
            if let Err(error) = group.report(member, report, settlements, errors).await {
                tracing::warn!(%error, "failed to give up the running jobs; they time out");
            }
        }
    }

    /// Some jobs that are not abandoned, in the order of [`batches`].
    fn running(&self, is_selected: impl Fn(&RunningJob) -> bool) -> Vec<RunningJob> {
        let queue = self.queue.lock();
        let selected = queue.running.values().filter(|it| !it.is_abandoned && is_selected(it));
        let mut jobs = Vec::from_iter(selected.cloned());
        jobs.sort_by_key(|it| (it.lane, it.member, it.settlement.offset));
        jobs
    }

    /// Extends the deliveries of all running handlers, unless an extension is still in flight.
    fn extend(&mut self) {
        while self.extensions.try_join_next().is_some() {}
        if !self.extensions.is_empty() {
            return;
        }
        for batch in batches(&self.running(|_| true)) {
            let lane = batch[0].lane;
            let lease = self.queue.lock().lanes[lane].lease();
            let extending = extend(self.lanes[lane].group.clone(), batch.to_vec(), lease);
            self.extensions.spawn(self.node.internal(extending));
        }
    }
}

/// The jobs that one command can settle. After a rejoin, those of a lane have several consumer ids.
fn batches(jobs: &[RunningJob]) -> Vec<&[RunningJob]> {
    let consumers =
        jobs.chunk_by(|one, other| (one.lane, one.member) == (other.lane, other.member));
    consumers.flat_map(|jobs| jobs.chunks(BATCH_MAX)).collect()
}

/// Waits for records of any lane. Cancel safe.
async fn receive(members: &mut [Consumer]) -> (usize, Result<Vec<Delivery>, GroupError>) {
    poll_fn(|cx| {
        let mut polls = members.iter_mut().map(|it| it.poll_fetch(cx, BATCH_MAX)).enumerate();
        polls
            .find(|it| it.1.is_ready())
            .map_or(Poll::Pending, |(lane, poll)| poll.map(|it| (lane, it)))
    })
    .await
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
