//! Shell: The deliveries of a worker that wait for a handler or have one, and the tasks that run
//! the handlers.
//!
//! A task costs more than a short job does, so one task runs jobs in sequence for up to a [`TURN`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task;
use zmesh_base::{Clock, Time};
use zmesh_commands::log::consumers::{BATCH_MAX, GroupOptions, Settlement};
use zmesh_mesh::call::Context;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::catch_panic;
use zmesh_mesh::trace::Span;

use super::job::{Job, JobError};
use super::lease::JobLease;
use super::prefetch::{Prefetch, WAIT_MAX};
use super::roster::WorkerRoster;
use crate::log::client::consumers::delivery::{Confirmation, Delivery};
use crate::log::client::consumers::group::Group;

/// A task starts no job after this time. Its end makes the worker fetch more records.
const TURN: Duration = Duration::from_millis(1);

/// The handler of a worker.
pub type JobHandler = Arc<dyn Fn(Job) -> Handling + Send + Sync>;
type Handling = Pin<Box<dyn Future<Output = Result<(), JobError>> + Send>>;

/// One of the consumer groups that a worker serves.
#[derive(Clone)]
pub struct WorkerLane {
    /// The consumer group.
    pub group: Group,
    /// The handler of its jobs.
    pub handler: JobHandler,
    /// Its jobs start only while no lane of a higher priority has any. Equal lanes take turns.
    pub priority: i32,
    /// How long a handler may run.
    pub time_limit: Option<Duration>,
    /// Whether a handler is cancelled then. That of another language must end by itself.
    pub is_cancelled: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct JobLimits {
    pub(super) concurrency: usize,
    pub(super) prefetch: usize,
    /// The number of jobs that may still be started.
    pub(super) jobs: u64,
}

/// The state that a worker shares with its tasks.
pub(super) struct JobQueue {
    clock: Clock,
    limits: JobLimits,
    roster: Arc<WorkerRoster>,
    pub(super) lanes: Vec<LaneQueue>,
    /// The numbers of the lanes by priority, and then by how long ago each has got records.
    pub(super) turns: Vec<usize>,
    pub(super) running: BTreeMap<task::Id, RunningJob>,
    /// Whether a handler has outlasted its time limit. No job starts meanwhile.
    pub(super) is_stuck: bool,
    /// The acknowledgements that were sent, with their offsets.
    pub(super) acks: Vec<(u64, Confirmation)>,
}

#[derive(Default)]
pub(super) struct LaneQueue {
    pub(super) options: GroupOptions,
    /// A rate counts deliveries, so one that is released without a start would use it up.
    pub(super) has_rate: bool,
    priority: i32,
    prefetch: Prefetch,
    /// The deliveries that wait for a handler, with the time at which each is released.
    waiting: VecDeque<(Time, Delivery)>,
}

/// The delivery of a running handler.
#[derive(Clone)]
pub(super) struct RunningJob {
    pub(super) lane: usize,
    pub(super) member: u64,
    pub(super) settlement: Settlement,
    pub(super) lease: Arc<JobLease>,
    pub(super) started: Time,
    /// Whether the worker has settled it, although its handler has not ended.
    pub(super) is_abandoned: bool,
}

impl JobLimits {
    pub(super) fn new(concurrency: usize) -> Self {
        Self { concurrency: concurrency.max(1), prefetch: BATCH_MAX, jobs: u64::MAX }
    }
}

impl LaneQueue {
    /// How long a fetch or an extension keeps a record assigned to this consumer, at least.
    pub(super) fn lease(&self) -> Duration {
        self.options.ack_timeout.min(self.options.session_timeout)
    }
}

impl JobQueue {
    pub(super) fn new(
        clock: Clock,
        limits: JobLimits,
        lanes: &[WorkerLane],
        roster: Arc<WorkerRoster>,
    ) -> Self {
        let mut turns = Vec::from_iter(0..lanes.len());
        turns.sort_by_key(|lane| Reverse(lanes[*lane].priority));
        let queue =
            |lane: &WorkerLane| LaneQueue { priority: lane.priority, ..LaneQueue::default() };
        Self {
            clock,
            limits,
            roster,
            lanes: lanes.iter().map(queue).collect(),
            turns,
            running: BTreeMap::new(),
            is_stuck: false,
            acks: Vec::new(),
        }
    }

    /// Adds the records of a lane, which ends its turn.
    pub(super) fn extend(&mut self, lane: usize, deliveries: Vec<Delivery>) {
        self.turns.sort_by_key(|other| (Reverse(self.lanes[*other].priority), *other == lane));
        let now = self.clock.now();
        let lane = &mut self.lanes[lane];
        // If the process was paused for the session timeout, the job may have been cancelled since.
        let margin = lane.options.ack_timeout - lane.lease();
        let wait = |it: &Delivery| it.expires().saturating_since(now).saturating_sub(margin);
        lane.waiting.extend(deliveries.into_iter().map(|it| (now + wait(&it).min(WAIT_MAX), it)));
    }

    /// Lets no further job start.
    pub(super) fn close(&mut self) {
        self.limits.jobs = 0;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.limits.jobs == 0
    }

