//! Cluster membership: the initial members and subsequent changes.
//!
//! Raft identifies members only by number. Their names are stored with each change in zmesh's own
//! format, in entries of kind [`EntryKind::Membership`](crate::wal::EntryKind): the first entry of
//! every log is the [`Bootstrap`], and every later one is a [`Change`]. The protobuf that the
//! `raft` crate needs is built from these and never parsed from a peer's bytes.
//!
//! A raft id is chosen at random for each data directory and never reused: a replica that lost its
//! disk has lost its votes, so it must rejoin with a new id.
//!
//! Pure.

use std::ops::RangeInclusive;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use protobuf::Message as _;
use raft::prelude::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};
use uuid::Uuid;
use zmesh_base::SmallMap;

pub use crate::feature::{LEVEL_MAX, LEVEL_MIN};
use crate::id::NodeId;

/// One member of a Raft group.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, serde::Serialize)]
pub struct Member {
    /// Its raft id: random per data directory, never zero, never reused.
    pub raft_id: u64,
    /// The node that runs it.
    pub node: NodeId,
    /// Whether it votes; a learner receives all entries but does not vote.
    pub voter: bool,
}

/// The initial members of a cluster, identical on all of them, and the clusters that it replaced.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Bootstrap {
    members: Vec<Member>,
    former: Vec<Uuid>,
}

/// How many replaced clusters are remembered.
const FORMER_MAX: usize = 6;

/// Why a list of members is invalid.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidBootstrap {
    /// Two members have the same raft id or the same node id.
    #[error("{node} is listed twice, or has the raft id of another member")]
    Duplicate {
        /// The node of the duplicate member.
        node: NodeId,
    },
    /// The bytes do not encode a member list.
    #[error("not a list of members")]
    Malformed,
    /// No member votes.
    #[error("no member is a voter")]
    NoVoter,
    /// A member has raft id zero, which Raft reserves for "no replica".
    #[error("{node} has the reserved raft id 0")]
    ZeroId {
        /// The node of that member.
        node: NodeId,
    },
}

/// A change from one membership to the next.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Change {
    /// Adds a member, promotes a learner to voter, or demotes a voter to learner.
    Add(Member),
    /// Removes a member by its raft id. The id can never rejoin.
    Remove(u64),
}

/// The members as of the last applied entry, and their agreed feature level.
#[derive(Clone, Debug, PartialEq)]
pub struct Membership {
    names: SmallMap<u64, NodeId>,
    conf: ConfState,
    level: u32,
}

impl Bootstrap {
    /// The index of the entry that holds the bootstrap.
    pub const INDEX: u64 = 1;
    /// The term of that entry, and the first term of every member.
    pub const TERM: u64 = 1;

    /// Validates and sorts the members.
    ///
    /// # Errors
    ///
    /// [`InvalidBootstrap`] names the invalid member.
    pub fn new(mut members: Vec<Member>) -> Result<Self, InvalidBootstrap> {
        members.sort();
        for (at, member) in members.iter().enumerate() {
            if member.raft_id == 0 {
                return Err(InvalidBootstrap::ZeroId { node: member.node.clone() });
            }
            let same =
                |other: &Member| other.raft_id == member.raft_id || other.node == member.node;
            if members[..at].iter().any(same) {
                return Err(InvalidBootstrap::Duplicate { node: member.node.clone() });
            }
        }
        if !members.iter().any(|member| member.voter) {
            return Err(InvalidBootstrap::NoVoter);
        }
        Ok(Self { members, former: Vec::new() })
    }

    /// The members, sorted by raft id.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Records that this cluster replaces `cluster`, whose bootstrap is `former`, and every cluster
    /// that `former` replaced.
    pub fn instead_of(mut self, cluster: Uuid, former: &Self) -> Self {
        let all = std::iter::once(cluster).chain(former.former.iter().copied());
        self.former = all.take(FORMER_MAX).collect();
        self
    }

    /// The ids of the clusters that this cluster replaced, most recent first. A replica of one of
    /// those clusters has outdated state.
    pub fn former(&self) -> &[Uuid] {
        &self.former
    }

    /// The cluster id, derived from the bootstrap: equal members give an equal id.
    pub fn cluster_id(&self) -> Uuid {
        // FNV-1a over the canonical encoding: every initial member, in every version, computes the
        // same id.
        const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
        const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
        let hash = self
            .encode()
            .iter()
            .fold(OFFSET, |hash, byte| (hash ^ u128::from(*byte)).wrapping_mul(PRIME));
        Uuid::from_u128(hash)
    }

