//! What `zmesh status` says about the access policy.

use zmesh::NodeId;
use zmesh::status::{PolicyStatus, RemoteNode, Status};
use zmesh_base::SmallSet;

use crate::cli::connect::client::is_command;

/// Returns a node's policy as a remark, unless it has none.
pub(crate) fn remark(node: &NodeId, policy: PolicyStatus, newest: u64) -> Option<String> {
    let PolicyStatus { revision, enforced, pending, denied, .. } = policy;
    if pending {
        return Some(format!("{node} refuses clients until it has received the access policy"));
    }
    let enforced = if enforced { "enforced" } else { "not enforced" };
    let behind = if revision < newest { format!("; others have {newest}") } else { String::new() };
    (newest > 0)
        .then(|| format!("{node} policy: revision {revision}, {enforced}, {denied} denied{behind}"))
}

/// Returns a warning if a node is a member with keys, and does not limit its clients.
pub(crate) fn open_remark(status: &Status, policy: PolicyStatus) -> Option<String> {
    let warning = "warning: the access policy is NOT ENFORCED, so every client may read and change all \
                   data: grant each service its rights, and then run `zmesh access enforce on`";
    let is_secure_member = status.encrypted && status.running().is_some();
    (is_secure_member && !policy.enforced).then(|| warning.to_owned())
}

/// The names of the nodes that ignore the policy, among these and those that they know.
pub(crate) fn outdated<'a>(
    nodes: impl Iterator<Item = (&'a Status, &'a [RemoteNode])>,
) -> Option<String> {
    let mut names = SmallSet::new();
    for (status, remote) in nodes {
        let linked = status.peers.iter().map(|peer| (&peer.node, &peer.labels));
        let remote = remote.iter().map(|it| (&it.node, &it.labels));
        let all = linked.chain(remote).chain([(&status.node, &status.labels)]);
        let outdated = all.filter(|(_, labels)| !PolicyStatus::is_followed_by(labels));
        names.extend(outdated.map(|(node, _)| node.as_str()).filter(|name| !is_command(name)));
    }
    (!names.is_empty()).then(|| Vec::from_iter(names).join(", "))
}
