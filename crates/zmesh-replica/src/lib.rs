//! A replica of a state machine: sessions, the core that decides, the disk, and their driver.
//!
//! Nothing here knows a node or a socket. The driver reaches the other replicas through a
//! [`NodeAccess`](__private::NodeAccess), which `zmesh-member` implements.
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
//! The module `driver` is such a driver, on a real disk.
//!
//! [`settle`] implements step 3 for a driver that writes on its own thread, including the snapshot
//! work of [`do_file_work`]. [`Core::take_job`] returns work that must not block a turn. It may run
//! on another thread, and its result may be passed in with any later turn.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod __private;
mod applied_log;
mod core;
#[allow(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc, reason = "no API")]
pub mod digest;
mod disk;
mod driver;
mod hashes;
mod inspection;
pub mod internals;
mod machine;
mod options;
mod preparation;
mod sessions;
mod setup;
mod status;
mod turn;

pub use account::{DiskUse, Footprint, Growth, Horizon, StateFull, StatePart};
pub use applied_log::{AppliedCommands, AppliedLog, AppliedLogError, LogReader, NoAppliedLog};
pub use disk::StoreError;
pub use disk::join_mark::require_join;
pub use disk::members::count_voters;
pub use disk::recover::{RecoverError, Recovered, recover};
pub use disk::rejoin::{may_rejoin, prepare_rejoin};
pub use disk::repair::{Action, RepairError, apply_repair, name_aside, plan_repair};
pub use disk::snapshot::{Job, JobDone, SnapshotError, SnapshotFiles};
pub use disk::store::{SharedLog, Store};
pub use disk::unsynced_mark::Confidence;
pub use disk::verify::{Report, VerifyError, verify};
pub use disk::writer::Writer;
pub use driver::handle::{Leadership, Progress};
pub use hashes::StateHash;
pub use inspection::{Checked, Inspection, Inspector};
pub use machine::{
    Alarm, Effects, FEATURE_LEVEL, Image, InvalidSnapshot, Machine, StateMachine, image_bytes,
    understand_only,
};
pub use options::{Options, ReplicaSettings, SyncMode};
pub use preparation::{Attempt, Preparer, Stage};
pub use sessions::{SessionLimits, Sessions};
pub use setup::Setup;
pub use stamp::{Logged, Stamp};
pub use status::{
    Acknowledging, Hashes, InSync, Repair, Scrub, Snapshots, Status, Transfer, Waiting,
};
pub use turn::{do_file_work, settle};
use zmesh_base::{account, feature, id, limit, memory, time};
use zmesh_protocol::replica::{ack, error, merged, operation, owner, roster, stamp, submission};
use zmesh_storage::{consensus, cow, wal};

pub use self::core::snapshot_transfer::FileWork;
pub use self::core::{Core, Done, Event, MemberChange, Reply};
