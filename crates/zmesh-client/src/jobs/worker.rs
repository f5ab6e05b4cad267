//! Shell: The worker of one or more queues.

use std::fmt;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_commands::log::Start;
use zmesh_commands::log::consumers::{
    Backoff, GroupOptions, GroupPolicy, JobPolicy, Rate, Refusal,
};
use zmesh_commands::log::jobs::{RESERVATION, WORKERS, worker_defaults};

use super::handler::{burying, typed};
use super::{Error, Jobs, announce_deaths, hook_queue};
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
    policy: QueuePolicy,
    /// The handler of the jobs that die.
    hook: Option<JobHandler>,
}

/// What a worker sets for all workers of its queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueuePolicy {
    /// The number of attempts of a job, unless that stays as it is.
    pub tries: Option<u32>,
    /// The same for the delays between them.
    pub backoff: Option<Backoff>,
    /// The limits, and whether there is a hook. They replace those that the queue has.
    pub jobs: JobPolicy,
}

impl QueuePolicy {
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
        H: FnOnce(Job, T) -> F + Clone + Send + Sync + 'static,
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
        H: FnOnce(Job, T) -> F + Clone + Send + Sync + 'static,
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
        H: FnOnce(Job, T) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<R, JobError>> + Send + 'static,
        T: DeserializeOwned + Send,
        R: Serialize,
    {
        self.with(queue, typed(queue.clone(), handler), 1)
    }

    /// Adds the queues of `other`, with their handlers and options. Its first takes turns with the
    /// last of this worker, whose name and concurrency stay.
    pub fn beside(mut self, other: Self) -> Self {
        let last = self.queues.last().map_or(0, |last| last.priority);
        let ranked = |queue: ServedQueue| ServedQueue { priority: last + queue.priority, ..queue };
        self.queues.extend(other.queues.into_iter().map(ranked));
        self
    }

    fn with(mut self, queue: &Jobs, handler: JobHandler, lower_by: i32) -> Self {
        let priority = self.queues.last().map_or(0, |last| last.priority) - lower_by;
        let jobs = queue.clone();
        let (group, time_limit, policy, hook) = Default::default();
        self.queues.push(ServedQueue { jobs, handler, priority, group, time_limit, policy, hook });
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
    pub fn tries(self, tries: u32) -> Self {
        self.change_last(|it| it.policy.tries = Some(tries))
    }

    /// Like [`tries`](Self::tries), for the delays between attempts [default: from 1 s to 3 minutes].
    pub fn backoff(self, backoff: Backoff) -> Self {
        self.change_last(|it| it.policy.backoff = Some(backoff))
    }

    /// Has an error of this type make a job of the last queue dead at once, because no retry can help.
    pub fn fatal<E: std::error::Error + 'static>(self) -> Self {
        self.change_last(|it| it.handler = burying(it.handler.clone(), |error| error.is::<E>()))
    }

    /// Calls `hook` with the payload of each job of the last queue that dies, whatever the cause.
    /// [`Delivery::dead_job`](crate::log::groups::Delivery::dead_job) has its id and its error.
    ///
    /// The hook is the handler of the queue `QUEUE.dead`, so it is retried if it fails.
    pub fn on_dead<H, F, T, R>(self, hook: H) -> Self
    where
        H: FnOnce(Job, T) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<R, JobError>> + Send + 'static,
        T: DeserializeOwned + Send,
        R: Serialize,
    {
        self.change_last(|it| it.hook = Some(typed(it.jobs.clone(), hook)))
    }

    /// Limits how many attempts of the last queue start in any period, in all workers together.
    ///
    /// A job that waits for a limit keeps its attempts. The limits and the hook of a queue are those
    /// of the worker that has started last.
    pub fn rate(self, rate: Rate) -> Self {
        self.change_last(|it| it.policy.jobs.rate = Some(rate))
    }

    /// Like [`rate`](Self::rate), for each [key](super::Enqueue::key). The keys then take turns, and
    /// the jobs without one count as one key.
    pub fn key_rate(self, rate: Rate) -> Self {
        self.change_last(|it| it.policy.jobs.key_rate = Some(rate))
    }

