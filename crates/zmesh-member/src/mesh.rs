//! Shell: A replica's place in the mesh: the labels through which it announces its state, and what
//! its driver learns from those of the peers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::NodeId;
use zmesh_base::account::StatePlan;
use zmesh_base::feature::LEVEL_MIN;
use zmesh_base::member::Role;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::peer_choice::{LEADER_ZONE_LABEL, ZONE_LABEL};
use zmesh_protocol::labels::LABELS_MAX;
use zmesh_protocol::replica::labels::{
    AGREED_LABEL, APPLIED_LABEL, LEVEL_LABEL, MEMBERS_LABEL, cluster_label, former_label,
    raft_id_label, raft_id_of, role_label, understood, with_name, with_number,
};
use zmesh_protocol::replica::operation::frames_subject;
use zmesh_replica::__private::{
    AnnouncedReplica, LeaderCandidates, NodeAccess, Resources, own_level,
};
use zmesh_replica::Leadership;
use zmesh_storage::consensus::membership::Bootstrap;

use super::state::ReplicaState;

/// The name of the store, and the start of the name of each Raft group of the log.
const STORE: &str = "kv";
const LOG_PREFIX: &str = "log";

/// A node, as the driver of one of its replicas uses it.
pub(crate) struct NodeMesh<'a> {
    node: &'a Mesh,
    shared: &'a ReplicaState,
    /// The subject of the frames.
    subject: String,
    /// The number of the Raft group, if it is one of the log.
    log_group: Option<usize>,
}

impl<'a> NodeMesh<'a> {
    pub(crate) fn new(node: &'a Mesh, shared: &'a ReplicaState) -> Self {
        let log_group = shared.name.strip_prefix(LOG_PREFIX).and_then(|it| it.parse().ok());
        Self { node, shared, subject: frames_subject(shared.name), log_group }
    }
}

impl NodeAccess for NodeMesh<'_> {
    fn resources(&self) -> Resources {
        Resources {
            incarnation: self.node.incarnation(),
            frame_bytes_max: self.node.system_bytes_max(),
            replication_bytes_max: self.node.memory().replication_bytes_max(),
            responses: self.node.memory().responses().clone(),
            account: self.node.memory().state.clone(),
        }
    }

    fn wall_ms(&self) -> u64 {
        self.node.wall().unix_ms()
    }

    fn is_stopped(&self) -> bool {
        self.node.is_stopped()
    }

    fn send(&self, to: &NodeId, frame: Bytes) -> bool {
        self.node.system_tick(to, &self.subject, frame).is_ok()
    }

    fn expect_pause(&self, at_most: Duration) {
        self.node.expect_pause(at_most);
    }

    fn announced_by(&self, node: &NodeId, cluster: &str) -> Option<AnnouncedReplica> {
        let labels = self.node.peer(node.as_str())?.labels;
        let raft_id = raft_id_of(&labels, self.shared.name, cluster)?;
        Some(AnnouncedReplica { raft_id, level: understood(&labels) })
    }

    /// A Raft id is never reused, so it identifies a member even before that announces its cluster.
    fn announced_levels(&self) -> BTreeMap<u64, u32> {
        let label = raft_id_label(self.shared.name);
        let mut levels = BTreeMap::new();
        self.node.for_each_peer(|_, labels| {
            if let Some(text) = labels.get(&label)
                && let Ok(raft_id) = u64::from_str_radix(text, 16)
            {
                levels.insert(raft_id, understood(labels));
            }
        });
        levels
    }

    fn was_member(&self, node: &NodeId) -> bool {
        let peer = self.node.peer(node.as_str());
        let names = peer.and_then(|peer| peer.labels.get(MEMBERS_LABEL).cloned());
        names.is_some_and(|names| names.split(' ').any(|one| one == self.shared.name))
    }

    fn plan_of(&self, node: &NodeId) -> Option<StatePlan> {
        StatePlan::parse(self.node.peer(node.as_str())?.labels.get(StatePlan::LABEL)?)
    }

    /// Those in the preferred leader zone, if this node is outside it. Nodes that prefer a
    /// different zone are excluded, because they would transfer leadership back.
    fn preferred_leaders(&self) -> Vec<NodeId> {
        let own = self.node.labels();
        let mut preferred = Vec::new();
        let wanted = own.get(LEADER_ZONE_LABEL);
        if wanted.is_some() && wanted != own.get(ZONE_LABEL) {
            self.node.for_each_peer(|peer, labels| {
                let agrees = labels.get(LEADER_ZONE_LABEL).or(wanted) == wanted;
                if agrees && labels.get(ZONE_LABEL) == wanted {
                    preferred.push(peer.clone());
                }
            });
        }
        preferred
    }

    /// Redis clients and most others follow the store, so its leader stays. The log's Raft groups take
    /// turns among the members, starting with the one after it.
    fn leader_candidates(&self, voters: &[NodeId]) -> Option<LeaderCandidates> {
        let group = self.log_group?;
        let own = self.node.labels();
        let zone = own.get(LEADER_ZONE_LABEL);
        let store_role = role_label(STORE);
        let candidate = |id: &NodeId| {
            let (incarnation, labels) = if id == self.node.id() {
                (self.node.incarnation(), own.clone())
            } else {
                self.node.peer(id.as_str()).map(|peer| (peer.incarnation, peer.labels))?
            };
            let is_near = zone.is_none() || zone == labels.get(ZONE_LABEL);
            is_near.then(|| ((id.clone(), incarnation), labels.contains_key(&store_role)))
        };
        let mut nodes: Vec<_> = voters.iter().filter_map(candidate).collect();
        nodes.sort_by(|((one, _), _), ((other, _), _)| one.cmp(other));
        let first = nodes.iter().position(|(_, leads_store)| *leads_store).map_or(0, |at| at + 1);
        let nodes: Vec<_> = nodes.into_iter().map(|(node, _)| node).collect();
        let (home, _) = nodes.iter().cycle().nth(first + group)?.clone();
        Some(LeaderCandidates { nodes, home })
    }

    fn announce_member(&self) {
        announce_member(self.node, self.shared.name);
    }

    fn announce_agreed(&self, level: u32) {
        announce_agreed(self.node, self.shared.name, level);
    }

    fn announce_applied(&self, index: u64) {
        announce_applied(self.node, self.shared.name, Some(index));
    }

    fn announce_leadership(&self, leadership: Leadership) {
        let Self { node, shared, .. } = self;
        let role = (leadership.role == Some(Role::Leader)).then(|| "leader".to_owned());
        node.set_system_label(&role_label(shared.name), role);
        let former = shared.driver.leadership().leader;
        let former = former.filter(|it| it != node.id() && leadership.leader.as_ref() != Some(it));
        shared.driver.set_leadership(leadership);
        if let (Some(former), Some(locator)) = (former, shared.locator.get()) {
            locator.leave(node, &former);
        }
    }
}

