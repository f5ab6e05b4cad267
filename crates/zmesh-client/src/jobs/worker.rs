//! Shell: The worker of one or more queues.

use std::fmt;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use zmesh_base::erased;
use zmesh_commands::log::Start;
use zmesh_commands::log::consumers::{Backoff, GroupOptions, GroupPolicy, Refusal};
use zmesh_commands::log::jobs::{RESERVATION, WORKERS, worker_defaults};

use super::handler::typed;
use super::{Error, Jobs};
use crate::log::groups::{Group, GroupError, Job, JobError, Worker};
use crate::log::{JobHandler, WorkerLane, start_worker};

/// Options for the [`Worker`] of one or more queues, created by [`Jobs::work`].
///
/// A job is done when its handler returns `Ok`, and that value is its result. After an error or a
/// panic it is retried, for 100 attempts within five hours, and then it is dead.
/// [`tries`](Self::tries) and [`backoff`](Self::backoff) change that.
///
/// # Examples
///
/// ```no_run
/// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use zmesh::jobs::Jobs;
///
/// let worker = Jobs::queue(&node, "mails")
///     .work(async |_job, address: String| Ok(println!("writing to {address}")))
///     .and(&Jobs::queue(&node, "reports"), async |_job, month: u8| Ok(month))
///     .time_limit(Duration::from_secs(60))
///     .concurrency(8)
///     .start()
///     .await?;
/// tokio::signal::ctrl_c().await?;
/// worker.shutdown(Duration::from_secs(30)).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "the worker does not run until `start` is called"]
pub struct QueueWorker {
    /// There is at least one.
    queues: Vec<ServedQueue>,
    name: String,
    concurrency: usize,
}

#[derive(Clone)]
struct ServedQueue {
    jobs: Jobs,
    handler: JobHandler,
    priority: i32,
    group: Option<String>,
    time_limit: Option<Duration>,
    retries: RetryPolicy,
}

/// What a worker sets for the failed jobs of its queue. The rest stays as it is.
#[derive(Clone, Copy, Debug, Default)]
pub struct RetryPolicy {
    /// The number of attempts of a job.
    pub tries: Option<u32>,
    /// The delays between them.
    pub backoff: Option<Backoff>,
}

impl RetryPolicy {
    fn applied_to(self, options: GroupOptions, policy: GroupPolicy) -> (GroupOptions, GroupPolicy) {
        let tries_max = self.tries.unwrap_or(options.tries_max);
        (
            GroupOptions { tries_max, ..options },
            self.backoff.map_or(policy, |it| policy.backoff(it)),
        )
    }
}

impl Jobs {
    /// Prepares a worker that calls `handler` with each job and its payload.
    pub fn work<H, F, T, R>(&self, handler: H) -> QueueWorker
    where
        H: Fn(Job, T) -> F + Send + Sync + 'static,
        F: Future<Output = Result<R, JobError>> + Send + 'static,
        T: DeserializeOwned + Send,
        R: Serialize,
    {
        let name = self.topic.log().node.id().to_string();
        QueueWorker { queues: Vec::new(), name, concurrency: 1 }.and(self, handler)
    }
}

impl QueueWorker {
    /// Adds a queue that takes turns with the previous one.
    pub fn and<H, F, T, R>(self, queue: &Jobs, handler: H) -> Self
    where
        H: Fn(Job, T) -> F + Send + Sync + 'static,
        F: Future<Output = Result<R, JobError>> + Send + 'static,
        T: DeserializeOwned + Send,
        R: Serialize,
    {
        self.with(queue, typed(queue.clone(), handler), 0)
    }

    /// Adds a queue of lower priority: its jobs start only while the earlier queues have none
    /// waiting. If those keep failing, its jobs wait until they are dead.
    pub fn then<H, F, T, R>(self, queue: &Jobs, handler: H) -> Self
    where
        H: Fn(Job, T) -> F + Send + Sync + 'static,
        F: Future<Output = Result<R, JobError>> + Send + 'static,
        T: DeserializeOwned + Send,
        R: Serialize,
    {
        self.with(queue, typed(queue.clone(), handler), 1)
    }

    fn with(mut self, queue: &Jobs, handler: JobHandler, lower_by: i32) -> Self {
        let priority = self.queues.last().map_or(0, |last| last.priority) - lower_by;
        let jobs = queue.clone();
        let (group, time_limit, retries) = Default::default();
        self.queues.push(ServedQueue { jobs, handler, priority, group, time_limit, retries });
        self
    }

