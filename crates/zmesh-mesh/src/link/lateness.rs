//! Estimates how long envelopes of one link were in transit, without a common clock.
//!
//! Each envelope gives a sample: our receive time minus the peer's send time. The smallest sample
//! is treated as zero delay. Any excess is time spent in queues, in the network, or while one side
//! was paused. To follow clock drift between the machines, the minimum is taken over only the last
//! two one-minute windows. So up to two minutes of drift count as lateness, which is 24 ms at 200
//! ppm.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use zmesh_base::Time;

#[derive(Debug, Default)]
pub(super) struct Lateness {
    window_end: Option<Time>,
    current: Option<i64>,
    previous: Option<i64>,
}

/// The length of the window over which the minimum difference is taken.
const LATENESS_WINDOW: Duration = Duration::from_secs(60);

impl Lateness {
    pub(super) fn note(&mut self, now: Time, sent_ms: u32) -> Duration {
        let now_ms = i64::try_from(now.since_start().as_millis()).unwrap_or(i64::MAX);
        let mut difference = now_ms - i64::from(sent_ms);
        // The peer's 32-bit millisecond clock wraps every 49 days, so compare modulo 2^32.
        if let Some(base) = self.base() {
            #[expect(clippy::cast_possible_truncation, reason = "that is the modulo")]
            let excess = (difference - base) as i32;
            difference = base + i64::from(excess);
        }
        if self.window_end.is_none_or(|end| now >= end) {
            self.window_end = Some(now + LATENESS_WINDOW);
            self.previous = self.current.take();
        }
        let base = self.base().map_or(difference, |base| base.min(difference));
        self.current = Some(self.current.map_or(difference, |current| current.min(difference)));
        Duration::from_millis(u64::try_from(difference - base).unwrap_or(0))
    }

    fn base(&self) -> Option<i64> {
        match (self.current, self.previous) {
            (Some(current), Some(previous)) => Some(current.min(previous)),
            (current, previous) => current.or(previous),
        }
    }
}
