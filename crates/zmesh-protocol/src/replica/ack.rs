//! Acknowledgement levels: the level a client requests for a write, and the level the write
//! reached.
//!
//! A client prefixes the submission with the level:
//!
//! ```text
//! 0x10                none        0x12                quorum (also without a prefix)
//! 0x11                leader      0x13 | minimum u8   all
//! ```
//!
//! No submission starts with one of these bytes. The level is not part of the submission, so the
//! same command may be resubmitted with a different level.
//!
//! The levels correspond to Kafka's `acks` and `min.insync.replicas`, with Raft's quorum in
//! between. Pure; decoding never panics and copies nothing.

use std::fmt;
use std::str::FromStr;

use bytes::{Buf, BufMut, Bytes, BytesMut};

const NONE: u8 = 0x10;
const LEADER: u8 = 0x11;
const QUORUM: u8 = 0x12;
const ALL: u8 = 0x13;

/// The result of a command or query. A command is committed and applied, unless its caller
/// requested a lower [level](AckLevel).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Applied {
    /// The log index of the command; for a query, the applied index it was answered at.
    pub index: u64,
    /// The term of the command; for a query, the current term.
    pub term: u64,
    /// The durability of the command or, for a query, of the state that was read.
    pub level: AckLevel,
    /// The state machine's response; empty for a command acknowledged below the quorum level.
    pub response: Bytes,
}

/// When a write is acknowledged.
///
/// | | acknowledged when | can be lost |
/// |---|---|---|
/// | `none` | never: the call returns once the command is passed to the transport | by any failure |
/// | `leader` | it is on the leader's disk | by a leader change, even a brief one |
/// | `quorum` | it is committed and applied | only with the disks of a quorum |
/// | `all` | it is also on every in-sync replica | only with the disks of all in-sync replicas |
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub enum Acks {
    /// No response and no retry. The caller does not learn whether the write was applied; a write
    /// that does not reach a leader is counted on the node that drops it.
    None,
    /// The write is on the leader's disk only. It is lost if a new leader does not have it. The
    /// state machine's response is not available yet.
    Leader,
    /// The write is on the disks of a quorum, and applied.
    #[default]
    Quorum,
    /// The write is applied and on the disks of all in-sync voters: those that were fully caught up
    /// within the lag limit, `Options::in_sync_lag_max`. The leader does not wait for a
    /// voter that drops out of the in-sync set.
    All {
        /// The minimum number of in-sync replicas, including the leader. With fewer, the write is
        /// rejected.
        min_insync: u8,
    },
}

impl fmt::Display for Acks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Leader => f.write_str("leader"),
            Self::Quorum => f.write_str("quorum"),
            Self::All { min_insync } => write!(f, "all:{min_insync}"),
        }
    }
}

/// The text is not a valid acknowledgement level.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("expected `none`, `leader`, `quorum`, `all`, or `all:N` for at least N replicas")]
pub struct InvalidAcks;

/// Parses a level. A plain `all` means `all:1`, which the leader satisfies by itself.
impl FromStr for Acks {
    type Err = InvalidAcks;

    fn from_str(text: &str) -> Result<Self, InvalidAcks> {
        match text {
            "none" => Ok(Self::None),
            "leader" => Ok(Self::Leader),
            "quorum" => Ok(Self::Quorum),
            "all" => Ok(Self::All { min_insync: 1 }),
            _ => {
                let minimum = text.strip_prefix("all:").and_then(|text| text.parse().ok());
                let min_insync = minimum.filter(|minimum| *minimum > 0).ok_or(InvalidAcks)?;
                Ok(Self::All { min_insync })
            }
        }
    }
}

/// The durability of an acknowledged write. The discriminants are part of the wire format.
///
/// The `Unsynced` levels count copies that were written but possibly not synced: the write may be
/// lost if all machines with a copy lose power. These levels are reported when replicas are
/// configured not to sync every write.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
#[repr(u8)]
pub enum AckLevel {
    /// Accepted, but any failure may still lose it.
    None = 0,
    /// On the disk of the leader.
    Leader = 1,
    /// On the disks of a quorum.
    Quorum = 2,
    /// On the disks of all in-sync replicas.
    All = 3,
    /// Written by the leader.
    LeaderUnsynced = 0x81,
    /// Written by a quorum.
    QuorumUnsynced = 0x82,
    /// Written by all in-sync replicas.
    AllUnsynced = 0x83,
}

