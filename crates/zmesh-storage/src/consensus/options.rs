//! Raft timeouts and limits, and the constraints between them.
//!
//! Pure: plain numbers.

use std::time::Duration;

/// Raft timeouts and limits of one replica.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    /// Duration of one Raft tick [default: 50 ms]. Larger: elections start later and collide more
    /// often. Smaller: more wake-ups on an idle node.
    pub tick_interval: Duration,
    /// Time between two heartbeats of a leader [default: 100 ms]. Larger: followers wait longer
    /// for a lost commit index. Smaller: more traffic on an idle cluster.
    pub heartbeat_interval: Duration,
    /// The minimum time without hearing from a leader before a follower starts an election, and the
    /// time within which a leader must hear from a quorum to remain leader [default: 300 ms].
    /// Larger: failover takes longer. Smaller: a short pause costs the leader its leadership.
    pub election_timeout_min: Duration,
    /// Exclusive upper bound of the randomized election timeout [default: 600 ms]. Larger: failover
    /// takes longer. Smaller: more split votes.
    pub election_timeout_max: Duration,
    /// Append messages in flight to one follower [default: 256]. Larger: more memory for a distant
    /// follower. Smaller: less throughput over a slow connection.
    pub inflight_messages_max: usize,
    /// Bytes of entries in one append message [default: 1 MiB]; a larger entry is sent in a
    /// separate message. Larger: a message delays other traffic longer. Smaller: more messages.
    pub message_bytes_max: u64,
    /// Bytes of uncommitted proposals [default: 64 MiB]; further proposals are rejected. Larger:
    /// more memory use while there is no quorum. Smaller: bursts are rejected.
    pub uncommitted_bytes_max: u64,
    /// Maximum read rounds in flight [default: 64]; later reads join the next round.
    pub read_rounds_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            tick_interval: Duration::from_millis(50),
            heartbeat_interval: Duration::from_millis(100),
            election_timeout_min: Duration::from_millis(300),
            election_timeout_max: Duration::from_millis(600),
            inflight_messages_max: 256,
            message_bytes_max: 1024 * 1024,
            uncommitted_bytes_max: 64 * 1024 * 1024,
            read_rounds_max: 64,
        }
    }
}

impl Options {
    /// Heartbeats that may be lost before a follower starts an election: one loss must never be
    /// enough.
    const HEARTBEATS_MISSED_MIN: u32 = 2;
    /// Minimum ticks between the shortest and longest election timeout, so that two followers
    /// rarely choose the same one.
    const ELECTION_STEPS_MIN: usize = 3;

    /// Checks the constraints between the options.
    ///
    /// # Errors
    ///
    /// [`InvalidOptions`] names the violated constraint.
    pub fn check(&self) -> Result<(), InvalidOptions> {
        let refuse = |relation| Err(InvalidOptions { relation });
        if self.tick_interval < Duration::from_millis(1) {
            return refuse("tick_interval must be at least 1 ms");
        }
        if self.heartbeat_interval < self.tick_interval {
            return refuse("heartbeat_interval must be at least tick_interval");
        }
        if self.election_timeout_min
            < self.heartbeat_interval.saturating_mul(Self::HEARTBEATS_MISSED_MIN + 1)
        {
            return refuse("election_timeout_min must be at least 3 heartbeat_interval");
        }
        if self.election_ticks_max()
            < self.election_ticks_min().saturating_add(Self::ELECTION_STEPS_MIN)
        {
            return refuse(
                "election_timeout_max must be 3 tick_interval over election_timeout_min",
            );
        }
        if self.inflight_messages_max == 0 || self.read_rounds_max == 0 {
            return refuse("inflight_messages_max and read_rounds_max must not be 0");
        }
        if self.message_bytes_max == 0 || self.uncommitted_bytes_max < self.message_bytes_max {
            return refuse(
                "uncommitted_bytes_max must be at least message_bytes_max, which is not 0",
            );
        }
        Ok(())
    }

    pub(super) fn heartbeat_ticks(&self) -> usize {
        self.ticks(self.heartbeat_interval)
    }

    pub(super) fn election_ticks_min(&self) -> usize {
        self.ticks(self.election_timeout_min)
    }

    pub(super) fn election_ticks_max(&self) -> usize {
        self.ticks(self.election_timeout_max)
    }

    /// Converts `duration` to ticks, rounding up; at least one.
    fn ticks(&self, duration: Duration) -> usize {
        let ticks = duration.as_nanos().div_ceil(self.tick_interval.as_nanos().max(1));
        usize::try_from(ticks.max(1)).unwrap_or(usize::MAX)
    }
}

/// A constraint between options is violated.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{relation}")]
pub struct InvalidOptions {
    relation: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The defaults are valid, and each constraint is enforced.
    #[test]
    fn options_that_violate_a_constraint_are_rejected() {
        let ms = Duration::from_millis;
        let good = Options::default;
        assert_eq!(good().check(), Ok(()));
        let bad = [
            Options { tick_interval: Duration::ZERO, ..good() },
            Options { tick_interval: ms(101), ..good() },
            Options { heartbeat_interval: ms(101), ..good() },
            Options { election_timeout_max: ms(400), ..good() },
            Options { inflight_messages_max: 0, ..good() },
            Options { read_rounds_max: 0, ..good() },
            Options { message_bytes_max: 0, ..good() },
            Options { uncommitted_bytes_max: 1, ..good() },
        ];
        for options in bad {
            assert!(options.check().is_err(), "{options:?}");
        }
    }

    /// Raft counts ticks; rounding must not shorten a duration.
    #[test]
    fn durations_are_rounded_up_to_ticks() {
        let options = Options { tick_interval: Duration::from_millis(40), ..Options::default() };
        assert_eq!(options.heartbeat_ticks(), 3);
        assert_eq!(options.election_ticks_min(), 8);
        assert_eq!(options.election_ticks_max(), 15);
    }
}
