//! Shell: A consumer in a consumer group.
//!
//! Records are fetched in batches. The time of those that wait for their turn is extended, so that
//! a slow worker does not use up their attempts.
//!
//! Invariant: a fetched record is either given to Python or returned without counting an attempt.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use pyo3::prelude::*;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use zmesh::log::groups::{self, Group, GroupError};
use zmesh_mesh::internals::*;

use super::job::{Delivery, Job, Membership};
use super::rows::{GroupRow, group_row};
use crate::convert::Seconds;
use crate::engine::{Engine, Owned};
use crate::error::Failure;
use crate::feed::Feed;
use crate::operation::Operation;
use crate::source::Source;

/// Extensions per `ack_timeout`, for a record that waits for its turn.
const EXTENSIONS: u32 = 3;
/// The least `ack_timeout`, which the consumer group may be changed to at any moment.
const RECORD_TIME_MIN: Duration = Duration::from_secs(1);
/// How long an iteration outlasts its timeout for records that are available. Other consumers may
/// take them, and limits may withhold them.
const OVERDUE_MAX: Duration = Duration::from_secs(2);

/// A consumer that has joined.
#[pyclass(frozen, module = "zmesh._native")]
pub(super) struct Consumer {
    joined: Owned<Joined>,
    #[pyo3(get)]
    options: GroupRow,
}

struct Joined {
    node: zmesh::Node,
    jobs: Arc<Mutex<Jobs>>,
    left: watch::Sender<bool>,
}

impl Consumer {
    pub(super) async fn join(
        engine: &'static Engine,
        node: zmesh::Node,
        group: Group,
        name: String,
        batch: usize,
    ) -> Result<Self, Failure> {
        let member = Some(group.consumer(&name).join().await?);
        let options = group.status().await?.options;
        let left = watch::Sender::new(false);
        let ack_timeout = options.ack_timeout;
        let membership = Membership { node: node.clone(), ack_timeout, left: left.subscribe() };
        let ending = membership.ending();
        let waiting = VecDeque::new();
        let seen = Vec::new();
        let jobs =
            Jobs { engine, group, name, batch, member, membership, waiting, seen, error: None };
        let jobs = Arc::new(Mutex::new(jobs));
        node.spawn(keep(Arc::clone(&jobs), ack_timeout, ending));
        let joined = Joined { node, jobs, left };
        Ok(Self { joined: Owned::new(engine, joined), options: group_row(&options) })
    }
}

#[pymethods]
impl Consumer {
    fn jobs(&self) -> PyResult<Source> {
        Ok(Arc::clone(&self.joined.get()?.jobs).into_source(self.joined.engine()))
    }

    /// Returns the unsettled records and leaves, even if the operation is dropped or `wait`
    /// elapses. It does not fail: at worst, the consumer group removes the consumer when it falls
    /// silent.
    fn leave(&self, wait: Seconds) -> PyResult<Operation> {
        self.joined.start(|Joined { node, jobs, left }| {
            left.send_replace(true);
            let jobs = Arc::clone(jobs);
            let leaving = node.spawn(async move { jobs.lock().await.leave().await });
            async move {
                let _outcome = timeout(wait.0, leaving).await;
                Ok(())
            }
        })
    }
}

/// The source of a consumer's records.
struct Jobs {
    engine: &'static Engine,
    group: Group,
    name: String,
    batch: usize,
    /// `None` once it has left.
    member: Option<groups::Consumer>,
    membership: Membership,
    /// The records that are fetched and not yet given to Python.
    waiting: VecDeque<Arc<Job>>,
    /// The records that Python has received and may not have settled.
    seen: Vec<Weak<Job>>,
    /// An error that was found while no caller was waiting.
    error: Option<GroupError>,
}

