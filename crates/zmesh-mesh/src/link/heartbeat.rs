//! Heartbeat settings: the ping interval and the timeouts of failure detection.
//!
//! Pure. Used by both ends of a link: [`super::dialer`] and [`super::listener`].

use std::time::Duration;

use zmesh_base::Time;

/// The minimum ghost timeout, in ping intervals. One lost ping must never cause a timeout.
const PINGS_MISSED_MIN: u32 = 2;

/// How often nodes send heartbeats, and how long a peer may be silent before it is considered dead.
///
/// All nodes of a mesh should use the same settings, because a listener applies its own timeouts to
/// the pings of its dialers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Heartbeat {
    /// Time between two pings of a dialer [default: 2 s]. Larger: less traffic. Smaller: a
    /// restarted node takes over its id sooner.
    pub ping_interval: Duration,
    /// Maximum time between a listener's checks for silent dialers [default: 2 s]. A check also
    /// runs at the earliest time a dialer can expire, so this does not delay failure detection.
    pub health_check_interval: Duration,
    /// How long a peer may be silent [default: 10 s]. The peer is removed exactly this long after
    /// its last activity. Larger: dead peers are detected later. Smaller: busy or paused peers are
    /// declared dead.
    pub ghost_timeout: Duration,
    /// Time a listener has to answer a handshake before the dialer reports a timeout
    /// [default: 10 s].
    pub handshake_timeout: Duration,
}

impl Heartbeat {
    /// Detects a dead peer in 3 s, with one ping per second.
    pub const fn low_latency() -> Self {
        Self::of_secs(1, 1, 3)
    }

    /// Detects a dead peer in 10 s, with one ping every two seconds.
    pub const fn balanced() -> Self {
        Self::of_secs(2, 2, 10)
    }

    /// Detects a dead peer in a minute, with one ping every ten seconds.
    pub const fn efficient() -> Self {
        Self::of_secs(10, 30, 60)
    }

    /// Validates the settings.
    ///
    /// # Errors
    ///
    /// [`InvalidHeartbeat`] names the first violated constraint.
    pub fn check(&self) -> Result<(), InvalidHeartbeat> {
        for (name, value) in [
            ("ping_interval", self.ping_interval),
            ("health_check_interval", self.health_check_interval),
            ("ghost_timeout", self.ghost_timeout),
            ("handshake_timeout", self.handshake_timeout),
        ] {
            if value.is_zero() {
                return Err(InvalidHeartbeat::Zero { name });
            }
        }
        let shortest = self.ping_interval.saturating_mul(PINGS_MISSED_MIN);
        if self.ghost_timeout < shortest {
            Err(InvalidHeartbeat::GhostTooShort { ghost: self.ghost_timeout, shortest })
        } else {
            Ok(())
        }
    }

    /// How long a peer must be silent before another incarnation may take over its id. This is 1.5
    /// ping intervals, so that a live node does not lose its id because one ping is late.
    pub(crate) fn takeover_after(&self) -> Duration {
        self.ping_interval.saturating_add(self.ping_interval / 2)
    }

    /// The time at which a peer times out, given that its last activity was at `last_seen`.
    pub(crate) fn ghost_at(&self, last_seen: Time) -> Time {
        last_seen + self.ghost_timeout
    }

    const fn of_secs(ping: u64, check: u64, ghost: u64) -> Self {
        Self {
            ping_interval: Duration::from_secs(ping),
            health_check_interval: Duration::from_secs(check),
            ghost_timeout: Duration::from_secs(ghost),
            handshake_timeout: Duration::from_secs(10),
        }
    }
}

impl Default for Heartbeat {
    fn default() -> Self {
        Self::balanced()
    }
}

/// Why heartbeat settings are invalid.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidHeartbeat {
    /// A peer would time out after one lost ping.
    #[error("ghost_timeout is {ghost:?} and must be at least two pings: {shortest:?}")]
    GhostTooShort {
        /// The ghost timeout as given.
        ghost: Duration,
        /// The shortest ghost timeout that the ping interval allows.
        shortest: Duration,
    },
    /// A duration is zero.
    #[error("{name} must be longer than zero")]
    Zero {
        /// The name of the setting.
        name: &'static str,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One lost ping must not cause a timeout: the minimum is two ping intervals, inclusive.
    #[test]
    fn ghost_timeout_below_two_pings_is_refused() {
        let two_pings = Heartbeat { ghost_timeout: Duration::from_secs(4), ..Heartbeat::default() };
        assert_eq!(two_pings.check(), Ok(()));
        let less = Heartbeat { ghost_timeout: Duration::from_millis(3_999), ..two_pings };
        let error = less.check().unwrap_err();
        assert_eq!(error.to_string(), "ghost_timeout is 3.999s and must be at least two pings: 4s");
        let zero = Heartbeat { handshake_timeout: Duration::ZERO, ..two_pings };
        assert_eq!(zero.check(), Err(InvalidHeartbeat::Zero { name: "handshake_timeout" }));
    }

    /// The presets have their documented values, and each is valid.
    #[test]
    fn presets_are_valid_and_as_documented() {
        for (preset, ping, check, ghost) in [
            (Heartbeat::low_latency(), 1, 1, 3),
            (Heartbeat::balanced(), 2, 2, 10),
            (Heartbeat::efficient(), 10, 30, 60),
        ] {
            assert_eq!(preset.check(), Ok(()));
            assert_eq!(preset.ping_interval.as_secs(), ping);
            assert_eq!(preset.health_check_interval.as_secs(), check);
            assert_eq!(preset.ghost_timeout.as_secs(), ghost);
            assert_eq!(preset.handshake_timeout.as_secs(), 10);
        }
        assert_eq!(Heartbeat::default(), Heartbeat::balanced());
    }
}
