//! How a client creates and amends its errors.

use uuid::Uuid;
use zmesh_commands::client_error;
pub use zmesh_commands::client_error::ClientError;
use zmesh_protocol::replica::error::ReplicaError;

use crate::error::{Effect, ErrorCode};
use crate::node::{HandlerError, Node, RequestError};
use crate::replica::submission::{CommandId, SessionError, is_name};

/// The methods of [`ClientError`] that are no API.
pub(crate) trait ClientErrorExt: Sized {
    /// Replaces [`ClientError::NoReplica`] with a permanent error if the members refuse `node`.
    fn or_shut_out(self, node: &Node) -> Self;

    /// Converts an error response from a replica.
    fn answered(code: ErrorCode, message: String) -> Self;

    fn refused_by_session(error: SessionError) -> Self;

    /// The error for a command whose last submission was rejected, although an earlier submission
    /// may have been applied.
    fn unknown_by_session(error: SessionError, id: CommandId) -> Self;

    /// The error for a command that may have been applied in a cluster that no longer exists.
    fn unknown_in(was: Uuid, is: Uuid) -> Self;

    /// Checks that an operation bound to the cluster `was` (`None` if unbound) may be sent to a
    /// replica of the cluster `is` (`None` if not yet formed).
    fn check(was: Option<Uuid>, is: Option<Uuid>) -> Result<(), Self>;

    /// The error for a deadline that passed before anything was sent.
    fn late() -> Self;

    /// Adds the id of the command.
    fn of(self, id: CommandId) -> Self;

    /// Turns an unknown outcome into a rejection, for operations without side effects.
    fn without_effect(self) -> Self;
}

impl ClientErrorExt for ClientError {
    fn or_shut_out(self, node: &Node) -> Self {
        if self != Self::NoReplica || !node.is_refused_for_good() {
            return self;
        }
        let message = "the cluster refuses this node: its key or join token is revoked, has \
                       expired or is unknown, so it needs new credentials";
        Self::Refused { code: ErrorCode::Refused, message: message.to_owned() }
    }

    fn answered(code: ErrorCode, message: String) -> Self {
        client_error::answered(code, message)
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

/// Lets handlers propagate the error with `?`.
impl From<ClientError> for HandlerError {
    fn from(error: ClientError) -> Self {
        Self::caused(&error)
    }
}
