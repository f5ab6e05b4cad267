//! Why a job has failed, and what has become of it.
//!
//! Pure.

use serde::{Deserialize, Serialize};

use super::fields::GroupText;
use super::response::Settlement;
use crate::codec::{Key, Optional, Wire};

/// How much of an error a dead letter keeps. Each member has that in memory.
pub const ERROR_BYTES_MAX: usize = 512;
/// How much of a traceback is kept.
pub const TRACEBACK_BYTES_MAX: usize = zmesh_base::limit::TRACEBACK_BYTES;

/// Why a queue has stopped.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Wire)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum StopReason {
    /// The topic has reached its size limit, and rejects new jobs.
    #[wire(tag = 0)]
    Full,
    /// The members have no memory for further unfinished jobs.
    #[wire(tag = 1)]
    Memory,
    /// A handler has not ended at its time limit.
    #[wire(tag = 2)]
    Stuck,
    /// Some jobs precede the start of every consumer group, so nothing is discarded.
    #[wire(tag = 3)]
    Unclaimed,
    /// Retrying and dead jobs fill the limit of a consumer group.
    #[wire(tag = 4)]
    Window,
}

/// The last attempt of a dead letter.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, Wire)]
#[non_exhaustive]
#[wire(ensure = |it: &Self| it.error.len() <= ERROR_BYTES_MAX)]
pub struct JobFailure {
    /// What the consumer reported, up to 512 bytes, or that it did not report in time.
    #[wire(with = Key)]
    pub error: String,
    /// The name of the consumer.
    #[wire(with = GroupText)]
    pub consumer: String,
    /// When it failed, in milliseconds since the Unix epoch.
    pub time: u64,
}

/// A delivery that has failed.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct FailedDelivery {
    /// Which one.
    pub settlement: Settlement,
    /// Why.
    #[wire(with = Key)]
    pub error: String,
}

/// What the consumer groups of a topic have done with a record.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum RecordState {
    /// One has yet to finish it, or there is none.
    #[wire(tag = 0)]
    Unfinished,
    /// All are done with it, or the topic does not have it.
    #[wire(tag = 1)]
    Finished,
    /// One has made it a dead letter.
    #[wire(tag = 2)]
    Dead(JobFailure),
    /// Unfinished in one of several consumer groups, whatever the others have made of it.
    #[wire(tag = 3)]
    PartlyUnfinished,
}

/// The oldest jobs of a consumer group.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct OldestJobs {
    /// The consumer group.
    #[wire(with = GroupText)]
    pub group: String,
    /// The first offset that waits for a consumer.
    #[wire(with = Optional)]
    pub waiting: Option<u64>,
    /// When the oldest delivery in flight began, in milliseconds since the Unix epoch.
    #[wire(with = Optional)]
    pub running_since: Option<u64>,
}

impl JobFailure {
    /// Creates a failure, with as much of `error` as is kept.
    pub fn new(error: &str, consumer: impl Into<String>, time: u64) -> Self {
        Self { error: shortened(error).to_owned(), consumer: consumer.into(), time }
    }
}

/// The start of an error.
pub fn shortened(error: &str) -> &str {
    (0..=error.len().min(ERROR_BYTES_MAX)).rev().find_map(|end| error.get(..end)).unwrap_or("")
}
