//! Shell: Sends a row of the [table](super::table), and decodes its response.

use bytes::Bytes;
use zmesh_base::NodeId;
use zmesh_protocol::codec::{Encoding, Row};
use zmesh_protocol::replica::ack::Applied;

use super::command::InvalidCommand;
use super::error::Error;
use super::table::{AsRefusal, LogCommand, LogQuery};
use crate::replica::{Client, ClientError};

/// Submits a command.
///
/// # Errors
///
/// The command is invalid or was refused, or the log is unreachable.
pub async fn command<R>(client: &Client, row: R) -> Result<R::Response, Error>
where
    R: Row<Table = LogCommand, Error = InvalidCommand>,
{
    decode(client.command(row.request()?).await?, R::response)
}

/// Runs a query on the leader.
///
/// # Errors
///
/// As [`command`].
pub async fn query<R>(client: &Client, row: R) -> Result<R::Response, Error>
where
    R: Row<Table = LogQuery, Error = InvalidCommand>,
{
    decode(client.query(row.request()?).await?, R::response)
}

/// Decodes a replica's answer, usually with [`Row::response`].
///
/// # Errors
///
/// The answer is a refusal, or does not fit the request.
pub fn decode<T>(
    answer: (NodeId, Applied),
    response: impl FnOnce(&Bytes) -> Option<T>,
) -> Result<T, Error> {
    let (node, applied) = answer;
    response(&applied.response).ok_or_else(|| failure(node, applied.response))
}

fn failure(node: NodeId, response: Bytes) -> Error {
    match AsRefusal::decode(response) {
        Ok(refusal) => Error::Refused(refusal),
        Err(_) => ClientError::InvalidAnswer { node }.into(),
    }
}
