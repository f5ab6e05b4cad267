//! Shell: Sends a request to one replica after another, within the cluster the request is bound to.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, Effect, NodeId, Time, erased};
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::stalls::Kind;
use zmesh_protocol::replica::ack::Applied;
use zmesh_protocol::replica::operation::OperationKind;

use super::binding::{ClusterRoute, Undecided};
use super::local::LocalReplica;
use super::retry::{BACKOFF, RetryState};
use super::{Client, answered};
use crate::replica::caller::caller_presence;
use crate::replica::error::{ClientError, ClientErrorExt};
use crate::replica::locator::{Locators, kind_of};

/// Another attempt requires one fifth of the timeout to remain, but never more than 200 ms. That is
/// twice what a replica reserves for delivering the response.
const ATTEMPT_SHARE: u32 = 5;
const ATTEMPT_MIN_MAX: Duration = Duration::from_millis(200);

/// The answer of a replica.
#[derive(Clone, Debug)]
pub(super) struct ReplicaAnswer {
    pub(super) node: NodeId,
    /// The replica's cluster, if it was known when the request was sent.
    pub(super) cluster: Option<Uuid>,
    pub(super) applied: Applied,
}

impl Client {
    /// Tries one replica after another until one responds, a failure is permanent, or the deadline
    /// passes.
    pub(super) async fn repeat(
        &self,
        operation: OperationKind,
        bytes: Bytes,
        deadline: Time,
        attempts: &mut RetryState,
    ) -> Result<ReplicaAnswer, ClientError> {
        let cluster = attempts.cluster;
        let until = self.budget(deadline);
        let send = |limit| self.attempt(operation, bytes.clone(), limit, cluster);
        let mut mergeable = self.mergeable(operation, &bytes);
        let bytes = &bytes;
        let attempt = |mut limit| {
            let mergeable = mergeable.take();
            async move {
                let mut result = None;
                if let Some(joined) =
                    mergeable.as_ref().and_then(|it| it.join(bytes, cluster, limit))
                {
                    result = joined.await;
                    if result.is_none() {
                        limit = limit.min(deadline.saturating_since(self.clock.now()));
                    }
                }
                let result = match result {
                    Some(result) => result,
                    None => self.combining(operation, bytes, cluster, limit, send).await,
                };
                mergeable.into_iter().for_each(|it| it.end(&result));
                result
            }
        };
        until.repeat(attempts, attempt).await
    }

