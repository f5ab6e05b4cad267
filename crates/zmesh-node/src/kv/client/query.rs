//! Shell: Sends queries, in the newest form that the responding replica understands.

use bytes::Bytes;

use super::{Kv, unexpected_answer};
use crate::id::NodeId;
use crate::kv::command::{Annotated, InvalidCommand, Query, Response};
use crate::kv::error::Error;
use crate::replica::Applied;

/// The replica that answers a query.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reader<'a> {
    Leader,
    /// Any replica, or the given one, once it has an answer.
    Waiting(Option<&'a NodeId>),
    Stale(&'a NodeId),
}

/// A successful response.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) node: NodeId,
    /// The replica's applied index.
    pub(super) index: u64,
    pub(super) found: Annotated,
}

impl Kv {
    /// Sends a query to the leader.
    pub(super) async fn query_leader(&self, query: &Query) -> Result<(NodeId, Response), Error> {
        let Answer { node, found, .. } = self.ask(Reader::Leader, query, 0).await?;
        Ok((node, found.response))
    }

    /// Sends a query about keys, or about rows if the handle sees those. For `as_of`, see
    /// [`Annotated::query`].
    pub(super) async fn ask(
        &self,
        reader: Reader<'_>,
        query: &Query,
        as_of: u64,
    ) -> Result<Answer, Error> {
        let query = query.encode()?;
        Answer::decode(if self.sees_rows {
            self.send(reader, query).await?
        } else {
            self.send_either(reader, Annotated::query(as_of, &query), query).await?
        })
    }

    /// Sends `query`, and then `fallback` if a member of an earlier release refuses it.
    pub(super) async fn send_either(
        &self,
        reader: Reader<'_>,
        query: Bytes,
        fallback: Bytes,
    ) -> Result<(NodeId, Applied), Error> {
        let (node, applied) = self.send(reader, query).await?;
        let is_unknown = applied.response.len() == 2
            && Response::decode(&applied.response)
                == Ok(Response::Refused(InvalidCommand::Unknown));
        if is_unknown { self.send(reader, fallback).await } else { Ok((node, applied)) }
    }

    pub(super) async fn send(
        &self,
        reader: Reader<'_>,
        query: Bytes,
    ) -> Result<(NodeId, Applied), Error> {
        // Linearizable reads are the common case, so the others do not enlarge their future.
        Ok(match reader {
            Reader::Leader => self.client.query(query).await,
            Reader::Waiting(None) => Box::pin(self.client.wait(query)).await,
            Reader::Waiting(Some(replica)) => Box::pin(self.client.wait_on(replica, query)).await,
            Reader::Stale(replica) => Box::pin(self.client.query_stale(replica, query)).await,
        }?)
    }
}

impl Answer {
    pub(super) fn decode((node, applied): (NodeId, Applied)) -> Result<Self, Error> {
        let Ok(found) = Annotated::decode(&applied.response) else {
            return Err(unexpected_answer(node));
        };
        let found = Annotated { response: found.response.accepted()?, ..found };
        Ok(Self { node, index: applied.index, found })
    }
}
