//! Shell: Reads and changes the access policy in the store.

use bytes::Bytes;
use zmesh_protocol::access::{Definition, Rejected};

use super::query::Answer;
use super::{Kv, unexpected_answer};
use crate::id::NodeId;
use crate::kv::command::policy::{POLICY_QUERY, PolicyCommand, decode_changed, decode_policy};
use crate::kv::command::{InvalidCommand, Response};
use crate::kv::error::Error;
use crate::replica::{Acknowledged, Acks, Applied};

impl Kv {
    /// Reads the policy from the leader. A leader of an earlier release has none.
    pub(crate) async fn policy(&self) -> Result<Definition, Error> {
        let (node, applied) = self.client.query(Bytes::from_static(POLICY_QUERY)).await?;
        if Response::decode(&applied.response) == Ok(Response::Refused(InvalidCommand::Unknown)) {
            return Ok(Definition::default());
        }
        decode_policy(&applied.response).map_err(|_| failure(node, applied))
    }

    /// Changes the policy, and returns its revision.
    pub(crate) async fn change_policy(
        &self,
        command: &PolicyCommand,
    ) -> Result<Result<u64, Rejected>, Error> {
        self.require_level().await?;
        let (node, acknowledged) = self.client.command_with(command.encode(), Acks::Quorum).await?;
        let Acknowledged::Applied(applied) = acknowledged else {
            return Err(unexpected_answer(node));
        };
        decode_changed(&applied.response).map_err(|_| failure(node, applied))
    }
}

/// The error in a response that is not the expected one.
fn failure(node: NodeId, applied: Applied) -> Error {
    Answer::decode((node.clone(), applied)).err().unwrap_or_else(|| unexpected_answer(node))
}
