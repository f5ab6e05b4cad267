//! Consumer groups: several consumers share the records of a topic.
//!
//! Each record is delivered to one consumer at a time. It is redelivered if it is not acknowledged
//! in time, or if its consumer leaves, times out or reports a failure. After too many attempts it
//! becomes a dead letter. Delivery is at least once, so processing must be idempotent.

pub use zmesh_client::log::groups::{
    Backoff, Bounds, Consumer, ConsumerBuilder, Counts, DeadLetter, DeadRecord, Delivery, Group,
    GroupAges, GroupError, GroupOptions, GroupPolicy, GroupStatus, Job, JobError, JobFailure,
    MemberStatus, Outcome, PolicyStatus, Refusal, Start, Worker, WorkerBuilder,
};