    /// Encodes the first log entry: the members as [changes](Change), then 16 bytes for each former
    /// cluster.
    pub fn encode(&self) -> Bytes {
        let changes: Vec<Change> = self.members.iter().cloned().map(Change::Add).collect();
        let former = self.former.iter().flat_map(|cluster| *cluster.as_bytes());
        encode_changes(&changes).into_iter().chain(former).collect()
    }

    /// Decodes the first log entry.
    ///
    /// # Errors
    ///
    /// [`InvalidBootstrap`]: the bytes are malformed, or a member is invalid.
    pub fn decode(data: &Bytes) -> Result<Self, InvalidBootstrap> {
        let mut input = data.clone();
        let changes = take_changes(&mut input).ok_or(InvalidBootstrap::Malformed)?;
        let member = |change| match change {
            Change::Add(member) => Ok(member),
            Change::Remove(_) => Err(InvalidBootstrap::Malformed),
        };
        let members = Self::new(changes.into_iter().map(member).collect::<Result<_, _>>()?)?;
        match input.as_chunks::<16>() {
            (former, []) if former.len() <= FORMER_MAX => Ok(Self {
                former: former.iter().map(|id| Uuid::from_bytes(*id)).collect(),
                ..members
            }),
            _ => Err(InvalidBootstrap::Malformed),
        }
    }
}

impl Membership {
    /// The membership at the beginning of a log.
    pub fn new(bootstrap: &Bootstrap) -> Self {
        let names = bootstrap.members.iter().map(|m| (m.raft_id, m.node.clone())).collect();
        let of =
            |voter| bootstrap.members.iter().filter(move |m| m.voter == voter).map(|m| m.raft_id);
        let conf = ConfState {
            voters: of(true).collect(),
            learners: of(false).collect(),
            ..ConfState::default()
        };
        Self { names, conf, level: LEVEL_MIN }
    }

    /// An empty membership, used as a placeholder until one is read.
    pub fn none() -> Self {
        Self { names: SmallMap::new(), conf: ConfState::default(), level: LEVEL_MIN }
    }

    /// The agreed feature level. All members support it, and every new member must.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Raises the agreed feature level. It never decreases.
    pub fn agree(&mut self, level: u32) {
        self.level = self.level.max(level);
    }