impl AckLevel {
    const LEVELS: [Self; 7] = [
        Self::None,
        Self::Leader,
        Self::Quorum,
        Self::All,
        Self::LeaderUnsynced,
        Self::QuorumUnsynced,
        Self::AllUnsynced,
    ];

    /// Returns the level with this wire value.
    pub const fn from_number(number: u8) -> Option<Self> {
        let mut position = 0;
        while position < Self::LEVELS.len() {
            if Self::LEVELS[position] as u8 == number {
                return Some(Self::LEVELS[position]);
            }
            position += 1;
        }
        None
    }

    /// The wire value: the lowest two bits are the level, and the highest bit is set if some copies
    /// may be unsynced.
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// The name used in output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Leader => "leader",
            Self::Quorum => "quorum",
            Self::All => "all",
            Self::LeaderUnsynced => "leader-unsynced",
            Self::QuorumUnsynced => "quorum-unsynced",
            Self::AllUnsynced => "all-unsynced",
        }
    }

    /// Whether every counted copy was synced to disk.
    pub const fn is_durable(self) -> bool {
        !matches!(self, Self::None) && self.number() & 0x80 == 0
    }

    /// Whether the level is at least the one that `acks` requests.
    pub const fn reaches(self, acks: Acks) -> bool {
        let asked = match acks {
            Acks::None => 0,
            Acks::Leader => 1,
            Acks::Quorum => 2,
            Acks::All { .. } => 3,
        };
        self.number() & 0x7f >= asked
    }
}

impl fmt::Display for AckLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// What is known about a command when the call returns.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Acknowledged {
    /// The command was passed to the transport; nothing else is known.
    Sent,
    /// The leader has the command. It will be committed soon, or lost with the leader.
    Accepted {
        /// The command's position in the leader's log, which is final once it is committed.
        index: u64,
        /// The term of that entry.
        term: u64,
        /// [`AckLevel::Leader`] or [`AckLevel::LeaderUnsynced`].
        level: AckLevel,
    },
    /// The command is committed and applied.
    Applied(Applied),
}

impl Acknowledged {
    /// The durability of the command.
    pub const fn level(&self) -> AckLevel {
        match self {
            Self::Sent => AckLevel::None,
            Self::Accepted { level, .. } => *level,
            Self::Applied(applied) => applied.level,
        }
    }
}

/// Prefixes a submission with the level.
#[inline]
pub fn prefix(acks: Acks, submission: Bytes) -> Bytes {
    let (level, minimum) = match acks {
        Acks::Quorum => return submission,
        Acks::None => (NONE, None),
        Acks::Leader => (LEADER, None),
        Acks::All { min_insync } => (ALL, Some(min_insync)),
    };
    let mut bytes = BytesMut::with_capacity(2 + submission.len());
    bytes.put_u8(level);
    bytes.extend(minimum);
    bytes.put_slice(&submission);
    bytes.freeze()
}

/// Splits the level prefix from a submission. Returns `None` if the prefix is truncated.
#[inline]
pub fn split(mut bytes: Bytes) -> Option<(Acks, Bytes)> {
    let acks = match bytes.first() {
        Some(&NONE) => Acks::None,
        Some(&LEADER) => Acks::Leader,
        Some(&QUORUM) => Acks::Quorum,
        Some(&ALL) => {
            bytes.advance(1);
            Acks::All { min_insync: *bytes.first()? }
        }
        Some(_) | None => return Some((Acks::Quorum, bytes)),
    };
    bytes.advance(1);
    Some((acks, bytes))
}

