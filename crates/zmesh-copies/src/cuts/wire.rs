//! The messages between a member and the mirrors, comparisons and dumps that read its cluster.
//!
//! Pure.

use bytes::Bytes;
use uuid::Uuid;
use zmesh_protocol::replica::copy::CopiedKey;

use crate::codec::{List, Plain, Rest, Value, Wire};
use crate::log::changes::TopicPosition;

/// The tag 2 is reserved.
#[derive(Clone, Debug, Wire)]
pub(crate) enum CopyRequest {
    /// Answered with the [`CutInfo`] of a new cut.
    #[wire(tag = 1)]
    Describe {},
    /// Opens a session that holds the cut with this id, or a new cut if there is no id. Answered
    /// with a [`SessionInfo`], or with `NotFound` if the member no longer has the cut.
    #[wire(tag = 3)]
    Hold { cut: Option<u64>, wants_digests: bool },
    /// Makes the member keep the cuts that it takes for standbys, for a few seconds or until the
    /// next `Hold`. Answered with the member's monotonic clock, in milliseconds.
    #[wire(tag = 4)]
    KeepCuts {},
    /// Answered with a [`SessionPage`].
    #[wire(tag = 5)]
    NextPage { session: u64 },
    /// A query of a Raft group, where 0 is the store, as of the cut that a session holds.
    #[wire(tag = 6)]
    Query {
        session: u64,
        group: u16,
        #[wire(with = Rest)]
        query: Bytes,
    },
    #[wire(tag = 7)]
    Close { session: u64 },
    /// Makes the member pin the cut that another member is about to take, and keep it for a few
    /// seconds.
    #[wire(tag = 8)]
    Expect { name: u64 },
    /// Opens a session that holds a new cut. The members that expect this name pin the same cut.
    #[wire(tag = 9)]
    Take { name: u64 },
    /// Keeps a session from being idle.
    #[wire(tag = 10)]
    Renew { session: u64 },
    /// Opens a session that streams changes to a standby whose store is at `revision`, whose log has
    /// `topics`, and whose members have agreed on the feature level `level`. The source's revisions
    /// are raised above `above`. Answered with a [`SessionInfo`].
    #[wire(tag = 11)]
    Follow { level: u32, revision: Option<u64>, above: u64, topics: Vec<TopicPosition> },
}

#[derive(Clone, Debug, Wire)]
pub(crate) struct SessionInfo {
    pub(crate) session: u64,
    /// The session's first cut.
    pub(crate) cut: CutInfo,
}

/// A part of a session's stream, in which each [`StreamPiece`] is preceded by its size.
#[derive(Clone, Debug, Wire)]
pub(crate) struct SessionPage {
    /// The page's number, counted from 0. `None` if the member had nothing to send in time.
    pub(crate) number: Option<u64>,
    /// The member's monotonic clock, in milliseconds.
    pub(crate) now: u64,
    #[wire(with = Rest)]
    pub(crate) bytes: Bytes,
}

#[derive(Clone, Debug, Wire)]
pub(crate) enum StreamPiece {
    /// The access policy as JSON. It precedes the data of its cut.
    #[wire(tag = 1)]
    Policy {
        #[wire(with = Rest)]
        json: Bytes,
    },
    /// Encoded changes of the store.
    #[wire(tag = 2)]
    Store {
        #[wire(with = Rest)]
        changes: Bytes,
    },
    /// An encoded change of a topic, which adds this many records.
    #[wire(tag = 3)]
    Topic {
        #[wire(with = Value)]
        name: String,
        is_new: bool,
        records: u64,
        #[wire(with = Rest)]
        change: Bytes,
    },
    /// New idempotency keys of a Raft group, where 0 is the store.
    #[wire(tag = 4)]
    Keys { group: u16, added: Vec<CopiedKey> },
    /// The cut has more changes, but those so far leave each state machine valid. A first copy
    /// commits here.
    #[wire(tag = 5)]
    Break {},
    /// The changes so far lead to this cut. The piece is resent while the cluster does not change.
    #[wire(tag = 6)]
    End { cut: CutInfo },
    #[wire(tag = 7)]
    Digest {
        #[wire(with = Value)]
        part: String,
        digest: u128,
    },
}

/// Describes a cut.
#[derive(Clone, Debug, Wire)]
pub(crate) struct CutInfo {
    pub(crate) id: u64,
    /// When the cluster last had this state, on the member's monotonic clock in milliseconds.
    pub(crate) taken: u64,
    /// The store first.
    #[wire(with = List<Plain, u16>)]
    pub(crate) groups: Vec<GroupInfo>,
    pub(crate) revision: u64,
    /// An upper bound on the revisions, ids and fencing tokens that any Raft group has assigned.
    pub(crate) number: u64,
    /// If the cluster is a standby: its [note](super::note), and that note's age in milliseconds.
    #[wire(with = Value)]
    pub(crate) note: Bytes,
    pub(crate) note_age: u64,
}

#[derive(Clone, Copy, Debug, Wire)]
pub(crate) struct GroupInfo {
    pub(crate) cluster: u128,
    pub(crate) index: u64,
    /// The number of idempotency keys.
    pub(crate) keys: u64,
}

impl CutInfo {
    /// The id of each Raft group.
    pub(crate) fn clusters(&self) -> Vec<Uuid> {
        self.groups.iter().map(|group| Uuid::from_u128(group.cluster)).collect()
    }
}
