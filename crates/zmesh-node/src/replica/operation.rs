//! Operations on a replica over the wire: the subjects of the requests, and the encoding of the answers.
//!
//! Pure.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::ack::{AckLevel, Applied};
use crate::keys::Role;

pub(super) fn frames_subject(name: &str) -> String {
    format!("_{name}.raft")
}

/// The kinds of operations.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Operation {
    /// Has a command applied.
    Command,
    /// Asks what became of a command.
    Inquire,
    /// Changes the members.
    Member(Verb),
    /// Asks the leader, and names the followers that the client asks for their terms.
    ParallelQuery,
    /// Asks the leader.
    Query,
    /// Sends any replica a query that waits for something to happen.
    Wait,
}

/// A change of members; the payload is the member's name.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Verb {
    Add,
    Promote,
    Remove,
    /// The payload is the old raft id of the member, then its name.
    Replace,
    Transfer,
}

impl Verb {
    pub(super) const ALL: [Self; 5] =
        [Self::Add, Self::Promote, Self::Remove, Self::Replace, Self::Transfer];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Promote => "promote",
            Self::Remove => "remove",
            Self::Replace => "replace",
            Self::Transfer => "transfer",
        }
    }
}

impl Operation {
    /// The role that a peer needs for it.
    pub(super) const fn needs(self) -> Role {
        match self {
            Self::Member(_) => Role::Admin,
            Self::Command | Self::Inquire | Self::ParallelQuery | Self::Query | Self::Wait => {
                Role::Client
            }
        }
    }

    /// The subject under which a replica accepts the operation, and forwards it.
    pub(crate) fn subject(self, name: &str) -> String {
        match self {
            Self::Command => ["_", name, ".command"].concat(),
            Self::Inquire => ["_", name, ".inquire"].concat(),
            Self::Member(verb) => ["_", name, ".member.", verb.name()].concat(),
            Self::ParallelQuery => ["_", name, ".query.parallel"].concat(),
            Self::Query => ["_", name, ".query"].concat(),
            Self::Wait => ["_", name, ".query.wait"].concat(),
        }
    }
}

/// The subject under which a replica answers a query from what it has applied.
pub(crate) fn stale_subject(name: &str) -> String {
    format!("{}.stale", Operation::Query.subject(name))
}

/// The subject under which a replica returns the initial members of its cluster.
pub(super) fn bootstrap_subject(name: &str) -> String {
    format!("_{name}.member.bootstrap")
}

/// The subject under which a replica lists the members.
pub(super) fn list_subject(name: &str) -> String {
    format!("_{name}.member.list")
}

/// The subject under which a replica returns its newest state hashes.
pub(super) fn hash_subject(name: &str) -> String {
    format!("_{name}.hash")
}

/// The subject under which a replica tells its term.
pub(super) fn term_subject(name: &str) -> String {
    ["_", name, ".term"].concat()
}

/// `raft id u64 | term u64`, little endian.
pub(super) fn encode_term(raft_id: u64, term: u64) -> [u8; 16] {
    (u128::from(term) << 64 | u128::from(raft_id)).to_le_bytes()
}

/// `count u8 | raft id u64 of each follower | query`; none if they are too many.
pub(super) fn with_followers(
    raft_ids: impl ExactSizeIterator<Item = u64>,
    query: &[u8],
) -> Option<Bytes> {
    let mut bytes = BytesMut::with_capacity(1 + 8 * raft_ids.len() + query.len());
    bytes.put_u8(u8::try_from(raft_ids.len()).ok()?);
    raft_ids.for_each(|raft_id| bytes.put_u64_le(raft_id));
    bytes.put_slice(query);
    Some(bytes.freeze())
}

/// The followers and the query of a parallel read; none if it is cut short.
#[cfg(feature = "replica")]
pub(super) fn split_followers(mut bytes: Bytes) -> Option<(Vec<u64>, Bytes)> {
    let count = bytes.try_get_u8().ok()?;
    let raft_ids = (0..count).map(|_| bytes.try_get_u64_le().ok()).collect::<Option<_>>()?;
    Some((raft_ids, bytes))
}

/// `index u64 | term u64 | level u8 | response`, little endian.
pub(super) fn encode(applied: &Applied) -> Bytes {
    let mut bytes = BytesMut::with_capacity(17 + applied.response.len());
    bytes.put_u64_le(applied.index);
    bytes.put_u64_le(applied.term);
    bytes.put_u8(applied.level.number());
    bytes.put_slice(&applied.response);
    bytes.freeze()
}

/// Decodes an answer; none if it is not valid.
pub(crate) fn decode(mut bytes: Bytes) -> Option<Applied> {
    if bytes.len() < 17 {
        return None;
    }
    let (index, term) = (bytes.get_u64_le(), bytes.get_u64_le());
    let level = AckLevel::from_number(bytes.get_u8())?;
    Some(Applied { index, term, level, response: bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parallel_reads_round_trip_and_short_ones_are_refused() {
        let bytes = with_followers([7, 9].into_iter(), b"q").unwrap();
        assert_eq!(split_followers(bytes.clone()), Some((vec![7, 9], "q".into())));
        assert!((0..17).all(|length| split_followers(bytes.slice(..length)).is_none()));
        assert_eq!(with_followers([1; 256].into_iter(), b"q"), None);
        assert_eq!(encode_term(1, 2)[..], [1_u64.to_le_bytes(), 2_u64.to_le_bytes()].concat());
    }

    /// Whatever a peer answers, it is an answer or it is not; nothing panics.
    #[test]
    fn answers_round_trip_and_short_ones_are_refused() {
        let (level, response) = (AckLevel::AllUnsynced, Bytes::from_static(b"x"));
        let applied = Applied { index: 7, term: 2, level, response };
        let bytes = encode(&applied);
        assert_eq!(decode(bytes.clone()), Some(applied));
        let mut unheard = bytes.to_vec();
        unheard[16] = 0x80;
        assert_eq!(decode(unheard.into()), None, "no such level");
        for length in 0..17 {
            assert_eq!(decode(bytes.slice(..length)), None, "{length} bytes");
        }
    }
}
