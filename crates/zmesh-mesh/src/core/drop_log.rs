//! Logs dropped messages with at most one line a second: a flood of bad messages must not flood the
//! log.

use std::fmt::Display;
use std::time::Duration;

use zmesh_base::Time;
use zmesh_transport::transport::Route;

/// Minimum time between two log lines.
const INTERVAL: Duration = Duration::from_secs(1);

/// A rate limiter for drop warnings. The decision is pure; the line goes to `tracing`.
#[derive(Debug, Default)]
pub(crate) struct DropLog {
    next: Time,
    unlogged: u64,
}

impl DropLog {
    /// Records a dropped message. Every drop is counted elsewhere, whether it is logged or not.
    pub(crate) fn note(&mut self, now: Time, route: Route, reason: &dyn Display) {
        if let Some(unlogged) = self.line_due(now) {
            tracing::warn!(?route, %reason, unlogged, "dropped a message");
        }
    }

    /// If this drop should be logged, returns the number of drops suppressed before it.
    fn line_due(&mut self, now: Time) -> Option<u64> {
        if now < self.next {
            self.unlogged += 1;
            return None;
        }
        self.next = now + INTERVAL;
        Some(std::mem::take(&mut self.unlogged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A flood produces one line per second, which includes the number of suppressed drops.
    #[test]
    fn flood_gets_one_line_a_second_that_counts_the_rest() {
        let mut log = DropLog::default();
        let lines = |log: &mut DropLog, from_ms: u64| -> Vec<u64> {
            let at =
                |number| Time::from_start(Duration::from_micros(from_ms * 1_000 + number * 99));
            (0_u64..10_000).filter_map(|number| log.line_due(at(number))).collect()
        };
        assert_eq!(lines(&mut log, 5_000), [0], "10,000 in less than a second");
        assert_eq!(lines(&mut log, 6_000), [9_999]);
    }
}
