//! The errors of clients, and what each implies about the outcome of the operation.

use uuid::Uuid;
use zmesh_protocol::replica::error::ReplicaError;
use zmesh_protocol::replica::submission::CommandId;

use crate::error::{Effect, ErrorCode};
use crate::id::NodeId;

/// The reason a `Client` operation, or a membership change through a
/// `Replica`, failed. [`Self::effect`] reports whether it may have taken effect.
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
    /// `Node::unlinked` has the cause for each address.
    #[error(
        "no peer runs a replica: check that the address is right, that the member is up and (for \
         topics) has log groups, that this key is allowed, and that no other node has this name"
    )]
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
        /// The id with which `Client::inquire` can look up the outcome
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
            Self::Unknown { code: ErrorCode::AlreadyApplied, .. } => false,
            Self::NoReplica | Self::Unknown { .. } => true,
            Self::Refused { code, .. } => code.is_retryable(),
        }
    }
}

impl From<ReplicaError> for ClientError {
    fn from(error: ReplicaError) -> Self {
        answered(error.code(), error.to_string())
    }
}

/// Converts an error response from a replica.
pub fn answered(code: ErrorCode, message: String) -> ClientError {
    match code.effect() {
        Effect::None => ClientError::Refused { code, message },
        Effect::Unknown => ClientError::Unknown { code, message, command: None },
    }
}
