//! Assigns topics to Raft groups.
//!
//! Pure. A stable hash of the topic name selects one of a fixed number of Raft groups, so more
//! topics do not add Raft groups or heartbeats. This resembles partitioning; Liftbridge's author
//! described the approach for Raft groups.

/// The maximum number of Raft groups. Each adds labels to every node that replicates it, and a node
/// has at most 64 labels.
pub const GROUPS_MAX: u16 = zmesh_base::limit::LOG_GROUPS;
/// The label with which a node that runs log replicas announces the number of Raft groups.
pub const GROUPS_LABEL: &str = "_log.groups";

const SERVICES: [&str; GROUPS_MAX as usize] = [
    "log0", "log1", "log2", "log3", "log4", "log5", "log6", "log7", "log8", "log9", "log10",
    "log11", "log12", "log13", "log14", "log15",
];

/// The service name shared by the replicas of a Raft group.
///
/// # Panics
///
/// If `group` is not below [`GROUPS_MAX`].
pub fn service(group: u16) -> &'static str {
    SERVICES[usize::from(group)]
}

/// The zero-based Raft group of a topic: the CRC32C of its name modulo `groups`.
///
/// The number of Raft groups is fixed when the cluster is created. With a different number, most
/// topics would map elsewhere and their records would not be found.
///
/// # Panics
///
/// If `groups` is 0.
pub fn group_of(topic: &str, groups: u16) -> u16 {
    let group = crc32c::crc32c(topic.as_bytes()) % u32::from(groups);
    u16::try_from(group).expect("the remainder is below `groups`")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients in other languages must compute the same Raft group. These values are in the wire
    /// documentation.
    #[test]
    fn group_of_a_topic_never_changes() {
        let found = ["orders", "payments", "a", "events.eu-west_1"]
            .map(|topic| (topic, group_of(topic, 1), group_of(topic, 4), group_of(topic, 7)));
        let documented = [
            ("orders", 0, 2, 3),
            ("payments", 0, 2, 1),
            ("a", 0, 0, 1),
            ("events.eu-west_1", 0, 3, 6),
        ];
        assert_eq!(found, documented);
    }
}
