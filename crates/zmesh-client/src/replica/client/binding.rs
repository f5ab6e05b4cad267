//! Cluster binding: which cluster a client is bound to, and through which replicas it reaches it.
//!
//! Each cluster numbers its sessions, revisions and leases independently, so such a number must
//! never be sent to another cluster. A client binds to the cluster whose replicas are connected,
//! and then:
//!
//! - It stays bound as long as one of these replicas is connected, regardless of what other
//!   replicas announce.
//! - If another cluster announces that it superseded the bound cluster, the client switches
//!   immediately.
//! - If only replicas of another cluster are connected, the client switches once that cluster runs
//!   on every node that hosted the old cluster, or else after a grace period.
//! - It never returns to a cluster that it has left.
//!
//! Pure: time enters as `now`, and the labels of the node and its peers are passed in.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;
use zmesh_base::error::ErrorCode;
use zmesh_base::feature::{LEVEL_FLOOR, LEVEL_MIN};
use zmesh_base::{NodeId, SmallSet, Time};
use zmesh_protocol::labels::Labels;
use zmesh_protocol::replica::labels;

use crate::replica::error::ClientError;
use crate::replica::locator::{Locator, Locators};

/// How long a cluster's replicas may be disconnected before the cluster is considered gone. Links
/// recover sooner from brief interruptions.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The labels by which replicas of one service are recognized.
#[derive(Debug)]
pub(super) struct LabelNames {
    service: &'static str,
    raft_id: String,
    cluster: String,
    former: String,
    role: String,
}

/// A connected replica and the values it announces.
#[derive(Clone, Debug)]
pub(super) struct ReplicaInfo {
    node: NodeId,
    raft_id: u64,
    /// The replica's cluster; `None` until it has formed.
    cluster: Option<Uuid>,
    /// The clusters that `cluster` superseded.
    former: Vec<Uuid>,
    leads: bool,
    /// The feature level that the cluster has agreed on.
    level: u32,
    /// The newest feature level that the replica's build supports.
    supported: u32,
    /// A lower bound on the replica's applied index.
    applied: u64,
}

/// The cluster that a client is bound to, and the cached route to its replicas.
#[derive(Debug, Default)]
pub(super) struct ClusterBinding {
    current: Option<BoundCluster>,
    left: Vec<Uuid>,
    /// The first and latest times at which cluster selection was inconclusive, for the grace
    /// period.
    undecided: Option<(Time, Time)>,
    /// The cached route, with the peer table revision it is valid for.
    route: Option<(u64, Arc<ClusterRoute>)>,
}

#[derive(Debug)]
struct BoundCluster {
    cluster: Uuid,
    /// All nodes that have hosted a replica of the cluster.
    nodes: BTreeSet<NodeId>,
    /// The highest agreed feature level that a replica has announced. One that has just restarted
    /// announces less.
    level: u32,
}

impl BoundCluster {
    fn new(cluster: Uuid) -> Self {
        Self { cluster, nodes: BTreeSet::new(), level: LEVEL_MIN }
    }
}

/// The replicas that requests may be sent to.
#[derive(Debug)]
pub(super) struct ClusterRoute {
    /// The replicas' cluster. `None` if it has not formed, in which case they respond with an
    /// error.
    pub(super) cluster: Option<Uuid>,
    pub(super) locator: Arc<Locator>,
    /// The highest agreed feature level that any of the replicas has announced.
    pub(super) level: u32,
    /// The highest applied index that any of the replicas announces.
    pub(super) applied: u64,
    pub(super) replicas: Vec<NodeId>,
    pub(super) leaders: Vec<NodeId>,
    /// The replicas that do not claim leadership, with their Raft ids.
    followers: Vec<(NodeId, u64)>,
}

/// The target cluster cannot be determined, or is below the lowest feature level that clients use.
#[derive(Debug)]
pub(super) struct Undecided {
    pub(super) error: ClientError,
    /// Retrying may succeed until this time.
    pub(super) until: Time,
}

