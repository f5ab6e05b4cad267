//! The status that a replica reports.

use crate::consensus::membership::Member;
use crate::consensus::{Follower, Refusals, Role};
use crate::id::NodeId;
use crate::replica::hashes::StateHash;
use crate::replica::roster::{
    Divergence, HashAt, HashReport, Roster, RosterMember, RosterProgress,
};

/// Which voters are in sync; only the leader knows.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
pub struct InSync {
    /// The voters that are in sync, including the leader, sorted by name.
    pub members: Vec<NodeId>,
    /// The voters that are not; as long as there are any, the cluster is under-replicated.
    pub lagging: Vec<NodeId>,
}

impl InSync {
    /// Whether there are voters that lag.
    pub fn is_under_replicated(&self) -> bool {
        !self.lagging.is_empty()
    }
}

/// The status of a replica.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct Status {
    /// Raft id of this replica.
    pub raft_id: u64,
    /// Its role.
    pub role: Role,
    /// The present term.
    pub term: u64,
    /// The node that leads, if known.
    pub leader: Option<NodeId>,
    /// The first index that the log still has; one more than the last when it has none.
    pub first_index: u64,
    /// The last index of the log, persisted or not.
    pub last_index: u64,
    /// The highest index known to be committed.
    pub commit: u64,
    /// The highest log index that the machine has applied.
    pub applied: u64,
    /// The members, by raft id.
    pub members: Vec<Member>,
    /// On a leader: how far each other member is, by raft id.
    pub followers: Vec<Follower>,
    /// On a leader: how far lagging followers have caught up.
    pub repair: Repair,
    /// Which voters are in sync, and the writes that wait for them.
    pub acks: Acknowledging,
    /// The snapshots on disk, and those in transit.
    pub snapshots: Snapshots,
    /// The results of comparing the members' states.
    pub hashes: Hashes,
    /// The results of reading the files again.
    pub scrub: Scrub,
    /// What waits for the quorum.
    pub waiting: Waiting,
    /// The messages that were refused since the start, by reason.
    pub refusals: Refusals,
    /// Whether the disk has room for more entries; without it, writes are refused.
    pub has_room: bool,
    /// Why the replica has stopped, if so.
    pub failure: Option<String>,
}

/// Acknowledgements of this replica, counted since its start.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Acknowledging {
    /// On a leader: which voters are in sync.
    pub in_sync: InSync,
    /// On a leader: how long there have been voters that lag, without interruption; none if there are none.
    pub under_replicated_ms: Option<u64>,
    /// How often a voter fell out of sync while this replica led.
    pub shrinks: u64,
    /// How often a voter got back in sync.
    pub grows: u64,
    /// Writes for `all` that are committed, and wait for the other replicas in sync.
    pub waiting: usize,
    /// Writes for `none` that got no further than this replica; their clients were not told.
    pub unanswered_dropped: u64,
}

/// Snapshots of this replica, counted since its start.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Snapshots {
    /// The last index in the newest one, if there is one.
    pub index: Option<u64>,
    /// Bytes of its file.
    pub bytes: u64,
    /// The number of snapshots on disk.
    pub kept: usize,
    /// Whether one is being written.
    pub writing: bool,
    /// Snapshots that were written.
    pub taken: u64,
    /// Snapshots that this replica received and installed, because it lacked entries that the leader no
    /// longer had.
    pub installed: u64,
    /// Snapshots that could not be written.
    pub failed: u64,
    /// Snapshots that are being sent to followers.
    pub sending: Vec<Transfer>,
    /// The snapshot that is being received from the leader.
    pub receiving: Option<Transfer>,
}

/// The results of comparing states, counted since the start.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Hashes {
    /// The newest hashes of this replica, oldest first.
    #[serde(skip)]
    pub own: Vec<StateHash>,
    /// How often the state of this replica was equal to those of the members that had sent theirs.
    pub equal: u64,
    /// Marks that were skipped because the state at the previous one was still being hashed.
    pub skipped: u64,
    /// The newest difference that was found.
    pub divergence: Option<Divergence>,
}

/// The results of reading the files again, counted since the start.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Scrub {
    /// How often all files were read.
    pub passes: u64,
    /// Bytes that were read and intact.
    pub bytes: u64,
    /// Files that were found to be damaged.
    pub damaged: u64,
    /// Files that could not be read.
    pub failed: u64,
    /// The first damage. A replica with damaged files hands over the leadership and avoids it, but takes part
    /// otherwise: its state in memory is right.
    pub damage: Option<String>,
}

/// A snapshot in transit.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Transfer {
    /// The raft id of the other replica.
    pub raft_id: u64,
    /// The last log index in the snapshot.
    pub index: u64,
    /// Bytes that the receiver has; on the sender, the bytes that it has at least asked for.
    pub bytes: u64,
    /// The size of the snapshot.
    pub bytes_total: u64,
}

/// What waits for the quorum.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Waiting {
    /// Proposals.
    pub proposals: usize,
    /// Bytes of their commands.
    pub bytes: usize,
    /// Reads.
    pub reads: usize,
}

/// How far lagging followers have caught up, counted at every repair interval since this replica leads.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Repair {
    /// How often they were checked.
    pub rounds: u64,
    /// Followers that lagged at the last check.
    pub behind: usize,
    /// Entries by which lagging followers caught up, over all checks.
    pub entries: u64,
}

impl HashReport {
    pub(super) fn new(node: NodeId, status: &Status) -> Self {
        let hashes = status.hashes.own.iter().map(|it| HashAt {
            index: it.point.index,
            term: it.point.term,
            hash: format!("{:016x}", it.hash),
            bytes: it.bytes,
        });
        Self {
            node,
            raft_id: format!("{:016x}", status.raft_id),
            applied: status.applied,
            hashes: hashes.collect(),
            skipped: status.hashes.skipped,
            divergence: status.hashes.divergence.clone(),
        }
    }
}

impl Roster {
    pub(super) fn new(service: &str, node: NodeId, status: &Status) -> Self {
        let progress = |raft_id: u64| {
            let follower = status.followers.iter().find(|it| it.raft_id == raft_id)?;
            let sending = status.snapshots.sending.iter().find(|it| it.raft_id == raft_id);
            Some(RosterProgress {
                lag: follower.lag,
                state: follower.state,
                active: follower.active,
                snapshot_bytes: sending.map_or(0, |sending| sending.bytes),
                snapshot_bytes_total: sending.map_or(0, |sending| sending.bytes_total),
            })
        };
        let members = status.members.iter().map(|member| RosterMember {
            node: member.node.clone(),
            raft_id: format!("{:016x}", member.raft_id),
            voter: member.voter,
            progress: progress(member.raft_id),
        });
        let mut members: Vec<_> = members.collect();
        members.sort_by(|a, b| a.node.cmp(&b.node));
        let (role, term, leader) = (status.role, status.term, status.leader.clone());
        let service = service.to_owned();
        Self { service, node, role, term, leader, commit: status.commit, members }
    }
}
