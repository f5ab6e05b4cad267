//! Tells followers the commit index when no append is about to do it.
//!
//! Under load the next append does, and nothing extra is sent. Without load, a client that reads from a
//! follower, or waits there for a change, would otherwise have to wait for the next tick.
//!
//! Pure.

use std::time::Duration;

use super::{Consensus, Log, Role};
use crate::time::Time;

/// How long to wait for an append that would tell the commit index as well. A client that writes one entry
/// after the other is faster than that; readers would notice a much longer wait.
const TELL_AFTER: Duration = Duration::from_millis(1);

/// Which commit index followers were told without an append, and when they are told next.
#[derive(Debug, Default)]
pub(super) struct Telling {
    /// Each commit index is told once in this way. If that is lost, the next tick repeats it.
    told: u64,
    pub(super) due: Option<Time>,
}

impl<L: Log> Consensus<L> {
    /// Tells followers the commit index if the time has come.
    pub(super) fn tell_commit(&mut self, now: Time) {
        let committed = self.commit();
        if committed <= self.telling.told || !self.commit_is_news() {
            self.telling.due = None;
            return;
        }
        let due = *self.telling.due.get_or_insert(now + TELL_AFTER);
        if due <= now {
            self.telling = Telling { told: committed, due: None };
            self.send_to_all();
            self.node.raft.bcast_append();
            self.after_call();
        }
    }

    /// Tells them again, in case it was lost.
    pub(super) fn repeat_commit(&mut self) {
        if self.commit_is_news() {
            self.node.raft.bcast_append();
            self.after_call();
        }
    }

    /// Whether a follower has all entries and does not know that they are committed.
    fn commit_is_news(&self) -> bool {
        let committed = self.commit();
        let idle = self.role() == Role::Leader && committed == self.last_index();
        let raft_id = self.raft_id;
        idle && self.node.raft.prs().iter().any(|(id, progress)| {
            *id != raft_id && progress.matched == committed && progress.committed_index < committed
        })
    }
}
