//! Shell: Runs background work on the leader of a Raft group only.
//!
//! A [`LeaderTask`] states one step of its work. This module repeats the step while the replica
//! leads, and cancels it when the term ends. After an error it backs off, after a panic it also
//! recreates the task, and it reports failures that persist in the log output and in the status.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::AbortHandle;
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::erased;
use zmesh_base::future::BoxFuture;
use zmesh_base::member::Role;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::catch_panic;
use zmesh_protocol::replica::ack::Applied;
use zmesh_protocol::replica::error::ReplicaError;
use zmesh_replica::__private::DiskShortage;

use super::handle::{Replica, WeakReplica};
use super::task_failures::TaskFailure;

/// The delay before a failed step is repeated.
const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(100, 1_000);
/// A leadership transfer or an election elsewhere fails a few steps, which is not worth reporting.
const REPORTED_FAILURES_MIN: u32 = 5;
/// How long a step waits for work.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The timeout of a proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a step has failed.
pub type TaskError = Box<dyn std::error::Error + Send + Sync>;

/// Work that only the leader does. Each term starts with a new value.
pub trait LeaderTask: Send {
    /// The name in the status and in the log output.
    const NAME: &'static str;

    /// Waits until work is due, and does some of it.
    ///
    /// # Cancel safety
    ///
    /// The future is dropped wherever it waits when the term ends, and what it has proposed may
    /// still commit. So the next leader must be able to continue from the replicated state alone.
    fn step(&mut self, leader: &Leader) -> impl Future<Output = Result<(), TaskError>> + Send;

    /// Whether the task has no more work in this term.
    fn is_done(&self) -> bool {
        false
    }
}

/// A [`LeaderTask`] of any type, so that the code that runs it is compiled once.
trait AnyTask: Send {
    fn step<'a>(&'a mut self, leader: &'a Leader) -> BoxFuture<'a, Result<(), TaskError>>;
    fn is_done(&self) -> bool;
}

impl<T: LeaderTask> AnyTask for T {
    fn step<'a>(&'a mut self, leader: &'a Leader) -> BoxFuture<'a, Result<(), TaskError>> {
        Box::pin(LeaderTask::step(self, leader))
    }

    fn is_done(&self) -> bool {
        LeaderTask::is_done(self)
    }
}

type TaskFactory = dyn FnMut() -> Box<dyn AnyTask> + Send;

/// A task's access to its replica. It holds the replica for one operation at a time, so a task
/// does not keep it running.
#[derive(Clone)]
pub struct Leader {
    replica: WeakReplica,
    idle_max: Duration,
}

/// The failures in a row of some work. The status shows them for as long as this exists.
#[derive(Default)]
pub struct RepeatedFailure {
    count: u32,
    reported: Option<Arc<TaskFailure>>,
}

impl RepeatedFailure {
    /// Counts a failure of `task`, and reports it if it persists.
    pub fn add(&mut self, leader: &Leader, task: &'static str, error: String) {
        self.count = self.count.saturating_add(1);
        if self.count >= REPORTED_FAILURES_MIN || self.reported.is_some() {
            self.reported = leader.report(TaskFailure { task, failures: self.count, error });
        } else {
            tracing::debug!(task, error, "a leader task failed");
        }
    }
}

/// Runs a task from `create` in each term in which `replica` leads, until the replica stops or the
/// returned handle aborts it.
pub fn spawn_leader_task<T: LeaderTask + 'static>(
    replica: &Replica,
    mut create: impl FnMut() -> T + Send + 'static,
) -> AbortHandle {
    spawn_in_each_term(replica, T::NAME, Box::new(move || Box::new(create())))
}