impl Jobs {
    /// Fetches a batch. Returns false if the consumer has left or its node is shutting down.
    async fn fetch(&mut self) -> Result<bool, GroupError> {
        self.error.take().map_or(Ok(()), Err)?;
        let Some(member) = &mut self.member else { return Ok(false) };
        let fetched = tokio::select! {
            biased;
            () = self.membership.ending() => return Ok(false),
            fetched = member.fetch(self.batch) => fetched,
        };
        match fetched {
            Ok(fetched) => {
                let ack_timeout = Some(member.options().ack_timeout);
                self.waiting.extend(fetched.into_iter().map(|it| Job::new(it, ack_timeout)));
            }
            Err(_) if self.membership.node.is_draining() => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Returns the waiting records, with those that have arrived after their caller left.
    async fn collect(&mut self) -> Vec<Arc<Job>> {
        tokio::select! {
            biased;
            fetched = self.fetch() => self.error = fetched.err(),
            () = std::future::ready(()) => {}
        }
        self.waiting.iter().cloned().collect()
    }

    fn take(&mut self) -> Option<Delivery> {
        if self.membership.node.is_draining() {
            self.waiting.clear();
        }
        let job = self.waiting.pop_front()?;
        self.forget_settled();
        self.seen.push(Arc::downgrade(&job));
        Some(Delivery::new(self.engine, job, self.membership.clone()))
    }

    fn forget_settled(&mut self) {
        self.seen.retain(|job| job.upgrade().is_some_and(|job| !job.is_settled()));
    }

    async fn leave(&mut self) -> Result<(), GroupError> {
        self.waiting.clear();
        let seen = std::mem::take(&mut self.seen);
        let retries: JoinSet<_> =
            seen.iter().filter_map(Weak::upgrade).map(Job::give_back).collect();
        retries.join_all().await;
        self.member.take().ok_or(GroupError::Left)?.leave().await
    }
}

impl Feed for Jobs {
    type Item = Delivery;

    async fn next(&mut self) -> Result<Option<Delivery>, Failure> {
        loop {
            if let Some(delivery) = self.take() {
                return Ok(Some(delivery));
            }
            if !self.fetch().await? {
                return Ok(None);
            }
        }
    }

    async fn has_backlog(&mut self, overdue: Duration) -> Result<bool, Failure> {
        let status = self.group.status().await?;
        let is_available = status.lag > status.in_flight + status.delayed;
        if overdue > OVERDUE_MAX || is_available || status.in_flight == 0 {
            return Ok(is_available && overdue <= OVERDUE_MAX);
        }
        // Records may be assigned to this consumer and still be on their way.
        let own = self.group.members().await?.into_iter().find(|it| it.name == self.name);
        self.forget_settled();
        Ok(own.is_some_and(|own| usize::try_from(own.in_flight).is_ok_and(|n| n > self.seen.len())))
    }
}

/// Extends the time of the waiting records, and returns them once `ending` is complete.
async fn keep(jobs: Arc<Mutex<Jobs>>, ack_timeout: Duration, ending: impl Future<Output = ()>) {
    let extend = async {
        let mut last = Instant::now();
        loop {
            tokio::time::sleep(RECORD_TIME_MIN / EXTENSIONS).await;
            let waiting = {
                let mut jobs = jobs.lock().await;
                let ack_timeout =
                    jobs.member.as_ref().map_or(ack_timeout, |it| it.options().ack_timeout);
                if last.elapsed() < ack_timeout / EXTENSIONS {
                    continue;
                }
                last = Instant::now();
                jobs.collect().await
            };
            let extend = |job: Arc<Job>| async move { (job.extend().await, job) };
            let extensions: JoinSet<_> = waiting.into_iter().map(extend).collect();
            for (extended, job) in extensions.join_all().await {
                if let Err(GroupError::Stale { .. }) = extended {
                    jobs.lock().await.waiting.retain(|other| !Arc::ptr_eq(other, &job));
                }
            }
        }
    };
    tokio::select! {
        () = ending => {}
        () = extend => {}
    }
    jobs.lock().await.waiting.clear();
}
