//! Shell: Lists and changes the members of a replicated service, from any node of the mesh.
//!
//! The node needs no local replica: it sends requests to the leader, or to another replica that
//! forwards them. Every change is idempotent, so it can be retried when a response is lost.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, Effect, NodeId, SmallSet, erased};
use zmesh_mesh::internals::*;
use zmesh_mesh::message::stalls::Kind;
use zmesh_mesh::{AsMesh, Mesh};
use zmesh_protocol::replica::ack::Applied;
use zmesh_protocol::replica::error::ReplicaError;
use zmesh_protocol::replica::submission::Submission;

use super::ack::AckLevel;
use super::client::{RetryState, TimeBudget};
use super::error::{ClientError, ClientErrorExt};
use super::labels;
use super::locator::Locators;
use super::operation::{self, MemberVerb, OperationKind};
use super::roster::{HashReport, Roster};

pub(crate) mod enroll;
use zmesh_base::internals;

/// Lists and changes the members of one service, without a local replica.
///
/// # Examples
///
/// ```no_run
/// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
/// use zmesh::replica::Admin;
/// let timeout = std::time::Duration::from_secs(10);
/// for service in Admin::services(&node) {
///     let admin = Admin::new(&node, &service);
///     admin.add_learner(&"n4".parse()?, timeout).await?;
///     println!("{:?}", admin.members(timeout).await?);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    node: Mesh,
    service: String,
    clock: Clock,
}

#[internals]
impl Admin {
    /// Manages the members of `service`, such as `kv`.
    pub fn new(node: &impl AsMesh, service: &str) -> Self {
        let node = node.as_mesh();
        Self { node: node.clone(), service: service.to_owned(), clock: node.clock() }
    }

    /// The replicated services that this node and its peers run, sorted by name. A node that has
    /// just started may not have discovered all of its peers.
    pub fn services(node: &impl AsMesh) -> Vec<String> {
        let mut services = SmallSet::new();
        node.as_mesh().for_each_node(|_, labels| {
            services.extend(labels.keys().filter_map(|label| {
                let service = label.strip_prefix('_')?.strip_suffix(".cluster")?;
                (!service.is_empty()).then(|| service.to_owned())
            }));
        });
        services.into_iter().collect()
    }

    /// The name of the service.
    pub fn service(&self) -> &str {
        &self.service
    }

    /// Whether `node`, which is this node or a peer, has a data directory for the service, either
    /// as a member or waiting to be added.
    pub fn runs(&self, node: &NodeId) -> bool {
        let label = labels::raft_id_label(&self.service);
        let mut runs = false;
        self.node.for_each_node(|id, labels| runs |= id == node && labels.contains_key(&label));
        runs
    }

