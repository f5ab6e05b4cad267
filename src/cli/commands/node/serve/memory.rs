//! Divides the memory of `zmesh serve` between the process, its messages and its store.

use std::convert::Infallible;

use zmesh::Node;
use zmesh::config::{Config, LimitsSettings, MemorySettings, Size};
use zmesh::replica::Replica;
use zmesh_base::platform::memory::{Available, available};
use zmesh_node::kv::command::ceiling::Ceiling;
use zmesh_server::serve::store_ceiling;

use crate::cli::commands::data::kv::fitting_limits;
use crate::cli::output::failure::{Exit, Failure};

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
/// The [`Plan::source`] of a total that an operator has set.
const SETTING: &str = "memory.max";

/// How a node uses its memory, in bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Plan {
    total: u64,
    /// Where the total comes from.
    source: &'static str,
    messages: u64,
    /// For keys, values and history.
    store: u64,
}

impl Plan {
    /// The plan for this process, unless its memory is neither configured nor known.
    pub(super) fn of(config: &Config) -> Option<Self> {
        let system = available();
        let (total, source) = match (config.memory().max, system) {
            (Some(Size(bytes)), _) => (bytes, SETTING),
            (None, Some(Available::Cgroup(bytes))) => (bytes, "cgroup"),
            (None, Some(Available::Machine(bytes))) => (bytes, "machine"),
            (None, None) => return None,
        };
        let plan = Self::new(total, source, config.replica.is_some());
        if let Some(Available::Cgroup(bytes) | Available::Machine(bytes)) = system
            && bytes < plan.total
        {
            tracing::warn!(
                available = %rounded(bytes), planned = %rounded(plan.total),
                "the node may use more memory than is available, and be killed under load"
            );
        }
        Some(plan)
    }

    fn new(total: u64, source: &'static str, has_store: bool) -> Self {
        let total = total.max(MemorySettings::MIN.0);
        let usable = total - OVERHEAD_BYTES_MAX.min(total / 4);
        let messages = if has_store {
            (total / 8 * 5).min(AMPLE_MESSAGE_BYTES).max(total / 5)
        } else {
            usable
        };
        let store = ((usable - messages) / STORE_COPIES).max(total / STORE_PARTS);
        let store = store / Ceiling::STEP_BYTES * Ceiling::STEP_BYTES;
        Self { total, source, messages, store: if has_store { store } else { 0 } }
    }

    /// The node's [memory for messages](zmesh::Builder::memory_max).
    pub(super) fn messages(self) -> usize {
        usize::try_from(self.messages).unwrap_or(usize::MAX)
    }

    /// Logs the plan, and warns if it overrides a configured limit.
    pub(super) fn report(self, node: &Node, config: &Config) {
        let (budget, queue_total) = (node.budget().limit() as u64, node.queue_total() as u64);
        tracing::info!(
            total = %rounded(self.total), from = %self.source, store = %rounded(self.store),
            messages = %rounded(self.messages), budget = %rounded(budget),
            queue_total = %rounded(queue_total), "memory"
        );
        let configured = Size(config.limits.queue_total_max);
        if queue_total < configured.0 && configured != LimitsSettings::default().queue_total() {
            tracing::warn!(
                %configured, used = %rounded(queue_total),
                "limits.queue_total does not fit into the node's memory: raise --memory-max"
            );
        }
    }

    /// How large the store may get on this node.
    pub(super) fn ceiling(self) -> Ceiling {
        Ceiling { bytes: self.store, is_explicit: self.source == SETTING }
    }
}

/// Fails if `--memory-max` contradicts a limit that an operator gave to the store.
pub(super) async fn check_store(
    node: &Node,
    store: Option<(&Replica, Ceiling)>,
) -> Result<(), Failure> {
    let Some((store, own)) = store else { return Ok(()) };
    let Some(limits) = store_ceiling::contradicted_limits(node, store, own).await else {
        return Ok(());
    };
    let message = format!(
        "the store's limit of {} and its history of {} do not fit into --memory-max, which leaves \
         {} for both",
        Size(limits.bytes_max),
        Size(limits.history_bytes_max),
        Size(own.bytes),
    );
    Err(Failure::new(Exit::Usage, message).next(format!(
        "raise --memory-max; or start without it, and run: {}",
        fitting_limits(own, limits)
    )))
}

/// Adjusts the store's ceiling, if the node is a member.
pub(super) async fn maintain_store(node: &Node, store: Option<(&Replica, Ceiling)>) -> Infallible {
    let Some((store, own)) = store else { return std::future::pending().await };
    store_ceiling::maintain(node, store, own).await
}

/// Rounds down to whole MiB.
fn rounded(bytes: u64) -> Size {
    Size(if bytes < MIB { bytes } else { bytes / MIB * MIB })
}

#[cfg(test)]
mod tests {
    use zmesh::kv::Limits;

    use super::*;

    #[test]
    fn parts_never_exceed_the_total_and_grow_with_it() {
        let plans = (128..9_000).map(|total| Plan::new(total * MIB, "test", true));
        for (smaller, larger) in plans.clone().zip(plans.skip(1)) {
            assert!(larger.messages + larger.store < larger.total, "{larger:?}");
            assert!(smaller.messages <= larger.messages && smaller.store <= larger.store);
        }
        assert_eq!(Plan::new(MIB, "test", false).total, MemorySettings::MIN.0);
    }

    /// The limit of deploy/kubernetes.yaml.
    #[test]
    fn default_store_fits_into_6_gib() {
        let ceiling = Plan::new(6_144 * MIB, "test", true).ceiling();
        assert_eq!(ceiling.fit(Limits::default()), Limits::default());
    }

    #[test]
    fn smallest_node_holds_the_largest_value() {
        let limits = Plan::new(0, "test", true).ceiling().fit(Limits::default());
        assert!(limits.bytes_max > 9 * MIB);
    }
}