    /// The members, sorted by raft id. During joint consensus, a voter of either configuration
    /// counts as a voter.
    pub fn members(&self) -> impl Iterator<Item = Member> + '_ {
        self.names.iter().map(|(&raft_id, node)| {
            let voter = self.is_voter(raft_id);
            Member { raft_id, node: node.clone(), voter }
        })
    }

    /// Whether a raft id belongs to a member.
    pub fn contains(&self, raft_id: u64) -> bool {
        self.names.contains_key(&raft_id)
    }

    /// Whether a raft id belongs to a voter; during joint consensus, of either configuration.
    pub fn is_voter(&self, raft_id: u64) -> bool {
        self.conf.voters.contains(&raft_id) || self.conf.voters_outgoing.contains(&raft_id)
    }

    /// The node that runs a member.
    pub fn node(&self, raft_id: u64) -> Option<&NodeId> {
        self.names.get(&raft_id)
    }

    /// Whether the Raft group is in joint consensus.
    pub fn is_joint(&self) -> bool {
        !self.conf.voters_outgoing.is_empty()
    }

    /// Encodes the membership as it is stored in a snapshot:
    ///
    /// ```text
    /// membership  count u8 | flags u8 (1: auto-leave joint consensus, 2: a level follows) | level u32
    ///             | member...
    /// member      raft id u64 | roles u8 (1 voter, 2 voter of the outgoing configuration,
    ///             4 learner, 8 learner after joint consensus) | name bytes u8 | name
    /// ```
    ///
    /// # Panics
    ///
    /// If there are more than 255 members, which no change can produce.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(u8::try_from(self.names.len()).expect("a cluster has a handful of members"));
        let has_level = self.level > LEVEL_MIN;
        out.put_u8(u8::from(self.conf.auto_leave) | u8::from(has_level) << 1);
        if has_level {
            out.put_u32_le(self.level);
        }
        for (raft_id, node) in &self.names {
            let name = node.as_str().as_bytes();
            out.put_u64_le(*raft_id);
            out.put_u8(self.roles(*raft_id));
            out.put_u8(u8::try_from(name.len()).expect("a node id has at most 64 bytes"));
            out.put_slice(name);
        }
        out.freeze()
    }

    /// Decodes a membership. Returns `None` for bytes that [`Self::encode`] does not produce, and
    /// for configurations that no change can produce, on which the `raft` crate would panic.
    pub fn decode(data: &Bytes) -> Option<Self> {
        let mut input = data.clone();
        let count = input.try_get_u8().ok()?;
        let flags = input.try_get_u8().ok()?;
        let mut names = SmallMap::new();
        let mut conf = ConfState::default();
        let level = match flags & 2 {
            0 => LEVEL_MIN,
            _ => input.try_get_u32_le().ok().filter(|level| AGREED.contains(level))?,
        };
        for _ in 0..count {
            let raft_id = input.try_get_u64_le().ok().filter(|raft_id| *raft_id != 0)?;
            let roles = input.try_get_u8().ok()?;
            let name_bytes = usize::from(input.try_get_u8().ok()?);
            if input.remaining() < name_bytes || names.keys().next_back() >= Some(&raft_id) {
                return None;
            }
            let name = input.split_to(name_bytes);
            let node = NodeId::new(std::str::from_utf8(&name).ok()?).ok()?;
            names.insert(raft_id, node);
            match roles {
                1 => conf.voters.push(raft_id),
                2 => conf.voters_outgoing.push(raft_id),
                3 => {
                    conf.voters.push(raft_id);
                    conf.voters_outgoing.push(raft_id);
                }
                4 => conf.learners.push(raft_id),
                10 => {
                    conf.voters_outgoing.push(raft_id);
                    conf.learners_next.push(raft_id);
                }
                _ => return None,
            }
        }
        conf.auto_leave = flags & 1 != 0;
        let sound = !conf.voters.is_empty()
            && flags <= 3
            && (!conf.auto_leave || !conf.voters_outgoing.is_empty())
            && !input.has_remaining();
        sound.then_some(Self { names, conf, level })
    }

    fn roles(&self, raft_id: u64) -> u8 {
        let in_each = [
            &self.conf.voters,
            &self.conf.voters_outgoing,
            &self.conf.learners,
            &self.conf.learners_next,
        ];
        let bit = |(at, ids): (usize, &Vec<u64>)| u8::from(ids.contains(&raft_id)) << at;
        in_each.into_iter().enumerate().map(bit).sum()
    }

    pub(super) fn conf_state(&self) -> &ConfState {
        &self.conf
    }

    /// Adopts the configuration that Raft derived from `changes`, and drops members that are not in
    /// it. Raft may track a replica that is not a member yet: see `add_self_as_learner`.
    pub(super) fn apply(&mut self, changes: &[Change], mut conf: ConfState) {
        for change in changes {
            if let Change::Add(member) = change {
                self.names.insert(member.raft_id, member.node.clone());
            }
        }
        let ids = [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next];
        self.names.retain(|raft_id, _| ids.iter().any(|ids| ids.contains(raft_id)));
        conf.learners.retain(|raft_id| self.names.contains_key(raft_id));
        self.conf = conf;
    }
}

/// Converts changes for the `raft` crate. An empty list leaves joint consensus.
pub(super) fn conf_change(changes: &[Change]) -> ConfChangeV2 {
    let single = |change: &Change| {
        let mut single = ConfChangeSingle::default();
        match change {
            Change::Add(member) => {
                single.node_id = member.raft_id;
                single.set_change_type(if member.voter {
                    ConfChangeType::AddNode
                } else {
                    ConfChangeType::AddLearnerNode
                });
            }
            Change::Remove(raft_id) => {
                single.node_id = *raft_id;
                single.set_change_type(ConfChangeType::RemoveNode);
            }
        }
        single
    };
    let mut conf_change = ConfChangeV2::default();
    conf_change.set_changes(changes.iter().map(single).collect::<Vec<_>>().into());
    conf_change
}

/// Encodes [`conf_change`] as protobuf, which only the `raft` crate reads, when the change is
/// proposed.
pub(super) fn encode_conf_change(changes: &[Change]) -> Bytes {
    let bytes = conf_change(changes).write_to_bytes();
    bytes.expect("writing protobuf to memory cannot fail").into()
}

