//! Shell: Finds out how much memory a server has, and reports the settings that do not fit into it.

use std::time::Duration;

use zmesh_base::account::StatePlan;
use zmesh_base::platform::memory::{Available, available};
use zmesh_commands::kv::command::ceiling::Ceiling;
use zmesh_mesh::internals::*;
use zmesh_server::serve::memory_plan::MemoryPlan;

use super::error::{Error, ErrorKind};
use crate::Node;
use crate::config::{Config, LimitsSettings, Size};
use crate::kv::Limits;

const MIB: u64 = 1 << 20;
/// How often the limit of the cgroup is read again.
const LIMIT_INTERVAL: Duration = Duration::from_secs(10);

/// The memory of this process.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProcessMemory {
    pub(super) plan: MemoryPlan,
    /// Where the total comes from.
    source: &'static str,
}

impl ProcessMemory {
    /// Returns `None` if the memory is neither configured nor known.
    pub(super) fn of(config: &Config) -> Option<Self> {
        let configured = config.settings().memory.max;
        let system = available();
        let (total, source) = match (configured, system) {
            (Some(Size(bytes)), _) => (bytes, "memory.max"),
            (None, Some(Available::Cgroup(bytes))) => (bytes, "cgroup"),
            (None, Some(Available::Machine(bytes))) => (bytes, "machine"),
            (None, None) => return None,
        };
        let messages = config.settings().memory.messages.map(|size| size.0);
        let plan = MemoryPlan::new(total, configured.is_some(), config.replica.is_some(), messages);
        if let Some(Available::Cgroup(bytes) | Available::Machine(bytes)) = system
            && bytes < plan.total
        {
            tracing::warn!(
                available = %rounded(bytes), planned = %rounded(plan.total),
                "the node may use more memory than is available, and be killed under load"
            );
        }
        Some(Self { plan, source })
    }

    /// Warns whenever the `limit` of the cgroup changes, since the plan cannot follow it.
    pub(super) async fn watch(self, limit: impl Fn() -> Option<u64>) {
        let mut known = limit();
        loop {
            tokio::time::sleep(LIMIT_INTERVAL).await;
            let current = limit();
            if std::mem::replace(&mut known, current) != current {
                let limit = current.map_or_else(|| "none".to_owned(), |it| rounded(it).to_string());
                tracing::warn!(
                    %limit, planned = %rounded(self.plan.total),
                    "the memory limit has changed: restart the node, so that it plans with it"
                );
            }
        }
    }

    /// Logs the plan, and warns if it overrides a configured limit.
    pub(super) fn report(self, node: &Node, config: &Config) {
        let MemoryPlan { total, messages, store, other } = self.plan;
        let budget = node.budget().limit() as u64;
        let queue_total = node.queue_total() as u64;
        tracing::info!(
            total = %rounded(total), from = %self.source, store = %rounded(store.bytes),
            other_state = %rounded(other), messages = %rounded(messages),
            budget = %rounded(budget),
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
}

/// Gives a member's account its limits, and announces them to the other members.
pub(super) fn plan_state(node: &Node, memory: Option<ProcessMemory>, config: &Config) {
    let account = zmesh_node::__private::state_account(node);
    account.set_idempotency_ttl(config.settings().memory.idempotency_ttl().0);
    if let Some(plan) = memory.map(|memory| memory.plan.state()) {
        account.set_plan(plan);
        node.set_system_label(StatePlan::LABEL, Some(plan.label()));
    }
}

/// The error for limits of the store that contradict the member's configured memory.
pub(super) fn contradiction(own: Ceiling, limits: Limits) -> Error {
    let message = format!(
        "the store's limit of {} and its history of {} do not fit into --memory-max, which leaves \
         {} for both",
        Size(limits.bytes_max),
        Size(limits.history_bytes_max),
        Size(own.bytes),
    );
    Error::new(ErrorKind::Settings, message).with_hint(format!(
        "raise --memory-max; or start without it, and run: {}",
        fitting_limits(own, limits)
    ))
}

/// The command that lowers `limits` until they fit under `ceiling`.
pub fn fitting_limits(ceiling: Ceiling, limits: Limits) -> String {
    let Limits { bytes_max, history_bytes_max, .. } = ceiling.fit(limits);
    let bytes = Size(bytes_max);
    let history = Size(history_bytes_max);
    format!("zmesh kv limits --bytes-max {bytes} --history-bytes-max {history}")
}

/// Rounds down to whole MiB.
fn rounded(bytes: u64) -> Size {
    Size(if bytes < MIB { bytes } else { bytes / MIB * MIB })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changed_memory_limit_is_reported_once() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap()));
        let _guard = tracing::subscriber::set_default(subscriber.finish());
        let plan = MemoryPlan::new(512 * MIB, false, true, None);
        let reads = Cell::new(0);
        let limit = || Some(if reads.replace(reads.get() + 1) < 3 { 512 * MIB } else { 256 * MIB });
        let watched = ProcessMemory { plan, source: "cgroup" }.watch(limit);
        tokio::time::timeout(LIMIT_INTERVAL * 9, watched).await.unwrap_err();
        let log = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(log.matches("the memory limit has changed").count(), 1, "{log}");
    }
}
