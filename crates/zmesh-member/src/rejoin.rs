//! Shell: Rejoins a replica under a new Raft id after it may have lost acknowledged writes.
//!
//! The replica's copies were counted in quorums, so it must not vote with an incomplete log. It
//! waits until the other members have a leader without it, quarantines its files, generates a new
//! Raft id, and requests that the leader replace the old id with the new one, as a learner. Once
//! the learner has caught up, it is promoted if the old id was a voter, and the old files are
//! deleted. [`Rejoin`] keeps the progress on disk.
//!
//! Nothing is changed while there is no leader. If all members crashed together, their directories
//! are the only data left, and an operator must choose one to [recover](crate::replica::recover())
//! from.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_base::NodeId;
use zmesh_base::error::ErrorCode;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_protocol::replica::error::{StopCause, Stopped, stopped_by};
use zmesh_protocol::replica::labels;
use zmesh_protocol::replica::operation::{self, MemberVerb, OperationKind};
use zmesh_protocol::replica::roster::{Roster, RosterMember};
use zmesh_replica::__private::{ANY_RAFT_ID, Rejoin, ReplicaPhase};
use zmesh_replica::ReplicaSettings;
use zmesh_storage::wal::Disk;

use super::service;
use super::state::ReplicaState;

/// The timeout of one request, and the interval between retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A replica that talks to its cluster's leader in order to rejoin.
pub(crate) struct Rejoining<'a> {
    pub(crate) node: &'a Mesh,
    pub(crate) shared: &'a ReplicaState,
}

