//! Errors of a replica, and what is known about the operation afterwards.

use std::fmt;

use uuid::Uuid;

use crate::error::{Effect, ErrorCode};
use crate::id::NodeId;
use crate::node::{HandlerError, RequestError};
use crate::replica::submission::CommandId;
use crate::replica::submission::SessionError;

/// Why an operation failed. [`Self::effect`] says whether it may have happened nevertheless.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaError {
    /// Another change of the members is in progress. Nothing was proposed.
    #[error("a change of the members is under way")]
    ChangePending,
    /// The command has no bytes, which no machine understands. It was not proposed.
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
    /// The member does not have the directory that is to be replaced. Nothing was changed.
    #[error("no member has that directory of {node}")]
    DirectoryUnknown {
        /// The name of the member.
        node: NodeId,
    },
    /// Fewer replicas are in sync than the write asks for. It was not proposed.
    #[error("{in_sync} replicas are in sync, and the write asks for {min_insync}")]
    InsufficientIsr {
        /// Replicas in sync, the leader among them.
        in_sync: usize,
        /// How many the write asks for.
        min_insync: u8,
    },
    /// A read, write or sync of the disk failed, and the replica has stopped for good. Waiting operations may
    /// have taken effect.
    #[error("replica has stopped: {reason}")]
    Io {
        /// The error of the disk.
        reason: String,
    },
    /// There is a member of this name with another directory, or of this directory with another name. It has
    /// to be removed first. Nothing was changed.
    #[error("{node} is a member already, with another directory")]
    MemberExists {
        /// The existing member.
        node: NodeId,
    },
    /// The member lacks too many entries to vote or to lead, or does not answer. Nothing was changed.
    #[error(
        "{node} lacks {lag} entries, or does not answer; to vote or to lead it may lack {lag_max}"
    )]
    MemberLags {
        /// The member.
        node: NodeId,
        /// Entries it lacks, as far as is known.
        lag: u64,
        /// Entries it may lack.
        lag_max: u64,
    },
    /// The bytes are not the name of a node. Nothing was changed.
    #[error("that is not the name of a node")]
    MemberName,
    /// The node runs a build that does not support the feature level of the cluster. Nothing was changed.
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
    /// There is no such member. For a new member: no peer of this name has a directory for this cluster.
    /// Nothing was changed.
    #[error("{node} is no member, or is not linked to the leader")]
    MemberUnknown {
        /// The name that was given.
        node: NodeId,
    },
    /// No leader is known, or no quorum confirmed the leader within the deadline. A write was not proposed; a
    /// read was not answered.
    #[error("no quorum")]
    NoQuorum,
    /// The cluster has not begun: the replica waits for other initial members, or for a cluster that it can
    /// join. Nothing was proposed.
    #[error("the cluster has not begun{}", waiting_for(missing))]
    NotFormed {
        /// Initial members that have not been seen.
        missing: Vec<NodeId>,
    },
    /// The disk has no room for more entries. Nothing was proposed; reads go on.
    #[error("no space left for the log")]
    NoSpace,
    /// Another replica leads. The operation was not proposed here, or another leader has replaced its entry,
    /// which can never take effect.
    #[error("not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The write is committed, and so on the disks of a quorum, but did not reach its level: a replica in
    /// sync did not confirm it in time, fewer than requested are in sync, or another replica leads now.
    #[error("committed at index {index}, but not on all replicas in sync")]
    NotOnAll {
        /// Its log index.
        index: u64,
        /// The term of the leader that proposed it.
        term: u64,
    },
    /// A learner cannot lead. Nothing was changed.
    #[error("{node} does not vote")]
    NotVoter {
        /// The name that was given.
        node: NodeId,
    },
    /// Too many proposals wait for the quorum. Nothing was proposed.
    #[error("too many proposals wait for the quorum")]
    ProposalsFull,
    /// Without this member, too few voters would answer for a quorum. Nothing was changed.
    #[error("without {node} only {answering} of {voters} voters would answer")]
    QuorumAtRisk {
        /// The member that was to be removed.
        node: NodeId,
        /// How many of the remaining voters answer.
        answering: usize,
        /// How many voters would remain.
        voters: usize,
    },
    /// The proposal was not committed within its deadline. It may be committed later.
    #[error("no quorum acknowledged in time")]
    QuorumFailed,
    /// Another cluster has replaced the one of this replica, and the replica has stopped. Nothing was
    /// proposed.
    #[error("the cluster {by} took the place of {was}, which this replica belongs to")]
    Superseded {
        /// The cluster of this replica.
        was: Uuid,
        /// The cluster that has replaced it.
        by: Uuid,
    },
    /// The replica has stopped, before it looked at the operation. Nothing was proposed.
    #[error("the replica has stopped")]
    Stopped,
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
            format!(": it waits for {}", names.join(", "))
        }
    }
}