    fn budget(&self, deadline: Time) -> TimeBudget<'_> {
        TimeBudget { node: &self.node, clock: self.clock, deadline, timeout: self.timeout }
    }

    /// Makes one attempt through the local replica, the leader or any replica.
    pub(super) async fn attempt(
        &self,
        operation: OperationKind,
        bytes: Bytes,
        limit: Duration,
        belongs_to: Option<Uuid>,
    ) -> Result<ReplicaAnswer, ClientError> {
        if let Some(replica) = &self.local {
            let cluster = replica.cluster();
            ClientError::check(belongs_to, cluster)?;
            if operation == OperationKind::Wait {
                let (node, applied) = self.wait_locally(&**replica, bytes, limit).await?;
                return Ok(ReplicaAnswer { node, cluster, applied });
            }
            let done = replica.operate(&self.node, operation, bytes, limit).await;
            let answer = done.map_err(|error| ClientError::answered(error.code, error.message))?;
            let node = self.node.id().clone();
            let Some(applied) = answer.decode() else {
                return Err(ClientError::InvalidAnswer { node });
            };
            return Ok(ReplicaAnswer { node, cluster, applied });
        }
        let deadline = self.clock.now() + limit;
        let route = self.route(deadline).await?;
        ClientError::check(belongs_to, route.cluster)?;
        let (node, applied) = if operation == OperationKind::Query {
            self.read(&route, bytes, deadline).await?
        } else {
            self.request_leader(&route, operation, bytes, deadline).await?
        };
        route.locator.hear_of(applied.term);
        Ok(ReplicaAnswer { node, cluster: route.cluster, applied })
    }

    /// Runs a blocking query on the local replica, and on another if the local one refuses.
    #[erased]
    async fn wait_locally(
        &self,
        replica: &dyn LocalReplica,
        query: Bytes,
        limit: Duration,
    ) -> Result<(NodeId, Applied), ClientError> {
        let deadline = self.clock.now() + limit;
        let own = self.node.id();
        let error = match replica.wait(&self.node, query.clone(), limit).await {
            Ok(applied) => return Ok((own.clone(), applied)),
            Err(error) => ClientError::answered(error.code, error.message),
        };
        if matches!(error.code(), ErrorCode::OtherCluster | ErrorCode::Refused)
            || !self.has_time(deadline)
        {
            return Err(error);
        }
        let locator = Locators::of(&self.node).get(self.name, replica.cluster());
        let Some(other) = locator.choose(&self.node, Some(own)) else { return Err(error) };
        let subject = OperationKind::Wait.subject(self.name);
        let left = deadline - self.clock.now();
        let answer = locator.request(&self.node, &other, &subject, query, Kind::LongPoll, left);
        answered(other, answer.await?)
    }

    /// Sends a request to the [chosen](Self::choose) replica.
    pub(super) async fn request_leader(
        &self,
        route: &ClusterRoute,
        operation: OperationKind,
        bytes: Bytes,
        deadline: Time,
    ) -> Result<(NodeId, Applied), ClientError> {
        let replica = self.choose(route)?;
        let kind = kind_of(operation, &bytes);
        let left = deadline.saturating_since(self.clock.now());
        let answer = {
            let subject = operation.subject(self.name);
            route.locator.request(&self.node, &replica, &subject, bytes, kind, left)
        };
        answered(replica, answer.await?)
    }

    /// The leader or, if it is unknown or a suspect, another replica, which forwards to the leader.
    pub(super) fn choose(&self, route: &ClusterRoute) -> Result<NodeId, ClientError> {
        let chosen = route.leader().cloned().or_else(|| route.locator.choose(&self.node, None));
        chosen.ok_or_else(|| ClientError::NoReplica.or_shut_out(&self.node))
    }

    /// Replaces an error with [`ClientError::Stopped`] if the node has stopped.
    pub(super) fn or_stopped(&self, error: ClientError) -> ClientError {
        if self.node.is_stopped() { ClientError::Stopped { effect: Effect::None } } else { error }
    }

    /// Returns the route to the replicas, waiting briefly while their cluster is undecided.
    pub(super) async fn route(&self, deadline: Time) -> Result<Arc<ClusterRoute>, ClientError> {
        loop {
            let Undecided { error, until } = match self.current_route() {
                Ok(route) => return Ok(route),
                Err(undecided) => undecided,
            };
            let now = self.clock.now();
            let until = until.min(deadline);
            if now >= until {
                return Err(error.or_shut_out(&self.node));
            }
            tokio::time::sleep_until(self.clock.instant(until.min(now + BACKOFF.first))).await;
        }
    }

    /// Returns the route given the replicas of this node and its peers. It is cached until the peer
    /// table changes.
    pub(super) fn current_route(&self) -> Result<Arc<ClusterRoute>, Undecided> {
        let mut binding = self.shared.binding.lock();
        if let Some(route) = binding.route(self.node.peers_revision()) {
            return Ok(route);
        }
        let mut seen = Vec::new();
        let revision =
            self.node.for_each_node(|node, labels| seen.extend(self.labels.read(node, labels)));
        binding.decide(self.clock.now(), revision, &seen, &self.labels, &Locators::of(&self.node))
    }

    /// Sends a request to the given replica, which must belong to this client's cluster. If the
    /// client's cluster is undecided, for example because two clusters are connected, any replica
    /// is accepted.
    #[erased]
    pub(super) async fn request_replica(
        &self,
        replica: &NodeId,
        subject: &str,
        query: Bytes,
        kind: Kind,
    ) -> Result<(NodeId, Applied), ClientError> {
        let deadline = self.clock.now() + self.timeout;
        let cluster = match &self.local {
            Some(local) => local.cluster(),
            None => match self.route(deadline).await {
                Ok(route) => route.cluster,
                Err(error) if self.cluster.is_some() || error.code() == ErrorCode::Outdated => {
                    return Err(self.or_stopped(error));
                }
                Err(_) => None,
            },
        };
        ClientError::check(self.cluster, cluster)?;
        let left = deadline.saturating_since(self.clock.now());
        let locator = Locators::of(&self.node).get(self.name, cluster);
        let answer = locator.request(&self.node, replica, subject, query, kind, left).await;
        match answer.map_err(|error| self.or_stopped(error.into())) {
            Ok(answer) => {
                let (node, applied) = answered(replica.clone(), answer)?;
                Ok((node, self.share(applied)?))
            }
            Err(error) if error.code() == ErrorCode::NoNodesMatchFilter => {
                ClientError::check(cluster, self.cluster_of(replica))?;
                Err(error)
            }
            Err(error) => Err(error.without_effect()),
        }
    }

    /// The cluster that a replica announces.
    fn cluster_of(&self, replica: &NodeId) -> Option<Uuid> {
        let mut cluster = None;
        self.node.for_each_peer(|node, labels| {
            if node == replica {
                cluster = self.labels.cluster(labels);
            }
        });
        cluster
    }

    pub(super) fn has_time(&self, deadline: Time) -> bool {
        self.budget(deadline).has_time()
    }

    pub(super) async fn pause(&self, attempts: &mut RetryState, deadline: Time) {
        self.budget(deadline).pause(attempts, None).await;
    }
}

