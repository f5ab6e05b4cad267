//! Metrics of the node's memory budget, and of the account of its replicated state.

use zmesh_base::account::{AccountTotals, StatePart};
use zmesh_base::memory::{Budget, Priority};

use super::text::MetricsText;

/// Writes the size, the use and the refusals of each share of the budget.
pub(super) fn memory(budget: &Budget, text: &mut MetricsText) {
    let shares = Priority::ALL.iter().map(|it| ([("share", it.name())], budget.usage(*it)));
    let shares = Vec::from_iter(shares);
    let mut limits =
        text.gauge("zmesh_memory_budget_bytes", "Size of the memory budget, by share.");
    shares.iter().for_each(|(labels, usage)| limits.with(labels, usage.limit));
    let help = "Memory reserved from the budget, by share.";
    let mut reserved = text.gauge("zmesh_memory_reserved_bytes", help);
    shares.iter().for_each(|(labels, usage)| reserved.with(labels, usage.used));
    let help = "Reservations that the memory budget refused, by share.";
    let mut refusals = text.counter("zmesh_memory_refusals_total", help);
    shares.iter().for_each(|(labels, usage)| refusals.with(labels, usage.refused));
}

/// Writes what the replicated state uses of the memory and of the disk.
pub(super) fn state(totals: &AccountTotals, text: &mut MetricsText) {
    let mut parts = text.gauge("zmesh_state_bytes", "Memory of the replicated state, by part.");
    for part in StatePart::ALL {
        parts.with(&[("part", part.name())], totals.footprint.get(*part));
    }
    text.gauge(
        "zmesh_state_other_bytes",
        "Memory of the parts that the store's limits do not count.",
    )
    .value(totals.other);
    text.gauge(
        "zmesh_state_other_limit_bytes",
        "Memory that the smallest member has for those parts.",
    )
    .value(totals.other_limit);
    text.gauge("zmesh_disk_topic_bytes", "Disk space that the records of all topics take.")
        .value(totals.footprint.log_bytes.unwrap_or(0));
    if let Some(spare) = totals.disk_spare {
        text.gauge("zmesh_disk_spare_bytes", "Disk space that is left for records.").value(spare);
    }
}
