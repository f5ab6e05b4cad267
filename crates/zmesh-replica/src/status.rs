//! The status that a replica reports.

use crate::consensus::membership::Member;
use crate::consensus::{Follower, Refusals, Role};
use crate::hashes::StateHash;
use crate::id::NodeId;
use crate::roster::{Divergence, HashAt, HashReport, Roster, RosterMember, RosterProgress};

/// The in-sync set of voters. Only the leader tracks it.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
pub struct InSync {
    /// The voters that are in sync, including the leader, sorted by name.
    pub members: Vec<NodeId>,
    /// The voters that are out of sync. While there are any, the cluster is under-replicated.
    pub lagging: Vec<NodeId>,
}

impl InSync {
    /// Whether any voter is out of sync.
    pub fn is_under_replicated(&self) -> bool {
        !self.lagging.is_empty()
    }
}

/// The status of a replica.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct Status {
    /// Raft id of this replica.
    pub raft_id: u64,
    /// The Raft role of this replica.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The first index still in the log; `last_index + 1` if the log is empty.
    pub first_index: u64,
    /// The last index of the log, persisted or not.
    pub last_index: u64,
    /// The highest index known to be committed.
    pub commit: u64,
    /// The highest log index that the machine has applied.
    pub applied: u64,
    /// The members, by Raft id.
    pub members: Vec<Member>,
    /// On a leader: the replication progress of each other member, by Raft id.
    pub followers: Vec<Follower>,
    /// On a leader: how far lagging followers have caught up.
    pub repair: Repair,
    /// The in-sync set, and the writes waiting for it.
    pub acks: Acknowledging,
    /// The snapshots on disk, and those in transit.
    pub snapshots: Snapshots,
    /// The results of comparing the members' states.
    pub hashes: Hashes,
    /// The results of scrubbing the files.
    pub scrub: Scrub,
    /// The operations waiting for a quorum.
    pub waiting: Waiting,
    /// The messages that were refused since the start, by reason.
    pub refusals: Refusals,
    /// Whether the disk has free space for more entries. If not, writes are rejected.
    pub has_room: bool,
    /// The reason the replica stopped, if it has.
    pub failure: Option<String>,
}

/// Acknowledgement statistics since the replica started.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Acknowledging {
    /// On a leader: which voters are in sync.
    pub in_sync: InSync,
    /// On a leader: how long the cluster has been continuously under-replicated; `None` if it is
    /// not.
    pub under_replicated_ms: Option<u64>,
    /// How often a voter left the in-sync set while this replica was the leader.
    pub shrinks: u64,
    /// How often a voter rejoined the in-sync set.
    pub grows: u64,
    /// Committed `all` writes that are waiting for the other in-sync replicas.
    pub waiting: usize,
    /// `none` writes dropped on this replica. Their clients were not notified.
    pub unanswered_dropped: u64,
}

/// Snapshot statistics since the replica started.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Snapshots {
    /// The last log index in the newest snapshot, if there is one.
    pub index: Option<u64>,
    /// The file size of the newest snapshot, in bytes.
    pub bytes: u64,
    /// The number of snapshots on disk.
    pub kept: usize,
    /// Whether a snapshot is being written.
    pub writing: bool,
    /// The number of snapshots written.
    pub taken: u64,
    /// Snapshots received and installed because this replica needed entries that the leader had
    /// compacted.
    pub installed: u64,
    /// The number of snapshots that could not be written.
    pub failed: u64,
    /// Snapshots that are being sent to followers.
    pub sending: Vec<Transfer>,
    /// The snapshot that is being received from the leader.
    pub receiving: Option<Transfer>,
}

/// Counters of state hash comparisons since startup.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Hashes {
    /// The newest hashes of this replica, oldest first.
    #[serde(skip)]
    pub own: Vec<StateHash>,
    /// The number of comparisons in which this replica's hash matched all hashes received from
    /// other members.
    pub equal: u64,
    /// The number of marks skipped because the previous mark's state was still being hashed.
    pub skipped: u64,
    /// The latest divergence detected.
    pub divergence: Option<Divergence>,
}

/// The results of scrubbing the files since the replica started.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Scrub {
    /// The number of complete passes over all files.
    pub passes: u64,
    /// Bytes that were read and intact.
    pub bytes: u64,
    /// Files that were found to be damaged.
    pub damaged: u64,
    /// Files that could not be read.
    pub failed: u64,
    /// The first corruption found. A replica with corrupt files gives up leadership when it can,
    /// but otherwise participates, because its in-memory state is correct.
    pub damage: Option<String>,
}

/// A snapshot in transit.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Transfer {
    /// The Raft id of the other replica.
    pub raft_id: u64,
    /// The last log index in the snapshot.
    pub index: u64,
    /// The bytes received so far. On the sender, this is a lower bound derived from the receiver's
    /// requests.
    pub bytes: u64,
    /// The size of the snapshot.
    pub bytes_total: u64,
}

/// The operations waiting for a quorum.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Waiting {
    /// The number of proposals.
    pub proposals: usize,
    /// The total size of the proposed commands, in bytes.
    pub bytes: usize,
    /// The number of reads.
    pub reads: usize,
}

/// The catch-up progress of lagging followers, sampled at every repair interval since this replica
/// became the leader.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Repair {
    /// The number of samples taken.
    pub rounds: u64,
    /// The number of followers that lagged in the latest sample.
    pub behind: usize,
    /// The total number of entries that lagging followers have caught up.
    pub entries: u64,
}

/// The state hashes in a status.
pub fn hash_report(node: NodeId, status: &Status) -> HashReport {
    let hashes = status.hashes.own.iter().map(|it| HashAt {
        index: it.point.index,
        term: it.point.term,
        hash: format!("{:016x}", it.hash),
        bytes: it.bytes,
    });
    HashReport {
        node,
        raft_id: format!("{:016x}", status.raft_id),
        applied: status.applied,
        hashes: hashes.collect(),
        skipped: status.hashes.skipped,
        divergence: status.hashes.divergence.clone(),
    }
}

/// The members in a status.
pub fn roster(service: &str, node: NodeId, status: &Status) -> Roster {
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
    let role = status.role;
    let term = status.term;
    let leader = status.leader.clone();
    let service = service.to_owned();
    Roster { service, node, role, term, leader, commit: status.commit, members }
}
