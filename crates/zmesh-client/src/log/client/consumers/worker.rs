//! Shell: A worker: a consumer that runs a handler for each record, several at a time.
//!
//! This file has the options and the handle. The [`pool`] does the work.

pub(crate) mod job;
mod lease;
mod pool;
mod prefetch;
mod queue;
mod roster;

use std::sync::Arc;
use std::time::Duration;

use job::{Job, JobError};
pub use lease::HandlerReturn;
use pool::{PoolMode, WorkerPool};
use queue::JobLimits;
pub use queue::{JobHandler, WorkerLane};
pub use roster::{WorkerRoster, WorkerStatus};
use tokio::sync::Notify;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Effect, erased, watch};
use zmesh_commands::log::consumers::BATCH_MAX;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::{Draining, Participant, Stage};

use super::error::{GroupError, node_stopped};
use super::group::Group;

/// How long a node that stops waits for the consumer groups to take back the running jobs.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(1);

/// A consumer that runs a handler for each record, created by [`Group::worker`].
///
/// A record is acknowledged if its handler returns `Ok`. After an error or a panic it is retried
/// with the consumer group's backoff. The handler can also settle its [`Job`] itself. The ack
/// timeout is extended while the handler runs, up to a [time limit](WorkerBuilder::time_limit). The
/// worker continues through failovers, and rejoins if its session has expired.
///
/// Dropping the worker [drains](Self::drain) it in the background, and so does a
/// [drain](zmesh_mesh::Mesh::drain) of its node. A [stop](zmesh_mesh::Mesh::stop) of the node
/// [interrupts](Self::shutdown) the handlers.
///
/// # Examples
///
/// ```no_run
/// # async fn example(group: zmesh::log::groups::Group) -> Result<(), zmesh::log::groups::GroupError> {
/// let worker = group.worker("w1").concurrency(16).start(|job| async move {
///     let address: String = job.decode()?;
///     println!("writing to {address}");
///     Ok(())
/// });
/// worker.await?.wait().await
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping the worker drains it"]
pub struct Worker(Arc<WorkerControl>);

/// Options for a [`Worker`], created by [`Group::worker`].
#[derive(Clone, Debug)]
#[must_use = "the worker does not run until `start` is called"]
pub struct WorkerBuilder {
    pub(crate) group: Group,
    name: String,
    limits: JobLimits,
    time_limit: Option<Duration>,
}

/// What the handle and a drain of the node share.
#[derive(Debug)]
struct WorkerControl {
    mode: watch::Sender<PoolMode>,
    /// The result, once the consumer has left. The channel closes if the runtime ends first.
    ended: watch::Receiver<Option<Result<(), GroupError>>>,
}

impl Group {
    /// Prepares a [`Worker`] that joins under `name`, as a [`consumer`](Self::consumer) does. Each
    /// instance needs its own name, such as [`Mesh::id`](zmesh_mesh::Mesh::id).
    pub fn worker(&self, name: impl Into<String>) -> WorkerBuilder {
        let limits = JobLimits::new(1);
        WorkerBuilder { group: self.clone(), name: name.into(), limits, time_limit: None }
    }
}

impl WorkerBuilder {
    /// Sets how many handlers run concurrently [default: 1; at least 1]. The consumer group's
    /// [`member_pending_max`](zmesh_commands::log::consumers::GroupOptions::member_pending_max) also limits
    /// them.
    pub fn concurrency(mut self, handlers: usize) -> Self {
        self.limits.concurrency = handlers.max(1);
        self
    }

    /// Limits the records that wait for a free handler [default: 1,024].
    ///
    /// Within this limit, the worker prefetches only what it expects to start within 25 ms, judging
    /// by its recent handlers. A record that has waited for 250 ms is released to other consumers,
    /// without counting an attempt.
    pub fn prefetch_max(mut self, records: usize) -> Self {
        self.limits.prefetch = records.min(BATCH_MAX);
        self
    }

