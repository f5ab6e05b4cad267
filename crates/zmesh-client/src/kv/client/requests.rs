//! Shell: Sends the rows of the [table](zmesh_commands::kv::table), and decodes their responses.

use bytes::Bytes;
use zmesh_base::NodeId;
use zmesh_base::feature::LEVEL_FLOOR;
use zmesh_commands::kv::InvalidCommand;
use zmesh_commands::kv::command::Annotations;
use zmesh_commands::kv::command::replies::KvDone;
use zmesh_commands::kv::table::{
    AtLeast, ListKeys, Logical, StoreCommand, StoreQuery, WithWriters,
};
use zmesh_protocol::codec::{Encoding, Row};
use zmesh_protocol::replica::ack::{Acknowledged, Acks, Applied};

use super::{Kv, Written};
use crate::kv::error::Error;
use crate::replica::ClientError;

/// The replica that answers a query.
#[derive(Clone, Copy, Debug)]
pub(super) enum Respondent<'a> {
    Leader,
    /// Any replica, or the given one, once it has an answer.
    Waiting(Option<&'a NodeId>),
    Stale(&'a NodeId),
}

/// The response to a request that has succeeded.
#[derive(Debug)]
pub(crate) struct StoreAnswer<T> {
    pub(super) node: NodeId,
    pub(super) applied: Applied,
    pub(super) annotations: Annotations,
    pub(crate) found: T,
}

impl Kv {
    /// Submits a command once the members have its feature, and waits until it is applied.
    pub(crate) async fn command<R>(&self, row: &R) -> Result<StoreAnswer<R::Response>, Error>
    where
        R: Row<Table = StoreCommand, Error = InvalidCommand>,
    {
        let command = row.request()?;
        if R::FEATURE.level() > LEVEL_FLOOR {
            Box::pin(self.require(R::FEATURE)).await?;
        }
        let acks = if let Acks::All { .. } = self.acks { self.acks } else { Acks::Quorum };
        match self.client.command_with(command, acks).await? {
            (node, Acknowledged::Applied(applied)) => decode::<R>(node, applied),
            (node, _) => Err(unexpected_answer(node)),
        }
    }

    /// Submits a command whose only result is its revision, at the handle's acknowledgement level.
    pub(super) async fn write<R>(&self, row: &R) -> Result<Written, Error>
    where
        R: Row<Table = StoreCommand, Error = InvalidCommand, Response: Into<KvDone>>,
    {
        let (node, acknowledged) = self.client.command_with(row.request()?, self.acks).await?;
        let level = acknowledged.level();
        let unseen = |index, term| Written { revision: 0, index, term, level, previous: None };
        match acknowledged {
            Acknowledged::Applied(applied) => {
                let StoreAnswer { applied, found, .. } = decode::<R>(node, applied)?;
                Ok(Written::of(found.into().revision, &applied))
            }
            Acknowledged::Accepted { index, term, .. } => Ok(unseen(index, term)),
            Acknowledged::Sent => Ok(unseen(0, 0)),
        }
    }

    /// Sends a query to the leader.
    pub(crate) async fn query<R>(&self, row: &R) -> Result<R::Response, Error>
    where
        R: Row<Table = StoreQuery, Error = InvalidCommand>,
    {
        let (node, applied) = self.client.query(row.request()?).await?;
        Ok(decode::<R>(node, applied)?.found)
    }

    /// Sends a query about keys, or about rows if the handle sees those. For the last parameters,
    /// see [`Logical`] and [`AtLeast`]. Rows are listed [`WithWriters`].
    pub(super) async fn ask<R>(
        &self,
        respondent: Respondent<'_>,
        row: &R,
        as_of: u64,
        at_least: Option<u64>,
    ) -> Result<StoreAnswer<R::Response>, Error>
    where
        R: Row<Table = StoreQuery, Error = InvalidCommand>,
    {
        let mut query = row.request()?;
        if let Some(revision) = at_least {
            query = AtLeast { revision, query }.request()?;
        }
        let has_writers = || WithWriters::FEATURE.is_enabled_at(self.client.agreed_level());
        if !self.sees_rows {
            query = Logical { as_of, query }.request()?;
        } else if R::OPCODE == ListKeys::OPCODE && has_writers() {
            query = WithWriters { query }.request()?;
        }
        let (node, applied) = self.send(respondent, query).await?;
        decode::<R>(node, applied)
    }

    pub(super) async fn send(
        &self,
        respondent: Respondent<'_>,
        query: Bytes,
    ) -> Result<(NodeId, Applied), Error> {
        // Linearizable reads are the common case, so the others do not enlarge their future.
        Ok(match respondent {
            Respondent::Leader => self.client.query(query).await,
            Respondent::Waiting(None) => Box::pin(self.client.wait(query)).await,
            Respondent::Waiting(Some(replica)) => {
                Box::pin(self.client.wait_on(replica, query)).await
            }
            Respondent::Stale(replica) => Box::pin(self.client.query_stale(replica, query)).await,
        }?)
    }
}

/// Decodes the response to the row `R`, or else the store's refusal.
pub(super) fn decode<R: Row>(
    node: NodeId,
    applied: Applied,
) -> Result<StoreAnswer<R::Response>, Error> {
    let mut response = applied.response.clone();
    let annotations = Annotations::detach(&mut response).ok();
    match annotations.zip(R::Reply::decode(response).ok()) {
        Some((annotations, found)) => Ok(StoreAnswer { node, applied, annotations, found }),
        None => Err(refusal(node, &applied)),
    }
}

/// The error for a response that does not match the request.
pub(super) fn unexpected_answer(node: NodeId) -> Error {
    ClientError::InvalidAnswer { node }.into()
}

fn refusal(node: NodeId, applied: &Applied) -> Error {
    let refusal = crate::kv::error_in(&applied.response);
    refusal.unwrap_or_else(|| unexpected_answer(node))
}
