//! Divides the memory of `zmesh serve` between the process, its messages and its store.
//!
//! The store's quota is replicated state. It can change while the node runs, a member cannot enforce
//! a lower one by itself, and lowering it takes a running cluster. So a quota that does not fit is
//! a warning, never a reason to stay down.

use std::convert::Infallible;
use std::time::Duration;

use zmesh::Node;
use zmesh::config::{Config, LimitsSettings, MemorySettings, Size};
use zmesh::host::Host;
use zmesh::kv::{Limits, Query, Usage};
use zmesh::replica::{Progress, Replica};
use zmesh_base::platform::memory::{Available, available};

const MIB: u64 = 1 << 20;
/// The memory for what no budget counts: the program, connections, WAL caches, and the response
/// that is being built.
const OVERHEAD_BYTES_MAX: u64 = 96 * MIB;
/// Up to this size, messages get the larger part of a member's memory.
const AMPLE_MESSAGE_BYTES: u64 = 512 * MIB;
/// A member holds the store and its history twice while it installs a snapshot, and at worst also
/// while it writes one.
const STORE_COPIES: u64 = 2;
/// The interval between checks of the store's quota, and of whether the store has been loaded.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const LOAD_INTERVAL: Duration = Duration::from_millis(100);

/// How a node uses its memory, in bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Plan {
    total: u64,
    /// Where the total comes from.
    source: &'static str,
    messages: u64,
    store: u64,
}

impl Plan {
    /// The plan for this process, unless its memory is neither configured nor known.
    pub(super) fn of(config: &Config) -> Option<Self> {
        let system = available();
        let (total, source) = match (config.memory().max, system) {
            (Some(Size(bytes)), _) => (bytes, "memory.max"),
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
        let messages = match has_store {
            true => (total / 8 * 5).min(AMPLE_MESSAGE_BYTES).max(total / 5),
            false => usable,
        };
        Self { total, source, messages, store: usable - messages }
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

    fn warning(self, limits: Limits) -> Option<String> {
        let Limits { bytes_max, history_bytes_max, .. } = limits;
        let needed = bytes_max.saturating_add(history_bytes_max).saturating_mul(STORE_COPIES);
        let history = history_bytes_max.min(self.store / STORE_COPIES / 4);
        (needed > self.store).then(|| {
            format!(
                "the store's limit of {} and its history of {} need {} with a snapshot, but a \
                 memory limit of {} ({}) leaves {}, so the node can run out of memory before \
                 writes are refused: give it more (--memory-max), or run: zmesh kv limits \
                 --bytes-max {} --history-bytes-max {}",
                Size(bytes_max),
                Size(history_bytes_max),
                rounded(needed),
                rounded(self.total),
                self.source,
                rounded(self.store),
                rounded(self.store / STORE_COPIES - history),
                rounded(history),
            )
        })
    }
}

/// Checks the store's limits once it is loaded, and again whenever they change.
pub(super) async fn check_store(plan: Option<Plan>, host: Option<&Host>) -> Infallible {
    let (Some(plan), Some(store)) = (plan, host.map(Host::store)) else {
        return std::future::pending().await;
    };
    while !matches!(store.status().await, Progress::Running(status)
            if status.leader.is_some() && status.applied >= status.commit)
    {
        tokio::time::sleep(LOAD_INTERVAL).await;
    }
    let mut warned = None;
    loop {
        if let Some(limits) = limits(store).await {
            let warning = plan.warning(limits);
            match &warning {
                _ if warning == warned => {}
                Some(warning) => tracing::warn!("{warning}"),
                None => tracing::info!("the store's limits fit into the node's memory"),
            }
            warned = warning;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// The limits in the local replica, which is read directly so that no message is sent.
async fn limits(store: &Replica) -> Option<Limits> {
    let response = store.read_stale(Query::State.encode().ok()?).await.ok()?.response;
    Some(Usage::decode(&response).ok()?.state.limits)
}

/// Rounds down to whole MiB.
fn rounded(bytes: u64) -> Size {
    Size(if bytes < MIB { bytes } else { bytes / MIB * MIB })
}

#[cfg(test)]
mod tests {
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
        assert_eq!(Plan::new(6_144 * MIB, "test", true).warning(Limits::default()), None);
    }

    #[test]
    fn warning_suggests_limits_that_fit() {
        let plan = Plan::new(512 * MIB, "cgroup", true);
        let warning = plan.warning(Limits::default()).unwrap();
        assert!(warning.ends_with("--bytes-max 36MiB --history-bytes-max 12MiB"), "{warning}");
        let fitting =
            Limits { bytes_max: 36 * MIB, history_bytes_max: 12 * MIB, ..Limits::default() };
        assert_eq!(plan.warning(fitting), None);
    }
}
