//! The membership change API of a [`Replica`].
//!
//! Pure: each change is one request to the leader and its response.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::NodeId;
use zmesh_client::replica::ClientError;
use zmesh_client::replica::client::local::LocalReplica;
use zmesh_client::replica::error::ClientErrorExt;
use zmesh_protocol::replica::ack::Applied;
use zmesh_protocol::replica::error::ReplicaError;
use zmesh_protocol::replica::operation::{MemberVerb, OperationKind};

use super::handle::Replica;

impl Replica {
    /// Adds a node as a learner. The node must run a [joining](zmesh_replica::ReplicaSettings::joining)
    /// replica and be connected to the leader. It receives all entries but does not vote until it
    /// is [promoted](Self::promote). The leader's [`Status::followers`](zmesh_replica::Status::followers)
    /// shows its progress.
    ///
    /// Like all membership changes, this can be called on any replica, which forwards it to the
    /// leader. It returns once the leader has applied the change. Only one change runs at a time,
    /// and a change that is already in effect succeeds.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; its [effect](ClientError::effect) reports whether the change may have been
    /// applied. The code is `MEMBER_UNKNOWN` if no connected node with this name is waiting to be
    /// added, or `MEMBER_EXISTS` if a member with this name has a different directory and must be
    /// removed first.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the change.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(replica: zmesh::replica::Replica) -> Result<(), Box<dyn std::error::Error>> {
    /// let new = "n4".parse()?;
    /// let old = "n1".parse()?;
    /// let timeout = std::time::Duration::from_secs(10);
    /// replica.add_learner(&new, timeout).await?;
    /// // Refused with MEMBER_LAGS until it has caught up.
    /// while let Err(error) = replica.promote(&new, timeout).await {
    ///     assert!(error.is_retryable(), "{error}");
    ///     tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    /// }
    /// replica.remove(&old, timeout).await?;
    /// # Ok(()) }
    /// ```
    pub async fn add_learner(
        &self,
        node: &NodeId,
        timeout: Duration,
    ) -> Result<Applied, ClientError> {
        self.change_member(MemberVerb::Add, node, timeout).await
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    ///
    /// [`ClientError`]: `MEMBER_LAGS` if the learner is unresponsive or more than [`Options::promote_lag_max`](zmesh_replica::Options::promote_lag_max) entries or 8 MiB behind, since the quorum would have to wait for it.
    ///
    /// # Cancel safety
    ///
    /// Same as [`add_learner`](Self::add_learner).
    pub async fn promote(&self, node: &NodeId, timeout: Duration) -> Result<Applied, ClientError> {
        self.change_member(MemberVerb::Promote, node, timeout).await
    }

    /// Removes a member permanently; its directory can never rejoin. A leader transfers leadership
    /// first.
    ///
    /// # Errors
    ///
    /// [`ClientError`]: `QUORUM_AT_RISK` if too few of the other voters are responsive.
    ///
    /// # Cancel safety
    ///
    /// Same as [`add_learner`](Self::add_learner).
    pub async fn remove(&self, node: &NodeId, timeout: Duration) -> Result<Applied, ClientError> {
        self.change_member(MemberVerb::Remove, node, timeout).await
    }

    /// Transfers leadership to a voter. The voter is brought up to date first, and commands wait
    /// meanwhile.
    ///
    /// # Errors
    ///
    /// [`ClientError`]: `NOT_VOTER` for a learner; `MEMBER_LAGS` if the voter is unresponsive, is too far behind, or did not take over within an election timeout; `NO_QUORUM` if the transfer did not complete in time.
    ///
    /// # Cancel safety
    ///
    /// Same as [`add_learner`](Self::add_learner).
    pub async fn transfer(&self, node: &NodeId, timeout: Duration) -> Result<Applied, ClientError> {
        self.change_member(MemberVerb::Transfer, node, timeout).await
    }

    async fn change_member(
        &self,
        verb: MemberVerb,
        member: &NodeId,
        timeout: Duration,
    ) -> Result<Applied, ClientError> {
        let node = Some(&self.handle.node).filter(|node| !node.is_stopped());
        let node = node.ok_or(ReplicaError::Stopped)?;
        let name = Bytes::copy_from_slice(member.as_str().as_bytes());
        let operation = OperationKind::Member(verb);
        let answer = self.handle.operate(node, operation, name, timeout).await;
        let response = answer.map_err(|error| ClientError::answered(error.code, error.message))?;
        response.decode().ok_or_else(|| ClientError::InvalidAnswer { node: node.id().clone() })
    }
}
