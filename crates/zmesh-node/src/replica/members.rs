//! Changes of the membership, as a user asks a replica for them.
//!
//! Pure: a request to the leader, and its answer.

use std::time::Duration;

use bytes::Bytes;

use super::error::{ClientError, ReplicaError};
use crate::id::NodeId;
use crate::replica::Replica;
use crate::replica::ack::Applied;
use crate::replica::operation::{Operation, Verb};

impl Replica {
    /// Adds a node as a member. It has to run a [joining](super::ReplicaSettings::joining) replica and be
    /// linked to the leader. The new member receives all entries but does not vote until it is
    /// [promoted](Self::promote); [`Status::followers`](super::Status::followers) of the leader shows how far
    /// it is.
    ///
    /// This works on any replica of the cluster, as do the other changes of members: it forwards them to the
    /// leader. Each returns when the change has been applied there; only one change is made at a time. A
    /// change that is already in effect counts as done.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; its [effect](ClientError::effect) says whether it may have been done. The code is
    /// `MEMBER_UNKNOWN` if no linked node of this name waits to be added, `MEMBER_EXISTS` if a member of this
    /// name has another directory, which has to be removed first.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the change.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(replica: zmesh::replica::Replica) -> Result<(), Box<dyn std::error::Error>> {
    /// let (new, old) = ("n4".parse()?, "n1".parse()?);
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
        self.change_member(Verb::Add, node, timeout).await
    }

    /// Makes a learner a voter.
    ///
    /// # Errors
    ///
    /// [`ClientError`]: `MEMBER_LAGS` if it lacks more than
    /// [`Options::promote_lag_max`](super::Options::promote_lag_max) entries or does not answer, so that the
    /// quorum would have to wait for it.
    ///
    /// # Cancel safety
    ///
    /// As [`add_learner`](Self::add_learner).
    pub async fn promote(&self, node: &NodeId, timeout: Duration) -> Result<Applied, ClientError> {
        self.change_member(Verb::Promote, node, timeout).await
    }

    /// Removes a member for good; its directory can never come back. A leader hands over the leadership
    /// first.
    ///
    /// # Errors
    ///
    /// [`ClientError`]: `QUORUM_AT_RISK` if too few of the other voters answer.
    ///
    /// # Cancel safety
    ///
    /// As [`add_learner`](Self::add_learner).
    pub async fn remove(&self, node: &NodeId, timeout: Duration) -> Result<Applied, ClientError> {
        self.change_member(Verb::Remove, node, timeout).await
    }

    /// Hands the leadership to a voter. It gets all entries first; commands wait meanwhile.
    ///
    /// # Errors
    ///
    /// [`ClientError`]: `NOT_VOTER` for a learner; `MEMBER_LAGS` if the voter does not answer, lacks too many
    /// entries, or did not take over within an election timeout; `NO_QUORUM` if the transfer did not happen
    /// in time.
    ///
    /// # Cancel safety
    ///
    /// As [`add_learner`](Self::add_learner).
    pub async fn transfer(&self, node: &NodeId, timeout: Duration) -> Result<Applied, ClientError> {
        self.change_member(Verb::Transfer, node, timeout).await
    }

    async fn change_member(
        &self,
        verb: Verb,
        member: &NodeId,
        timeout: Duration,
    ) -> Result<Applied, ClientError> {
        let node = self.handle.node.upgrade();
        let node = node.ok_or(ReplicaError::Stopped)?;
        let name = Bytes::copy_from_slice(member.as_str().as_bytes());
        let operation = Operation::Member(verb);
        let answer = self.operate(&node, self.handle.name, operation, name, timeout).await;
        let bytes = answer.map_err(|error| ClientError::answered(error.code, error.message))?;
        super::operation::decode(bytes)
            .ok_or_else(|| ClientError::InvalidAnswer { node: node.id().clone() })
    }
}
