//! The node labels through which a replica announces its state.

use super::labels::{
    MEMBERS_LABEL, cluster_label, former_label, raft_id_label, role_label, with_name,
};
use super::levels::{AGREED_LABEL, APPLIED_LABEL, LEVEL_LABEL, with_number};
use super::machine::own_level;
use crate::consensus::membership::Bootstrap;
use crate::feature::LEVEL_MIN;
use crate::node::Node;
use crate::protocol::system::LABELS_MAX;

/// Announces the Raft id of a data directory and the cluster it belongs to.
pub(super) fn announce(node: &Node, name: &str, raft_id: u64, cluster: Option<String>) {
    // Set before the Raft id, so that a node that sees the Raft id also sees the level.
    node.set_system_label(LEVEL_LABEL, Some(own_level().to_string()));
    node.set_system_label(&raft_id_label(name), Some(format!("{raft_id:016x}")));
    node.set_system_label(&cluster_label(name), cluster);
}

/// Announces the clusters that this replica's cluster superseded, so that a node connected to both
/// old and new replicas can identify the current cluster. Skipped if the node already uses half of
/// its label limit, because the leader labels take priority.
pub(super) fn announce_former(node: &Node, name: &str, bootstrap: &Bootstrap) {
    let former: Vec<String> = bootstrap.former().iter().map(ToString::to_string).collect();
    if !former.is_empty() && node.labels().len() < LABELS_MAX / 2 {
        node.set_system_label(&former_label(name), Some(former.join(" ")));
    }
}

/// Removes all labels that a replica has announced.
pub(super) fn withdraw(node: &Node, name: &str) {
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
pub(super) fn announce_member(node: &Node, name: &str) {
    node.change_system_label(MEMBERS_LABEL, |all| with_name(all, name, true));
}

/// Announces the feature level that the members of a service have agreed on.
pub(super) fn announce_agreed(node: &Node, name: &str, level: u32) {
    let level = (level > LEVEL_MIN).then_some(level.into());
    node.change_system_label(AGREED_LABEL, |all| with_number(all, name, level));
}

/// Announces an applied log index.
pub(super) fn announce_applied(node: &Node, name: &str, index: Option<u64>) {
    node.change_system_label(APPLIED_LABEL, |all| with_number(all, name, index));
}