    /// Like [`key_rate`](Self::key_rate), for the number of jobs of one key that run at a time.
    pub fn key_concurrency(self, jobs: u32) -> Self {
        self.change_last(|it| it.policy.jobs.key_concurrency = Some(jobs))
    }

    fn change_last(mut self, change: impl FnOnce(&mut ServedQueue)) -> Self {
        self.queues.last_mut().map(change);
        self
    }

    /// Names the consumer group of the last queue [default: `workers`]. Each consumer group of a
    /// queue runs all its jobs.
    pub fn group(self, name: impl Into<String>) -> Self {
        self.change_last(|it| it.group = Some(name.into()))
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
        let hooks = Vec::from_iter(self.queues.iter().filter_map(ServedQueue::of_hook));
        let mut lanes = Vec::<WorkerLane>::new();
        let mut announcing = Vec::new();
        for queue in self.queues.into_iter().chain(hooks) {
            let ServedQueue { jobs, handler, priority, group, time_limit, mut policy, hook } =
                queue;
            if lanes.iter().any(|it| it.group.topic().name() == jobs.topic.name()) {
                return Err(Error::Invalid(format!(
                    "the queue {} has two handlers",
                    jobs.topic.name()
                )));
            }
            policy.jobs.announces_deaths = hook.is_some();
            let group = workers_of(&jobs, group.as_deref(), policy).await?;
            announcing.extend(hook.map(|_| group.clone()));
            lanes.push(WorkerLane { group, handler, priority, time_limit, is_cancelled: true });
        }
        let worker = start_worker(self.name, self.concurrency, lanes).await?;
        announcing.into_iter().for_each(|group| announce_deaths(group, &worker));
        Ok(worker)
    }
}

impl ServedQueue {
    fn of_hook(&self) -> Option<Self> {
        let handler = self.hook.clone()?;
        let jobs = self.jobs.sibling(hook_queue(self.jobs.topic.name(), self.group.as_deref()));
        let (group, policy, hook) = Default::default();
        Some(Self { jobs, handler, group, policy, hook, ..*self })
    }
}

impl fmt::Debug for QueueWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueWorker").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Creates a queue and the consumer group of its workers, as far as they are missing, and sets its policy.
#[erased]
pub async fn workers_of(
    jobs: &Jobs,
    name: Option<&str>,
    wanted: QueuePolicy,
) -> Result<Group, Error> {
    let queue = jobs.topic.name();
    let (options, policy) = worker_defaults();
    let (options, policy) = wanted.applied_to(options, policy);
    if options.check().and_then(|()| policy.check()).is_err() {
        return Err(Error::Invalid(format!(
            "the retries of {queue} are out of range: a job needs an attempt, and a backoff a factor \
             from 1, a jitter from 0 to 1, and a maximum from its first delay to a day"
        )));
    }
    if wanted.jobs.check().is_err() {
        return Err(Error::Invalid(format!(
            "the limits of {queue} are out of range: each needs at least one job, and a rate a \
             period from a millisecond to a day"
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
    if wanted.tries.is_some() || wanted.backoff.is_some() {
        let current = (group.status().await?.options, group.policy_status().await?.policy);
        let (options, policy) = wanted.applied_to(current.0, current.1);
        if (options, policy) != current {
            group.configure(options, policy).await?;
        }
    }
    set_job_policy(jobs, &group, wanted.jobs).await?;
    Ok(group)
}

async fn set_job_policy(jobs: &Jobs, group: &Group, policy: JobPolicy) -> Result<(), Error> {
    if policy != JobPolicy::default() {
        jobs.kv.require(Feature::JobPipelines).await?;
    }
    if group.job_policy(0).await?.0 == policy {
        return Ok(());
    }
    let queue = jobs.topic.name();
    match group.set_job_policy(policy, Vec::new()).await {
        Err(GroupError::Refused(Refusal::Differs)) => Err(Error::Invalid(format!(
            "a consumer group of {queue} that is ordered takes no limits by key, and one with a \
             filter no limits and no hook"
        ))),
        Err(GroupError::Refused(Refusal::Full)) => Err(Error::Invalid(format!(
            "{queue} has too many retrying and dead jobs for its first limit by key: cancel some, \
             or start with a rate for the whole queue"
        ))),
        outcome => Ok(outcome?),
    }
}
