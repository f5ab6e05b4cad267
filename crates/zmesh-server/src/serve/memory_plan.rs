//! Divides the memory of a server between the process, its messages and its store.
//!
//! Pure.

use zmesh_node::kv::command::ceiling::Ceiling;

const MIB: u64 = 1 << 20;
/// The memory for what no budget counts: the program, connections, WAL caches, the response that is
/// being built, and what the allocator retains.
const OVERHEAD_BYTES_MAX: u64 = 96 * MIB;
/// Up to this size, messages get the larger part of a member's memory.
const AMPLE_MESSAGE_BYTES: u64 = 512 * MIB;
/// A member holds the store and its history twice while it installs a snapshot, and at worst also
/// while it writes one.
const STORE_COPIES: u64 = 2;
/// The store holds at least one of this many parts of the total. On a small node, its transient
/// second copy then overlaps the part for messages, in which a write counts in several queues.
const STORE_PARTS: u64 = 8;
/// The least memory in which a node can serve the largest value.
pub const TOTAL_BYTES_MIN: u64 = 128 * MIB;

/// How a node uses its memory, in bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct MemoryPlan {
    /// For the whole process.
    pub total: u64,
    /// For the node's queues and requests.
    pub messages: u64,
    /// For keys, values and history.
    pub store: Ceiling,
}

impl MemoryPlan {
    /// Divides `total`. `is_explicit` means that an operator has set it.
    pub fn new(total: u64, is_explicit: bool, has_store: bool) -> Self {
        let total = total.max(TOTAL_BYTES_MIN);
        let usable = total - OVERHEAD_BYTES_MAX.min(total / 4);
        let messages = if has_store {
            (total / 8 * 5).min(AMPLE_MESSAGE_BYTES).max(total / 5)
        } else {
            usable
        };
        let store = ((usable - messages) / STORE_COPIES).max(total / STORE_PARTS);
        let store = store / Ceiling::STEP_BYTES * Ceiling::STEP_BYTES;
        let bytes = if has_store { store } else { 0 };
        Self { total, messages, store: Ceiling { bytes, is_explicit } }
    }
}

#[cfg(test)]
mod tests {
    use zmesh_node::kv::Limits;

    use super::*;

    #[test]
    fn parts_never_exceed_the_total_and_grow_with_it() {
        let plans = (128..9_000).map(|total| MemoryPlan::new(total * MIB, false, true));
        for (smaller, larger) in plans.clone().zip(plans.skip(1)) {
            assert!(larger.messages + larger.store.bytes < larger.total, "{larger:?}");
            assert!(
                smaller.messages <= larger.messages && smaller.store.bytes <= larger.store.bytes
            );
        }
        assert_eq!(MemoryPlan::new(MIB, false, false).total, TOTAL_BYTES_MIN);
    }

    /// The limit of deploy/kubernetes.yaml.
    #[test]
    fn default_store_fits_into_6_gib() {
        let ceiling = MemoryPlan::new(6_144 * MIB, false, true).store;
        assert_eq!(ceiling.fit(Limits::default()), Limits::default());
    }

    #[test]
    fn smallest_node_holds_the_largest_value() {
        let limits = MemoryPlan::new(0, false, true).store.fit(Limits::default());
        assert!(limits.bytes_max > 9 * MIB);
    }
}
