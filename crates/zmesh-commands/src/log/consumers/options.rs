//! Consumer group options and limits.
//!
//! Pure. The limits are part of the replicated state machine, so they must be identical on all
//! replicas.

use std::time::Duration;

use super::refusal::Refusal;
use crate::codec::Wire;
use crate::log::name::is_name;

/// Maximum consumer groups per topic.
pub const GROUPS_MAX: usize = zmesh_base::limit::TOPIC_CONSUMER_GROUPS;
/// Maximum consumers per consumer group.
pub const MEMBERS_MAX: usize = zmesh_base::limit::CONSUMERS;
/// Maximum records per fetch, settlement or dead-letter operation, and maximum rows per page.
pub const BATCH_MAX: usize = zmesh_base::limit::FETCH_RECORDS;
/// Upper bound for a consumer group's pending-record and dead-letter limits.
pub const PENDING_MAX: u32 = zmesh_base::limit::PENDING_RECORDS;
/// The minimum ack timeout and session timeout.
pub const TIMEOUT_MIN: Duration = zmesh_base::limit::CONSUMER_TIMEOUT_MIN;
/// The maximum ack timeout, session timeout and redelivery delay.
pub const TIMEOUT_MAX: Duration = zmesh_base::limit::CONSUMER_TIMEOUT_MAX;

/// The delivery options of a consumer group.
///
/// A timeout never fires early, and restarts when the leader changes. See also
/// [`GroupPolicy`](super::GroupPolicy). When a consumer group is created,
/// [`Duration::MAX`] stands for the longest timeout.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire, serde::Serialize)]
pub struct GroupOptions {
    /// How long a consumer may hold a record before it is redelivered
    /// [default: 30 s; from 1 s to 1 day]. If too short, slow work is duplicated; if too long, a
    /// hung consumer delays its records. A consumer can extend the timeout.
    #[serde(serialize_with = "as_millis", rename = "ack_timeout_ms")]
    pub ack_timeout: Duration,
    /// How long a consumer may be inactive before it is removed [default: 15 s; from 1 s to 1 day].
    #[serde(serialize_with = "as_millis", rename = "session_timeout_ms")]
    pub session_timeout: Duration,
    /// Delivery attempts before a record becomes a dead letter [default: 5; at least 1].
    pub tries_max: u32,
    /// Maximum records in flight [default: 4,096; from 1 to 65,536]. With 1, the
    /// records that await redelivery count too, so 1 delivers all records in order.
    pub pending_max: u32,
    /// Maximum records in flight per consumer [default: 256; from 1 to 65,536]. Lower values spread
    /// slow work more evenly.
    pub member_pending_max: u32,
    /// The number of dead letters that do not count as pending [default: 4,096; at most 65,536].
    /// Any excess counts like a record that awaits redelivery.
    pub dead_max: u32,
}

/// The start position of a tail or a new consumer group.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub enum Start {
    /// The next record to be appended.
    #[wire(tag = 1)]
    End,
    /// The oldest retained record.
    #[default]
    #[wire(tag = 0)]
    First,
    /// The record at this offset. A consumer group starts at the oldest record if the offset is no
    /// longer retained, and at the end of the topic if the offset does not exist yet.
    #[wire(tag = 2)]
    Offset(u64),
}

/// The offset range of a topic.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Bounds {
    /// The oldest retained offset.
    pub first: u64,
    /// Offset that the next record will have.
    pub next: u64,
}

impl Default for GroupOptions {
    fn default() -> Self {
        Self {
            ack_timeout: Duration::from_secs(30),
            session_timeout: Duration::from_secs(15),
            tries_max: 5,
            pending_max: 4_096,
            member_pending_max: 256,
            dead_max: 4_096,
        }
    }
}

impl GroupOptions {
    /// Checks that every option is in range and that durations are whole milliseconds.
    ///
    /// # Errors
    ///
    /// [`Refusal::InvalidOptions`].
    pub fn check(&self) -> Result<(), Refusal> {
        let times = [self.ack_timeout, self.session_timeout].iter().all(is_valid_time);
        let counts = [self.pending_max, self.member_pending_max];
        let counts = counts.iter().all(|count| (1..=PENDING_MAX).contains(count));
        let is_valid = times && counts && self.tries_max > 0 && self.dead_max <= PENDING_MAX;
        if is_valid { Ok(()) } else { Err(Refusal::InvalidOptions) }
    }
}

impl Start {
    /// The first offset that a consumer group created now would deliver.
    pub fn resolve(self, bounds: Bounds) -> u64 {
        match self {
            Self::End => bounds.next,
            Self::First => bounds.first,
            Self::Offset(offset) => offset.clamp(bounds.first, bounds.next.max(bounds.first)),
        }
    }
}

/// Validates a consumer group or consumer name: ASCII letters, digits, `.`, `_` and `-`.
///
/// # Errors
///
/// [`Refusal::InvalidName`].
pub fn check_name(name: &str) -> Result<(), Refusal> {
    if is_name(name.as_bytes()) { Ok(()) } else { Err(Refusal::InvalidName) }
}

fn is_valid_time(time: &Duration) -> bool {
    (TIMEOUT_MIN..=TIMEOUT_MAX).contains(time) && time.subsec_nanos().is_multiple_of(1_000_000)
}

pub(super) fn as_millis<S: serde::Serializer>(
    time: &Duration,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_u128(time.as_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks both sides of each limit, because accepted values are replicated permanently.
    #[test]
    fn options_are_checked_on_both_sides() {
        let good = GroupOptions::default();
        assert_eq!(good.check(), Ok(()));
        let edge = GroupOptions {
            ack_timeout: TIMEOUT_MIN,
            session_timeout: TIMEOUT_MAX,
            tries_max: 1,
            pending_max: PENDING_MAX,
            member_pending_max: 1,
            dead_max: 0,
        };
        assert_eq!(edge.check(), Ok(()));
        for bad in [
            GroupOptions { ack_timeout: Duration::from_millis(999), ..good },
            GroupOptions { ack_timeout: Duration::from_micros(1_000_001), ..good },
            GroupOptions { session_timeout: TIMEOUT_MAX + Duration::from_millis(1), ..good },
            GroupOptions { tries_max: 0, ..good },
            GroupOptions { pending_max: 0, ..good },
            GroupOptions { pending_max: PENDING_MAX + 1, ..good },
            GroupOptions { member_pending_max: 0, ..good },
            GroupOptions { dead_max: PENDING_MAX + 1, ..good },
        ] {
            assert_eq!(bad.check(), Err(Refusal::InvalidOptions), "{bad:?}");
        }
    }

    /// The start position is clamped to the topic's offset range.
    #[test]
    fn start_is_within_the_topic() {
        let bounds = Bounds { first: 10, next: 20 };
        for (start, offset) in [
            (Start::First, 10),
            (Start::End, 20),
            (Start::Offset(3), 10),
            (Start::Offset(15), 15),
            (Start::Offset(99), 20),
        ] {
            assert_eq!(start.resolve(bounds), offset, "{start:?}");
        }
    }

    /// Names must not need escaping in tables, messages or scripts.
    #[test]
    fn names_are_short_and_plain() {
        assert_eq!(check_name("w1"), Ok(()));
        assert_eq!(check_name(&"w".repeat(255)), Ok(()));
        for name in ["", "a b", "ä", &"w".repeat(256)] {
            assert_eq!(check_name(name), Err(Refusal::InvalidName), "{name:?}");
        }
    }
}
