//! Shell: Sends a linearizable read to the leader, and [in parallel](super::parallel) to followers
//! when that is faster.
//!
//! Invariant: a response confirmed only by the leader is returned only if every follower listed in
//! the request has reported the response's term since the read started.

use bytes::Bytes;
use parking_lot::Mutex;
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, Time, erased};
use zmesh_mesh::message::stalls::Kind;
use zmesh_protocol::replica::ack::{self, AckLevel, Acks, Applied};
use zmesh_protocol::replica::operation::{self, OperationKind};

use super::binding::ClusterRoute;
use super::parallel::Parallel;
use super::{Client, answered};
use crate::replica::error::ClientError;

/// A guard that counts an in-flight read.
struct ReadGuard<'a>(&'a Mutex<Parallel>);

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().end();
    }
}

impl Client {
    pub(super) async fn read(
        &self,
        route: &ClusterRoute,
        query: Bytes,
        deadline: Time,
    ) -> Result<(NodeId, Applied), ClientError> {
        let is_only_read = self.shared.parallel.lock().begin();
        let _counted = ReadGuard(&self.shared.parallel);
        if is_only_read && let Some(answer) = self.read_in_parallel(route, &query, deadline).await?
        {
            return Ok(answer);
        }
        self.request_leader(route, OperationKind::Query, query, deadline).await
    }

    /// Returns `None` if the caller must fall back to a regular read.
    #[erased]
    async fn read_in_parallel(
        &self,
        route: &ClusterRoute,
        query: &Bytes,
        deadline: Time,
    ) -> Result<Option<(NodeId, Applied)>, ClientError> {
        let began = self.clock.now();
        let plan = self.shared.parallel.lock().plan(began);
        let (Some(plan), Some((leader, followers))) = (plan, route.leader_and_followers()) else {
            return Ok(None);
        };
        let followers = plan.choose(followers);
        let raft_ids = followers.clone().map(|(_, raft_id)| *raft_id);
        let Some(query) = operation::with_followers(raft_ids, query) else { return Ok(None) };
        let send = |to: &NodeId, subject: &str, bytes, timeout| {
            route.locator.request(&self.node, to, subject, bytes, Kind::Repeatable, timeout)
        };
        let left = deadline.saturating_since(began);
        let subject = operation::term_subject(self.name);
        let term_timeout = plan.timeout.min(left / 4);
        let terms =
            followers.map(|(node, id)| (*id, send(node, &subject, Bytes::new(), term_timeout)));
        let terms: Vec<_> = terms.collect();
        let answer =
            send(leader, &OperationKind::ParallelQuery.subject(self.name), query, left).await;
        let took = self.clock.now() - began;
        let note = |is_confirmed| {
            self.shared.parallel.lock().note(self.clock.now(), took, is_confirmed);
        };
        let answer = answer.map_err(ClientError::from).and_then(|it| answered(leader.clone(), it));
        let (node, applied) = match answer {
            Ok((node, applied)) if !applied.level.reaches(Acks::Quorum) => (node, applied),
            // The query is too large to add the follower ids.
            Err(error) if error.code() == ErrorCode::PayloadTooLarge => {
                note(false);
                return Ok(None);
            }
            // The leader has confirmed the read with a quorum itself, or has failed.
            other => {
                note(false);
                return other.map(Some);
            }
        };
        for (raft_id, term) in terms {
            if term.await.ok().as_deref() != Some(&operation::encode_term(raft_id, applied.term)) {
                note(false);
                return Ok(None);
            }
        }
        note(true);
        let level = ack::held(AckLevel::Quorum, applied.level == AckLevel::Leader);
        Ok(Some((node, Applied { level, ..applied })))
    }
}

#[cfg(test)]
mod tests;
