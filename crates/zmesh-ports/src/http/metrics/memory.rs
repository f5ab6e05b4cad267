//! Metrics of the node's memory budget.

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
