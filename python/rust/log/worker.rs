//! Shell: The library's worker, with handlers that run in Python.
//!
//! Each handler of the library lends its delivery to one of Python's threads or tasks, and runs
//! until that has finished, so the library extends the delivery and counts it in a drain.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use pyo3::prelude::*;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;
use zmesh::__private::job_lost;
use zmesh::log::groups::{self, Group};

use super::job::{Delivery, Job, Membership};
use crate::convert::Seconds;
use crate::engine::{Engine, Owned};
use crate::error::Failure;
use crate::operation::Operation;

/// A worker that has joined.
#[pyclass(frozen, module = "zmesh._native")]
pub(super) struct Worker(Owned<Arc<Started>>);

struct Started {
    worker: groups::Worker,
    jobs: Mutex<mpsc::UnboundedReceiver<(Delivery, Loan, u64)>>,
    /// The numbers of the loans that have exceeded the time limit.
    overdue: Mutex<mpsc::UnboundedReceiver<u64>>,
}

/// Keeps a handler of the library running, until it is ended or dropped.
#[pyclass(frozen, module = "zmesh._native")]
pub(super) struct Loan(Owned<watch::Sender<bool>>);

/// Returns an unsettled job when the library's handler ends. An abort cannot stop Python's.
struct Recall {
    node: zmesh::Node,
    job: Weak<Job>,
}

impl Recall {
    /// Fails the job at its time limit, even while Python is blocked.
    async fn expire(&self, limit: Duration) {
        tokio::time::sleep(limit).await;
        if let Some(job) = self.job.upgrade()
            && let Ok(delivery) = job.take().await
        {
            job.lose();
            self.node.spawn(delivery.fail(format!("the time limit of {limit:?} was exceeded")));
        }
    }
}

impl Drop for Recall {
    fn drop(&mut self) {
        if let Some(job) = self.job.upgrade().filter(|job| !job.is_settled()) {
            self.node.spawn(job.give_back());
        }
    }
}

impl Worker {
    pub(super) async fn start(
        engine: &'static Engine,
        node: zmesh::Node,
        group: Group,
        name: String,
        concurrency: usize,
        time_limit: Option<Duration>,
    ) -> Result<Self, Failure> {
        // The library's concurrency limits the queue.
        let (lend, jobs) = mpsc::unbounded_channel();
        let (expired, overdue) = mpsc::unbounded_channel();
        let loans = AtomicU64::new(1);
        let handler = move |job: groups::Job| {
            let expired = expired.clone();
            let number = loans.fetch_add(1, Ordering::Relaxed);
            let (end, mut left) = watch::channel(false);
            let record_time = groups::TIMEOUT_MAX;
            let membership = Membership { node: node.clone(), record_time, left: left.clone() };
            let lost = job_lost(&job);
            let job = Job::new(job.into_delivery(), None);
            let recall = Recall { node: node.clone(), job: Arc::downgrade(&job) };
            let delivery = Delivery::new(engine, job, membership);
            drop(lend.send((delivery, Loan(Owned::new(engine, end)), number)));
            async move {
                let report = async {
                    lost.await;
                    recall.job.upgrade().inspect(|job| job.lose());
                    std::future::pending::<()>().await;
                };
                let expire = async {
                    recall.expire(time_limit?).await;
                    expired.send(number).ok()?;
                    std::future::pending().await
                };
                tokio::select! {
                    Some(()) = expire => {}
                    () = report => {}
                    _ = left.wait_for(|has_ended| *has_ended) => {}
                }
                drop(recall);
                Ok(())
            }
        };
        let worker = group.worker(name).concurrency(concurrency).start(handler).await?;
        Ok(Self(Owned::new(
            engine,
            Arc::new(Started { worker, jobs: jobs.into(), overdue: overdue.into() }),
        )))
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

    /// Leaves without waiting for the handlers, even if the operation is dropped or `wait` elapses.
    fn leave(&self, wait: Seconds) -> PyResult<Operation> {
        self.0.with(|it| poll_once(it.worker.abort()))?;
        self.run(|it| async move {
            let _outcome = timeout(wait.0, it.worker.wait()).await;
            Ok(())
        })
    }
}

#[pymethods]
impl Loan {
    fn end(&self) -> PyResult<()> {
        self.0.with(|end| end.send_replace(true))?;
        Ok(())
    }
}

/// Starts what a future does before it first waits.
fn poll_once(future: impl Future) {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    drop(std::pin::pin!(future).poll(&mut context));
}
