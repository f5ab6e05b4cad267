//! Replica errors, and what each implies about the outcome of the operation.

use std::fmt;

use uuid::Uuid;
use zmesh_base::NodeId;
use zmesh_base::account::StateFull;
use zmesh_base::error::{Effect, ErrorCode};
use zmesh_base::memory::Exhausted;

/// The reason an operation failed. [`Self::effect`] reports whether it may still have taken effect.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaError {
    /// Another membership change is in progress. Nothing was proposed.
    #[error("a membership change is in progress")]
    ChangePending,
    /// The command is empty, which no state machine accepts. It was not proposed.
    #[error("command is empty")]
    CommandEmpty,
    /// The command is larger than the limit. It was not proposed.
    #[error("command of {bytes} bytes is over the limit of {bytes_max}")]
    CommandTooLarge {
        /// Bytes of the command.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// No member has the data directory that is to be replaced. Nothing was changed.
    #[error("no member has that directory of {node}")]
    DirectoryUnknown {
        /// The name of the member.
        node: NodeId,
    },
    /// Fewer replicas are in sync than the write requires. It was not proposed.
    #[error("{in_sync} replicas are in sync, but the write requires {min_insync}")]
    InsufficientIsr {
        /// The number of in-sync replicas, including the leader.
        in_sync: usize,
        /// The number that the write requires.
        min_insync: u8,
    },
    /// A disk read, write or sync failed, and the replica has stopped permanently. Pending
    /// operations may have taken effect.
    #[error("replica has stopped: {reason}")]
    Io {
        /// The disk error.
        reason: String,
    },
    /// A member already exists with this name and a different directory, or with this directory and
    /// a different name. It must be removed first. Nothing was changed.
    #[error("{node} is already a member, with a different data directory")]
    MemberExists {
        /// The existing member.
        node: NodeId,
    },
    /// The member is too far behind to vote or lead, or is unresponsive. Nothing was changed.
    #[error(
        "{node} is {lag} entries behind or unresponsive; the limit to vote or lead is {lag_max}"
    )]
    MemberLags {
        /// The member.
        node: NodeId,
        /// The last known number of entries it is behind.
        lag: u64,
        /// The maximum allowed lag, in entries.
        lag_max: u64,
    },
    /// The payload is not a valid node name. Nothing was changed.
    #[error("invalid node name")]
    MemberName,
    /// The node runs a build that does not support the feature level of the cluster. Nothing was
    /// changed.
    #[error(
        "{node} runs an older zmesh, of feature level {level}, and the members have agreed on \
         {agreed}: upgrade {node}, then add it again"
    )]
    MemberOutdated {
        /// The node that was to be added.
        node: NodeId,
        /// The newest feature level that it supports.
        level: u32,
        /// The level that the members have agreed on.
        agreed: u32,
    },
    /// There is no such member or, when adding one, no peer with this name has a directory for this
    /// cluster. Nothing was changed.
    #[error("{node} is not a member, or is not linked to the leader")]
    MemberUnknown {
        /// The name that was given.
        node: NodeId,
    },
    /// No leader is known, or no quorum confirmed the leader within the deadline. A write was not
    /// proposed; a read was not answered.
    #[error("no quorum")]
    NoQuorum,
    /// The cluster has not formed: the replica is waiting for other initial members or for a
    /// cluster to join. Nothing was proposed.
    #[error("the cluster has not formed{}", waiting_for(missing))]
    NotFormed {
        /// Initial members that have not been seen.
        missing: Vec<NodeId>,
    },
    /// The disk has no space for more entries. Nothing was proposed; reads and deletes still work.
    #[error(
        "no space left for the log: trim topics, delete keys and compact their history, or enlarge the disk"
    )]
    NoSpace,
    /// Another replica is the leader. The operation was not proposed here, or a new leader
    /// overwrote its entry, so it can never take effect.
    #[error("not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The write is committed, and therefore on the disks of a quorum, but did not reach its level:
    /// an in-sync replica did not acknowledge it in time, too few replicas are in sync, or the
    /// leader changed.
    #[error("committed at index {index}, but not on all in-sync replicas")]
    NotOnAll {
        /// The log index of the write.
        index: u64,
        /// The term in which the write was proposed.
        term: u64,
    },
    /// A learner cannot lead. Nothing was changed.
    #[error("{node} is not a voter")]
    NotVoter {
        /// The name that was given.
        node: NodeId,
    },
    /// Too many proposals are waiting for a quorum. Nothing was proposed.
    #[error("too many proposals are waiting for a quorum")]
    ProposalsFull,
    /// Without this member, too few responsive voters would remain for a quorum. Nothing was
    /// changed.
    #[error("without {node} only {answering} of {voters} voters would answer")]
    QuorumAtRisk {
        /// The member that was to be removed.
        node: NodeId,
        /// The number of remaining voters that are responsive.
        answering: usize,
        /// How many voters would remain.
        voters: usize,
    },
    /// The proposal was not committed within its deadline. It may be committed later.
    #[error("no quorum acknowledged in time")]
    QuorumFailed,
    /// This replica's cluster was superseded by another, and the replica has stopped. Nothing was
    /// proposed.
    #[error("cluster {by} superseded {was}, which this replica belongs to")]
    Superseded {
        /// The cluster of this replica.
        was: Uuid,
        /// The cluster that superseded it.
        by: Uuid,
    },
    /// The replica stopped before processing the operation. Nothing was proposed.
    #[error("the replica has stopped")]
    Stopped,
    /// The response to a read does not fit into the node's memory budget. Nothing was changed.
    #[error(transparent)]
    Memory(Exhausted),
    /// A script timed out while the leader was running scripts. Nothing was changed.
    #[error("timed out while other scripts were running: try again, or end them with SCRIPT KILL")]
    ScriptsRunning,
    /// The operation timed out behind other slow ones. Nothing was changed.
    #[error("timed out while other operations on large amounts of data were running: try again")]
    Overloaded,
    /// The members have no memory for the state that the command adds. It was not proposed.
    #[error(transparent)]
    StateFull(StateFull),
    /// A query could not read the replica's log, which another member can. Nothing was changed.
    #[error("a member cannot read its log, which may be damaged: see `zmesh status --all`")]
    Unreadable,
}

