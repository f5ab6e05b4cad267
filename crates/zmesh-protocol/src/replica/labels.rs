//! The labels through which replicas announce themselves.
//!
//! ```text
//! _level    2                newest level the build supports; if absent, level 1
//! _agreed   kv:2 log0:2      agreed level of each service; if absent, level 1
//! _applied  kv:70000         an applied index; absent until clients need it
//! ```
//!
//! All services of a node share each of these labels, because the number of labels is limited.
//!
//! Pure.

use uuid::Uuid;
use zmesh_base::feature::LEVEL_MIN;

use crate::labels::{LABEL_BYTES_MAX, Labels};

/// The label listing the services in which a node's data directory is, or was, a member. All
/// services share this label, because the number of labels is limited.
pub const MEMBERS_LABEL: &str = "_members";

/// The label of a node that adds itself to the services that it runs.
pub const ENROLLS_LABEL: &str = "_enrolls";

/// The label in which a node announces the newest feature level it supports.
pub const LEVEL_LABEL: &str = "_level";
/// The label in which a node announces the agreed feature level of each service.
pub const AGREED_LABEL: &str = "_agreed";
/// The label in which a node announces a lower bound on the applied index of each service.
pub const APPLIED_LABEL: &str = "_applied";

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

/// The newest feature level that a node supports.
pub fn understood(labels: &Labels) -> u32 {
    labels.get(LEVEL_LABEL).and_then(|level| level.parse().ok()).unwrap_or(LEVEL_MIN)
}

/// The feature level that the members of a service have agreed on, according to one of them.
pub fn agreed(labels: &Labels, service: &str) -> u32 {
    number(labels, AGREED_LABEL, service).and_then(|it| it.try_into().ok()).unwrap_or(LEVEL_MIN)
}

/// The applied index that a replica of a service announces. Clients use it as the start index of
/// named commands, so replicas refresh it before it becomes too old to be accepted.
pub fn applied(labels: &Labels, service: &str) -> u64 {
    number(labels, APPLIED_LABEL, service).unwrap_or(0)
}

/// Reads one service's number from a per-service label.
fn number(labels: &Labels, label: &str, service: &str) -> Option<u64> {
    let pairs = labels.get(label)?.split(' ').filter_map(|one| one.split_once(':'));
    let (_, number) = pairs.into_iter().find(|(name, _)| *name == service)?;
    number.parse().ok()
}

/// Returns the value of a per-service label with one service's number replaced or removed.
pub fn with_number(all: &str, service: &str, number: Option<u64>) -> Option<String> {
    let is_other = |one: &&str| one.split_once(':').is_some_and(|(name, _)| name != service);
    let own = number.map(|number| format!("{service}:{number}"));
    let others = all.split(' ').filter(is_other).map(str::to_owned);
    let mut all: Vec<String> = others.chain(own).collect();
    all.sort();
    // An omitted service falls back to the default, which is always safe.
    while all.iter().map(|one| one.len() + 1).sum::<usize>() > LABEL_BYTES_MAX {
        all.pop();
    }
    (!all.is_empty()).then(|| all.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Services share the label, so an update must preserve the other services' values.
    #[test]
    fn each_service_has_its_own_level_in_one_label() {
        let both = with_number("", "log0", Some(2));
        let both = both.and_then(|all| with_number(&all, "kv", Some(3))).unwrap();
        assert_eq!(both, "kv:3 log0:2");
        let labels = Labels::from([(AGREED_LABEL.to_owned(), both.clone())]);
        assert_eq!(["kv", "log0", "log", "log1"].map(|it| agreed(&labels, it)), [3, 2, 1, 1]);
        assert_eq!(with_number(&both, "kv", None).unwrap(), "log0:2");
        assert_eq!(with_number("kv:2", "kv", None), None);
    }

    /// The first release announces no level, and peers may announce garbage.
    #[test]
    fn missing_or_invalid_label_means_the_first_level() {
        let of = |level: &str| understood(&Labels::from([(LEVEL_LABEL.to_owned(), level.into())]));
        assert_eq!(understood(&Labels::new()), 1);
        assert_eq!(["", "x", "-1", "7"].map(of), [1, 1, 1, 7]);
    }
}