/// The time budget of an operation.
#[derive(Clone, Copy)]
pub(in crate::replica) struct TimeBudget<'a> {
    /// The node, whose stop ends the operation.
    pub(in crate::replica) node: &'a Mesh,
    pub(in crate::replica) clock: Clock,
    pub(in crate::replica) deadline: Time,
    /// The initial length of the budget.
    pub(in crate::replica) timeout: Duration,
}

impl TimeBudget<'_> {
    /// Retries until there is a response, a failure is permanent, the deadline passes, the node
    /// stops or the caller leaves. `ask` receives the timeout of its attempt.
    pub(in crate::replica) async fn repeat<T, F>(
        self,
        attempts: &mut RetryState,
        mut ask: impl FnMut(Duration) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        loop {
            let peers = self.node.peers_revision();
            let error = match ask(attempts.limit(self.left())).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let repeats = attempts.may_repeat(&error) && self.has_time();
            if repeats {
                let lacks_replica = matches!(error, ClientError::NoReplica);
                Box::pin(self.pause(attempts, lacks_replica.then_some(peers))).await;
            }
            if self.node.is_stopped() {
                let effect = if attempts.is_uncertain() { Effect::Unknown } else { Effect::None };
                return Err(ClientError::Stopped { effect });
            }
            // A late attempt would only replace the cause of the failure with a timeout.
            let is_late = self.left() < self.attempt_min() / 2;
            if !repeats || is_late || !attempts.is_awaited(caller_presence()) {
                return Err(attempts.conclude(error));
            }
        }
    }

    fn left(self) -> Duration {
        self.deadline.saturating_since(self.clock.now())
    }

    /// The time that another attempt needs. With less, the response might arrive too late and turn a
    /// definite failure into an unknown outcome.
    fn attempt_min(self) -> Duration {
        (self.timeout / ATTEMPT_SHARE).min(ATTEMPT_MIN_MAX).max(BACKOFF.first)
    }

    fn has_time(self) -> bool {
        self.left() > self.attempt_min()
    }

    /// Sleeps with jitter, so that clients that failed together do not retry together. If the
    /// `peers` of a revision had no replica, the pause ends when they change.
    async fn pause(self, attempts: &mut RetryState, peers: Option<u64>) {
        let spare = self.left().saturating_sub(self.attempt_min()).max(self.attempt_min() / 4);
        let pause = attempts.pause(fastrand::f64(), spare);
        tokio::select! {
            biased;
            () = self.node.stopped() => {}
            () = self.node.peers_changed(peers.unwrap_or(0)), if peers.is_some() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn last_attempt_has_time_for_a_response() {
        let node = zmesh::Node::builder("client").start().unwrap();
        let clock = Clock::start();
        for timeout in (1_000..1_200).map(Duration::from_millis) {
            let budget =
                TimeBudget { node: &node, clock, deadline: clock.now() + timeout, timeout };
            let mut least = timeout;
            let refuse = |limit| {
                least = least.min(limit);
                std::future::ready(Err::<(), _>(ClientError::NoReplica))
            };
            budget.repeat(&mut RetryState::read_only(), refuse).await.unwrap_err();
            assert!(least >= ATTEMPT_MIN_MAX / 2, "{least:?} of {timeout:?}");
        }
    }
}