/// Encodes a list of membership changes:
///
/// ```text
/// changes  count u8 | change...
/// change   kind u8 (0 remove, 1 add learner, 2 add voter) | raft id u64 | name bytes u8 | name
/// ```
pub(super) fn encode_changes(changes: &[Change]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(u8::try_from(changes.len()).expect("a change has a handful of members"));
    for change in changes {
        match change {
            Change::Add(member) => {
                let name = member.node.as_str().as_bytes();
                out.put_u8(if member.voter { 2 } else { 1 });
                out.put_u64_le(member.raft_id);
                out.put_u8(u8::try_from(name.len()).expect("a node id has at most 64 bytes"));
                out.put_slice(name);
            }
            Change::Remove(raft_id) => {
                out.put_u8(0);
                out.put_u64_le(*raft_id);
                out.put_u8(0);
            }
        }
    }
    out.freeze()
}

/// Encodes the entry that sets the agreed feature level. It does not change the members, and is a
/// no-op for builds without feature levels.
///
/// ```text
/// level  0 u8 | level u32
/// ```
pub fn encode_level(level: u32) -> Bytes {
    let mut out = BytesMut::with_capacity(5);
    out.put_u8(0);
    out.put_u32_le(level);
    out.freeze()
}

/// Decodes the output of [`encode_level`]; `None` for any other bytes, or for a level that this
/// build does not support.
pub fn decode_level(data: &Bytes) -> Option<u32> {
    match data.split_first_chunk::<5>() {
        Some((&[0, a, b, c, d], [])) => Some(u32::from_le_bytes([a, b, c, d])),
        _ => None,
    }
    .filter(|level| AGREED.contains(level))
}

/// The levels that members can agree on.
const AGREED: RangeInclusive<u32> = LEVEL_MIN + 1..=LEVEL_MAX;

/// Decodes changes; `None` if malformed. Empty input is an empty list: the entry with which Raft
/// leaves joint consensus.
pub fn decode_changes(data: &Bytes) -> Option<Vec<Change>> {
    if data.is_empty() {
        return Some(Vec::new());
    }
    let mut input = data.clone();
    take_changes(&mut input).filter(|_| !input.has_remaining())
}

