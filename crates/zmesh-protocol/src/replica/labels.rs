//! The labels through which replicas announce themselves.
//!
//! Pure.

use uuid::Uuid;

use crate::protocol::system::Labels;

/// The label listing the services in which a node's data directory is, or was, a member. All
/// services share this label, because the number of labels is limited.
pub const MEMBERS_LABEL: &str = "_members";

/// The label of a node that adds itself to the services that it runs.
pub const ENROLLS_LABEL: &str = "_enrolls";

/// The label in which the leader announces its role.
pub fn role_label(name: &str) -> String {
    format!("_{name}.role")
}

/// Adds `name` to a space-separated list, or removes it.
pub fn with_name(all: &str, name: &str, is_there: bool) -> Option<String> {
    let others = all.split(' ').filter(|other| !other.is_empty() && *other != name);
    let names: Vec<&str> = others.chain(is_there.then_some(name)).collect();
    (!names.is_empty()).then(|| names.join(" "))
}

/// The label in which a member announces its Raft id.
pub fn raft_id_label(name: &str) -> String {
    format!("_{name}.raft")
}

/// The label in which a replica announces which cluster its directory belongs to.
pub fn cluster_label(name: &str) -> String {
    format!("_{name}.cluster")
}

/// The label in which a replica announces the clusters that its cluster superseded, newest first,
/// separated by spaces.
pub fn former_label(name: &str) -> String {
    format!("_{name}.former")
}

/// Parses the cluster ids in a former-clusters label.
pub fn clusters(label: &str) -> Vec<Uuid> {
    label.split(' ').filter_map(|id| id.parse().ok()).collect()
}

/// The Raft id in a peer's labels, if the peer's directory belongs to `cluster`.
pub fn raft_id_of(labels: &Labels, name: &str, cluster: &str) -> Option<u64> {
    let ours = labels.get(&cluster_label(name)).is_some_and(|label| label == cluster);
    let raft_id = labels.get(&raft_id_label(name)).filter(|_| ours)?;
    u64::from_str_radix(raft_id, 16).ok().filter(|raft_id| *raft_id != 0)
}
