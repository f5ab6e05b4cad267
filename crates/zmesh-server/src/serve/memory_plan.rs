//! Divides the memory of a server between the process, its messages and its store.
//!
//! Pure.

use zmesh_base::account::{STORE_COPIES, StatePlan};
use zmesh_commands::kv::command::ceiling::Ceiling;

const MIB: u64 = 1 << 20;
/// The memory for what no budget counts: the program, connections, WAL caches, the response that is
/// being built, and what the allocator retains.
const OVERHEAD_BYTES_MIN: u64 = 32 * MIB;
const OVERHEAD_BYTES_MAX: u64 = 96 * MIB;
/// The memory for messages in which the largest value passes every port, and that which is ample.
const SUFFICIENT_MESSAGE_BYTES: u64 = 160 * MIB;
const AMPLE_MESSAGE_BYTES: u64 = 512 * MIB;
/// The state outside the store gets an eighth up to this size, which holds ten minutes of 1,000
/// idempotency keys a second.
const AMPLE_OTHER_BYTES: u64 = 128 * MIB;
/// The least that can be set for messages.
pub const MESSAGE_BYTES_MIN: u64 = 80 * MIB;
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
    /// For all other replicated state.
    pub other: u64,
}

impl MemoryPlan {
    /// Divides `total`. `is_explicit` means that an operator has set it, and `messages` is what an
    /// operator wants for those.
    pub fn new(total: u64, is_explicit: bool, has_store: bool, messages: Option<u64>) -> Self {
        let total = total.max(TOTAL_BYTES_MIN);
        if !has_store {
            let usable = total - OVERHEAD_BYTES_MAX.min(total / 4);
            let messages = messages.unwrap_or(usable);
            let store = Ceiling { bytes: 0, is_explicit };
            return Self { total, messages: messages.min(usable), store, other: 0 };
        }
        let usual = (total / 3).clamp(SUFFICIENT_MESSAGE_BYTES, AMPLE_MESSAGE_BYTES).max(total / 5);
        let messages = messages.unwrap_or(usual).min(total / 8 * 5);
        let other = (total / 8).min(AMPLE_OTHER_BYTES).max(total / 32);
        let overhead = (total / 16).clamp(OVERHEAD_BYTES_MIN, OVERHEAD_BYTES_MAX);
        // The second copy of the store is transient, and a write counts in several queues. So on a
        // small node, half of the memory for messages overlaps with that copy.
        let counted = messages - messages.min(AMPLE_MESSAGE_BYTES) / 2;
        let store = (total - overhead - other - counted) / STORE_COPIES;
        let bytes = store / Ceiling::STEP_BYTES * Ceiling::STEP_BYTES;
        Self { total, messages, store: Ceiling { bytes, is_explicit }, other }
    }

    /// The memory for replicated state.
    pub const fn state(&self) -> StatePlan {
        StatePlan { store: self.store.bytes, other: self.other }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mebibytes(total: u64, messages: Option<u64>) -> [u64; 3] {
        let plan = MemoryPlan::new(total * MIB, true, true, messages.map(|it| it * MIB));
        [plan.messages, plan.store.bytes, plan.other].map(|bytes| bytes / MIB)
    }

    /// These are the rows of docs/operating/size.md.
    #[test]
    fn usual_sizes_are_divided_as_documented() {
        assert_eq!(mebibytes(128, None), [80, 20, 16]);
        assert_eq!(mebibytes(512, None), [170, 165, 64]);
        assert_eq!(mebibytes(1_024, None), [341, 330, 128]);
        assert_eq!(mebibytes(2_048, None), [512, 780, 128]);
        assert_eq!(mebibytes(6_144, None), [1_228, 2_440, 192]);
    }

    #[test]
    fn one_setting_moves_memory_between_messages_and_the_store() {
        assert_eq!(mebibytes(2_048, Some(128)), [128, 880, 128]);
        assert_eq!(mebibytes(2_048, Some(1_024)), [1_024, 525, 128]);
        assert_eq!(mebibytes(2_048, Some(9_000)), [1_280, 400, 128]);
    }

    #[test]
    fn more_memory_never_gives_less_and_the_parts_fit() {
        let mut before = [0; 3];
        for total in (128..20_000).step_by(16) {
            let [messages, store, other] = mebibytes(total, None);
            assert!(messages + store + other < total && 2 * store + other < total, "{total}");
            assert!(messages >= before[0] && store >= before[1] && other >= before[2], "{total}");
            before = [messages, store, other];
        }
    }

    #[test]
    fn node_without_a_store_has_its_memory_for_messages() {
        let plan = MemoryPlan::new(1_024 * MIB, false, false, None);
        assert_eq!((plan.messages, plan.store.bytes), (928 * MIB, 0));
    }
}