    /// The number of records to fetch for a lane. Those of a lower priority wait behind them.
    pub(super) fn demand(&self, lane: usize) -> usize {
        let JobLimits { concurrency, prefetch, jobs } = self.limits;
        let own = &self.lanes[lane];
        // The other half is being acknowledged while a batch is fetched.
        let prefetch = prefetch.min(own.options.member_pending_max as usize / 2);
        let ahead = if own.has_rate { 0 } else { own.prefetch.records(concurrency).min(prefetch) };
        let wanted = (concurrency - self.running.len()).saturating_add(ahead);
        let most = if self.is_stuck { 0 } else { usize::try_from(jobs).unwrap_or(usize::MAX) };
        let before = self.lanes.iter().filter(|other| other.priority >= own.priority);
        wanted.min(most).saturating_sub(waiting(before))
    }

    /// The number of tasks to add to the `tasks` that exist.
    pub(super) fn tasks_needed(&self, tasks: usize) -> usize {
        let starting = tasks - self.running.len();
        (self.limits.concurrency - tasks).min(waiting(&self.lanes).saturating_sub(starting))
    }

    /// Releases the deliveries that cannot start in time. Returns when the next one will be due.
    pub(super) fn release_overdue(&mut self, now: Time) -> Option<Time> {
        let is_stopped = self.is_closed() || self.is_stuck;
        let release = |lane: &mut LaneQueue| loop {
            let (until, _) = lane.waiting.front()?;
            if now < *until && !is_stopped {
                return Some(*until);
            }
            // The estimate was wrong, and would fetch the same records again.
            lane.prefetch = Prefetch::default();
            lane.waiting.pop_front()?.1.release();
        };
        self.lanes.iter_mut().filter_map(release).min()
    }

    /// Records that the job of this task, if it has one, has ended.
    pub(super) fn finish(&mut self, task: task::Id, now: Time) {
        if let Some(running) = self.running.remove(&task) {
            self.roster.count_attempt();
            self.lanes[running.lane].prefetch.observe(now.saturating_since(running.started));
        }
    }

    /// Assigns the next delivery to this task, and returns it with its lane.
    fn start(&mut self, task: task::Id, now: Time) -> Option<(usize, Delivery, Arc<JobLease>)> {
        self.release_overdue(now)?;
        let mut turns = self.turns.iter().copied();
        let lane = turns.find(|lane| !self.lanes[*lane].waiting.is_empty())?;
        let (_, mut delivery) = self.lanes[lane].waiting.pop_front()?;
        delivery.started = Some(now);
        self.limits.jobs -= 1;
        let expires = delivery.expires().min(now + self.lanes[lane].lease());
        let lease = Arc::new(JobLease::new(expires, self.clock));
        let running = RunningJob {
            lane,
            member: delivery.member(),
            settlement: delivery.settlement(),
            lease: Arc::clone(&lease),
            started: now,
            is_abandoned: false,
        };
        self.running.insert(task, running);
        Some((lane, delivery, lease))
    }
}

fn waiting<'a>(lanes: impl IntoIterator<Item = &'a LaneQueue>) -> usize {
    lanes.into_iter().map(|lane| lane.waiting.len()).sum()
}

/// The task that runs jobs until its turn is over or none is waiting.
pub(super) async fn work(queue: Arc<Mutex<JobQueue>>, lanes: Arc<[WorkerLane]>, clock: Clock) {
    let task = task::id();
    let began = clock.now();
    let mut ack = None;
    loop {
        let next = {
            let now = clock.now();
            let mut queue = queue.lock();
            queue.finish(task, now);
            queue.acks.extend(ack.take());
            if now < began + TURN { queue.start(task, now) } else { None }
        };
        let Some((lane, delivery, lease)) = next else { return };
        let lane = &lanes[lane];
        let offset = delivery.offset;
        let tries = delivery.tries;
        let (job, mut returned) = Job::new(delivery, lease);
        let confirmation = match handle(lane, job).await {
            Ok(()) => returned.await.ok().map(Delivery::start_ack),
            Err(error) => {
                let topic = lane.group.topic().name();
                let group = lane.group.name();
                tracing::warn!(topic, group, offset, tries, error, "the job failed");
                returned.try_recv().ok().map(|delivery| delivery.start_failure(&error, "", false))
            }
        };
        ack = confirmation.map(|it| (offset, it));
    }
}

/// Runs a handler in the trace of its job.
async fn handle(lane: &WorkerLane, job: Job) -> Result<(), String> {
    let span = Span::job(job.group.topic().name(), job.headers());
    handle_in(&span, lane, job).await.inspect_err(|error| span.failed(error))
}

async fn handle_in(span: &Span, lane: &WorkerLane, job: Job) -> Result<(), String> {
    let clock = job.group.topic().clock();
    let context = Context::of(clock, None, job.headers().clone());
    let handling = catch_panic(span.run(context.scope(async { (lane.handler)(job).await })));
    let ended = match lane.time_limit.filter(|_| lane.is_cancelled) {
        Some(limit) => tokio::time::timeout(limit, handling)
            .await
            .map_err(|_| format!("the time limit of {limit:?} was exceeded"))?,
        None => handling.await,
    };
    ended.map_err(|panic| format!("the handler panicked: {panic}"))?.map_err(|it| it.to_string())
}
