//! What an append returns.

use crate::replica::AckLevel;

/// Records that were appended.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Appended {
    /// The offset of the first of them; the others follow without a gap.
    pub first: u64,
    /// The number of records.
    pub count: u64,
    /// The log index of the command, in the log of the topic's group.
    pub index: u64,
    /// The term of the leader that answered.
    pub term: u64,
    /// How durable the records are.
    pub level: AckLevel,
}

/// Records that were appended or handed over, as far as the requested level tells.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Accepted {
    /// The offset of the first of them; none below the level of the quorum, where it is not decided yet.
    pub first: Option<u64>,
    /// The number of records.
    pub count: u64,
    /// The log index of the command, in the log of the topic's group; none if there was no answer.
    pub index: Option<u64>,
    /// The term of the leader that answered; none if there was no answer.
    pub term: Option<u64>,
    /// How durable the records are.
    pub level: AckLevel,
}

impl From<Appended> for Accepted {
    fn from(appended: Appended) -> Self {
        let Appended { first, count, index, term, level } = appended;
        Self { first: Some(first), count, index: Some(index), term: Some(term), level }
    }
}
