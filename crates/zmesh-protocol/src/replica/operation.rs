//! The wire protocol of replica operations: request subjects and response encoding.
//!
//! Pure.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use zmesh_transport::keys::Role;

use super::ack::{AckLevel, Applied};

/// The subject under which replicas exchange frames.
pub fn frames_subject(name: &str) -> String {
    format!("_{name}.raft")
}

/// The kinds of operations.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum OperationKind {
    /// Submits a command.
    Command,
    /// Looks up the outcome of a command.
    Inquire,
    /// Changes the membership.
    Member(MemberVerb),
    /// Queries the leader, listing the followers whose terms the client checks itself.
    ParallelQuery,
    /// Queries the leader.
    Query,
    /// Sends a blocking query to any replica.
    Wait,
}

/// A membership change. The payload is the member's name.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MemberVerb {
    /// Adds a learner.
    Add,
    /// Makes a learner a voter.
    Promote,
    /// Removes a member.
    Remove,
    /// Replaces a data directory. The payload is the old Raft id of the member, then its name.
    Replace,
    /// Transfers leadership.
    Transfer,
}

impl MemberVerb {
    /// Every kind of change.
    pub const ALL: [Self; 5] =
        [Self::Add, Self::Promote, Self::Remove, Self::Replace, Self::Transfer];

    const fn name(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Promote => "promote",
            Self::Remove => "remove",
            Self::Replace => "replace",
            Self::Transfer => "transfer",
        }
    }
}

impl OperationKind {
    /// The role that a peer needs to perform the operation.
    pub const fn needs(self) -> Role {
        match self {
            Self::Member(_) => Role::Admin,
            Self::Command | Self::Inquire | Self::ParallelQuery | Self::Query | Self::Wait => {
                Role::Client
            }
        }
    }

    /// The subject under which a replica accepts the operation, and forwards it.
    pub fn subject(self, name: &str) -> String {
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

/// The subject for stale queries, which a replica serves from its applied state.
pub fn stale_subject(name: &str) -> String {
    format!("{}.stale", OperationKind::Query.subject(name))
}

/// The subject under which a replica returns the initial members of its cluster.
pub fn bootstrap_subject(name: &str) -> String {
    format!("_{name}.member.bootstrap")
}

/// The subject under which a replica lists the members.
pub fn list_subject(name: &str) -> String {
    format!("_{name}.member.list")
}

/// The subject under which a replica returns its newest state hashes.
pub fn hash_subject(name: &str) -> String {
    format!("_{name}.hash")
}

/// The subject under which a replica returns its term.
pub fn term_subject(name: &str) -> String {
    ["_", name, ".term"].concat()
}

/// Encodes a term response as `raft id u64 | term u64`, little endian.
pub fn encode_term(raft_id: u64, term: u64) -> [u8; 16] {
    (u128::from(term) << 64 | u128::from(raft_id)).to_le_bytes()
}

/// Encodes a parallel read as `count u8 | raft id u64 of each follower | query`. Returns `None` if
/// there are too many followers.
pub fn with_followers(raft_ids: impl ExactSizeIterator<Item = u64>, query: &[u8]) -> Option<Bytes> {
    let mut bytes = BytesMut::with_capacity(1 + 8 * raft_ids.len() + query.len());
    bytes.put_u8(u8::try_from(raft_ids.len()).ok()?);
    raft_ids.for_each(|raft_id| bytes.put_u64_le(raft_id));
    bytes.put_slice(query);
    Some(bytes.freeze())
}

/// Splits a parallel read into its followers and query. Returns `None` if it is truncated.
pub fn split_followers(mut bytes: Bytes) -> Option<(Vec<u64>, Bytes)> {
    let count = bytes.try_get_u8().ok()?;
    let raft_ids = (0..count).map(|_| bytes.try_get_u64_le().ok()).collect::<Option<_>>()?;
    Some((raft_ids, bytes))
}

/// A successful response, in the form in which it was obtained. A conversion to the encoded form
/// copies it, so that is done only for the wire.
#[derive(Debug)]
pub enum OperationResponse {
    /// From the local replica.
    Applied(Applied),
    /// From another replica.
    Encoded(Bytes),
}

impl OperationResponse {
    /// The approximate size in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Applied(applied) => applied.response.len(),
            Self::Encoded(bytes) => bytes.len(),
        }
    }

    /// The form for the wire.
    pub fn encode(self) -> Bytes {
        match self {
            Self::Applied(applied) => encode(&applied),
            Self::Encoded(bytes) => bytes,
        }
    }

    /// Returns `None` if the response is invalid.
    pub fn decode(self) -> Option<Applied> {
        match self {
            Self::Applied(applied) => Some(applied),
            Self::Encoded(bytes) => decode(bytes),
        }
    }
}

/// Encodes a response as `index u64 | term u64 | level u8 | response`, little endian.
pub fn encode(applied: &Applied) -> Bytes {
    let mut bytes = BytesMut::with_capacity(17 + applied.response.len());
    bytes.put_u64_le(applied.index);
    bytes.put_u64_le(applied.term);
    bytes.put_u8(applied.level.number());
    bytes.put_slice(&applied.response);
    bytes.freeze()
}

/// Decodes a response. Returns `None` if it is invalid.
pub fn decode(mut bytes: Bytes) -> Option<Applied> {
    if bytes.len() < 17 {
        return None;
    }
    let index = bytes.get_u64_le();
    let term = bytes.get_u64_le();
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

    /// Decoding a peer's response never panics.
    #[test]
    fn answers_round_trip_and_short_ones_are_refused() {
        let level = AckLevel::AllUnsynced;
        let response = Bytes::from_static(b"x");
        let applied = Applied { index: 7, term: 2, level, response };
        let bytes = encode(&applied);
        assert_eq!(decode(bytes.clone()), Some(applied));
        let mut unknown_level = bytes.to_vec();
        unknown_level[16] = 0x80;
        assert_eq!(decode(unknown_level.into()), None, "no such level");
        for length in 0..17 {
            assert_eq!(decode(bytes.slice(..length)), None, "{length} bytes");
        }
    }
}
