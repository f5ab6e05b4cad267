//! The client of the log, with its commands from `zmesh-commands`.

pub(crate) mod bookmark;
pub mod client;
mod error;
mod normalized;
pub mod request;

/// The client side of consumer groups.
pub mod groups {
    pub use zmesh_commands::log::groups::*;

    pub use super::client::consumers::ages::GroupAges;
    pub use super::client::consumers::consumer::{Consumer, ConsumerBuilder};
    pub use super::client::consumers::dead_letters::DeadRecord;
    pub use super::client::consumers::delivery::Delivery;
    pub use super::client::consumers::error::GroupError;
    pub use super::client::consumers::group::Group;
    pub use super::client::consumers::receipt::{Fetched, Receipt};
    pub use super::client::consumers::worker::job::{Job, JobError};
    pub use super::client::consumers::worker::{Worker, WorkerBuilder};
}

pub use bookmark::{Bookmark, InvalidBookmark};
pub use client::consumers::claim::Claim;
pub use client::consumers::worker::{
    HandlerReturn, JobHandler, WorkerLane, WorkerRoster, WorkerStatus, start_worker,
};
pub use client::{
    Accepted, Appended, Appending, Cursor, Discarding, Lag, Log, OnLag, ReadLimits, Records,
    ScheduleCommand, Scheduled, ScheduledRecord, Scheduling, Stored, Tail, Topic, define_subjects,
    define_subjects_as, discarded_by, discarding, log_clients,
};
pub use error::Error;
pub use zmesh_commands::kv::command::outbox::{ClaimedJob, GroupId};
pub use zmesh_commands::log::*;

pub use super::paged::PagedList;
