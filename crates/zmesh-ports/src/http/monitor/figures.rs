//! Derives a node's rates and latencies from two of its reports.
//!
//! Pure.

use super::history::NamedFigures;
use crate::status::{Latency, Overview};
use crate::time::histogram::LIMITS;

/// The latency in seconds above which a sync counts as slow.
const SLOW_SYNC: f64 = 0.25;
/// The prefix of the figure for each cause of lost messages.
pub(super) const LOST: &str = "lost.";
/// The prefix of the figure for each Raft group's term.
pub(super) const TERM: &str = "term.";

/// Returns the gauges of `report`, and the rates and latencies since `before`.
pub(super) fn of(report: &Overview, before: &Overview) -> NamedFigures {
    let mut figures = NamedFigures::new();
    let mut put = |name: &str, value: Option<f64>| {
        figures.extend(value.map(|value| (name.to_owned(), value)));
    };
    put("disk_free_bytes", report.disk_free_bytes.map(|it| it as f64));
    let spare = report.resources.as_ref().and_then(|it| it.disk_spare_bytes);
    put("disk_spare_bytes", spare.map(|it| it as f64));
    put("store_bytes", report.store.map(|it| it.bytes as f64));
    let seconds = report.status.uptime_seconds - before.status.uptime_seconds;
    if seconds <= 0.0 {
        return figures;
    }
    let rate = |now: u64, before: u64| Some(now.saturating_sub(before) as f64 / seconds);
    let now = &report.status;
    let old = &before.status;
    put("received", rate(now.received, old.received));
    put("sent", rate(now.sent, old.sent));
    put("errors", rate(report.handler_errors, before.handler_errors));
    put("jobs", rate(report.attempts, before.attempts).filter(|_| !report.workers.is_empty()));
    let mut lost = 0;
    for (cause, count) in now.drops.iter().filter(|(_, count)| **count > 0) {
        let new = count.saturating_sub(old.drops.get(cause).copied().unwrap_or(0));
        put(&format!("{LOST}{cause}"), rate(new, 0));
        lost = new.saturating_add(lost);
    }
    put("lost", rate(lost, 0));
    for (work, name) in [("handler", "requests"), ("commit", "commits"), ("sync", "syncs")] {
        let Some(latency) = report.latencies.get(work) else { continue };
        let earlier = before.latencies.get(work).copied().unwrap_or_default();
        put(name, rate(latency.count, earlier.count));
        let buckets = added(latency, &earlier);
        put(&format!("{work}_p50"), quantile(&buckets, 0.5));
        put(&format!("{work}_p99"), quantile(&buckets, 0.99));
        if work == "sync" {
            let fast = LIMITS.iter().filter(|limit| **limit <= SLOW_SYNC).count();
            put("slow_syncs", Some(buckets[fast..].iter().sum::<f64>() / seconds));
        }
    }
    if let Some((store, earlier)) = report.store.zip(before.store) {
        put("evictions", rate(store.evicted, earlier.evicted));
        put("redis_limited", rate(store.redis_limited, earlier.redis_limited));
    }
    figures
}

/// Returns how much each bucket has grown.
fn added(now: &Latency, before: &Latency) -> Vec<f64> {
    let pairs = now.buckets.iter().zip(before.buckets);
    pairs.map(|(now, before)| now.saturating_sub(before) as f64).collect()
}

/// Estimates a quantile in seconds, as `histogram_quantile` of Prometheus does.
fn quantile(buckets: &[f64], quantile: f64) -> Option<f64> {
    let mut rank = Some(quantile * buckets.iter().sum::<f64>()).filter(|rank| *rank > 0.0)?;
    let mut lower = 0.0;
    for (count, upper) in buckets.iter().zip(LIMITS) {
        if rank <= *count {
            return Some(lower + (upper - lower) * rank / count);
        }
        rank -= count;
        lower = upper;
    }
    Some(lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_interpolated_within_their_bucket() {
        let mut buckets = [0.0; LIMITS.len() + 1];
        assert_eq!(quantile(&buckets, 0.99), None);
        buckets[11] = 90.0;
        buckets[12] = 10.0;
        assert!((quantile(&buckets, 0.99).unwrap() - 0.475).abs() < 1e-9);
        buckets[LIMITS.len()] = 100.0;
        assert_eq!(quantile(&buckets, 0.99), Some(10.0));
    }
}
