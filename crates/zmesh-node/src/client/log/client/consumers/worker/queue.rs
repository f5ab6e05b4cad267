//! Shell: The deliveries of a worker that wait for a handler or have one, and the tasks that run
//! the handlers.
//!
//! A task costs more than a short job does, so one task runs jobs in sequence for up to a [`TURN`].

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task;

use super::job::{Job, JobError};
use super::lease::JobLease;
use super::prefetch::{Prefetch, WAIT_MAX};
use crate::log::client::consumers::delivery::{Confirmation, Delivery};
use crate::log::consumers::Settlement;
use crate::node::context::Context;
use crate::node::lifecycle::catch_panic;
use crate::node::trace::Span;
use crate::time::{Clock, Time};

/// A task starts no job after this time. Its end makes the worker fetch more records.
const TURN: Duration = Duration::from_millis(1);

pub(super) type JobHandler = Arc<dyn Fn(Job) -> Handling + Send + Sync>;
type Handling = Pin<Box<dyn Future<Output = Result<(), JobError>> + Send>>;

#[derive(Clone, Copy, Debug)]
pub(super) struct JobLimits {
    pub(super) concurrency: usize,
    pub(super) prefetch: usize,
    /// The number of jobs that may still be started.
    pub(super) jobs: u64,
    /// How long a handler may run.
    pub(super) time: Option<Duration>,
}

/// The state that a worker shares with its tasks.
pub(super) struct JobQueue {
    clock: Clock,
    limits: JobLimits,
    /// How long a record stays assigned to this consumer without an extension, at most.
    pub(super) lease: Duration,
    prefetch: Prefetch,
    /// The deliveries that wait for a handler, with the time at which each is released.
    waiting: VecDeque<(Time, Delivery)>,
    running: BTreeMap<task::Id, RunningJob>,
    /// The acknowledgements that were sent, with their offsets.
    pub(super) acks: Vec<(u64, Confirmation)>,
}

/// The delivery of a running handler.
#[derive(Clone)]
pub(super) struct RunningJob {
    pub(super) member: u64,
    pub(super) settlement: Settlement,
    pub(super) lease: Arc<JobLease>,
    started: Time,
}

impl JobQueue {
    pub(super) fn new(clock: Clock, limits: JobLimits, lease: Duration) -> Self {
        Self {
            clock,
            limits,
            lease,
            prefetch: Prefetch::default(),
            waiting: VecDeque::new(),
            running: BTreeMap::new(),
            acks: Vec::new(),
        }
    }

    pub(super) fn extend(&mut self, deliveries: Vec<Delivery>) {
        let until = self.clock.now() + WAIT_MAX;
        self.waiting.extend(deliveries.into_iter().map(|it| (until.min(it.expires()), it)));
    }

    /// Lets no further job start.
    pub(super) fn close(&mut self) {
        self.limits.jobs = 0;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.limits.jobs == 0
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &RunningJob> {
        self.running.values()
    }

    /// The jobs within their time limit. A handler that blocks its thread cannot be cancelled, and
    /// loses its job at the ack timeout.
    pub(super) fn extendable(&self) -> impl Iterator<Item = &RunningJob> {
        let now = self.clock.now();
        self.running().filter(move |it| self.limits.time.is_none_or(|time| now < it.started + time))
    }

    /// The number of records to fetch.
    pub(super) fn demand(&self) -> usize {
        let JobLimits { concurrency, prefetch, jobs, .. } = self.limits;
        let ahead = self.prefetch.records(concurrency).min(prefetch);
        let wanted = (concurrency - self.running.len()).saturating_add(ahead);
        wanted.min(usize::try_from(jobs).unwrap_or(usize::MAX)).saturating_sub(self.waiting.len())
    }

    /// The number of tasks to add to the `tasks` that exist.
    pub(super) fn tasks_needed(&self, tasks: usize) -> usize {
        let starting = tasks - self.running.len();
        (self.limits.concurrency - tasks).min(self.waiting.len().saturating_sub(starting))
    }

    /// Releases the deliveries that cannot start in time. Returns when the next one will be due.
    pub(super) fn release_overdue(&mut self, now: Time) -> Option<Time> {
        loop {
            let (until, _) = self.waiting.front()?;
            if now < *until && !self.is_closed() {
                return Some(*until);
            }
            // The estimate was wrong, and would fetch the same records again.
            self.prefetch = Prefetch::default();
            self.waiting.pop_front()?.1.release();
        }
    }

    /// Records that the job of this task, if it has one, has ended.
    pub(super) fn finish(&mut self, task: task::Id, now: Time) {
        if let Some(running) = self.running.remove(&task) {
            self.prefetch.observe(now.saturating_since(running.started));
        }
    }

    /// Assigns the next delivery to this task.
    fn start(&mut self, task: task::Id, now: Time) -> Option<(Delivery, Arc<JobLease>)> {
        self.release_overdue(now)?;
        let (_, delivery) = self.waiting.pop_front()?;
        self.limits.jobs -= 1;
        let lease = Arc::new(JobLease::new(delivery.expires().min(now + self.lease), self.clock));
        let member = delivery.member();
        let settlement = delivery.settlement();
        let running = RunningJob { member, settlement, lease: Arc::clone(&lease), started: now };
        self.running.insert(task, running);
        Some((delivery, lease))
    }
}

/// The task that runs jobs until its turn is over or none is waiting.
pub(super) async fn work(queue: Arc<Mutex<JobQueue>>, handler: JobHandler, clock: Clock) {
    let task = task::id();
    let began = clock.now();
    let mut ack = None;
    let time_limit = queue.lock().limits.time;
    loop {
        let next = {
            let now = clock.now();
            let mut queue = queue.lock();
            queue.finish(task, now);
            queue.acks.extend(ack.take());
            if now < began + TURN { queue.start(task, now) } else { None }
        };
        let Some((delivery, lease)) = next else { return };
        let offset = delivery.offset;
        let tries = delivery.tries;
        let group = Arc::clone(&delivery.group);
        let (job, mut returned) = Job::new(delivery, lease);
        let confirmation = match handle(&handler, job, time_limit).await {
            Ok(()) => returned.await.ok().map(Delivery::start_ack),
            Err(error) => {
                let topic = group.topic().name();
                let group = group.name();
                tracing::warn!(topic, group, offset, tries, error, "the job failed");
                returned.try_recv().ok().map(|delivery| delivery.start_failure(&error, false))
            }
        };
        ack = confirmation.map(|it| (offset, it));
    }
}

/// Runs a handler in the trace of its job.
async fn handle(
    handler: &JobHandler,
    job: Job,
    time_limit: Option<Duration>,
) -> Result<(), String> {
    let span = Span::job(job.group.topic().name(), job.headers());
    let clock = job.group.topic().clock();
    let context = Context::of(clock, None, job.headers().clone());
    let handling = catch_panic(span.run(context.scope(async { handler(job).await })));
    let ended = match time_limit {
        Some(limit) => tokio::time::timeout(limit, handling)
            .await
            .map_err(|_| format!("the time limit of {limit:?} was exceeded"))?,
        None => handling.await,
    };
    ended.map_err(|panic| format!("the handler panicked: {panic}"))?.map_err(|it| it.to_string())
}
