//! Which cluster a client belongs to, and through which replicas it reaches it.
//!
//! Every cluster numbers its sessions, revisions and leases itself, so such a number must never be sent to
//! another cluster. A client starts with the cluster whose replicas are linked, and then:
//!
//! - It stays there as long as one of these replicas is linked, whatever other replicas announce.
//! - If another cluster announces that it replaced this one, the client follows at once.
//! - If only replicas of another cluster are linked, it moves there once that cluster runs on all nodes that
//!   had replicas of the old one, or none of those nodes has been linked for a moment.
//! - It never returns to a cluster that it has left.
//!
//! Pure: time enters as `now`, and the linked peers are passed in.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use uuid::Uuid;

use crate::id::NodeId;
use crate::member::LEVEL_MIN;
use crate::node::Announced;
use crate::protocol::system::Labels;
use crate::replica::error::ClientError;
use crate::replica::{labels, levels, successor};
use crate::time::Time;

/// How long links may be gone before their cluster counts as gone. After short interruptions they come back
/// sooner.
const PATIENCE: Duration = Duration::from_secs(1);

/// The labels by which replicas of one service are recognized.
#[derive(Debug)]
pub(super) struct LabelNames {
    service: String,
    raft_id: String,
    cluster: Arc<str>,
    former: String,
    role: String,
}

/// A linked replica with what it announces.
#[derive(Clone, Debug)]
pub(super) struct Sighting {
    node: NodeId,
    raft_id: u64,
    /// None as long as its cluster has not begun.
    cluster: Option<Uuid>,
    /// The clusters that its own has replaced.
    former: Vec<Uuid>,
    leads: bool,
    /// The feature level that its cluster has agreed on.
    level: u32,
    /// The newest feature level that its build understands.
    understood: u32,
    /// A log index that it has applied.
    applied: u64,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct Home {
    present: Option<Present>,
    left: Vec<Uuid>,
    /// When it was first and last found that the cluster cannot be decided.
    undecided: Option<(Time, Time)>,
    /// The replicas to ask, for a revision of the peer table.
    route: Option<(u64, Arc<Route>)>,
}

#[derive(Debug)]
struct Present {
    cluster: Uuid,
    /// All nodes that have had a replica of it.
    nodes: BTreeSet<NodeId>,
}

/// The replicas that may be asked.
#[derive(Debug)]
pub(super) struct Route {
    /// Their cluster; none if it has not begun, which their answers will say.
    pub(super) cluster: Option<Uuid>,
    /// The label that a replica must have to be sent anything.
    pub(super) announced: Option<Announced>,
    /// The highest feature level that one of them announces as agreed.
    pub(super) level: u32,
    /// The newest feature level that all of them understand. Others may still have to agree.
    pub(super) understood: u32,
    /// The highest log index that one of them announces as applied.
    pub(super) applied: u64,
    pub(super) replicas: Vec<NodeId>,
    leaders: Vec<NodeId>,
    /// The others, with their raft ids.
    followers: Vec<(NodeId, u64)>,
    turn: AtomicUsize,
}

/// It cannot be decided to which cluster operations should go.
#[derive(Debug)]
pub(super) struct Undecided {
    pub(super) error: ClientError,
    /// It is worth trying again until then.
    pub(super) until: Time,
}

impl LabelNames {
    pub(super) fn new(service: &str) -> Self {
        Self {
            service: service.to_owned(),
            raft_id: labels::raft_id_label(service),
            cluster: labels::cluster_label(service).into(),
            former: labels::former_label(service),
            role: labels::role_label(service),
        }
    }

    /// The label that a replica of a cluster has.
    pub(super) fn announced(&self, cluster: Uuid) -> Announced {
        Announced { label: Arc::clone(&self.cluster), value: cluster.to_string().into() }
    }

    /// The cluster that a replica announces.
    pub(super) fn cluster(&self, labels: &Labels) -> Option<Uuid> {
        labels.get(&*self.cluster)?.parse().ok()
    }

    /// What a peer announces about its replica, if it runs one.
    pub(super) fn read(&self, node: &NodeId, labels: &Labels) -> Option<Sighting> {
        Some(Sighting {
            raft_id: u64::from_str_radix(labels.get(&self.raft_id)?, 16).unwrap_or(0),
            node: node.clone(),
            cluster: self.cluster(labels),
            former: labels
                .get(&self.former)
                .map(|ids| successor::clusters(ids))
                .unwrap_or_default(),
            leads: labels.get(&self.role).is_some_and(|role| role == "leader"),
            level: levels::agreed(labels, &self.service),
            understood: levels::understood(labels),
            applied: levels::applied(labels, &self.service),
        })
    }
}

impl Home {
    /// For something that already belongs to a cluster.
    pub(super) fn in_cluster(cluster: Uuid) -> Self {
        let present = Present { cluster, nodes: BTreeSet::new() };
        Self { present: Some(present), ..Self::default() }
    }

