//! The errors of consumer groups that involve a node.

pub(crate) use zmesh_commands::log::groups::GroupError;

use crate::error::Effect;
use crate::log::Error;
use crate::node::HandlerError;
use crate::replica::ClientError;

/// The error of a consumer whose node is shutting down.
pub(super) const fn node_stopped(effect: Effect) -> GroupError {
    GroupError::Log(Error::Client(ClientError::Stopped { effect }))
}

/// Allows `?` in handlers.
impl From<GroupError> for HandlerError {
    fn from(error: GroupError) -> Self {
        Self::caused(&error)
    }
}