/// Announces the Raft id of a data directory and the cluster it belongs to.
pub(crate) fn announce(node: &Mesh, name: &str, raft_id: u64, cluster: Option<String>) {
    // Set before the Raft id, so that a node that sees the Raft id also sees the level.
    node.set_system_label(LEVEL_LABEL, Some(own_level().to_string()));
    node.set_system_label(&raft_id_label(name), Some(format!("{raft_id:016x}")));
    node.set_system_label(&cluster_label(name), cluster);
}

/// Announces the clusters that this replica's cluster superseded, so that a node connected to both
/// old and new replicas can identify the current cluster. Skipped if the node already uses half of
/// its label limit, because the leader labels take priority.
pub(crate) fn announce_former(node: &Mesh, name: &str, bootstrap: &Bootstrap) {
    let former: Vec<String> = bootstrap.former().iter().map(ToString::to_string).collect();
    if !former.is_empty() && node.labels().len() < LABELS_MAX / 2 {
        node.set_system_label(&former_label(name), Some(former.join(" ")));
    }
}

/// Removes all labels that a replica has announced.
pub(crate) fn withdraw(node: &Mesh, name: &str) {
    for label in [role_label, raft_id_label, cluster_label, former_label] {
        node.set_system_label(&label(name), None);
    }
    node.change_system_label(MEMBERS_LABEL, |all| with_name(all, name, false));
    announce_agreed(node, name, LEVEL_MIN);
    announce_applied(node, name, None);
}

/// Announces that this node's data directory belongs, or once belonged, to a member. If the leader
/// does not list such a directory as a member, the member was removed and the directory cannot be
/// added again.
pub(crate) fn announce_member(node: &Mesh, name: &str) {
    node.change_system_label(MEMBERS_LABEL, |all| with_name(all, name, true));
}

/// Announces the feature level that the members of a service have agreed on.
fn announce_agreed(node: &Mesh, name: &str, level: u32) {
    let level = (level > LEVEL_MIN).then_some(level.into());
    node.change_system_label(AGREED_LABEL, |all| with_number(all, name, level));
}

/// Announces an applied log index.
fn announce_applied(node: &Mesh, name: &str, index: Option<u64>) {
    node.change_system_label(APPLIED_LABEL, |all| with_number(all, name, index));
}
