//! Snapshot metadata for Raft: the log position, the membership at that position, and the size and
//! checksum of the body.
//!
//! The body never passes through the Raft layer. The replica's owner fetches it, and passes the
//! [`Offer`] back once the whole body is on disk and verified.
//!
//! Pure.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use raft::prelude::{Message, Snapshot as RaftSnapshot};

use super::membership::Membership;
use crate::wal::Point;

/// The snapshot metadata that replicas exchange.
#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    /// The last entry that the snapshot includes.
    pub point: Point,
    /// The members after that entry.
    pub membership: Membership,
    /// The size of the snapshot file.
    pub bytes: u64,
    /// CRC32C over that file without its last four bytes, which contain this checksum.
    pub checksum: u32,
}

/// A leader's offer of a snapshot to this replica.
#[derive(Clone, Debug)]
pub struct Offer {
    /// Raft id of the leader.
    pub from: u64,
    /// The offered snapshot.
    pub snapshot: Snapshot,
    pub(super) message: Message,
}

impl Offer {
    /// An offer without a Raft message, for tests of the transfer.
    pub fn new(from: u64, snapshot: Snapshot) -> Self {
        Self { from, snapshot, message: Message::default() }
    }
}

impl Snapshot {
    /// Whether `self` and `other` describe the same file. Two snapshots at the same point may
    /// differ, because each replica writes its own.
    pub fn is_same_file(&self, other: &Self) -> bool {
        let of = |it: &Self| (it.point, it.bytes, it.checksum);
        of(self) == of(other)
    }

    pub(super) fn to_raft(&self) -> RaftSnapshot {
        let mut data = BytesMut::new();
        data.put_u64_le(self.bytes);
        data.put_u32_le(self.checksum);
        data.put_slice(&self.membership.encode());
        let mut snapshot = RaftSnapshot { data: data.freeze(), ..RaftSnapshot::default() };
        let metadata = snapshot.mut_metadata();
        metadata.index = self.point.index;
        metadata.term = self.point.term;
        metadata.set_conf_state(self.membership.conf_state().clone());
        snapshot
    }

    /// Decodes the `data` field produced by [`Self::to_raft`]; `None` if malformed.
    pub(super) fn decode(point: Point, data: &Bytes) -> Option<Self> {
        let mut input = data.clone();
        let bytes = input.try_get_u64_le().ok()?;
        let checksum = input.try_get_u32_le().ok()?;
        let membership = Membership::decode(&input)?;
        Some(Self { point, membership, bytes, checksum })
    }

    pub(super) fn from_raft(snapshot: &RaftSnapshot) -> Option<Self> {
        let metadata = snapshot.get_metadata();
        let point = Point { index: metadata.index, term: metadata.term };
        Self::decode(point, &snapshot.data)
    }
}