impl Rejoining<'_> {
    /// Waits until a leader of the cluster has a quorum without this replica; returns false if the
    /// node stops first.
    pub(crate) async fn wait_for_leader(&self, rejoin: &Rejoin) -> bool {
        tracing::warn!(
            former = ?rejoin.former(),
            "acknowledged writes may be lost: this replica stays offline until the others have \
             a leader, and then rejoins as a learner; if they all crashed together, recover one of \
             the directories by force"
        );
        loop {
            *self.shared.driver.progress.lock() = ReplicaPhase::Doubtful;
            if self.has_confirmed_leader(rejoin).await {
                return true;
            }
            if self.node.is_stopped() {
                return false;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Completes the pending rejoin, if there is one. Returns only if that fails.
    pub(crate) async fn finish(&self, disk: &dyn Disk, settings: &ReplicaSettings) -> Stopped {
        let dir = settings.data_dir.as_path();
        let mut rejoin = match Rejoin::read(disk, dir) {
            Ok(Some(rejoin)) => rejoin,
            Ok(None) => return std::future::pending().await,
            Err(error) => return stopped_by(StopCause::Failed, &error),
        };
        if let Some(member) = self.await_former_member(&rejoin).await
            && let Err(error) = rejoin.learn(disk, dir, &member)
        {
            return stopped_by(StopCause::Configuration, &error);
        }
        if self.take_over(&rejoin).await {
            tracing::info!("the replica has rejoined");
        } else if settings.join {
            tracing::info!("the old Raft id was removed: the replica can be added as a new member");
        } else {
            let reason = "this replica is no longer a member: it was removed while it was down";
            return stopped_by(StopCause::Configuration, &reason);
        }
        if let Err(error) = rejoin.finish(disk, dir) {
            tracing::warn!(%error, "failed to delete quarantined files; retrying at the next start");
        }
        std::future::pending().await
    }

    /// Replaces the old Raft id with the new one, and waits for its promotion if the old one was a
    /// voter. Returns false if the old one is no longer a member.
    async fn take_over(&self, rejoin: &Rejoin) -> bool {
        let own_name = Bytes::copy_from_slice(self.node.id().as_str().as_bytes());
        loop {
            let replaced = self.replace(rejoin).await;
            // A deposed leader may have an outdated membership. Trust the rejection only if it is
            // repeated after a quorum has confirmed the leader.
            if replaced == Err(ErrorCode::DirectoryUnknown)
                && self.has_confirmed_leader(rejoin).await
                && self.replace(rejoin).await == Err(ErrorCode::DirectoryUnknown)
            {
                return false;
            }
            let promoted = match replaced {
                Ok(()) if rejoin.was_voter() => {
                    self.ask(rejoin, MemberVerb::Promote, own_name.clone()).await
                }
                other => other,
            };
            match promoted {
                Ok(()) => return true,
                Err(code) => tracing::debug!(%code, "rejoin is not complete yet"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits for the leader's entry for the old Raft id. Returns `None` if that is no member.
    async fn await_former_member(&self, rejoin: &Rejoin) -> Option<RosterMember> {
        // If this replica is the leader, it has already replaced the old id.
        while self.shared.driver.leadership().leader.as_ref() != Some(self.node.id()) {
            match self.roster(rejoin).await {
                Some(roster) => return self.former_member(roster),
                None => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
        None
    }

    /// The member with this node's name but a different Raft id.
    fn former_member(&self, roster: Roster) -> Option<RosterMember> {
        let labels = self.node.labels();
        let present = labels.get(&labels::raft_id_label(self.shared.name));
        let mut members = roster.members.into_iter();
        members.find(|member| member.node == *self.node.id() && Some(&member.raft_id) != present)
    }

    /// Fetches the members from the leader. Returns `None` if there is no leader or no response.
    async fn roster(&self, rejoin: &Rejoin) -> Option<Roster> {
        let leader = self.leaders(rejoin).into_iter().next()?;
        let subject = operation::list_subject(self.shared.name);
        serde_json::from_slice(&self.request(&leader, &subject, Bytes::new()).await.ok()?).ok()
    }

    /// Requests the replacement of each old Raft id in turn, until the leader recognizes one as a
    /// member.
    async fn replace(&self, rejoin: &Rejoin) -> Result<(), ErrorCode> {
        for former in rejoin.former() {
            let former = match *former {
                ANY_RAFT_ID => {
                    let roster = self.roster(rejoin).await.ok_or(ErrorCode::NoQuorum)?;
                    let member = self.former_member(roster);
                    member.and_then(|it| u64::from_str_radix(&it.raft_id, 16).ok())
                }
                known => Some(known),
            };
            let Some(former) = former else { continue };
            let mut payload = BytesMut::new();
            payload.put_u64_le(former);
            payload.put_slice(self.node.id().as_str().as_bytes());
            match self.ask(rejoin, MemberVerb::Replace, payload.freeze()).await {
                Err(ErrorCode::DirectoryUnknown) => {}
                answer => return answer,
            }
        }
        Err(ErrorCode::DirectoryUnknown)
    }

    /// Whether a quorum confirms a leader. An inquiry is only answered after such confirmation.
    async fn has_confirmed_leader(&self, rejoin: &Rejoin) -> bool {
        let subject = OperationKind::Inquire.subject(self.shared.name);
        for leader in self.leaders(rejoin) {
            if self.request(&leader, &subject, Bytes::from_static(&[0; 16])).await.is_ok() {
                return true;
            }
        }
        false
    }

    /// Sends a membership change to the leader.
    async fn ask(
        &self,
        rejoin: &Rejoin,
        verb: MemberVerb,
        payload: Bytes,
    ) -> Result<(), ErrorCode> {
        let Self { node, shared } = self;
        let operation = OperationKind::Member(verb);
        if let Some(leader) = self.leaders(rejoin).into_iter().next() {
            return self.request(&leader, &operation.subject(shared.name), payload).await.map(drop);
        }
        // This replica may be the leader itself by now.
        let done = service::operate(node, shared, operation, payload, REQUEST_TIMEOUT).await;
        done.map(drop).map_err(|error| error.code)
    }

    async fn request(
        &self,
        to: &NodeId,
        subject: &str,
        payload: Bytes,
    ) -> Result<Bytes, ErrorCode> {
        let request = self.node.system_request(to, subject, payload).timeout(REQUEST_TIMEOUT);
        request.await.map_err(|error| error.code())
    }

    /// The connected nodes that announce themselves as the cluster's leader.
    fn leaders(&self, rejoin: &Rejoin) -> Vec<NodeId> {
        let role = labels::role_label(self.shared.name);
        let cluster = labels::cluster_label(self.shared.name);
        let mut peers = self.node.peers();
        peers.retain(|peer| {
            peer.labels.get(&role).is_some_and(|it| it == "leader")
                && peer.labels.get(&cluster).is_some_and(|it| rejoin.is_of(it))
        });
        peers.into_iter().map(|peer| peer.node).collect()
    }
}
