//! Background jobs: queues, workers, results, and periodic jobs.
//!
//! A [queue](Jobs::queue) needs only a name. Its jobs can be delayed and cancelled, are retried for
//! hours, and have a [status](JobHandle::status) and a [result](JobHandle::result).
//!
//! ```no_run
//! # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use zmesh::jobs::{Jobs, Timing};
//!
//! let sums = Jobs::queue(&node, "sums");
//! let worker = sums.work(async |_job, (a, b): (u32, u32)| Ok(a + b)).start().await?;
//! let sum: u32 = sums.enqueue(&(2, 3)).await?.result(Duration::from_secs(10)).await?;
//! sums.periodic("nightly", Timing::cron("0 3 * * *", "Europe/Berlin"), &(1, 1)).await?;
//! worker.shutdown(Duration::from_secs(30)).await?;
//! # Ok(()) }
//! ```
//!
//! A queue is a topic, a job is one of its records, and the workers are a consumer group. A result is
//! a key that expires, written in the transaction that acknowledges the job. A periodic job is a
//! schedule in the store, whose leader appends its runs through the outbox.

pub use zmesh_client::jobs::{
    Batch, BatchProgress, DeadJob, Enqueue, Error, JobHandle, JobPage, JobPages, JobSearch,
    JobState, JobStatus, Jobs, Periodic, PeriodicStatus, Prepared, QueueStop, QueueSummary,
    QueueWorker, Rate, StopReason, Timing, decode, encode,
};
