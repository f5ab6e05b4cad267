//! Rejects messages that must not reach the `raft` crate.
//!
//! The crate panics on some messages that no correct replica sends. A member may be faulty or
//! malicious, so such messages are rejected here with a reason, and counted. Anything a correct
//! replica can send is accepted, even if late, duplicated or reordered.
//!
//! Pure.

use raft::prelude::{Message, MessageType};
use raft::{Raft, StateRole, Storage};

use super::snapshot::Snapshot;
use super::wire::WireError;
use crate::wal::Point;

/// Why a frame or message was rejected.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// A leader relies on entries that this replica acknowledged but has since lost.
    #[error(
        "entry {commit} was acknowledged by this replica and is committed, but is missing from its log"
    )]
    Forgotten {
        /// The commit index up to which the leader expects this replica to have all entries.
        commit: u64,
    },
    /// The message is impossible if all replicas follow the protocol.
    #[error("impossible message: {what}")]
    Impossible {
        /// The protocol violation.
        what: &'static str,
    },
    /// The frame is malformed or misaddressed.
    #[error(transparent)]
    Malformed(#[from] WireError),
    /// The sender is not a member according to the applied log.
    #[error("replica {from} is not a member")]
    NotMember {
        /// The sender's raft id.
        from: u64,
    },
}

/// Counts of frames and messages rejected since startup.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Refusals {
    /// Impossible messages.
    pub impossible: u64,
    /// Malformed frames, or frames for another replica.
    pub malformed: u64,
    /// Frames from replicas that are not members.
    pub not_member: u64,
}

impl Refusals {
    pub(super) fn count(&mut self, refusal: &Refusal) {
        *match refusal {
            Refusal::Forgotten { .. } | Refusal::Impossible { .. } => &mut self.impossible,
            Refusal::Malformed(_) => &mut self.malformed,
            Refusal::NotMember { .. } => &mut self.not_member,
        } += 1;
    }
}

/// How many terms a message may be ahead of this replica. Terms advance by at most a few elections
/// per second; larger jumps could exhaust the range.
const TERM_JUMP_MAX: u64 = 1 << 32;

/// Checks a message that was decoded and whose sender is authenticated.
pub(super) fn check<T: Storage>(raft: &Raft<T>, message: &Message) -> Result<(), Refusal> {
    let last = raft.raft_log.last_index();
    let is_current_term = message.term == raft.term;
    refuse(message.term == 0, "term 0 is reserved for local messages")?;
    refuse(message.term > raft.term.saturating_add(TERM_JUMP_MAX), "term jumps too far")?;
    refuse(message.index >= u64::MAX / 2, "index jumps too far")?;
    match message.get_msg_type() {
        MessageType::MsgAppend => {
            refuse(
                is_current_term && is_second_leader(raft, message),
                "second leader in one term",
            )?;
            check_append(message)
        }
        MessageType::MsgHeartbeat => {
            refuse(
                is_current_term && is_second_leader(raft, message),
                "second leader in one term",
            )?;
            if message.term >= raft.term && message.commit > last {
                Err(Refusal::Forgotten { commit: message.commit })
            } else {
                Ok(())
            }
        }
        MessageType::MsgAppendResponse if is_current_term && raft.state == StateRole::Leader => {
            refuse(message.index > last, "acknowledges entries beyond the log")?;
            let hint = message.reject && message.reject_hint > message.index;
            refuse(hint, "reject hint beyond the rejected index")
        }
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
            // A replica requests votes only when its log is on disk, which the `raft` crate relies
            // on.
            let candidate = matches!(raft.state, StateRole::Candidate | StateRole::PreCandidate);
            refuse(candidate && raft.raft_log.persisted < last, "unsolicited vote response")
        }
        MessageType::MsgSnapshot => {
            refuse(
                is_current_term && is_second_leader(raft, message),
                "second leader in one term",
            )?;
            check_snapshot(raft, message)
        }
        MessageType::MsgTimeoutNow => refuse(
            is_current_term && is_second_leader(raft, message),
            "leadership transfer from a second leader",
        ),
        MessageType::MsgAppendResponse
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestVote => Ok(()),
        MessageType::MsgBeat
        | MessageType::MsgCheckQuorum
        | MessageType::MsgHup
        | MessageType::MsgPropose
        | MessageType::MsgReadIndex
        | MessageType::MsgReadIndexResp
        | MessageType::MsgSnapStatus
        | MessageType::MsgTransferLeader
        | MessageType::MsgUnreachable => refuse(true, "local-only message type"),
    }
}

/// Checks that entries are contiguous, and that their terms neither decrease nor exceed the
/// sender's.
fn check_append(message: &Message) -> Result<(), Refusal> {
    // Every log begins with the bootstrap entry, so an append always has a previous entry.
    refuse(message.index == 0 || message.log_term == 0, "append without a previous entry")?;
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in message.get_entries() {
        refuse(entry.index != index + 1, "append with a gap")?;
        refuse(entry.term < term, "entry terms decrease")?;
        index = entry.index;
        term = entry.term;
    }
    refuse(term > message.term, "entry from a future term")
}

/// Checks that a snapshot is plausible and does not contradict locally committed entries.
fn check_snapshot<T: Storage>(raft: &Raft<T>, message: &Message) -> Result<(), Refusal> {
    let Some(snapshot) = Snapshot::from_raft(message.get_snapshot()) else {
        return refuse(true, "snapshot without a membership");
    };
    let Point { index, term } = snapshot.point;
    refuse(index == 0 || term == 0, "snapshot at index 0 or term 0")?;
    refuse(index >= u64::MAX / 2, "index jumps too far")?;
    refuse(term > message.term, "snapshot from a future term")?;
    let log = &raft.raft_log;
    let known = (log.first_index().saturating_sub(1)..=log.committed).contains(&index);
    refuse(known && log.term(index) != Ok(term), "snapshot contradicts committed entries")
}

/// Whether the sender claims to lead a term that has another leader.
fn is_second_leader<T: Storage>(raft: &Raft<T>, message: &Message) -> bool {
    raft.leader_id != raft::INVALID_ID && raft.leader_id != message.from
}

fn refuse(condition: bool, what: &'static str) -> Result<(), Refusal> {
    if condition { Err(Refusal::Impossible { what }) } else { Ok(()) }
}
