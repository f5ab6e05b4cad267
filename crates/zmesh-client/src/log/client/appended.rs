//! Results of append operations.

use zmesh_protocol::replica::ack::AckLevel;

/// The result of a committed append.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Appended {
    /// The offset of the first record. The others follow consecutively.
    pub first: u64,
    /// The number of records.
    pub count: u64,
    /// The index of the command in the Raft log of the topic's Raft group.
    pub index: u64,
    /// The term of the responding leader.
    pub term: u64,
    /// The acknowledgement level reached.
    pub level: AckLevel,
}

/// The result of an append. Which fields are set depends on the requested acknowledgement level.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Accepted {
    /// The offset of the first record. It is `None` below acknowledgement level `quorum`, because
    /// the append returns before offsets are assigned.
    pub first: Option<u64>,
    /// The number of records.
    pub count: u64,
    /// The index of the command in the Raft log of the topic's Raft group. It is `None` at
    /// acknowledgement level `none`, which waits for no response.
    pub index: Option<u64>,
    /// The term of the responding leader, or `None` at acknowledgement level `none`.
    pub term: Option<u64>,
    /// The acknowledgement level reached.
    pub level: AckLevel,
}

impl From<Appended> for Accepted {
    fn from(appended: Appended) -> Self {
        let Appended { first, count, index, term, level } = appended;
        Self { first: Some(first), count, index: Some(index), term: Some(term), level }
    }
}
