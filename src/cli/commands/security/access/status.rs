//! What `zmesh status` says about the access policy.

use zmesh::NodeId;
use zmesh_node::status::{PolicyStatus, Status};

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
