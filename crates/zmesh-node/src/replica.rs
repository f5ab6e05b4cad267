//! A replica: Raft consensus, a WAL and a state machine.
//!
//! [`Core`] holds the logic and does no I/O; [`Store`] owns the disk. A driver runs them in a loop,
//! each iteration of which is called a turn:
//!
//! 1. pass in all pending inputs: frames, proposals, reads;
//! 2. call [`Core::turn`] with the current time;
//! 3. until no work is left: send [`Core::take_frames`], deliver [`Core::take_done`], and then
//!    either call [`Core::apply`], or pass the result of [`Core::take_persist`] to
//!    [`Store::persist`] and call [`Core::persisted`]. A leader applies first, because its clients
//!    are waiting for their results. A follower writes first, because the leader is waiting for its
//!    acknowledgement;
//! 4. sleep until [`Core::poll_timeout`] or the next input.
//!
//! [`Replica`] is such a driver, on a [`Node`](crate::node::Node) and a real disk.
//!
//! [`settle`] implements step 3 for a driver that writes on its own thread, including the snapshot
//! work of [`do_file_work`]. [`Core::take_job`] returns work that must not block a turn. It may run
//! on another thread, and its result may be passed in with any later turn.

mod ack;
mod admin;
mod caller;
mod client;
mod error;
mod labels;
mod levels;
mod locator;
mod operation;
mod owner;
mod roster;
mod stamp;
mod submission;
mod successor;

#[cfg(not(feature = "replica"))]
mod absent;
#[cfg(feature = "replica")]
mod admission;
#[cfg(feature = "replica")]
mod announce;
#[cfg(feature = "replica")]
mod applied_log;
#[cfg(feature = "replica")]
mod bootstrap;
#[cfg(feature = "replica")]
mod core;
#[cfg(feature = "replica")]
mod disk;
#[cfg(feature = "replica")]
mod driver;
#[cfg(feature = "replica")]
mod free_space;
#[cfg(feature = "replica")]
mod handle;
#[cfg(feature = "replica")]
mod hashes;
#[cfg(feature = "replica")]
mod inspection;
#[cfg(feature = "replica")]
mod machine;
#[cfg(feature = "replica")]
mod members;
#[cfg(feature = "replica")]
mod options;
#[cfg(feature = "replica")]
mod placement;
#[cfg(feature = "replica")]
mod preparation;
#[cfg(feature = "replica")]
mod rejoin;
#[cfg(feature = "replica")]
mod service;
#[cfg(feature = "replica")]
mod sessions;
#[cfg(feature = "replica")]
mod setup;
#[cfg(feature = "replica")]
mod shared;
#[cfg(feature = "replica")]
mod status;
#[cfg(feature = "replica")]
mod throttle;
#[cfg(feature = "replica")]
mod ticket;
#[cfg(feature = "replica")]
mod turn;

pub use ack::{AckLevel, Acknowledged, Acks, Applied, InvalidAcks};
pub use admin::Admin;
#[doc(hidden)]
pub use caller::until_caller_leaves;
pub use client::Client;
pub use error::{ClientError, ReplicaError, StopCause, Stopped};
pub use roster::{Divergence, HashAt, HashReport, Roster, RosterMember, RosterProgress};
pub use submission::CommandId;

pub use crate::member::{FollowerState, Role};
pub(crate) use caller::{Departure, delegate};
pub(crate) use levels::{agreed, understood};
pub(crate) use locator::Locators;

#[cfg(not(feature = "replica"))]
pub(crate) use absent::Replica;

#[cfg(feature = "replica")]
pub use self::core::{Core, Done, Event, MemberChange, Reply};
#[cfg(feature = "replica")]
pub use applied_log::{AppliedCommands, AppliedLog, AppliedLogError, NoAppliedLog};
#[cfg(feature = "replica")]
#[doc(hidden)]
pub use applied_log::{
    AppliedCommands as PastCommands, AppliedLog as Past, AppliedLogError as PastError,
    NoAppliedLog as NoPast,
};
#[cfg(feature = "replica")]
pub use bootstrap::new_raft_id;
#[cfg(feature = "replica")]
pub use core::transfer::FileWork;
#[cfg(feature = "replica")]
pub use disk::StoreError;
#[cfg(feature = "replica")]
#[doc(hidden)]
pub use disk::join_mark::require_join;
#[cfg(feature = "replica")]
#[doc(hidden)]
pub use disk::members::count_voters;
#[cfg(feature = "replica")]
pub use disk::recover::{RecoverError, Recovered, recover};
#[cfg(feature = "replica")]
pub use disk::repair::{Action, RepairError, apply_repair, name_aside, plan_repair};
#[cfg(feature = "replica")]
pub use disk::snapshot::{Job, JobDone, SnapshotError, SnapshotFiles};
#[cfg(feature = "replica")]
pub use disk::store::{SharedLog, Store};
#[cfg(feature = "replica")]
pub use disk::unsynced_mark::Confidence;
#[cfg(feature = "replica")]
pub use disk::verify::{Report, VerifyError, verify};
#[cfg(feature = "replica")]
#[doc(hidden)]
pub use handle::WeakReplica;
#[cfg(feature = "replica")]
pub use handle::{Replica, block_on};
#[cfg(feature = "replica")]
pub use hashes::StateHash;
#[cfg(feature = "replica")]
#[doc(hidden)]
pub use inspection::{Checked, Inspection, Inspector};
#[cfg(feature = "replica")]
pub use machine::{
    Alarm, Effects, FEATURE_LEVEL, Image, InvalidSnapshot, Machine, image_bytes, understand_only,
};
#[cfg(feature = "replica")]
pub use options::{Options, ReplicaSettings, SyncMode};
#[cfg(feature = "replica")]
#[doc(hidden)]
pub use preparation::{Attempt, Preparer, Stage};
#[cfg(feature = "replica")]
pub use rejoin::{may_rejoin, prepare_rejoin};
#[cfg(feature = "replica")]
pub use sessions::Sessions;
#[cfg(feature = "replica")]
pub use setup::Setup;
#[cfg(feature = "replica")]
pub use shared::{Leadership, Progress};
pub use stamp::{CLOCK_SKEW_MAX, Logged, Stamp};
#[cfg(feature = "replica")]
pub use status::{
    Acknowledging, Hashes, InSync, Repair, Scrub, Snapshots, Status, Transfer, Waiting,
};
#[cfg(feature = "replica")]
pub use turn::{do_file_work, settle};
#[cfg(feature = "replica")]
#[doc(hidden)]
pub use {applied_log::LogReader, disk::writer::Writer};

/// Client sessions, which make writes safe to retry: [submissions](session::Submission) and their
/// outcomes.
pub mod session {
    #[cfg(feature = "replica")]
    pub use super::sessions::{SessionLimits, Sessions};
    pub use super::submission::{
        IDLE_MAX, IDLE_MIN, IdempotencyKey, Inquiry, NUMBER_MAX, Outcome, SessionError, Submission,
    };
}