    /// Sets the [time limit](crate::log::groups::WorkerBuilder::time_limit) of the queues so far
    /// that have none [default: no limit].
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.queues.iter_mut().for_each(|it| it.time_limit = it.time_limit.or(Some(limit)));
        self
    }

    /// Sets how many attempts a job of the last queue gets [default: 100; at least 1].
    ///
    /// The cluster keeps this for all workers of the queue, until one starts with another number.
    pub fn tries(mut self, tries: u32) -> Self {
        self.queues.last_mut().into_iter().for_each(|it| it.retries.tries = Some(tries));
        self
    }

    /// Like [`tries`](Self::tries), for the delays between attempts [default: from 1 s to 3 minutes].
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.queues.last_mut().into_iter().for_each(|it| it.retries.backoff = Some(backoff));
        self
    }

    /// Names the consumer group of the last queue [default: `workers`]. Each consumer group of a
    /// queue runs all its jobs.
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.queues
            .last_mut()
            .into_iter()
            .zip([name])
            .for_each(|(it, name)| it.group = Some(name.into()));
        self
    }

    /// Sets how many handlers run concurrently, for all queues together [default: 1; at least 1].
    pub fn concurrency(self, concurrency: usize) -> Self {
        Self { concurrency, ..self }
    }

    /// Sets the name in the status of jobs and queues [default: the node's id]. A worker replaces
    /// any other of the same name.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Creates the missing queues, and starts the worker. Handlers run on the node's runtime.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if a queue is served twice, or has consumer groups of other names, whose
    /// jobs would run again. No handler has run.
    ///
    /// # Cancel safety
    ///
    /// As [`WorkerBuilder::start`](crate::log::groups::WorkerBuilder::start).
    #[erased]
    pub async fn start(self) -> Result<Worker, Error> {
        let mut lanes = Vec::<WorkerLane>::new();
        for ServedQueue { jobs, handler, priority, group, time_limit, retries } in self.queues {
            if lanes.iter().any(|it| it.group.topic().name() == jobs.topic.name()) {
                return Err(Error::Invalid(format!(
                    "the queue {} has two handlers",
                    jobs.topic.name()
                )));
            }
            let group = workers_of(&jobs, group.as_deref(), retries).await?;
            lanes.push(WorkerLane { group, handler, priority, time_limit, is_cancelled: true });
        }
        Ok(start_worker(self.name, self.concurrency, lanes).await?)
    }
}

impl fmt::Debug for QueueWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueWorker").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Creates a queue and the consumer group of its workers, as far as they are missing, and sets how it retries.
#[erased]
pub async fn workers_of(
    jobs: &Jobs,
    name: Option<&str>,
    retries: RetryPolicy,
) -> Result<Group, Error> {
    let queue = jobs.topic.name();
    let (options, policy) = worker_defaults();
    let (options, policy) = retries.applied_to(options, policy);
    if options.check().and_then(|()| policy.check()).is_err() {
        return Err(Error::Invalid(format!(
            "the retries of {queue} are out of range: a job needs an attempt, and a backoff a factor \
             from 1, a jitter from 0 to 1, and a maximum from its first delay to a day"
        )));
    }
    jobs.warn_if_plain(&jobs.open().await?);
    let group = jobs.topic.group(name.unwrap_or(WORKERS));
    // In this order, because another worker may create the consumer group meanwhile.
    let reservation = jobs.topic.log().topic(queue).cursor(RESERVATION);
    let is_reserved = reservation.load().await?.is_some();
    let others = Vec::from_iter(jobs.topic.groups().await?.into_iter().map(|it| it.name));
    if !others.iter().any(|it| it == group.name()) {
        if name.is_none() && !others.is_empty() && !is_reserved {
            return Err(Error::Invalid(format!(
                "the jobs of {queue} would run again, because it has the consumer groups {}: name \
                 the consumer group of this worker",
                others.join(", ")
            )));
        }
        match group.create_with(Start::First, options, policy).await {
            Ok(()) | Err(GroupError::Refused(Refusal::Differs)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if is_reserved {
        reservation.clear().await?;
    }
    if retries.tries.is_some() || retries.backoff.is_some() {
        let current = (group.status().await?.options, group.policy_status().await?.policy);
        let (options, policy) = retries.applied_to(current.0, current.1);
        if (options, policy) != current {
            group.configure(options, policy).await?;
        }
    }
    Ok(group)
}
