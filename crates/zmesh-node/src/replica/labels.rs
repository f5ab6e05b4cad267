//! The labels through which replicas announce themselves, and functions that read them from peers.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::levels::understood;
use crate::id::NodeId;
use crate::node::route::{LEADER_ZONE_LABEL, ZONE_LABEL};
use crate::node::{Node, RequiredLabel};
use crate::protocol::system::Labels;

/// The label listing the services in which a node's data directory is, or was, a member. All
/// services share this label, because the number of labels is limited.
pub(super) const MEMBERS_LABEL: &str = "_members";

/// The label of a node that [adds itself](super::Admin::enroll) to the services that it runs.
pub(super) const ENROLLS_LABEL: &str = "_enrolls";

/// The label in which the leader announces its role.
pub(super) fn role_label(name: &str) -> String {
    format!("_{name}.role")
}

/// The connected nodes in the preferred leader zone, if this node is outside it. Nodes that prefer
/// a different zone are excluded, because they would transfer leadership back.
pub(super) fn preferred_leaders(node: &Node) -> Vec<NodeId> {
    let (own, mut preferred) = (node.labels(), Vec::new());
    let wanted = own.get(LEADER_ZONE_LABEL);
    if wanted.is_some() && wanted != own.get(ZONE_LABEL) {
        node.for_each_peer(|peer, labels| {
            let agrees = labels.get(LEADER_ZONE_LABEL).or(wanted) == wanted;
            if agrees && labels.get(ZONE_LABEL) == wanted {
                preferred.push(peer.clone());
            }
        });
    }
    preferred
}

/// Whether a linked node announces that its directory belongs, or belonged, to a member.
pub(super) fn was_member(node: &Node, name: &str, who: &NodeId) -> bool {
    let peer = node.peer(who.as_str());
    let names = peer.and_then(|peer| peer.labels.get(MEMBERS_LABEL).cloned());
    names.is_some_and(|names| names.split(' ').any(|one| one == name))
}

/// Adds `name` to a space-separated list, or removes it.
pub(super) fn with_name(all: &str, name: &str, is_there: bool) -> Option<String> {
    let others = all.split(' ').filter(|other| !other.is_empty() && *other != name);
    let names: Vec<&str> = others.chain(is_there.then_some(name)).collect();
    (!names.is_empty()).then(|| names.join(" "))
}

/// The label in which a member announces its Raft id.
pub(super) fn raft_id_label(name: &str) -> String {
    format!("_{name}.raft")
}

/// The label in which a replica announces which cluster its directory belongs to.
pub(super) fn cluster_label(name: &str) -> String {
    format!("_{name}.cluster")
}

/// The label that a node must announce to count as a replica of `cluster`.
pub(super) fn of_cluster(name: &str, cluster: Uuid) -> RequiredLabel {
    RequiredLabel { label: cluster_label(name).into(), value: cluster.to_string().into() }
}

/// The label in which a replica announces the clusters that its cluster superseded, newest first,
/// separated by spaces.
pub(super) fn former_label(name: &str) -> String {
    format!("_{name}.former")
}

/// The feature levels that linked replicas of a cluster announce, by Raft id.
pub(super) fn announced_levels(node: &Node, name: &str, cluster: &str) -> BTreeMap<u64, u32> {
    let peers = node.peers().into_iter();
    peers
        .filter_map(|peer| {
            let raft_id = raft_id_of(&peer.labels, name, cluster)?;
            Some((raft_id, understood(&peer.labels)))
        })
        .collect()
}

/// The Raft id and newest supported feature level that a connected node announces, if its directory
/// belongs to the cluster.
pub(super) fn announced_by(
    node: &Node,
    name: &str,
    who: &NodeId,
    cluster: &str,
) -> Option<(u64, u32)> {
    let peer = node.peer(who.as_str())?;
    Some((raft_id_of(&peer.labels, name, cluster)?, understood(&peer.labels)))
}

/// The Raft id in a peer's labels, if the peer's directory belongs to `cluster`.
fn raft_id_of(labels: &Labels, name: &str, cluster: &str) -> Option<u64> {
    let ours = labels.get(&cluster_label(name)).is_some_and(|label| label == cluster);
    let raft_id = labels.get(&raft_id_label(name)).filter(|_| ours)?;
    u64::from_str_radix(raft_id, 16).ok().filter(|raft_id| *raft_id != 0)
}
