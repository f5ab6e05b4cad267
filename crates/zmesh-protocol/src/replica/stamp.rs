//! The time that the leader attaches to the commands it proposes.
//!
//! ```text
//! stamped   7 | time u64 | submission
//!           8 | time u64 | ahead u64 | submission      after a step of the clock
//! ```
//!
//! A stamp without a submission is a tick, which runs the timers that are due.
//!
//! Pure. Numbers are little endian.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::Reader;

/// How far a member's wall clock may be from the cluster's time. Beyond it, the member logs a
/// warning and gives up leadership.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_millis(500);

const STAMPED: u8 = 7;
const STEPPED: u8 = 8;
/// The latest time, about the year 6400. Adding a TTL to it cannot overflow.
const TIME_MAX: u64 = (1 << 47) - 1;

/// A reading of the leader's clock.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Stamp {
    /// Log time: milliseconds since the Unix epoch.
    pub time: u64,
    /// Set if the difference to the previous stamp is not a measured duration, because the leader
    /// or the wall clocks have changed. It holds how far log time is ahead of the wall clocks.
    pub step: Option<u64>,
}

/// The clock of a state machine: the result of the stamps that it has applied.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Logged {
    /// The latest time, or 0 before the first stamp.
    pub time: u64,
    /// How far that time was ahead of the wall clocks.
    pub ahead: u64,
}

impl Stamp {
    /// Attaches the stamp to a submission.
    pub fn attach(self, submission: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(17 + submission.len());
        out.put_u8(if self.step.is_some() { STEPPED } else { STAMPED });
        out.put_u64_le(self.time.clamp(1, TIME_MAX));
        self.step.iter().for_each(|ahead| out.put_u64_le(*ahead));
        out.put_slice(submission);
        out.freeze()
    }

    /// Separates a stamp from its submission, or returns `None` if there is no valid stamp.
    pub fn detach(bytes: &Bytes) -> Option<(Self, Bytes)> {
        let (stamp, rest) = Self::split(bytes)?;
        Some((stamp, bytes.slice(bytes.len() - rest.len()..)))
    }

    #[inline]
    pub(super) fn split(mut input: &[u8]) -> Option<(Self, &[u8])> {
        let kind = input.u8().ok().filter(|kind| matches!(*kind, STAMPED | STEPPED))?;
        let time = input.u64().ok().filter(|time| (1..=TIME_MAX).contains(time))?;
        let step = (kind == STEPPED).then(|| input.u64()).transpose().ok()?;
        Some((Self { time, step }, input))
    }
}