/// Why an operation of a [`Client`](super::Client), or a change of members by a [`Replica`](super::Replica),
/// failed. [`Self::effect`] says whether it may have been done.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The peer returned something that is not an answer of a replica. A command may have been applied.
    #[error("{node} answered something that is no answer")]
    InvalidAnswer {
        /// The peer.
        node: NodeId,
    },
    /// Within the timeout, no peer that runs a replica was linked. Nothing was sent.
    #[error("no peer runs a replica: is the address right, and the node up?")]
    NoReplica,
    /// The operation belongs to one cluster, and the replicas are of another one: the cluster was replaced,
    /// or the address is wrong. Nothing was done.
    #[error("this belongs to the cluster {was}, and the replicas are of {is}: nothing was done")]
    OtherCluster {
        /// The cluster that it belongs to.
        was: Uuid,
        /// The present cluster.
        is: Uuid,
    },
    /// The service refused the operation, or could not do it. Nothing was applied.
    #[error("{code}: {message}")]
    Refused {
        /// The reason.
        code: ErrorCode,
        /// The replica's message.
        message: String,
    },
    /// Replicas of two clusters are linked, and neither has replaced the other. A client that began with one
    /// of them stays with it; this one would have to guess. Nothing was done.
    #[error("there are replicas of two clusters, {one} and {other}: nothing was done")]
    TwoClusters {
        /// One of them.
        one: Uuid,
        /// The other.
        other: Uuid,
    },
    /// The answer was lost or late. A command may have been applied, or may still be.
    #[error("the outcome is unknown: {message}")]
    Unknown {
        /// The first error.
        code: ErrorCode,
        /// Its message.
        message: String,
        /// With this id, [`Client::inquire`](super::Client::inquire) finds out the outcome later; none for a
        /// command without a session.
        command: Option<CommandId>,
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
        }
    }

    /// Whether the same operation may succeed later. Look at [`effect`](Self::effect) first.
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::InvalidAnswer { .. } | Self::OtherCluster { .. } | Self::TwoClusters { .. } => {
                false
            }
            Self::NoReplica | Self::Unknown { .. } => true,
            Self::Refused { code, .. } => code.is_retryable(),
        }
    }

    /// The error in a replica's answer.
    pub(super) fn answered(code: ErrorCode, message: String) -> Self {
        match code.effect() {
            Effect::None => Self::Refused { code, message },
            Effect::Unknown => Self::Unknown { code, message, command: None },
        }
    }

    pub(super) fn refused_by_session(error: SessionError) -> Self {
        Self::Refused { code: error.code(), message: error.to_string() }
    }

    /// The last submission was refused, but an earlier one may have been applied.
    pub(super) fn unknown_by_session(error: SessionError, id: CommandId) -> Self {
        let message = match error == SessionError::Expired && id.is_name() {
            true => "so many writes came after it that the replicas have forgotten it".to_owned(),
            false => error.to_string(),
        };
        Self::Unknown { code: error.code(), message, command: Some(id) }
    }

    /// An earlier submission may have been applied in a cluster that is not there any more.
    pub(super) fn unknown_in(was: Uuid, is: Uuid) -> Self {
        let message = format!(
            "it may have been done in the cluster {was}; nothing was done in {is}, which is there now"
        );
        Self::Unknown { code: ErrorCode::OtherCluster, message, command: None }
    }

    /// Whether something that belongs to the cluster `was`, if to any, may be sent to a replica of the
    /// cluster `is`, if that has begun.
    pub(super) fn check(was: Option<Uuid>, is: Option<Uuid>) -> Result<(), Self> {
        match (was, is) {
            (Some(was), Some(is)) if was != is => Err(Self::OtherCluster { was, is }),
            (Some(_), None) => Err(ReplicaError::NotFormed { missing: Vec::new() }.into()),
            (None, _) | (_, Some(_)) => Ok(()),
        }
    }

    /// The time was up before anything was sent.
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

    /// An operation that changes nothing has no unknown outcome.
    pub(super) fn without_effect(self) -> Self {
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

/// Why a replica has stopped.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
pub struct Stopped {
    /// The kind of reason.
    pub cause: StopCause,
    /// The reason in words.
    pub reason: String,
}

/// The kind of reason for which a replica has stopped, which says what to do about it.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StopCause {
    /// Nothing is wrong: it was asked to stop, or its node has stopped.
    Asked,
    /// The settings do not match the data directory, or another process uses it. Nothing was changed on disk.
    Configuration,
    /// Files are damaged or missing. Nothing was changed on disk.
    Corrupt,
    /// A disk or the consensus failed. What was acknowledged is on the disks of a quorum; a restart will show
    /// what is on this one.
    Failed,
}

impl Stopped {
    pub(super) fn new(cause: StopCause, error: &dyn fmt::Display) -> Self {
        Self { cause, reason: error.to_string() }
    }
}

/// Handlers may use `?` on it.
impl From<ClientError> for HandlerError {
    fn from(error: ClientError) -> Self {
        Self::caused(&error)
    }
}
