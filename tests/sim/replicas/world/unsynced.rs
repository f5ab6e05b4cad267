//! Replicas that do not sync: power failures, and rejoining under a new Raft id.

use std::time::Duration;

use zmesh::replica::SyncMode;
use zmesh_replica::{Confidence, MemberChange, Store};
use zmesh_storage::wal::MemoryDisk;

use super::{Checked, Mutant, Node, World, member};

impl World {
    /// Decides whether a crash loses unsynced writes. At most one node at a time is without power
    /// or rejoining. The others are only killed, so the operating system keeps their writes.
    pub(super) fn loses_power(&mut self, at: usize) -> bool {
        if !self.plan.unsynced {
            return true;
        }
        let loses = !self.healed && self.rejoining.is_empty() && self.rng.bool();
        if loses {
            self.rejoining.insert(at, Vec::new());
        }
        loses
    }

    /// Inspects a restarted node's store. Returns whether the node must rejoin with an empty disk.
    pub(super) fn must_rejoin(&mut self, at: usize, store: &mut Store) -> Result<bool, String> {
        if !self.plan.unsynced {
            return Ok(false);
        }
        let doubtful = store.confidence() == Confidence::Doubtful;
        if doubtful && self.plan.mutant != Some(Mutant::TrustUnsyncedLog) {
            let node = &mut self.nodes[at];
            self.rejoining.entry(at).or_default().push(node.raft_id);
            node.raft_id = self.rng.u64(1..);
            node.disk = MemoryDisk::new();
            return Ok(true);
        }
        // A node with a new Raft id counts as rejoining until it is a voter.
        if self.rejoining.get(&at).is_some_and(Vec::is_empty) {
            self.rejoining.remove(&at);
        }
        store.begin(SyncMode::Never).map_err(|error| error.to_string())?;
        Ok(false)
    }

    /// Asks the leader to replace a rejoining node's former Raft id with its new one.
    pub(super) fn rejoin_members(&mut self) -> Checked {
        let Some((at, former)) = self.rejoining.clone().pop_first() else { return Ok(()) };
        // It is still without power.
        let Some(former) = self.rng.choice(former) else { return Ok(()) };
        let contact = self.contact();
        let raft_id = self.nodes[at].raft_id;
        let node = member(at, raft_id, false).node;
        self.tickets += 1;
        let ticket = self.tickets;
        let deadline = self.now + Duration::from_secs(1);
        let Some(running) = &mut self.nodes[contact].running else { return Ok(()) };
        let membership = running.core.consensus().membership();
        if membership.is_voter(raft_id) {
            // If only the leader knew of the promotion and lost power now, the others could not
            // tell that they form a majority without it.
            if self.knows_it_is_voter(at) {
                self.rejoining.remove(&at);
            }
            return Ok(());
        }
        let change = if membership.contains(raft_id) {
            MemberChange::Promote(node)
        } else {
            MemberChange::Replace { node, former, raft_id }
        };
        self.history.changes(ticket, contact);
        running.core.change_member(change, deadline, ticket);
        self.wake_at(contact, self.now);
        Ok(())
    }

    /// Whether a rejoining node knows that it is a voter.
    fn knows_it_is_voter(&self, at: usize) -> bool {
        let Node { raft_id, running, .. } = &self.nodes[at];
        running.as_ref().is_some_and(|running| {
            let membership = running.core.consensus().membership();
            membership.is_voter(*raft_id) && !membership.is_joint()
        })
    }
}