    /// The cluster that it belongs to, once it does.
    pub(super) fn cluster(&self) -> Option<Uuid> {
        self.present.as_ref().map(|present| present.cluster)
    }

    /// The replicas to ask, if the peer table still has this revision.
    pub(super) fn route(&self, revision: u64) -> Option<Arc<Route>> {
        let (seen_at, route) = self.route.as_ref()?;
        (*seen_at == revision).then(|| Arc::clone(route))
    }

    /// Decides which replicas to ask, by those that are linked at a revision of the peer table.
    pub(super) fn decide(
        &mut self,
        now: Time,
        (revision, seen): (u64, &[Sighting]),
        names: &LabelNames,
    ) -> Result<Arc<Route>, Undecided> {
        let cluster = self.settle(now, seen)?;
        self.undecided = None;
        let is_of = |it: &&Sighting| it.cluster == cluster;
        let replicas: Vec<_> = seen.iter().filter(is_of).map(|it| it.node.clone()).collect();
        let level = seen.iter().filter(is_of).map(|it| it.level).max().unwrap_or(LEVEL_MIN);
        let understood = seen.iter().filter(is_of).map(|it| it.understood).min();
        let understood = understood.unwrap_or(LEVEL_MIN);
        let applied = seen.iter().filter(is_of).map(|it| it.applied).max().unwrap_or(0);
        let leaders = seen.iter().filter(is_of).filter(|it| it.leads);
        let leaders = leaders.map(|it| it.node.clone()).collect();
        let followers = seen.iter().filter(is_of).filter(|it| !it.leads);
        let followers = followers.map(|it| (it.node.clone(), it.raft_id)).collect();
        if let (Some(present), Some(_)) = (&mut self.present, cluster) {
            present.nodes.extend(replicas.iter().cloned());
        }
        if replicas.is_empty() {
            return Err(Undecided { error: ClientError::NoReplica, until: now });
        }
        let announced = cluster.map(|cluster| names.announced(cluster));
        let turn = AtomicUsize::default();
        let route = Route {
            cluster,
            announced,
            level,
            understood,
            applied,
            replicas,
            leaders,
            followers,
            turn,
        };
        let route = Arc::new(route);
        self.route = Some((revision, Arc::clone(&route)));
        Ok(route)
    }

    /// The cluster to which operations go; none if no linked replica has one.
    fn settle(&mut self, now: Time, seen: &[Sighting]) -> Result<Option<Uuid>, Undecided> {
        let successor =
            |of| seen.iter().find(|it| it.former.contains(&of)).and_then(|it| it.cluster);
        while let Some(next) = self.cluster().and_then(successor) {
            if self.left.contains(&next) {
                break;
            }
            self.move_to(next);
        }
        let clusters: BTreeSet<Uuid> = seen.iter().filter_map(|it| it.cluster).collect();
        if let Some(present) = self.cluster().filter(|present| clusters.contains(present)) {
            return Ok(Some(present));
        }
        let mut current = clusters.into_iter().filter(|cluster| successor(*cluster).is_none());
        let Some(found) = current.next() else { return Ok(None) };
        // If the last look was long ago, nobody knows what happened in between.
        let since = self.undecided.filter(|(_, last)| now - *last < PATIENCE);
        let since = since.map_or(now, |(first, _)| first);
        self.undecided = Some((since, now));
        let until = since + PATIENCE;
        if let Some(other) = current.next() {
            return Err(Undecided { error: ClientError::TwoClusters { one: found, other }, until });
        }
        if let Some(present) = &self.present {
            let error = ClientError::OtherCluster { was: present.cluster, is: found };
            if self.left.contains(&found) {
                return Err(Undecided { error, until: now });
            }
            let has_come =
                |node: &NodeId| seen.iter().any(|it| it.node == *node && it.cluster == Some(found));
            let all_have = !present.nodes.is_empty() && present.nodes.iter().all(has_come);
            if !all_have && now < until {
                return Err(Undecided { error, until });
            }
        }
        self.move_to(found);
        Ok(Some(found))
    }

    fn move_to(&mut self, cluster: Uuid) {
        let present = Present { cluster, nodes: BTreeSet::new() };
        if let Some(former) = self.present.replace(present) {
            tracing::info!(was = %former.cluster, is = %cluster, "the cluster is another one");
            self.left.push(former.cluster);
        }
    }
}

impl Route {
    /// The one replica that announces that it leads, and the others with their raft ids, if there are any.
    pub(super) fn leader_and_followers(&self) -> Option<(&NodeId, &[(NodeId, u64)])> {
        let [leader] = &self.leaders[..] else { return None };
        (!self.followers.is_empty()).then_some((leader, &self.followers))
    }

    /// The next replica to ask: one that announces that it leads, else each in turn.
    pub(super) fn choose(&self) -> Option<&NodeId> {
        let nodes = if self.leaders.is_empty() { &self.replicas } else { &self.leaders };
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        nodes.get(turn.checked_rem(nodes.len())?)
    }
}

#[cfg(test)]
mod tests;
