//! Shell: Passes inputs to the core: client operations, and frames from authorized replicas.

use bytes::Bytes;
use zmesh_base::SmallSet;

use super::ReplicaDriver;
use super::handle::DriverInput;
use super::mesh::{AnnouncedReplica, NodeAccess};
use crate::consensus::wire;
use crate::core::MemberChange;
use crate::error::ReplicaError;
use crate::feature::LEVEL_FLOOR;
use crate::id::NodeId;
use crate::machine::StateMachine;
use crate::operation::MemberVerb;

/// With at least this many inputs per turn, one shared read round is cheaper than parallel reads by
/// clients.
const BUSY_FROM: usize = 4;

/// The replicas whose feature level has been checked against the floor, by Raft id.
#[derive(Debug, Default)]
pub(super) struct PeerBuilds {
    supported: SmallSet<u64>,
    outdated: SmallSet<u64>,
}

impl<M: StateMachine + Send + 'static, N: NodeAccess> ReplicaDriver<'_, M, N> {
    pub(super) fn take_inputs(&mut self) {
        let mut inputs = std::mem::take(&mut self.inputs);
        self.shared.take(&mut inputs);
        let now = self.shared.clock.now();
        let is_busy = inputs.len() >= BUSY_FROM;
        for input in inputs.drain(..) {
            match input {
                // The caller has timed out, and the operation must not take effect after being
                // reported as failed.
                DriverInput::Inquire { deadline, reply, .. }
                | DriverInput::Member { deadline, reply, .. }
                | DriverInput::Propose { deadline, reply, .. }
                | DriverInput::Read { deadline, reply, .. }
                | DriverInput::ReadInParallel { deadline, reply, .. }
                    if deadline <= now =>
                {
                    reply.answer(Err(ReplicaError::NoQuorum));
                }
                DriverInput::Frame { from, frame } => self.frame(&from, &frame),
                DriverInput::Inquire { id, owner, deadline, reply } => {
                    self.core.read_as(Some(id), owner, deadline, reply);
                }
                DriverInput::Member { verb, name, deadline, reply } => {
                    match self.member_change(verb, &name) {
                        Ok(change) => self.core.change_member(change, deadline, reply),
                        Err(error) => reply.answer(Err(error)),
                    }
                }
                DriverInput::Propose { command, acks, deadline, reply } => {
                    self.core.propose_with(command, acks, deadline, reply);
                }
                DriverInput::Read { query, deadline, reply } => {
                    self.core.read(query, deadline, reply)
                }
                DriverInput::ReadInParallel { followers, query, deadline, reply } => {
                    let followers = if is_busy { &[] } else { &followers[..] };
                    self.core.read_in_parallel(followers, query, deadline, reply);
                }
                DriverInput::ReadStale { query, reply } => self.core.read_locally(query, reply),
                DriverInput::Resign { reply } => {
                    self.core.resign();
                    self.resigning.push(reply);
                }
                DriverInput::Status { reply } => drop(reply.send(Box::new(self.status()))),
                DriverInput::Wait { query, deadline, reply } => {
                    self.core.wait(query, deadline, reply)
                }
            }
        }
        self.inputs = inputs;
    }

    fn frame(&mut self, from: &NodeId, frame: &Bytes) {
        // No replica has the id zero, so a non-member's frame is rejected and counted.
        let raft_id = self.sender(from, frame).unwrap_or(0);
        if raft_id != 0 && self.is_outdated(raft_id, from) {
            return;
        }
        if let Err(refusal) = self.core.handle_frame(raft_id, frame) {
            tracing::debug!(%from, %refusal, "refused a frame");
        }
    }

    /// Whether a replica's build is below the floor. It would misread the log, so it must neither
    /// lead nor count in a quorum.
    fn is_outdated(&mut self, raft_id: u64, node: &NodeId) -> bool {
        if self.builds.supported.contains(&raft_id) {
            return false;
        }
        let Some(AnnouncedReplica { level, .. }) = self.announced(node) else {
            // The node has left since it sent the frame.
            return self.builds.outdated.contains(&raft_id);
        };
        if level >= LEVEL_FLOOR {
            self.builds.supported.insert(raft_id);
            return false;
        }
        if self.builds.outdated.insert(raft_id) {
            tracing::warn!(
                group = self.name,
                member = %node,
                level,
                "ignoring a member whose feature level is below {LEVEL_FLOOR}: upgrade it"
            );
        }
        true
    }

    /// Returns the sender's Raft id from a frame, if that id belongs to `node`. A node may have two
    /// ids: an old one that the locally applied membership still lists, and the id of the directory
    /// that has since replaced it.
    fn sender(&mut self, node: &NodeId, frame: &Bytes) -> Option<u64> {
        let raft_id = wire::sender(frame)?;
        if self.names.get(&raft_id) != Some(node) {
            self.read_members();
        }
        if self.names.get(&raft_id) != Some(node) {
            self.admit(node);
        }
        (self.names.get(&raft_id) == Some(node)).then_some(raft_id)
    }

    /// Accepts frames from a replica that the locally applied membership does not list yet, because
    /// it joined or replaced its directory later. The node's handshake has authenticated it. This
    /// is only needed while the local replica has no leader or is not a member itself.
    fn admit(&mut self, node: &NodeId) {
        let consensus = self.core.consensus();
        let is_leaderless = consensus.leader().is_none();
        let outside = !consensus.membership().contains(self.core.raft_id());
        if (is_leaderless || outside)
            && let Some(AnnouncedReplica { raft_id, .. }) = self.announced(node)
        {
            self.core.admit(raft_id);
            self.names.insert(raft_id, node.clone());
        }
    }

    /// What a connected node announces, if its directory belongs to this cluster.
    fn announced(&self, node: &NodeId) -> Option<AnnouncedReplica> {
        let cluster = self.core.consensus().cluster().to_string();
        self.mesh.announced_by(node, &cluster)
    }

    fn member_change(&self, verb: MemberVerb, name: &Bytes) -> Result<MemberChange, ReplicaError> {
        let (former, name) = match (verb, name.split_first_chunk::<8>()) {
            (MemberVerb::Replace, Some((former, name))) => (u64::from_le_bytes(*former), name),
            (MemberVerb::Replace, None) => return Err(ReplicaError::MemberName),
            (
                MemberVerb::Add | MemberVerb::Promote | MemberVerb::Remove | MemberVerb::Transfer,
                _,
            ) => (0, &name[..]),
        };
        let text = String::from_utf8_lossy(name);
        let node = NodeId::new(&text).map_err(|_| ReplicaError::MemberName)?;
        Ok(match verb {
            MemberVerb::Add | MemberVerb::Replace => {
                let known = self.core.consensus().membership();
                let is_free = |it: &AnnouncedReplica| {
                    known.contains(it.raft_id) || !self.mesh.was_member(&node)
                };
                let Some(AnnouncedReplica { raft_id, level }) =
                    self.announced(&node).filter(is_free)
                else {
                    return Err(ReplicaError::MemberUnknown { node });
                };
                let agreed = self.core.level().max(LEVEL_FLOOR);
                if level < agreed {
                    return Err(ReplicaError::MemberOutdated { node, level, agreed });
                }
                if verb == MemberVerb::Replace {
                    MemberChange::Replace { node, former, raft_id }
                } else {
                    MemberChange::AddLearner { node, raft_id }
                }
            }
            MemberVerb::Promote => MemberChange::Promote(node),
            MemberVerb::Remove => MemberChange::Remove(node),
            MemberVerb::Transfer => MemberChange::Transfer(node),
        })
    }
}
