//! The remarks of `zmesh status` about the memory and the disk of a member.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use zmesh::NodeId;
use zmesh::config::Size;
use zmesh_node::status::ResourceStatus;

const MIB: u64 = 1 << 20;

/// The parts that take at least a MiB, and the limits that are near.
pub(super) fn remarks(node: &NodeId, resources: Option<&ResourceStatus>) -> Vec<String> {
    let Some(resources) = resources else { return Vec::new() };
    let parts = largest_first(&resources.memory);
    let parts = (!parts.is_empty()).then(|| format!("{node} memory: {parts}"));
    let memory = resources.is_memory_filling_up().then(|| {
        format!(
            "{node} uses {} of {} for the state outside the store, and then refuses more: shrink \
             the largest part, or raise --memory-max",
            rounded(resources.other_bytes),
            rounded(resources.other_bytes_max),
        )
    });
    let excess = (resources.store_excess_bytes > 0).then(|| {
        format!(
            "{node} holds {} more in the store than its memory allows, and may be killed for it: \
             raise --memory-max or the container's limit, or delete keys",
            rounded(resources.store_excess_bytes),
        )
    });
    let disk = resources.is_disk_filling_up().then(|| {
        let advice = match largest_first(&resources.growing_topics) {
            _ if resources.topic_bytes < MIB => {
                "enlarge the disk, or delete keys and lower --history-bytes-max of `zmesh kv limits`".to_owned()
            }
            topics if topics.is_empty() => "lower their retention limits".to_owned(),
            topics => format!("these have no retention limit: {topics}"),
        };
        format!(
            "{node} has {} of disk space left for topics, which take {}: {advice}",
            rounded(resources.disk_spare_bytes.unwrap_or(0)),
            rounded(resources.topic_bytes),
        )
    });
    parts.into_iter().chain(excess).chain(memory).chain(disk).collect()
}

fn largest_first(sizes: &BTreeMap<String, u64>) -> String {
    let mut sizes = Vec::from_iter(sizes.iter().filter(|(_, bytes)| **bytes >= MIB));
    sizes.sort_by_key(|(_, bytes)| Reverse(**bytes));
    let each =
        sizes.iter().map(|(name, bytes)| format!("{} {}", name.escape_debug(), rounded(**bytes)));
    Vec::from_iter(each).join(", ")
}

fn rounded(bytes: u64) -> String {
    if bytes < MIB { "under 1MiB".to_owned() } else { Size(bytes / MIB * MIB).to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_beyond_the_memory_of_a_member_is_reported() {
        let node = NodeId::new("n1").unwrap();
        let mut resources = ResourceStatus::default();
        assert!(remarks(&node, Some(&resources)).is_empty());
        resources.store_excess_bytes = 90 * MIB;
        assert!(remarks(&node, Some(&resources)).concat().starts_with("n1 holds 90MiB more"));
    }

    #[test]
    fn advice_for_a_full_disk_names_what_fills_it() {
        let node = NodeId::new("n1").unwrap();
        let mut resources = ResourceStatus::default();
        resources.disk_spare_bytes = Some(0);
        resources.topic_bytes = 100;
        let store = remarks(&node, Some(&resources)).concat();
        assert!(
            store.contains("has under 1MiB of disk") && store.contains("delete keys"),
            "{store}"
        );
        resources.topic_bytes = 9 * MIB;
        resources.growing_topics.insert("events".to_owned(), 8 * MIB);
        let topics = remarks(&node, Some(&resources)).concat();
        assert!(topics.ends_with("no retention limit: events 8MiB"), "{topics}");
    }
}
