//! What a consumer group command says about the timer wheels of feature levels 1 to 3.
//!
//! Pure.

use std::time::Duration;

use crate::codec::Wire;

/// The timeout that a timer wheel measures.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum WheelKind {
    /// The ack timeout of deliveries.
    #[wire(tag = 0)]
    Deliveries,
    /// The session timeout of consumers.
    #[wire(tag = 1)]
    Members,
}

impl WheelKind {
    /// The number used in commands and timer ids.
    pub const fn number(self) -> u8 {
        match self {
            Self::Deliveries => 0,
            Self::Members => 1,
        }
    }

    /// The length of one round.
    pub fn step(self, timeout: Duration) -> Duration {
        timeout / self.steps()
    }

    /// Whether the full timeout has passed from an event in `round` to the round `now`. The first
    /// is not counted, because it started before the event. Expiry is therefore up to one round
    /// late, but never early.
    pub fn has_expired(self, round: u64, now: u64) -> bool {
        now.saturating_sub(round) > u64::from(self.steps())
    }

    /// Rounds per timeout. More rounds are more precise but need more log entries.
    const fn steps(self) -> u32 {
        match self {
            Self::Deliveries => 4,
            Self::Members => 2,
        }
    }
}
