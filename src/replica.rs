//! Replicas of a state machine, and their clients.
//!
//! [`Replica`] runs a [`Machine`] on a node, with Raft consensus, a WAL and snapshots. [`Client`] sends
//! it commands and queries from any node, and [`Admin`] changes its members. The store and the log
//! are such machines, which [`Host`](crate::host::Host) runs.

pub mod session;

pub use zmesh_base::member::{FollowerState, Role};
pub use zmesh_client::replica::{
    AckLevel, Acknowledged, Acks, Admin, Applied, Client, ClientError, CommandId, InvalidAcks,
    ReplicaError, Roster, RosterMember, RosterProgress, StopCause, Stopped,
};
#[cfg(feature = "replica")]
pub use zmesh_member::{Replica, block_on};
#[cfg(feature = "replica")]
pub use zmesh_replica::{
    Alarm, AppliedCommands, AppliedLog, AppliedLogError, Effects, Image, InvalidSnapshot,
    Leadership, Machine, Options, ReplicaSettings, SyncMode,
};