    /// Lists the members. The leader responds if there is one, because only the leader tracks
    /// follower progress.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; the request has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn members(&self, timeout: Duration) -> Result<Roster, ClientError> {
        let subject = operation::list_subject(&self.service);
        let (node, bytes) =
            self.ask(&subject, &Bytes::new(), timeout, RetryState::of_members()).await?;
        let roster: Option<Roster> = serde_json::from_slice(&bytes).ok();
        roster.ok_or(ClientError::InvalidAnswer { node })
    }

    /// Like `Replica::add_learner`, but retries until the timeout.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; the call is safe to retry after any error.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn add_learner(
        &self,
        member: &NodeId,
        timeout: Duration,
    ) -> Result<Applied, ClientError> {
        self.change(MemberVerb::Add, member, timeout).await
    }

    /// Like `Replica::promote`, but retries until the timeout.
    ///
    /// # Errors
    ///
    /// Same as [`add_learner`](Self::add_learner).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn promote(
        &self,
        member: &NodeId,
        timeout: Duration,
    ) -> Result<Applied, ClientError> {
        self.change(MemberVerb::Promote, member, timeout).await
    }

    /// Like `Replica::remove`, but retries until the timeout.
    ///
    /// # Errors
    ///
    /// See [`add_learner`](Self::add_learner). The code is `MEMBER_UNKNOWN` if the node was not a
    /// member before the call.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    #[erased]
    pub async fn remove(&self, member: &NodeId, timeout: Duration) -> Result<Applied, ClientError> {
        let deadline = self.clock.now() + timeout;
        let roster = self.members(timeout).await?;
        if roster.member(member).is_none() {
            return Err(ReplicaError::MemberUnknown { node: member.clone() }.into());
        }
        let left = deadline.saturating_since(self.clock.now());
        match self.change(MemberVerb::Remove, member, left).await {
            // An earlier attempt removed the member, and its response was lost.
            Err(error) if error.code() == ErrorCode::MemberUnknown => {
                // The acknowledgement level was in the lost response, so report the lowest
                // possible.
                let level = AckLevel::QuorumUnsynced;
                let index = roster.commit;
                let term = roster.term;
                Ok(Applied { index, term, level, response: Bytes::new() })
            }
            other => other,
        }
    }

    /// Like `Replica::transfer`, but retries until the timeout.
    ///
    /// # Errors
    ///
    /// Same as [`add_learner`](Self::add_learner).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn transfer(
        &self,
        member: &NodeId,
        timeout: Duration,
    ) -> Result<Applied, ClientError> {
        self.change(MemberVerb::Transfer, member, timeout).await
    }

    /// Appends a mark, a log entry at which the replicas compare their state hashes. Returns its
    /// log index.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; a mark does not change the state.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn mark(&self, timeout: Duration) -> Result<u64, ClientError> {
        let subject = OperationKind::Command.subject(&self.service);
        let mark = Submission::Mark.encode();
        let (node, bytes) = self.ask(&subject, &mark, timeout, RetryState::of_members()).await?;
        let applied = operation::decode(bytes);
        applied.map(|applied| applied.index).ok_or(ClientError::InvalidAnswer { node })
    }

    /// Fetches the latest state hashes of one replica.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; the request has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    #[internal]
    pub(crate) async fn hashes(
        &self,
        node: &NodeId,
        timeout: Duration,
    ) -> Result<HashReport, ClientError> {
        let subject = operation::hash_subject(&self.service);
        let request = self.node.system_request(node, &subject, Bytes::new()).timeout(timeout);
        let bytes = request.await.map_err(|error| {
            if self.node.is_stopped() {
                ClientError::Stopped { effect: Effect::None }
            } else {
                ClientError::from(error).without_effect()
            }
        })?;
        let report: Option<HashReport> = serde_json::from_slice(&bytes).ok();
        report.ok_or_else(|| ClientError::InvalidAnswer { node: node.clone() })
    }

    async fn change(
        &self,
        verb: MemberVerb,
        member: &NodeId,
        timeout: Duration,
    ) -> Result<Applied, ClientError> {
        let name = Bytes::copy_from_slice(member.as_str().as_bytes());
        let subject = OperationKind::Member(verb).subject(&self.service);
        // A node being added may still be connecting, so `MEMBER_UNKNOWN` is retried. For a removal
        // it is final.
        let attempts = match verb {
            MemberVerb::Remove => RetryState::of_members().answered_by(ErrorCode::MemberUnknown),
            MemberVerb::Add | MemberVerb::Promote | MemberVerb::Replace | MemberVerb::Transfer => {
                RetryState::of_members()
            }
        };
        let (node, bytes) = self.ask(&subject, &name, timeout, attempts).await?;
        operation::decode(bytes).ok_or(ClientError::InvalidAnswer { node })
    }

    /// Asks the replica that the locator chooses, until one responds or the timeout expires. The
    /// request may be executed twice.
    #[erased]
    async fn ask(
        &self,
        subject: &str,
        payload: &Bytes,
        timeout: Duration,
        mut attempts: RetryState,
    ) -> Result<(NodeId, Bytes), ClientError> {
        let deadline = self.clock.now() + timeout;
        let until = TimeBudget { node: &self.node, clock: self.clock, deadline, timeout };
        let attempt = |limit| async move {
            let cluster = self.cluster().ok_or(ClientError::NoReplica)?;
            let locator = Locators::of(&self.node).get(&self.service, Some(cluster));
            let node = locator.choose(&self.node, None).ok_or(ClientError::NoReplica)?;
            let payload = payload.clone();
            let bytes = locator
                .request(&self.node, &node, subject, payload, Kind::Repeatable, limit)
                .await?;
            Ok((node, bytes))
        };
        until.repeat(&mut attempts, attempt).await
    }

    /// The cluster that the replicas announce. If they differ, one that has a leader.
    fn cluster(&self) -> Option<Uuid> {
        let role = labels::role_label(&self.service);
        let cluster = labels::cluster_label(&self.service);
        let mut announced = Vec::new();
        self.node.for_each_node(|_, labels| {
            let leads = labels.get(&role).is_some_and(|role| role == "leader");
            announced.extend(labels.get(&cluster).and_then(|id| Some((leads, id.parse().ok()?))));
        });
        announced.into_iter().min_by_key(|(leads, _)| !leads).map(|(_, cluster)| cluster)
    }
}
