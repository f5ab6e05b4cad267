//! Shell: Sends a row of the [table](super::table), and decodes its response.

use bytes::Bytes;
use tokio::time::sleep;
use zmesh_base::NodeId;
use zmesh_base::backoff::ExponentialBackoff;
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

/// Waits for a waiting query whose condition the leader has found unmet `failures` times after
/// earlier waits. A replica that lags, or runs an earlier release, answers too early, so each failure
/// makes the next wait last longer. The caller asks the leader again, which also reports any error.
pub(crate) async fn wait_for<T>(query: impl Future<Output = T>, failures: u32) {
    const WAITS: ExponentialBackoff = ExponentialBackoff::from_millis(1, 500);
    match failures.checked_sub(1) {
        Some(earlier) => drop(tokio::join!(query, sleep(WAITS.without_jitter(earlier)))),
        None => drop(query.await),
    }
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