impl LabelNames {
    pub(super) fn new(service: &'static str) -> Self {
        Self {
            service,
            raft_id: labels::raft_id_label(service),
            cluster: labels::cluster_label(service),
            former: labels::former_label(service),
            role: labels::role_label(service),
        }
    }

    /// The cluster that a replica announces.
    pub(super) fn cluster(&self, labels: &Labels) -> Option<Uuid> {
        labels.get(&self.cluster)?.parse().ok()
    }

    /// What a peer announces about its replica, if it runs one.
    pub(super) fn read(&self, node: &NodeId, labels: &Labels) -> Option<ReplicaInfo> {
        Some(ReplicaInfo {
            raft_id: u64::from_str_radix(labels.get(&self.raft_id)?, 16).unwrap_or(0),
            node: node.clone(),
            cluster: self.cluster(labels),
            former: labels.get(&self.former).map(|ids| labels::clusters(ids)).unwrap_or_default(),
            leads: labels.get(&self.role).is_some_and(|role| role == "leader"),
            level: labels::agreed(labels, self.service),
            supported: labels::understood(labels),
            applied: labels::applied(labels, self.service),
        })
    }
}

impl ReplicaInfo {
    /// Why the replica must not be asked while its cluster is below the floor. It would treat an
    /// operation by the rules of that level, and give a wrong result.
    fn refusal_below_floor(&self) -> Option<ClientError> {
        let node = &self.node;
        if self.supported < LEVEL_FLOOR {
            let message = format!(
                "member {node} runs a release before 0.4.0, so nothing was done: upgrade the members"
            );
            return Some(ClientError::Refused { code: ErrorCode::Outdated, message });
        }
        // Later releases hold operations back by themselves, as does a replica without a cluster.
        if self.supported > LEVEL_FLOOR || self.cluster.is_none() {
            return None;
        }
        let message = format!(
            "member {node} has not reached feature level {LEVEL_FLOOR}, so nothing was done: start \
             or upgrade the other members"
        );
        Some(ClientError::Refused { code: ErrorCode::NotFormed, message })
    }
}

impl ClusterBinding {
    /// Creates a binding to a known cluster.
    pub(super) fn in_cluster(cluster: Uuid) -> Self {
        Self { current: Some(BoundCluster::new(cluster)), ..Self::default() }
    }

    /// The bound cluster, if any.
    pub(super) fn cluster(&self) -> Option<Uuid> {
        self.current.as_ref().map(|current| current.cluster)
    }

    /// The agreed feature level of the bound cluster, also while no replica is connected.
    pub(super) fn level(&self) -> u32 {
        self.current.as_ref().map_or(LEVEL_MIN, |current| current.level)
    }

    /// The cached route, if the peer table still has this revision.
    pub(super) fn route(&self, revision: u64) -> Option<Arc<ClusterRoute>> {
        let (seen_at, route) = self.route.as_ref()?;
        (*seen_at == revision).then(|| Arc::clone(route))
    }

