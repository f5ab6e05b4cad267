//! Shell: The library's worker, with handlers that run in Python.
//!
//! Each handler of the library lends its delivery to one of Python's threads or tasks, and runs
//! until that has finished, so the library extends the delivery and counts it in a drain. Nothing
//! here needs the GIL, which a handler may hold for ever.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use pyo3::prelude::*;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::{sleep, timeout};
use zmesh::log::groups::{self, Group};
use zmesh_client::internals::*;
use zmesh_client::jobs::announce_deaths;
use zmesh_client::log::{HandlerReturn, WorkerLane, start_worker};
use zmesh_mesh::internals::*;
use zmesh_node::__private::{fail_job, job_lost};

use super::job::{Delivery, Job, Membership};
use super::supervisor::Supervision;
use crate::convert::Seconds;
use crate::engine::{Engine, Owned};
use crate::error::Failure;
use crate::operation::Operation;

/// How long an interrupted handler may clean up before a supervised process ends.
const CLEANUP_TIME: Duration = Duration::from_secs(1);

/// One of the consumer groups of a worker.
pub(crate) struct ServedGroup {
    pub(crate) group: Group,
    pub(crate) time_limit: Option<Duration>,
    pub(crate) priority: i32,
    pub(crate) has_hook: bool,
}

/// A worker that has joined.
#[pyclass(frozen, module = "zmesh._native")]
pub(super) struct Worker(Owned<Arc<Started>>);

struct Started {
    worker: Arc<groups::Worker>,
    /// Each job with the number of its loan and of its lane.
    jobs: Mutex<mpsc::UnboundedReceiver<(Delivery, Loan, u64, usize)>>,
    /// The numbers of the loans that have exceeded the time limit.
    overdue: Mutex<mpsc::UnboundedReceiver<u64>>,
}

/// Keeps a handler of the library running, until it is ended or dropped.
#[pyclass(frozen, module = "zmesh._native")]
pub(super) struct Loan(Owned<LoanState>);

struct LoanState {
    has_ended: watch::Sender<bool>,
    returned: HandlerReturn,
    /// Where the handler was at its time limit.
    traceback: Arc<parking_lot::Mutex<String>>,
}

/// What the handlers of a worker share.
struct Lender {
    engine: &'static Engine,
    node: zmesh::Node,
    loans: AtomicU64,
    /// The library's concurrency limits the queue.
    jobs: mpsc::UnboundedSender<(Delivery, Loan, u64, usize)>,
    overdue: mpsc::UnboundedSender<u64>,
    supervision: Option<Arc<Supervision>>,
}

/// Returns an unsettled job when the library's handler ends. An abort cannot stop Python's.
struct Recall {
    node: zmesh::Node,
    job: Weak<Job>,
}

impl Drop for Recall {
    fn drop(&mut self) {
        if let Some(job) = self.job.upgrade().filter(|job| !job.is_settled()) {
            self.node.spawn(job.give_back());
        }
    }
}

impl Lender {
    async fn lend(&self, job: groups::Job, lane: usize, time_limit: Option<Duration>) {
        let Self { engine, node, .. } = self;
        let number = self.loans.fetch_add(1, Ordering::Relaxed);
        let (has_ended, mut left) = watch::channel(false);
        let ack_timeout = zmesh_commands::log::consumers::TIMEOUT_MAX;
        let membership = Membership { node: node.clone(), ack_timeout, left: left.clone() };
        let lost = job_lost(&job);
        let returned = job.handler_return();
        let job = Job::new(job.into_delivery(), None);
        let recall = Recall { node: node.clone(), job: Arc::downgrade(&job) };
        let traceback = Arc::<parking_lot::Mutex<String>>::default();
        let state =
            LoanState { has_ended, returned: returned.clone(), traceback: Arc::clone(&traceback) };
        let loan = Loan(Owned::new(engine, state));
        drop(self.jobs.send((Delivery::new(engine, job, membership), loan, number, lane)));
        let report = async {
            lost.await;
            recall.job.upgrade().inspect(|job| job.lose());
            std::future::pending::<()>().await;
        };
        let expired = async {
            sleep(time_limit?).await;
            time_limit.filter(|_| !returned.is_noted())
        };
        let limit = tokio::select! {
            Some(limit) = expired => limit,
            () = report => return,
            _ = left.wait_for(|has_ended| *has_ended) => return,
        };
        let Some(job) = recall.job.upgrade() else { return };
        let delivery = job.take().await.ok();
        job.lose();
        if !job.has_started() {
            // Another handler holds the GIL.
            return delivery.into_iter().for_each(groups::Delivery::release);
        }
        let _unless_ended = self.overdue.send(number);
        // The attempt fails only when its handler has ended, so that the next does not overlap it.
        let cleanup = if self.supervision.is_some() { CLEANUP_TIME } else { Duration::MAX };
        let is_stuck = timeout(cleanup, left.wait_for(|has_ended| *has_ended)).await.is_err();
        if let Some(delivery) = delivery {
            let error = format!("the time limit of {limit:?} was exceeded");
            let traceback = traceback.lock().clone();
            let failed = fail_job(delivery, &error, &traceback, false);
            drop(timeout(CLEANUP_TIME, failed).await);
        }
        if let Some(supervision) = self.supervision.as_ref().filter(|_| is_stuck) {
            supervision.end_stuck();
            std::future::pending::<()>().await;
        }
    }
}