    /// Cancels a handler that has run for this long, which fails its attempt [default: no limit].
    ///
    /// A handler that blocks its thread cannot be cancelled. The worker then takes no more jobs until
    /// it returns, and the status of the queue names the worker. After 20 s the job becomes a dead
    /// letter, because a retry would stop the next worker too.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = Some(limit);
        self
    }

    /// Makes the worker drain once it has started this many jobs [default: no limit].
    pub fn jobs_max(mut self, jobs: u64) -> Self {
        self.limits.jobs = jobs;
        self
    }

    /// Joins the consumer group and starts the worker. Handlers run on the node's runtime.
    ///
    /// # Errors
    ///
    /// As [`ConsumerBuilder::join`](super::consumer::ConsumerBuilder::join). No handler has run.
    ///
    /// # Cancel safety
    ///
    /// As [`ConsumerBuilder::join`](super::consumer::ConsumerBuilder::join).
    pub async fn start<H, F>(self, handler: H) -> Result<Worker, GroupError>
    where
        H: FnOnce(Job) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), JobError>> + Send + 'static,
    {
        self.start_with(Arc::new(move |job| Box::pin(handler.clone()(job)))).await
    }

    pub(crate) async fn start_with(self, handler: JobHandler) -> Result<Worker, GroupError> {
        let Self { group, name, limits, time_limit } = self;
        let lane = WorkerLane { group, handler, priority: 0, time_limit, is_cancelled: true };
        start(name, limits, vec![lane]).await
    }
}

/// Starts a worker for one or more consumer groups.
///
/// # Errors
///
/// As [`WorkerBuilder::start`].
pub async fn start_worker(
    name: String,
    concurrency: usize,
    lanes: Vec<WorkerLane>,
) -> Result<Worker, GroupError> {
    start(name, JobLimits::new(concurrency), lanes).await
}

#[erased]
async fn start(
    name: String,
    limits: JobLimits,
    mut lanes: Vec<WorkerLane>,
) -> Result<Worker, GroupError> {
    let node = lanes.first().ok_or(GroupError::Left)?.group.topic().log().node.clone();
    let priorities = Arc::new(Notify::new());
    let mut members = Vec::new();
    let mut have_rates = Vec::new();
    let has_several = lanes.len() > 1;
    for lane in &mut lanes {
        lane.group = lane.group.pinned().await?;
        let mut consumer = lane.group.consumer(name.clone());
        consumer.worker = has_several.then(|| Arc::clone(&priorities));
        let member = consumer.join().await?;
        let (policy, _) = lane.group.job_policy(0).await?;
        have_rates.push(policy.rate.or(policy.key_rate).is_some());
        let concurrency = limits.concurrency;
        let limit = member.options().member_pending_max;
        if concurrency > limit as usize {
            tracing::warn!(concurrency, limit, "the consumer group limits the concurrency");
        }
        members.push(member);
    }
    let (mode, modes) = watch::channel(PoolMode::Run);
    let (ends, ended) = watch::channel(None);
    let control = Arc::new(WorkerControl { mode, ended });
    node.take_part(&control);
    let queues = lanes.iter().map(|lane| lane.group.topic().name().to_owned()).collect();
    let status = WorkerStatus { name: name.clone(), queues, concurrency: limits.concurrency };
    let listed = node.attached_or_default::<WorkerRoster>().add(status);
    let pool = WorkerPool::new(node.clone(), lanes, limits, priorities);
    pool.follow_rates(have_rates);
    let own_node = node.clone();
    let participant = Arc::clone(&control);
    node.spawn(async move {
        // A drain of the node also waits for a worker whose handle was dropped.
        let _participant = participant;
        let ended = own_node.internal(pool.run(&mut members, modes)).await;
        drop(listed);
        let ended = ended.unwrap_or(Err(node_stopped(Effect::Unknown)));
        for member in members {
            if let (Err(error), Ok(())) = (member.leave().await, &ended) {
                tracing::warn!(%error, "failed to leave the consumer group; the session times out");
            }
        }
        // A program that never calls `wait` would not notice that its jobs have stopped.
        if let Some(error) = ended.as_ref().err().filter(|it| it.code() != ErrorCode::ShuttingDown)
        {
            tracing::warn!(%error, consumer = name, "the worker has ended");
        }
        ends.send_replace(Some(ended));
    });
    Ok(Worker(control))
}

