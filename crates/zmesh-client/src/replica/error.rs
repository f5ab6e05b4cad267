//! The errors of clients, and what each implies about the outcome of the operation.

use uuid::Uuid;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Effect, NodeId};
use zmesh_mesh::internals::*;
use zmesh_mesh::{Mesh, RequestError};
use zmesh_protocol::replica::error::ReplicaError;
use zmesh_protocol::replica::submission::{CommandId, SessionError, is_name};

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
        Self::answered(error.code(), error.to_string())
    }
}

/// The methods of [`ClientError`] that are no API.
pub trait ClientErrorExt: Sized {
    /// Replaces [`ClientError::NoReplica`] with a permanent error if the members refuse `node`.
    fn or_shut_out(self, node: &Mesh) -> Self;

    /// Converts an error response from a replica.
    fn answered(code: ErrorCode, message: String) -> Self;

    /// The error for a command that its session has refused.
    fn refused_by_session(error: SessionError) -> Self;

    /// The error for a command whose last submission was rejected, although an earlier submission
    /// may have been applied.
    fn unknown_by_session(error: SessionError, id: CommandId) -> Self;

    /// The error for a command that may have been applied in a cluster that no longer exists.
    fn unknown_in(was: Uuid, is: Uuid) -> Self;

    /// Checks that an operation bound to the cluster `was` (`None` if unbound) may be sent to a
    /// replica of the cluster `is` (`None` if not yet formed).
    ///
    /// # Errors
    ///
    /// The two clusters differ.
    fn check(was: Option<Uuid>, is: Option<Uuid>) -> Result<(), Self>;

    /// The error for a deadline that passed before anything was sent.
    fn late() -> Self;

    /// Adds the id of the command.
    fn of(self, id: CommandId) -> Self;

    /// Turns an unknown outcome into a rejection, for operations without side effects.
    fn without_effect(self) -> Self;
}

impl ClientErrorExt for ClientError {
    fn or_shut_out(self, node: &Mesh) -> Self {
        if self != Self::NoReplica || !node.is_refused_for_good() {
            return self;
        }
        let message = "the cluster refuses this node: its key or join token is revoked, has \
                       expired or is unknown, so it needs new credentials";
        Self::Refused { code: ErrorCode::Refused, message: message.to_owned() }
    }

    fn answered(code: ErrorCode, message: String) -> Self {
        match code.effect() {
            Effect::None => Self::Refused { code, message },
            Effect::Unknown => Self::Unknown { code, message, command: None },
        }
    }

    fn refused_by_session(error: SessionError) -> Self {
        Self::Refused { code: error.code(), message: error.to_string() }
    }

    fn unknown_by_session(error: SessionError, id: CommandId) -> Self {
        let message = if error == SessionError::Expired && is_name(id) {
            "the replicas have evicted its result because of later writes".to_owned()
        } else {
            error.to_string()
        };
        Self::Unknown { code: error.code(), message, command: Some(id) }
    }

    fn unknown_in(was: Uuid, is: Uuid) -> Self {
        let message = format!(
            "it may have been applied in cluster {was}; nothing was done in the current cluster {is}"
        );
        Self::Unknown { code: ErrorCode::OtherCluster, message, command: None }
    }

    fn check(was: Option<Uuid>, is: Option<Uuid>) -> Result<(), Self> {
        match (was, is) {
            (Some(was), Some(is)) if was != is => Err(Self::OtherCluster { was, is }),
            (Some(_), None) => Err(ReplicaError::NotFormed { missing: Vec::new() }.into()),
            (None, _) | (_, Some(_)) => Ok(()),
        }
    }

    fn late() -> Self {
        let error = ReplicaError::NoQuorum;
        Self::Refused { code: error.code(), message: error.to_string() }
    }

    fn of(mut self, id: CommandId) -> Self {
        if let Self::Unknown { command, .. } = &mut self {
            *command = Some(id);
        }
        self
    }

    fn without_effect(self) -> Self {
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
        let code = error.code();
        let message = error.to_string();
        match error.effect() {
            Effect::None => Self::Refused { code, message },
            Effect::Unknown => Self::Unknown { code, message, command: None },
        }
    }
}
