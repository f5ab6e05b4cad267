//! Decides whether records reach this member too late to be delivered.
//!
//! An exchange is repeated through an outage, and then returns the records that it took before the
//! outage. If their `ack_wait` has passed meanwhile, other clients may have received and acknowledged
//! them. So they are released, and the next exchange takes those that are still unfinished.
//!
//! Pure. Invariant: the records of two consecutive exchanges are never both released, so a log that
//! is always slower than `ack_wait` still delivers.

use std::time::Duration;

/// The shortest wait that counts as an outage. A release leaves a gap in the consumer's sequence,
/// which a tiny `ack_wait` should not cause on a healthy cluster.
const OUTAGE_MIN: Duration = Duration::from_secs(1);

/// Whether the records of the latest two exchanges were released.
#[derive(Debug, Default)]
pub(super) struct Lateness {
    previous: bool,
    current: bool,
}

impl Lateness {
    pub(super) fn begin_exchange(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }

    /// Whether to release the records of the current exchange, which began `waited` ago.
    pub(super) fn must_release(&mut self, waited: Duration, ack_wait: Option<Duration>) -> bool {
        let is_late = ack_wait.is_some_and(|ack_wait| waited >= ack_wait.max(OUTAGE_MIN));
        self.current |= is_late && !self.previous;
        self.current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which exchanges are released, if they take these milliseconds.
    fn released<const N: usize>(ack_wait: Option<u64>, waits: [u64; N]) -> [bool; N] {
        let mut lateness = Lateness::default();
        waits.map(|waited| {
            lateness.begin_exchange();
            lateness
                .must_release(Duration::from_millis(waited), ack_wait.map(Duration::from_millis))
        })
    }

    #[test]
    fn only_records_that_may_have_been_redelivered_are_released() {
        assert_eq!(released(Some(2_000), [5, 1_999, 2_000, 5]), [false, false, true, false]);
        assert_eq!(released(Some(1), [5, 999]), [false, false]);
        assert_eq!(released(None, [60_000]), [false]);
    }

    #[test]
    fn slow_log_still_delivers() {
        assert_eq!(released(Some(1_000), [3_000; 4]), [true, false, true, false]);
    }
}