impl Worker {
    pub(super) async fn start(
        engine: &'static Engine,
        node: zmesh::Node,
        lanes: Vec<ServedGroup>,
        name: String,
        concurrency: usize,
        supervision: Option<Arc<Supervision>>,
    ) -> Result<Self, Failure> {
        let (lend, jobs) = mpsc::unbounded_channel();
        let (expired, overdue) = mpsc::unbounded_channel();
        let loans = AtomicU64::new(1);
        let lender = Lender { engine, node, loans, jobs: lend, overdue: expired, supervision };
        let lender = Arc::new(lender);
        let announcing = lanes.iter().filter(|it| it.has_hook).map(|it| it.group.clone());
        let announcing = Vec::from_iter(announcing);
        let lanes = lanes.into_iter().enumerate().map(|(lane, served)| {
            let ServedGroup { group, time_limit, priority, .. } = served;
            let lender = Arc::clone(&lender);
            let handler = Arc::new(move |job| {
                let lender = Arc::clone(&lender);
                Box::pin(async move {
                    lender.lend(job, lane, time_limit).await;
                    Ok(())
                }) as _
            });
            WorkerLane { group, handler, priority, time_limit, is_cancelled: false }
        });
        let worker = Arc::new(start_worker(name, concurrency, lanes.collect()).await?);
        announcing.into_iter().for_each(|group| announce_deaths(group, &worker));
        if let Some(supervision) = &lender.supervision {
            lender.node.spawn(Arc::clone(supervision).follow(Arc::clone(&worker)));
        }
        let started = Started { worker, jobs: jobs.into(), overdue: overdue.into() };
        Ok(Self(Owned::new(engine, Arc::new(started))))
    }

    fn run<F, T>(&self, call: impl FnOnce(Arc<Started>) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        self.0.start(|started| call(Arc::clone(started)))
    }
}

#[pymethods]
impl Worker {
    /// The next job, or `None` once the worker has ended.
    fn next(&self) -> PyResult<Operation> {
        self.run(|it| async move { Ok(it.jobs.lock().await.recv().await) })
    }

    /// The number of the next loan to exceed the time limit, or `None` once the worker has ended.
    fn overdue(&self) -> PyResult<Operation> {
        self.run(|it| async move { Ok(it.overdue.lock().await.recv().await) })
    }

    fn wait(&self) -> PyResult<Operation> {
        self.run(|it| async move { Ok(it.worker.wait().await?) })
    }

    /// Starts a drain. Dropping the operation does not stop it.
    fn drain(&self) -> PyResult<Operation> {
        self.0.with(|it| poll_once(it.worker.drain()))?;
        self.wait()
    }

    /// Returns the running jobs and leaves, even if the operation is dropped or `wait` elapses.
    fn leave(&self, wait: Seconds) -> PyResult<Operation> {
        self.0.with(|it| poll_once(it.worker.shutdown(Duration::ZERO)))?;
        self.run(|it| async move {
            let _outcome = timeout(wait.0, it.worker.wait()).await;
            Ok(())
        })
    }
}

#[pymethods]
impl Loan {
    fn end(&self) -> PyResult<()> {
        self.0.with(|it| it.has_ended.send_replace(true))?;
        Ok(())
    }

    /// Ends the time limit, so that a slow commit fails no job that has run.
    fn note_return(&self) -> PyResult<()> {
        Ok(self.0.with(|it| it.returned.note())?)
    }

    fn set_traceback(&self, traceback: String) -> PyResult<()> {
        Ok(self.0.with(|it| *it.traceback.lock() = traceback)?)
    }
}

/// Starts what a future does before it first waits.
fn poll_once(future: impl Future) {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    drop(std::pin::pin!(future).poll(&mut context));
}