impl Worker {
    /// Waits until the worker has ended and left its consumer group.
    ///
    /// # Errors
    ///
    /// The error of [`Consumer::next`](super::consumer::Consumer::next) that ended it, such as a deleted
    /// consumer group or a node that stopped without a drain. Retryable errors are only logged.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn wait(&self) -> Result<(), GroupError> {
        self.0.wait().await
    }

    /// Stops fetching, releases the records that no handler has started without counting an
    /// attempt, waits for the running handlers and their acknowledgements, and leaves.
    ///
    /// There is no time limit. For one, use [`shutdown`](Self::shutdown).
    ///
    /// # Errors
    ///
    /// As [`wait`](Self::wait).
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, dropping it does not cancel the drain.
    pub async fn drain(&self) -> Result<(), GroupError> {
        self.0.enter(PoolMode::Drain);
        self.wait().await
    }

    /// Like [`drain`](Self::drain), but interrupts the handlers that still run after `grace`. Their
    /// jobs keep their attempts, and are redelivered immediately.
    ///
    /// # Errors
    ///
    /// As [`wait`](Self::wait).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped within `grace`, the drain continues without a time limit.
    pub async fn shutdown(&self, grace: Duration) -> Result<(), GroupError> {
        if !grace.is_zero() {
            let _reported_below = tokio::time::timeout(grace, self.drain()).await;
        }
        self.0.enter(PoolMode::Interrupt);
        self.wait().await
    }

    /// Like [`drain`](Self::drain), but cancels the running handlers, which counts as their failure.
    ///
    /// # Errors
    ///
    /// As [`wait`](Self::wait).
    ///
    /// # Cancel safety
    ///
    /// As [`drain`](Self::drain).
    pub async fn abort(&self) -> Result<(), GroupError> {
        self.0.enter(PoolMode::Abort);
        self.wait().await
    }
}

impl Worker {
    /// Runs a task until this worker has ended.
    pub(crate) fn accompany(&self, node: &Mesh, task: impl Future<Output = ()> + Send + 'static) {
        let control = Arc::clone(&self.0);
        node.spawn_task(async move {
            tokio::select! {
                biased;
                _ = control.wait() => {}
                () = task => {}
            }
        });
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.0.enter(PoolMode::Drain);
    }
}

impl WorkerControl {
    fn enter(&self, next: PoolMode) {
        self.mode.send_modify(|mode| *mode = next.max(*mode));
    }

    async fn wait(&self) -> Result<(), GroupError> {
        let mut ended = self.ended.clone();
        let ended = ended.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
        ended.ok_or(node_stopped(Effect::Unknown))?
    }
}

impl Participant for WorkerControl {
    fn drain(self: Arc<Self>, stage: Stage) -> Draining {
        Box::pin(async move {
            // Counting deliveries is not enough: a handler may continue after it has settled.
            if stage == Stage::Work {
                self.enter(PoolMode::Drain);
                let _reported_by_the_handle = self.wait().await;
            }
        })
    }

    fn settle(self: Arc<Self>, _node: Mesh, _limit: Duration) -> Option<Draining> {
        self.ended.borrow().is_none().then_some(())?;
        self.enter(PoolMode::Interrupt);
        // A drain has no time left if it has waited for these jobs.
        Some(Box::pin(
            async move { drop(tokio::time::timeout(INTERRUPT_TIMEOUT, self.wait()).await) },
        ))
    }
}