/// Returns the synced or unsynced variant of this level, according to `is_durable`.
#[inline]
pub const fn held(level: AckLevel, is_durable: bool) -> AckLevel {
    match level {
        AckLevel::None => AckLevel::None,
        AckLevel::Leader | AckLevel::LeaderUnsynced if is_durable => AckLevel::Leader,
        AckLevel::Leader | AckLevel::LeaderUnsynced => AckLevel::LeaderUnsynced,
        AckLevel::Quorum | AckLevel::QuorumUnsynced if is_durable => AckLevel::Quorum,
        AckLevel::Quorum | AckLevel::QuorumUnsynced => AckLevel::QuorumUnsynced,
        AckLevel::All | AckLevel::AllUnsynced if is_durable => AckLevel::All,
        AckLevel::All | AckLevel::AllUnsynced => AckLevel::AllUnsynced,
    }
}

/// Classifies a leader's response by the level it reached.
#[inline]
pub fn classify(applied: Applied) -> Acknowledged {
    let Applied { index, term, level, .. } = applied;
    match level {
        AckLevel::None => Acknowledged::Sent,
        AckLevel::Leader | AckLevel::LeaderUnsynced => {
            Acknowledged::Accepted { index, term, level }
        }
        AckLevel::All | AckLevel::AllUnsynced | AckLevel::Quorum | AckLevel::QuorumUnsynced => {
            Acknowledged::Applied(applied)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const EVERY: [Acks; 5] = [
        Acks::None,
        Acks::Leader,
        Acks::Quorum,
        Acks::All { min_insync: 0 },
        Acks::All { min_insync: 0x13 },
    ];

    /// Older clients send no level, which means quorum.
    #[test]
    fn level_prefix_round_trips_and_defaults_to_quorum() {
        let submission = Bytes::from_static(b"\x01submission");
        for acks in EVERY {
            let parts = split(prefix(acks, submission.clone()));
            assert_eq!(parts, Some((acks, submission.clone())), "{acks}");
        }
        assert_eq!(split(submission.clone()), Some((Acks::Quorum, submission)));
        let explicit = split(Bytes::from_static(b"\x12\x01x"));
        assert_eq!(explicit, Some((Acks::Quorum, Bytes::from_static(b"\x01x"))));
        assert_eq!(split(Bytes::from_static(b"\x13")), None, "the minimum is missing");
    }

    #[test]
    fn texts_round_trip_and_others_are_refused() {
        for acks in EVERY.into_iter().filter(|acks| *acks != Acks::All { min_insync: 0 }) {
            assert_eq!(acks.to_string().parse(), Ok(acks));
        }
        assert_eq!("all".parse(), Ok(Acks::All { min_insync: 1 }));
        for bad in ["", "two", "ALL", "all:", "all:0", "all:256", "all:-1", "quorum:2"] {
            assert_eq!(bad.parse::<Acks>(), Err(InvalidAcks), "{bad}");
        }
    }

    /// The level of a reply is compared with the requested level; the unsynced flag must not make
    /// it stronger.
    #[test]
    fn level_satisfies_weaker_acks_and_unsynced_is_not_durable() {
        for level in AckLevel::LEVELS {
            assert_eq!(AckLevel::from_number(level.number()), Some(level));
            assert!(level.reaches(Acks::None));
            assert_eq!(level.is_durable(), (1..4).contains(&level.number()), "{level}");
            assert_eq!(serde_json::to_value(level).unwrap(), level.name());
        }
        let all = Acks::All { min_insync: 1 };
        assert!(AckLevel::AllUnsynced.reaches(all) && !AckLevel::QuorumUnsynced.reaches(all));
        assert!(!AckLevel::LeaderUnsynced.reaches(Acks::Quorum));
        assert_eq!(AckLevel::from_number(0x80), None, "`none` has no unsynced variant");
    }

    proptest! {
        /// Any input is either split into a level and a remainder, or rejected.
        #[test]
        fn any_bytes_are_split_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..9)) {
            let bytes = Bytes::from(bytes);
            if let Some((acks, rest)) = split(bytes.clone()) {
                prop_assert!(rest.len() + 2 >= bytes.len());
                prop_assert_eq!(split(prefix(acks, rest.clone())), match acks {
                    // Quorum adds no prefix, so the remainder is split again.
                    Acks::Quorum => split(rest),
                    Acks::All { .. } | Acks::Leader | Acks::None => Some((acks, rest)),
                });
            }
        }
    }
}
