//! Checks that every replica's log retains the entries that its state machine refers to.

use bytes::Bytes;
use zmesh::replica::Role;
use zmesh_storage::consensus::Log as _;

use super::{Checked, Running, World, check};
use crate::replicas::ledger::READ_JOURNAL;

impl World {
    /// Occasionally makes a leader read all retained entries.
    pub(super) fn maybe_read_journal(&mut self, running: &Running) -> Checked {
        let status = running.core.status();
        let log = running.store.log();
        // A new leader may lag behind what was applied elsewhere.
        let up_to_date = status.role == Role::Leader
            && status.applied == status.commit
            && log.term(status.applied) == Some(status.term);
        if self.plan.retained > 0 && up_to_date && self.rng.u32(0..8) == 0 {
            self.journals += 1;
            read_journal(running)?;
        }
        Ok(())
    }

    /// Makes every replica that has applied `index` read all retained entries.
    pub(super) fn all_read_their_journals(&self, index: u64) -> Checked {
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        let mut up_to_date = running.filter(|running| running.core.applied() >= index);
        up_to_date.try_for_each(read_journal)
    }
}

fn read_journal(running: &Running) -> Checked {
    if running.core.machine().inner().journal().is_none() {
        return Ok(());
    }
    let (applied, answer) = running.core.read_stale(&Bytes::from_static(READ_JOURNAL));
    let answer = String::from_utf8_lossy(&answer);
    let read = answer.parse::<u64>().is_ok();
    check(read, || format!("with {applied} applied, the log lacks messages: {answer}"))
}