fn spawn_in_each_term(
    replica: &Replica,
    name: &'static str,
    mut create: Box<TaskFactory>,
) -> AbortHandle {
    let mut leadership = replica.leadership_in_order();
    let leader = Leader { replica: replica.downgrade(), idle_max: IDLE_MAX };
    let task = replica.handle.node.spawn_task(async move {
        loop {
            let seen = leadership.borrow_and_update().clone();
            if !leader.replica().is_ok_and(|replica| !replica.is_stopped()) {
                return;
            }
            // A replica can lose its leadership and regain it between two polls, so this compares
            // terms and not only roles.
            let changed = async { drop(leadership.wait_for(|now| *now != seen).await) };
            let work = async {
                if seen.role == Some(Role::Leader) {
                    leader.clone().repeat_steps(name, &mut *create).await;
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                () = changed => {}
                () = work => {}
            }
        }
    });
    task.abort_handle()
}

impl Leader {
    /// Repeats the steps of a task until it is done. A task can run subtasks in this way, in a
    /// `JoinSet` that it owns, so that they fail separately and end with it.
    pub async fn run<T: LeaderTask + 'static>(
        self,
        mut create: impl FnMut() -> T + Send + 'static,
    ) {
        self.repeat_steps(T::NAME, &mut move || Box::new(create())).await;
    }

    #[erased]
    async fn repeat_steps(mut self, name: &'static str, create: &mut TaskFactory) {
        let mut task = create();
        let mut failures = 0_u32;
        // The status shows the failure for as long as this exists.
        let mut reported = None;
        while !task.is_done() {
            // A step that finds no work also clears the failure, so it must not wait long for any.
            self.idle_max = if failures == 0 { IDLE_MAX } else { BACKOFF.first };
            let (error, has_panicked) = match catch_panic(async { task.step(&self).await }).await {
                Ok(Ok(())) => {
                    failures = 0;
                    reported = None;
                    continue;
                }
                Ok(Err(error)) => (error.to_string(), false),
                Err(message) => {
                    task = create();
                    (format!("panicked: {message}"), true)
                }
            };
            let delay = BACKOFF.delay(failures, fastrand::f64());
            failures = failures.saturating_add(1);
            if has_panicked || failures >= REPORTED_FAILURES_MIN || reported.is_some() {
                reported = self.report(TaskFailure { task: name, failures, error });
            } else {
                tracing::debug!(task = name, error, "a leader task failed");
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// The replica, for operations that this type lacks. Drop it before any long wait.
    ///
    /// # Errors
    ///
    /// [`ReplicaError::Stopped`]: its last handle is gone.
    pub fn replica(&self) -> Result<Replica, ReplicaError> {
        self.replica.upgrade().ok_or(ReplicaError::Stopped)
    }

    /// What the members' disks ask for.
    pub fn shortage(&self) -> DiskShortage {
        self.replica().map(|it| *it.handle.shared.driver.shortage.lock()).unwrap_or_default()
    }

    /// How long this step may wait for work before it returns without having done any.
    pub fn idle_max(&self) -> Duration {
        self.idle_max
    }

    /// Runs a blocking query for at most [`idle_max`](Self::idle_max), and returns the response.
    ///
    /// # Errors
    ///
    /// As [`Replica::wait`].
    pub async fn wait(&self, query: Bytes) -> Result<Bytes, ReplicaError> {
        Ok(self.replica.wait(query, self.idle_max).await?.response)
    }

    /// Queries the applied state, and returns the response.
    ///
    /// # Errors
    ///
    /// As [`Replica::read_stale`].
    pub async fn query(&self, query: Bytes) -> Result<Bytes, ReplicaError> {
        Ok(self.replica()?.read_stale(query).await?.response)
    }

    /// Proposes a command, and waits until it is applied.
    ///
    /// # Errors
    ///
    /// As [`Replica::propose`].
    pub async fn propose(&self, command: Bytes) -> Result<Applied, ReplicaError> {
        self.replica()?.propose(command, PROPOSAL_TIMEOUT).await
    }

    fn report(&self, failure: TaskFailure) -> Option<Arc<TaskFailure>> {
        let handle = self.replica().ok()?.handle;
        Some(handle.task_failures.report(handle.shared.name, handle.node.clock().now(), failure))
    }
}
