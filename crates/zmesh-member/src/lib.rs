//! A replica on this node: connects the driver of `zmesh-replica` to the mesh, and serves clients.
//!
//! The parent module exports everything that is public here.

mod admission;
mod bootstrap;
mod disk_gauge;
pub(crate) mod gate;
mod handle;
pub(crate) mod leader_task;
mod members;
mod mesh;
mod placement;
mod rejoin;
mod service;
mod state;
mod successor;
mod task_failures;

pub use bootstrap::new_raft_id;
#[doc(hidden)]
pub use handle::WeakReplica;
pub use handle::{Replica, block_on};
pub use zmesh_replica::{
    Acknowledging, Action, Alarm, AppliedCommands, AppliedLog, AppliedLogError, Confidence, Core,
    DiskUse, Done, Effects, Event, FEATURE_LEVEL, FileWork, Footprint, Growth, Hashes, Horizon,
    Image, InSync, InvalidSnapshot, Job, JobDone, Leadership, Machine, MemberChange, NoAppliedLog,
    Options, Progress, RecoverError, Recovered, Repair, RepairError, ReplicaSettings, Reply,
    Report, Scrub, Sessions, Setup, SharedLog, SnapshotError, SnapshotFiles, Snapshots, StateFull,
    StateHash, StatePart, Status, Store, StoreError, SyncMode, Transfer, VerifyError, Waiting,
    apply_repair, do_file_work, image_bytes, may_rejoin, name_aside, plan_repair, prepare_rejoin,
    recover, settle, understand_only, verify,
};
#[doc(hidden)]
pub use zmesh_replica::{
    Attempt, Checked, Inspection, Inspector, LogReader, Preparer, Stage, Writer, count_voters,
    require_join,
};
