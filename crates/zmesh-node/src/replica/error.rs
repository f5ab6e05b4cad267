//! Replica errors, and what each implies about the outcome of the operation.

use std::fmt;

use uuid::Uuid;

use crate::error::{Effect, ErrorCode};
use crate::id::NodeId;
use crate::memory::Exhausted;
use crate::node::{HandlerError, RequestError};
use crate::replica::submission::CommandId;
use crate::replica::submission::SessionError;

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
    /// The disk has no space for more entries. Nothing was proposed; reads still work.
    #[error("no space left for the log")]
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
            Self::Memory(_) | Self::ScriptsRunning => ErrorCode::Busy,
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

/// The reason a [`Client`](super::Client) operation, or a membership change through a
/// [`Replica`](super::Replica), failed. [`Self::effect`] reports whether it may have taken effect.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The peer returned a malformed response. A command may have been applied.
    #[error("invalid response from {node}")]
    InvalidAnswer {
        /// The peer.
        node: NodeId,
    },
    /// No peer running a replica connected within the timeout. Nothing was sent.
    /// [`Node::unlinked`](crate::node::Node::unlinked) has the cause for each address.
    #[error("no peer runs a replica: is the address right, the node up, and this key allowed?")]
    NoReplica,
    /// The operation is bound to a different cluster than the connected replicas: the cluster was
    /// replaced, or the address is wrong. The operation had no effect.
    #[error("expected cluster {was}, but the replicas belong to {is}: nothing was done")]
    OtherCluster {
        /// The cluster that the operation is bound to.
        was: Uuid,
        /// The current cluster.
        is: Uuid,
    },
    /// The service rejected the operation or could not perform it. Nothing was applied.
    #[error("{code}: {message}")]
    Refused {
        /// The reason.
        code: ErrorCode,
        /// The replica's message.
        message: String,
    },
    /// Replicas of two clusters are connected, and neither supersedes the other. A client already
    /// bound to one of them keeps using it; this client is unbound and cannot choose. The operation
    /// had no effect.
    #[error("there are replicas of two clusters, {one} and {other}: nothing was done")]
    TwoClusters {
        /// The first cluster.
        one: Uuid,
        /// The second cluster.
        other: Uuid,
    },
    /// The response was lost or late. A command may have been applied, or may still be.
    #[error("the outcome is unknown: {message}")]
    Unknown {
        /// The code of the first error.
        code: ErrorCode,
        /// The message of the first error.
        message: String,
        /// The id with which [`Client::inquire`](super::Client::inquire) can look up the outcome
        /// later; `None` for a command without a session.
        command: Option<CommandId>,
    },
    /// The client's own node has stopped, so no operation of this client can succeed any more.
    #[error("this node has stopped: {}", match effect {
        Effect::None => "nothing was done",
        Effect::Unknown => "the outcome is unknown",
    })]
    Stopped {
        /// Whether a command that was in flight may have been applied.
        effect: Effect,
    },
}

impl ClientError {
    /// The stable code of this error.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::InvalidAnswer { .. } => ErrorCode::InvalidEnvelope,
            Self::NoReplica => ErrorCode::NoReplica,
            Self::OtherCluster { .. } | Self::TwoClusters { .. } => ErrorCode::OtherCluster,
            Self::Refused { code, .. } | Self::Unknown { code, .. } => *code,
            Self::Stopped { .. } => ErrorCode::ShuttingDown,
        }
    }

    /// Whether a command may have been applied, or may still be.
    pub const fn effect(&self) -> Effect {
        match self {
            Self::NoReplica
            | Self::OtherCluster { .. }
            | Self::Refused { .. }
            | Self::TwoClusters { .. } => Effect::None,
            Self::InvalidAnswer { .. } | Self::Unknown { .. } => Effect::Unknown,
            Self::Stopped { effect } => *effect,
        }
    }

    /// Whether the same operation may succeed later. Check [`effect`](Self::effect) first.
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::InvalidAnswer { .. }
            | Self::OtherCluster { .. }
            | Self::Stopped { .. }
            | Self::TwoClusters { .. } => false,
            Self::NoReplica | Self::Unknown { .. } => true,
            Self::Refused { code, .. } => code.is_retryable(),
        }
    }

    /// Converts an error response from a replica.
    pub(super) fn answered(code: ErrorCode, message: String) -> Self {
        match code.effect() {
            Effect::None => Self::Refused { code, message },
            Effect::Unknown => Self::Unknown { code, message, command: None },
        }
    }

    pub(super) fn refused_by_session(error: SessionError) -> Self {
        Self::Refused { code: error.code(), message: error.to_string() }
    }

    /// The error for a command whose last submission was rejected, although an earlier submission
    /// may have been applied.
    pub(super) fn unknown_by_session(error: SessionError, id: CommandId) -> Self {
        let message = if error == SessionError::Expired && id.is_name() {
            "the replicas have evicted its result because of later writes".to_owned()
        } else {
            error.to_string()
        };
        Self::Unknown { code: error.code(), message, command: Some(id) }
    }

    /// The error for a command that may have been applied in a cluster that no longer exists.
    pub(super) fn unknown_in(was: Uuid, is: Uuid) -> Self {
        let message = format!(
            "it may have been applied in cluster {was}; nothing was done in the current cluster {is}"
        );
        Self::Unknown { code: ErrorCode::OtherCluster, message, command: None }
    }

    /// Checks that an operation bound to the cluster `was` (`None` if unbound) may be sent to a
    /// replica of the cluster `is` (`None` if not yet formed).
    pub(super) fn check(was: Option<Uuid>, is: Option<Uuid>) -> Result<(), Self> {
        match (was, is) {
            (Some(was), Some(is)) if was != is => Err(Self::OtherCluster { was, is }),
            (Some(_), None) => Err(ReplicaError::NotFormed { missing: Vec::new() }.into()),
            (None, _) | (_, Some(_)) => Ok(()),
        }
    }

    /// The error for a deadline that passed before anything was sent.
    pub(super) fn late() -> Self {
        let error = ReplicaError::NoQuorum;
        Self::Refused { code: error.code(), message: error.to_string() }
    }

    /// Adds the id of the command.
    pub(super) fn of(mut self, id: CommandId) -> Self {
        if let Self::Unknown { command, .. } = &mut self {
            *command = Some(id);
        }
        self
    }

    /// Turns an unknown outcome into a rejection, for operations without side effects.
    pub(super) fn without_effect(self) -> Self {
        if let Self::Stopped { .. } = self {
            return Self::Stopped { effect: Effect::None };
        }
        let Self::Unknown { message, .. } = self else { return self };
        Self::Refused { code: ErrorCode::NoQuorum, message }
    }
}

impl From<RequestError> for ClientError {
    fn from(error: RequestError) -> Self {
        if let RequestError::Handler { code, message, .. } = error {
            return Self::answered(code, message);
        }
        let (code, message) = (error.code(), error.to_string());
        match error.effect() {
            Effect::None => Self::Refused { code, message },
            Effect::Unknown => Self::Unknown { code, message, command: None },
        }
    }
}

impl From<ReplicaError> for ClientError {
    fn from(error: ReplicaError) -> Self {
        Self::answered(error.code(), error.to_string())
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

impl Stopped {
    pub(super) fn new(cause: StopCause, error: &dyn fmt::Display) -> Self {
        Self { cause, reason: error.to_string() }
    }
}

/// Lets handlers propagate the error with `?`.
impl From<ClientError> for HandlerError {
    fn from(error: ClientError) -> Self {
        Self::caused(&error)
    }
}
