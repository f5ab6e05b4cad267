//! Background jobs: queues, workers, results, and periodic jobs.
//!
//! The page of `zmesh::jobs` describes it for users.

pub(crate) mod batch;
mod cancel;
mod completion;
mod deaths;
mod describe;
mod details;
mod enqueue;
mod error;
mod handle;
mod handler;
mod held;
mod id;
mod listing;
mod locate;
mod moving;
mod periodic;
mod prepared;
mod results;
mod search;
mod status;
mod unique;
mod worker;

pub use batch::{Batch, BatchProgress, OpenJob};
pub use cancel::serve_cancellations;
pub use completion::Completion;
pub use deaths::{DeadJob, announce_deaths, hook_queue};
pub use details::{JobDetails, QueueDetails, limits_of};
pub use enqueue::Enqueue;
pub use error::Error;
pub use handle::JobHandle;
pub use held::Held;
pub use listing::{JobPage, JobPages};
pub use periodic::{Periodic, PeriodicStatus};
pub use prepared::{Prepared, cluster_time};
pub use search::JobSearch;
pub use status::{JobStatus, payload_to_json, readable};
pub use worker::{QueuePolicy, QueueWorker, workers_of};
use zmesh_base::erased;
pub use zmesh_commands::kv::command::schedules::{
    DUE_HEADER, MISSED_HEADER, PERIODIC_HEADER, Timing,
};
pub use zmesh_commands::log::consumers::Rate;
pub use zmesh_commands::log::jobs::{JobState, QueueStop, QueueSummary, StopReason};
use zmesh_commands::log::table::OpenQueue;
pub use zmesh_commands::log::typed::{decode, encode};
use zmesh_commands::log::{QueueOptions, QueueStatus};
use zmesh_mesh::AsMesh;

use crate::kv::Kv;
use crate::log::{self, Log, Topic, request};

/// The jobs of one queue or topic. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Jobs {
    kv: Kv,
    topic: Topic,
    /// Whether a missing topic is created as a queue.
    is_queue: bool,
}

impl Jobs {
    /// Returns the handle for a queue, which the first job or worker creates. It discards each job
    /// once that is finished, and never before.
    pub fn queue(node: &impl AsMesh, name: impl Into<String>) -> Self {
        let node = node.as_mesh();
        Self::of(&Kv::new(node), &Log::new(node).topic(name)).into_queue()
    }

    /// Returns the handle for the jobs of a topic, with the timeouts and the identity of these
    /// handles. The first job creates a plain topic, unless this becomes [a queue](Self::into_queue).
    pub fn of(kv: &Kv, topic: &Topic) -> Self {
        Self { kv: kv.clone(), topic: topic.clone(), is_queue: false }
    }

    /// Makes this the handle of a [`queue`](Self::queue).
    #[must_use]
    pub fn into_queue(self) -> Self {
        Self { kv: self.kv, topic: self.topic.existing(), is_queue: true }
    }

    /// The jobs of a topic, with a store that acts as its log does.
    fn beside(topic: &Topic) -> Self {
        let Log { node, timeout, behalf, .. } = topic.log();
        let kv = Kv::new(node).with_timeout(*timeout);
        Self::of(&behalf.iter().cloned().fold(kv, |kv, it| kv.on_behalf_of(it)), topic)
    }

    /// Another queue, with the same timeouts and identity.
    fn sibling(&self, name: impl Into<String>) -> Self {
        Self::of(&self.kv, &self.topic.log().topic(name)).into_queue()
    }

    /// The topic.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    /// Creates the queue, unless its topic is in use.
    #[erased]
    async fn open(&self) -> Result<QueueStatus, log::Error> {
        request::command(
            &*self.topic.client().await?,
            OpenQueue { topic: self.topic.valid_name()? },
        )
        .await
    }

    fn warn_if_plain(&self, status: &QueueStatus) {
        if status.options == QueueOptions::default() {
            let queue = self.topic.name();
            tracing::warn!(
                "{queue} is a plain topic, which keeps finished jobs: see `zmesh log queue enable`"
            );
        }
    }
}
