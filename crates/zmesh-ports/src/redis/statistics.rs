//! The counters of `INFO` that `CONFIG RESETSTAT` resets.
//!
//! Pure. Metrics never decrease, so a reset only remembers their values.

use zmesh_base::SmallMap;

use crate::port::traffic::Traffic;

/// The name under which metrics count the commands that were rejected before they ran.
pub(super) const INVALID: &str = "invalid";
/// How many error codes are counted, and how much of each. Scripts can invent them.
const CODES_MAX: usize = 128;
const CODE_BYTES_MAX: usize = 32;

/// What a port has counted since its start or the last reset.
#[derive(Default)]
pub(super) struct Statistics {
    /// The number of error replies, by code.
    pub(super) errors: SmallMap<String, u64>,
    rejected: SmallMap<&'static str, u64>,
    calls_at_reset: SmallMap<&'static str, CommandTotals>,
    counters_at_reset: SmallMap<&'static str, u64>,
}

/// The totals of one command.
#[derive(Clone, Copy, Default)]
pub(super) struct CommandTotals {
    /// The calls that ran, including those that failed.
    pub(super) all: u64,
    pub(super) failed: u64,
    pub(super) rejected: u64,
    pub(super) seconds: f64,
}

impl Statistics {
    pub(super) fn count_error(&mut self, text: &[u8]) {
        let code = text.iter().take(CODE_BYTES_MAX).take_while(|byte| byte.is_ascii_graphic());
        let code: String = code.map(|&it| if it == b':' { '_' } else { it.into() }).collect();
        if self.errors.len() < CODES_MAX || self.errors.contains_key(&code) {
            *self.errors.entry(code).or_default() += 1;
        }
    }

    pub(super) fn count_rejected(&mut self, command: &'static str) {
        *self.rejected.entry(command).or_default() += 1;
    }

    pub(super) fn reset(&mut self, traffic: &Traffic, counters: Vec<(&'static str, u64)>) {
        let counters_at_reset = counters.into_iter().collect();
        *self = Self { calls_at_reset: totals(traffic), counters_at_reset, ..Self::default() };
    }

    /// How much a counter has grown since the last reset.
    pub(super) fn growth(&self, counter: &str, total: u64) -> u64 {
        total.saturating_sub(self.counters_at_reset.get(counter).copied().unwrap_or(0))
    }

    /// The commands that were called since the last reset.
    pub(super) fn calls(&self, traffic: &Traffic) -> SmallMap<&'static str, CommandTotals> {
        let mut by_name = totals(traffic);
        for (name, before) in &self.calls_at_reset {
            let calls = by_name.entry(*name).or_default();
            calls.all = calls.all.saturating_sub(before.all);
            calls.failed = calls.failed.saturating_sub(before.failed);
            calls.seconds -= before.seconds;
        }
        for (name, count) in &self.rejected {
            by_name.entry(*name).or_default().rejected = *count;
        }
        by_name.retain(|_, calls| calls.all + calls.rejected > 0);
        by_name
    }
}

fn totals(traffic: &Traffic) -> SmallMap<&'static str, CommandTotals> {
    let mut by_name = SmallMap::<_, CommandTotals>::new();
    for ((name, outcome), durations) in traffic.requests() {
        let calls = by_name.entry(name).or_default();
        let count = durations.counts.iter().sum::<u64>();
        calls.all += count;
        calls.failed += if outcome == "ok" { 0 } else { count };
        calls.seconds += durations.sum;
    }
    by_name
}
