//! The members that a node is linked to, as a join token names them.
//!
//! Pure, apart from querying the node, which answers from memory.

use zmesh_base::NodeId;
use zmesh_commands::log::GROUPS_LABEL;
use zmesh_mesh::internals::*;
use zmesh_protocol::join::Contact;

use crate::Node;

/// The members with keys among `node` and the nodes that it is linked to, sorted by name.
pub(crate) fn members(node: &Node) -> Vec<Contact> {
    let linked = linked_members(node).into_iter().filter_map(|name| node.peer(name.as_str()));
    let is_member = node.labels().contains_key(GROUPS_LABEL);
    let own = is_member.then(|| (node.id().clone(), node.address().cloned()));
    let all = linked.map(|peer| (peer.node, peer.address)).chain(own);
    let members = all.filter_map(|(node, address)| {
        Some(Contact { node, address: address.filter(|it| it.key().is_some())? })
    });
    let mut members: Vec<_> = members.collect();
    members.sort();
    members
}

pub(crate) fn linked_members(node: &Node) -> Vec<NodeId> {
    let mut names = Vec::new();
    node.for_each_peer(|name, labels| {
        names.extend(labels.contains_key(GROUPS_LABEL).then(|| name.clone()));
    });
    names
}