    /// Computes the route from the replicas connected at a given peer table revision.
    pub(super) fn decide(
        &mut self,
        now: Time,
        revision: u64,
        seen: &[ReplicaInfo],
        names: &LabelNames,
        locators: &Locators,
    ) -> Result<Arc<ClusterRoute>, Undecided> {
        let cluster = self.select_cluster(now, seen)?;
        self.undecided = None;
        let is_of = |it: &&ReplicaInfo| it.cluster == cluster;
        let replicas: Vec<_> = seen.iter().filter(is_of).map(|it| it.node.clone()).collect();
        let mut level = seen.iter().filter(is_of).map(|it| it.level).max().unwrap_or(LEVEL_MIN);
        let applied = seen.iter().filter(is_of).map(|it| it.applied).max().unwrap_or(0);
        let leaders = seen.iter().filter(is_of).filter(|it| it.leads);
        let leaders = leaders.map(|it| it.node.clone()).collect();
        let followers = seen.iter().filter(is_of).filter(|it| !it.leads);
        let followers = followers.map(|it| (it.node.clone(), it.raft_id)).collect();
        if let (Some(current), Some(_)) = (&mut self.current, cluster) {
            current.nodes.extend(replicas.iter().cloned());
            current.level = current.level.max(level);
            level = current.level;
        }
        if replicas.is_empty() {
            return Err(Undecided { error: ClientError::NoReplica, until: now });
        }
        if level < LEVEL_FLOOR
            && let Some(oldest) = seen.iter().filter(is_of).min_by_key(|replica| replica.supported)
            && let Some(error) = oldest.refusal_below_floor()
        {
            return Err(Undecided { error, until: now });
        }
        let locator = locators.get(names.service, cluster);
        let route = ClusterRoute { cluster, locator, level, applied, replicas, leaders, followers };
        let route = Arc::new(route);
        self.route = Some((revision, Arc::clone(&route)));
        Ok(route)
    }

    /// Selects the target cluster. Returns `None` if no connected replica has one.
    fn select_cluster(
        &mut self,
        now: Time,
        seen: &[ReplicaInfo],
    ) -> Result<Option<Uuid>, Undecided> {
        let successor =
            |of| seen.iter().find(|it| it.former.contains(&of)).and_then(|it| it.cluster);
        while let Some(next) = self.cluster().and_then(successor) {
            if self.left.contains(&next) {
                break;
            }
            self.move_to(next);
        }
        let clusters: SmallSet<Uuid> = seen.iter().filter_map(|it| it.cluster).collect();
        if let Some(current) = self.cluster().filter(|current| clusters.contains(current)) {
            return Ok(Some(current));
        }
        let mut candidates = clusters.into_iter().filter(|cluster| successor(*cluster).is_none());
        let Some(found) = candidates.next() else { return Ok(None) };
        // After a long gap between checks, restart the grace period: the replicas may have been
        // connected meanwhile.
        let since = self.undecided.filter(|(_, last)| now - *last < GRACE_PERIOD);
        let since = since.map_or(now, |(first, _)| first);
        self.undecided = Some((since, now));
        let until = since + GRACE_PERIOD;
        if let Some(other) = candidates.next() {
            return Err(Undecided { error: ClientError::TwoClusters { one: found, other }, until });
        }
        if let Some(current) = &self.current {
            let error = ClientError::OtherCluster { was: current.cluster, is: found };
            if self.left.contains(&found) {
                return Err(Undecided { error, until: now });
            }
            let has_switched =
                |node: &NodeId| seen.iter().any(|it| it.node == *node && it.cluster == Some(found));
            let all_have = !current.nodes.is_empty() && current.nodes.iter().all(has_switched);
            if !all_have && now < until {
                return Err(Undecided { error, until });
            }
        }
        self.move_to(found);
        Ok(Some(found))
    }

    fn move_to(&mut self, cluster: Uuid) {
        if let Some(former) = self.current.replace(BoundCluster::new(cluster)) {
            tracing::info!(was = %former.cluster, is = %cluster, "switched to a different cluster");
            self.left.push(former.cluster);
        }
    }
}

impl ClusterRoute {
    /// The leader, if the labels can be trusted: exactly one replica claims leadership, and none is
    /// a suspect.
    pub(super) fn leader(&self) -> Option<&NodeId> {
        let [leader] = &self.leaders[..] else { return None };
        (!self.locator.has_suspects()).then_some(leader)
    }

    /// The [leader](Self::leader) and the followers with their Raft ids, if there are followers.
    pub(super) fn leader_and_followers(&self) -> Option<(&NodeId, &[(NodeId, u64)])> {
        (!self.followers.is_empty()).then_some((self.leader()?, &self.followers))
    }
}

#[cfg(test)]
mod tests;
