//! Metrics of the store's outbox, read from the local store replica.

use super::text::MetricsText;
use crate::kv::Backlog;

/// Writes the totals. They have no topic label, so that the series exist while nothing waits.
pub(super) fn outbox(backlogs: &[Backlog], now_ms: u64, text: &mut MetricsText) {
    let sum = |of: fn(&Backlog) -> u64| backlogs.iter().map(of).sum::<u64>();
    text.gauge("zmesh_outbox_records", "Records that wait in the store for their topics.")
        .value(sum(|it| it.records));
    text.gauge("zmesh_outbox_acks", "Acknowledgements that wait in the store for the log.")
        .value(sum(|it| it.acks));
    text.gauge("zmesh_outbox_bytes", "Size of the outbox, as counted against the store's limit.")
        .value(sum(|it| it.bytes));
    text.gauge("zmesh_outbox_blocked_topics", "Topics that do not accept what waits for them.")
        .value(sum(|it| it.blocked.is_some().into()));
    let oldest = backlogs.iter().map(|it| it.oldest_ms).filter(|time| *time > 0).min();
    text.gauge("zmesh_outbox_oldest_seconds", "Age of the oldest entry of the outbox.")
        .value(oldest.map_or(0, |oldest| now_ms.saturating_sub(oldest) / 1_000));
}