fn take_changes(input: &mut Bytes) -> Option<Vec<Change>> {
    let count = input.try_get_u8().ok()?;
    let mut changes = Vec::with_capacity(usize::from(count));
    for _ in 0..count {
        let kind = input.try_get_u8().ok()?;
        let raft_id = input.try_get_u64_le().ok().filter(|raft_id| *raft_id != 0)?;
        let name_bytes = usize::from(input.try_get_u8().ok()?);
        if input.remaining() < name_bytes {
            return None;
        }
        let name = input.split_to(name_bytes);
        changes.push(match kind {
            0 if name.is_empty() => Change::Remove(raft_id),
            1 | 2 => {
                let node = NodeId::new(std::str::from_utf8(&name).ok()?).ok()?;
                Change::Add(Member { raft_id, node, voter: kind == 2 })
            }
            _ => return None,
        });
    }
    Some(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(raft_id: u64, node: &str, voter: bool) -> Member {
        Member { raft_id, node: node.parse().unwrap(), voter }
    }

    /// Each initial member computes the bootstrap independently, from a list in any order.
    #[test]
    fn bootstrap_does_not_depend_on_the_order_of_members() {
        let a = member(7, "a", true);
        let b = member(3, "b", true);
        let one = Bootstrap::new(vec![a.clone(), b.clone()]).unwrap();
        let two = Bootstrap::new(vec![b, a]).unwrap();
        assert_eq!(one, two);
        assert_eq!(one.cluster_id(), two.cluster_id());
        assert_eq!(Bootstrap::decode(&one.encode()), Ok(one.clone()));
        let other = Bootstrap::new(vec![member(7, "a", true), member(4, "b", true)]).unwrap();
        assert_ne!(one.cluster_id(), other.cluster_id());
    }

    /// The cluster id is on every disk and in every frame, so it must not change between versions.
    #[test]
    fn cluster_id_is_stable() {
        let bootstrap = Bootstrap::new(vec![member(1, "a", true)]).unwrap();
        assert_eq!(bootstrap.encode().as_ref(), [1, 2, 1, 0, 0, 0, 0, 0, 0, 0, 1, b'a']);
        assert_eq!(bootstrap.cluster_id().to_string(), "4b00be59-5a3b-40c1-d15c-fb6c30a8608d");
    }

    /// A list that could elect two leaders, or none, is rejected.
    #[test]
    fn bootstrap_rejects_invalid_members() {
        let refused = |members| Bootstrap::new(members).unwrap_err();
        assert_eq!(refused(vec![]), InvalidBootstrap::NoVoter);
        assert_eq!(refused(vec![member(1, "a", false)]), InvalidBootstrap::NoVoter);
        let zero = refused(vec![member(0, "a", true)]);
        assert_eq!(zero, InvalidBootstrap::ZeroId { node: "a".parse().unwrap() });
        for twice in [member(1, "b", true), member(2, "a", true)] {
            let error = refused(vec![member(1, "a", true), twice]);
            assert!(matches!(error, InvalidBootstrap::Duplicate { .. }), "{error}");
        }
    }

    /// A membership arrives in a peer's snapshot, and the `raft` crate panics on an impossible one.
    #[test]
    fn membership_round_trips_and_invalid_ones_are_rejected() {
        let names = [(1, "a"), (2, "b"), (3, "c"), (4, "d"), (5, "e")];
        let names = names.map(|(raft_id, name)| (raft_id, name.parse().unwrap())).into();
        let conf = ConfState {
            voters: vec![1, 2],
            voters_outgoing: vec![2, 3, 5],
            learners: vec![4],
            learners_next: vec![5],
            auto_leave: true,
            ..ConfState::default()
        };
        let mut membership = Membership { names, conf, level: LEVEL_MIN };
        for level in [LEVEL_MIN, 2] {
            membership.agree(level);
            let bytes = membership.encode();
            assert_eq!(bytes[1], if level == LEVEL_MIN { 1 } else { 3 });
            assert_eq!(Membership::decode(&bytes), Some(membership.clone()));
            for cut in 0..bytes.len() {
                assert_eq!(Membership::decode(&bytes.slice(..cut)), None, "cut at {cut}");
            }
        }
        let one = |flags, roles| {
            let bytes = [1, flags, 7, 0, 0, 0, 0, 0, 0, 0, roles, 1, b'a'];
            Membership::decode(&Bytes::copy_from_slice(&bytes)).is_some()
        };
        let accepted: Vec<u8> = (0..=255).filter(|roles| one(0, *roles)).collect();
        assert_eq!(accepted, [1, 3], "a sole member must be a voter");
        assert!(one(1, 3) && !one(1, 1) && !one(4, 3), "auto-leave or unknown flag");
        let twice = [2, 0, 7, 0, 0, 0, 0, 0, 0, 0, 1, 1, b'a', 7, 0, 0, 0, 0, 0, 0, 0, 1, 1, b'b'];
        assert_eq!(Membership::decode(&Bytes::copy_from_slice(&twice)), None);
    }

    /// The first release has no feature levels, so it must treat a level entry as a no-op.
    #[test]
    fn level_entry_is_not_a_membership_change() {
        let agreement = encode_level(2);
        assert_eq!(decode_level(&agreement), Some(2));
        assert_eq!(decode_changes(&agreement), None);
        let change = encode_changes(&[Change::Remove(2)]);
        let newer = encode_level(LEVEL_MAX + 1);
        assert_eq!([&change, &newer, &Bytes::new()].map(decode_level), [None, None, None]);
    }

    /// Changes are read from entries that a peer sent, so truncated or corrupt input is rejected.
    #[test]
    fn changes_round_trip_and_every_truncation_is_rejected() {
        let changes = vec![
            Change::Add(member(1, "a", true)),
            Change::Remove(2),
            Change::Add(member(3, "c", false)),
        ];
        let bytes = encode_changes(&changes);
        assert_eq!(decode_changes(&bytes), Some(changes));
        for cut in 1..bytes.len() {
            assert_eq!(decode_changes(&bytes.slice(..cut)), None, "cut at {cut}");
        }
        assert_eq!(decode_changes(&Bytes::from_static(&[1, 9, 1, 0, 0, 0, 0, 0, 0, 0, 0])), None);
        assert_eq!(decode_changes(&Bytes::from_static(&[0, 0])), None);
    }
}