impl ReplicaError {
    /// The code on the wire.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::ChangePending => ErrorCode::ChangePending,
            Self::CommandEmpty => ErrorCode::InvalidPayload,
            Self::CommandTooLarge { .. } => ErrorCode::PayloadTooLarge,
            Self::DirectoryUnknown { .. } => ErrorCode::DirectoryUnknown,
            Self::InsufficientIsr { .. } => ErrorCode::InsufficientIsr,
            Self::Io { .. } => ErrorCode::IoError,
            Self::MemberExists { .. } => ErrorCode::MemberExists,
            Self::MemberLags { .. } => ErrorCode::MemberLags,
            Self::MemberName => ErrorCode::InvalidPayload,
            Self::MemberOutdated { .. } => ErrorCode::Refused,
            Self::MemberUnknown { .. } => ErrorCode::MemberUnknown,
            Self::Memory(_) | Self::Overloaded | Self::ScriptsRunning | Self::Unreadable => {
                ErrorCode::Busy
            }
            Self::StateFull(_) => ErrorCode::QuotaExceeded,
            Self::NoQuorum => ErrorCode::NoQuorum,
            Self::NoSpace => ErrorCode::NoSpace,
            Self::NotFormed { .. } => ErrorCode::NotFormed,
            Self::NotLeader { .. } => ErrorCode::NotLeader,
            Self::NotOnAll { .. } => ErrorCode::NotOnAll,
            Self::NotVoter { .. } => ErrorCode::NotVoter,
            Self::QuorumAtRisk { .. } => ErrorCode::QuorumAtRisk,
            Self::ProposalsFull => ErrorCode::ProposalsFull,
            Self::QuorumFailed => ErrorCode::QuorumFailed,
            Self::Stopped => ErrorCode::NoReplica,
            Self::Superseded { .. } => ErrorCode::OtherCluster,
        }
    }

    /// Whether the operation may have taken effect.
    pub const fn effect(&self) -> Effect {
        self.code().effect()
    }

    /// Whether the same operation may succeed later.
    pub const fn is_retryable(&self) -> bool {
        self.code().is_retryable()
    }
}

fn waiting_for(missing: &[NodeId]) -> String {
    match missing {
        [] => String::new(),
        missing => {
            let names: Vec<_> = missing.iter().map(NodeId::as_str).collect();
            format!(": waiting for {}", names.join(", "))
        }
    }
}

/// The reason a replica stopped.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
pub struct Stopped {
    /// The category of the reason.
    pub cause: StopCause,
    /// A human-readable description.
    pub reason: String,
}

/// The category of a replica's stop reason, which determines the remedy.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StopCause {
    /// A normal shutdown: the replica or its node was stopped.
    Asked,
    /// The settings do not match the data directory, or another process uses it. Nothing was
    /// changed on disk.
    Configuration,
    /// Files are damaged or missing. Nothing was changed on disk.
    Corrupt,
    /// The disk or the consensus layer failed. Acknowledged writes are on the disks of a quorum;
    /// the state of the local disk is unknown until a restart.
    Failed,
}

/// Describes a stop that `error` has caused.
pub fn stopped_by(cause: StopCause, error: &dyn fmt::Display) -> Stopped {
    Stopped { cause, reason: error.to_string() }
}
