//! Which replicated group a topic belongs to.
//!
//! Pure. A topic lies in one of a fixed number of replicated groups, chosen by a stable hash of its name:
//! more topics do not mean more groups, and so no more heartbeats. Partitions work like this; Liftbridge's
//! author described it for groups of Raft.

/// The most groups. Each has labels on every node that runs a replica of it, and a node has at most 64
/// labels.
pub const GROUPS_MAX: u16 = 16;
/// The label in which a node that runs replicas of the log announces the number of groups.
pub const GROUPS_LABEL: &str = "_log.groups";

const SERVICES: [&str; GROUPS_MAX as usize] = [
    "log0", "log1", "log2", "log3", "log4", "log5", "log6", "log7", "log8", "log9", "log10",
    "log11", "log12", "log13", "log14", "log15",
];

/// The name of the service that the replicas of a group have in common.
///
/// # Panics
///
/// If there can be no such group.
pub fn service(group: u16) -> &'static str {
    SERVICES[usize::from(group)]
}

/// The group, from 0, that a topic belongs to when there are `groups` of them: the CRC32C of the
/// name modulo their number.
///
/// The number of groups is chosen when a cluster begins: with another one most topics would belong
/// elsewhere, and their records would not be found.
///
/// # Panics
///
/// If there are no groups.
pub fn group_of(topic: &str, groups: u16) -> u16 {
    let group = crc32c::crc32c(topic.as_bytes()) % u32::from(groups);
    u16::try_from(group).expect("it is less than the number of groups")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients in other languages have to find the same group: these stand in the wire documentation.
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
