//! Typed jobs with results, and periodic jobs.
//!
//! A job is an ordinary record of a topic, which a [worker](crate::log::groups::Worker) processes. Its
//! result is a key that expires, written in the transaction that acknowledges it. A periodic job is a
//! schedule in the store, whose leader appends its runs through the outbox.
//!
//! ```no_run
//! # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use zmesh::jobs::{Jobs, Timing};
//!
//! let sums = Jobs::new(&node, "sums");
//! sums.periodic("nightly", Timing::cron("0 3 * * *", "Europe/Berlin"), &(1, 1)).await?;
//! let _worker = sums.worker("adders").serve(async |_job, (a, b): (u32, u32)| Ok(a + b)).await?;
//! let sum: u32 = sums.enqueue(&(2, 3)).await?.result(Duration::from_secs(10)).await?;
//! # Ok(()) }
//! ```

mod error;
mod moving;
mod periodic;
mod results;
mod serving;

pub use error::Error;
pub use periodic::{Periodic, PeriodicStatus};
pub use results::{Enqueue, JobHandle, ResultKey};

use crate::kv::Kv;
pub use crate::kv::command::schedules::{DUE_HEADER, MISSED_HEADER, PERIODIC_HEADER, Timing};
use crate::log::groups::WorkerBuilder;
pub use crate::log::typed::{decode, encode};
use crate::log::{Log, Topic};
use crate::node::Node;

/// The jobs of one topic. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Jobs {
    kv: Kv,
    topic: Topic,
}

impl Jobs {
    /// Returns the handle for a topic, which the first job or worker creates.
    pub fn new(node: &Node, topic: impl Into<String>) -> Self {
        Self::of(&Kv::new(node), &Log::new(node).topic(topic))
    }

    /// Like [`new`](Self::new), with the timeouts and the identity of these handles.
    pub fn of(kv: &Kv, topic: &Topic) -> Self {
        Self { kv: kv.clone(), topic: topic.clone() }
    }

    /// The jobs of a topic, with a store that acts as its log does.
    fn beside(topic: &Topic) -> Self {
        let Log { node, timeout, behalf, .. } = topic.log();
        let kv = Kv::new(node).with_timeout(*timeout);
        Self::of(&behalf.iter().cloned().fold(kv, |kv, it| kv.on_behalf_of(it)), topic)
    }

    /// The topic.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    /// Prepares a worker that joins a consumer group under the node's id.
    pub fn worker(&self, group: impl Into<String>) -> WorkerBuilder {
        self.topic.group(group).worker(self.topic.log().node.id())
    }
}
