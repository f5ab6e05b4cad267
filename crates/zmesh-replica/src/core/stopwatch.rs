//! Measures how long work takes, so that a turn ends before heartbeats are late.
//!
//! Pure, given its clock. It decides only when work is done, never its result. Without a clock, or
//! with a simulated one, no work takes time.

use std::time::Duration;

use super::Core;
use crate::consensus::Log;
use crate::machine::StateMachine;
use crate::time::{Clock, Time};

/// Applying commands and answering queries may each take the inverse of this of the election
/// timeout per turn.
const TURN_SHARES: u32 = 32;

/// The clock for the duration of work.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TurnStopwatch(Option<Clock>);

impl TurnStopwatch {
    pub(super) fn read(self) -> Time {
        self.0.map_or(Time::ZERO, |clock| clock.now())
    }

    /// Whether the driver times the work, and so also runs slow work aside.
    pub(super) fn is_running(self) -> bool {
        self.0.is_some()
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Bounds the work of each turn by this clock. The driver must then run
    /// [slow commands](Self::take_slow_command) and [slow reads](Self::take_slow_read).
    pub(crate) fn time_work_by(&mut self, clock: Clock) {
        self.stopwatch = TurnStopwatch(Some(clock));
    }

    /// The time after which a turn starts no further command, or no further query.
    pub(super) fn turn_time_max(&self) -> Duration {
        self.options.consensus.election_timeout_min / TURN_SHARES
    }
}
