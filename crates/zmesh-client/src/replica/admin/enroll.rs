//! Shell: Makes a node a voter of a service, without an operator.
//!
//! The node takes the steps of `zmesh member add --promote` itself. If the service has a member of
//! its name with another Raft id, that member's disk is lost, since the mesh admits only one process
//! per name. The node then replaces it in one change, and votes only once it has caught up.

use std::time::Duration;

use bytes::{BufMut, BytesMut};
use zmesh_base::internals;
use zmesh_mesh::internals::*;
use zmesh_protocol::replica::labels::{cluster_label, raft_id_label, role_label};
use zmesh_protocol::replica::operation::{MemberVerb, OperationKind};

use super::Admin;
use crate::replica::client::RetryState;
use crate::replica::error::ClientError;

/// The timeout of one step, and the pause after one that has failed.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between warnings that the node is still no voter.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

#[internals]
impl Admin {
    /// Makes this node a voter of the service in the background, unless it is one.
    #[internal]
    pub(crate) fn enroll(mut self) {
        self.node = self.node.weak();
        self.node.clone().spawn_task(async move { self.become_voter().await });
    }

    async fn become_voter(&self) {
        let mut warn_at = self.clock.now() + WARNING_INTERVAL;
        loop {
            match self.next_step().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) if self.clock.now() >= warn_at => {
                    warn_at = self.clock.now() + WARNING_INTERVAL;
                    tracing::warn!(service = self.service, %error, "cannot become or confirm a voter");
                }
                Err(error) => tracing::debug!(service = self.service, %error, "not yet a voter"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Takes one step, and returns whether the node is a voter.
    async fn next_step(&self) -> Result<bool, ClientError> {
        let labels = self.node.labels();
        let name = self.node.id();
        // The only member has no other replica to ask.
        if labels.get(&role_label(&self.service)).is_some_and(|role| role == "leader") {
            return Ok(true);
        }
        let is_open = labels.contains_key(&cluster_label(&self.service));
        let own = labels.get(&raft_id_label(&self.service)).filter(|_| is_open);
        let own = own.ok_or(ClientError::NoReplica)?;
        let roster = self.members(STEP_TIMEOUT).await?;
        match roster.member(name) {
            None => drop(self.add_learner(name, STEP_TIMEOUT).await?),
            Some(member) if member.raft_id != *own => {
                let former = u64::from_str_radix(&member.raft_id, 16);
                let former =
                    former.map_err(|_| ClientError::InvalidAnswer { node: roster.node.clone() })?;
                let mut payload = BytesMut::new();
                payload.put_u64_le(former);
                payload.put_slice(name.as_str().as_bytes());
                let subject = OperationKind::Member(MemberVerb::Replace).subject(&self.service);
                self.ask(&subject, &payload.freeze(), STEP_TIMEOUT, RetryState::of_members())
                    .await?;
                tracing::info!(service = self.service, "replaced the member whose disk was lost");
            }
            Some(member) if member.voter => return Ok(true),
            Some(_) => {
                self.promote(name, STEP_TIMEOUT).await?;
                tracing::info!(service = self.service, "this node has become a voter");
                return Ok(true);
            }
        }
        Ok(false)
    }
}
