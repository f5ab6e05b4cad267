//! Broadcasts the commit index to followers when no append is about to carry it.
//!
//! Under load, the next append carries the commit index and nothing extra is sent. On an idle
//! cluster without this broadcast, a client that reads from or watches a follower would wait for
//! the next tick.
//!
//! Pure.

use std::time::Duration;

use super::{Consensus, Log, Role};
use crate::time::Time;

/// How long to wait for an append that would carry the commit index anyway. A client that writes
/// sequentially sends its next write within this time. Readers would notice a much longer delay.
const BROADCAST_DELAY: Duration = Duration::from_millis(1);

/// The last commit index broadcast without an append, and when the next broadcast is due.
#[derive(Debug, Default)]
pub(super) struct CommitBroadcast {
    /// The last commit index that was broadcast. Each index is broadcast once; if the message is
    /// lost, the next tick resends it.
    broadcast: u64,
    pub(super) due: Option<Time>,
}

impl<L: Log> Consensus<L> {
    /// Broadcasts the commit index if a broadcast is due.
    pub(super) fn broadcast_commit(&mut self, now: Time) {
        let committed = self.commit();
        if committed <= self.commit_broadcast.broadcast || !self.has_stale_follower() {
            self.commit_broadcast.due = None;
            return;
        }
        let due = *self.commit_broadcast.due.get_or_insert(now + BROADCAST_DELAY);
        if due <= now {
            self.commit_broadcast = CommitBroadcast { broadcast: committed, due: None };
            self.send_to_all();
            self.node.raft.bcast_append();
            self.after_call();
        }
    }

    /// Resends the commit index in case it was lost.
    pub(super) fn resend_commit(&mut self) {
        if self.has_stale_follower() {
            self.node.raft.bcast_append();
            self.after_call();
        }
    }

    /// Whether some follower has all entries but a stale commit index.
    fn has_stale_follower(&self) -> bool {
        let committed = self.commit();
        let idle = self.role() == Role::Leader && committed == self.last_index();
        let raft_id = self.raft_id;
        idle && self.node.raft.prs().iter().any(|(id, progress)| {
            *id != raft_id && progress.matched == committed && progress.committed_index < committed
        })
    }
}
