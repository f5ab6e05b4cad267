//! Shell: The leader's check of each change of the policy. [`lockout`] decides.
//!
//! The state machine cannot make this check, because it does not know which members respond.
//!
//! Invariant: one checked change is in flight at a time, so each is checked against the policy to
//! which it applies.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedMutexGuard};
use zmesh_base::error::ErrorCode;
use zmesh_commands::kv::command::policy::PolicyCommand;
use zmesh_commands::kv::table::{AmendPolicy, ChangePolicy, GetStoredPolicy, StoreCommand};
use zmesh_member::gate::{CommandGate, Passage};
use zmesh_member::internals::*;
use zmesh_member::{Replica, WeakReplica};
use zmesh_mesh::HandlerError;
use zmesh_mesh::internals::*;
use zmesh_protocol::access::amendment::Amendment;
use zmesh_protocol::access::ledger::StoredPolicy;
use zmesh_protocol::access::lockout::{self, LeaderView};
use zmesh_protocol::codec::{Encoding, Row};
use zmesh_protocol::replica::error::ReplicaError;
use zmesh_replica::Progress;
use zmesh_transport::keys::KeyPair;

use crate::Node;
use crate::access::follower::{PolicyFollower, now};

pub(super) struct PolicyGate {
    node: Node,
    /// The store, and then the log's Raft groups.
    replicas: Vec<WeakReplica>,
    turn: Arc<Mutex<()>>,
}

impl PolicyGate {
    pub(super) fn new(node: &Node, store: &Replica, log: &[Replica]) -> Self {
        let replicas = [store].into_iter().chain(log).map(Replica::downgrade).collect();
        Self { node: node.weak(), replicas, turn: Arc::default() }
    }

    async fn check(
        &self,
        command: Bytes,
        timeout: Duration,
    ) -> Result<Option<OwnedMutexGuard<()>>, HandlerError> {
        let failed = |error: ReplicaError| HandlerError::new(error.code(), error.to_string());
        let store = self.replicas[0].upgrade().ok_or(ReplicaError::Stopped).map_err(failed)?;
        let Some(amendment) = decode(&command).filter(Amendment::is_edit) else {
            return Ok(None);
        };
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let query = GetStoredPolicy {}.request()?;
        let stored = store.read(query, timeout).await.map_err(failed)?.response;
        let before: StoredPolicy = <GetStoredPolicy as Row>::Reply::decode(stored)?;
        let time = now(&self.node);
        let level = store.agreed_level();
        // The state machine gives the reason for a change that is not possible.
        let Ok(next) = before.amended_keeping(&amendment, time, time, level) else {
            return Ok(Some(turn));
        };
        let would_start_open = before.definition.revision == 0 && !next.definition.enforced;
        if would_start_open && PolicyFollower::of(&self.node).is_founder() {
            let message = "the new cluster does not have its first policy yet; try again";
            return Err(HandlerError::new(ErrorCode::Busy, message));
        }
        let lockouts = self.view().await.lockouts(&before, &next, time);
        match lockouts.iter().find(|it| !amendment.forced.contains(it.name())) {
            Some(lockout) => Err(refusal(lockout)),
            None => Ok(Some(turn)),
        }
    }

    async fn view(&self) -> LeaderView {
        let mut view = LeaderView { listed: self.node.overrides(), ..LeaderView::default() };
        view.running
            .extend(self.node.keys().map(KeyPair::public).map(|key| (self.node.id().clone(), key)));
        for replica in self.replicas.iter().filter_map(WeakReplica::upgrade) {
            let Progress::Running(status) = replica.status().await else { continue };
            let responds =
                |raft_id| status.followers.iter().any(|it| it.raft_id == raft_id && it.active);
            for member in status.members.iter().filter(|member| responds(member.raft_id)) {
                let key = self.node.peer(member.node.as_str()).and_then(|peer| peer.address?.key());
                view.running.extend(key.map(|key| (member.node.clone(), key)));
            }
            let voters = status.members.iter().filter(|member| member.voter);
            view.groups.push(voters.map(|member| member.node.clone()).collect());
        }
        view
    }
}

impl CommandGate for PolicyGate {
    fn concerns(&self, command: &[u8]) -> bool {
        ChangePolicy::matches(command) || AmendPolicy::matches(command)
    }

    fn pass(&self, command: Bytes, timeout: Duration) -> Passage<'_> {
        Box::pin(self.check(command, timeout))
    }
}

fn decode(command: &Bytes) -> Option<Amendment> {
    let command = StoreCommand::read(command, |_| true).ok()?;
    if let StoreCommand::AmendPolicy(AmendPolicy { amendment }) = command {
        Some(amendment)
    } else if let StoreCommand::ChangePolicy(ChangePolicy { command }) = command
        && let PolicyCommand::Change { changes, .. } = command
    {
        Some(Amendment { changes, ..Amendment::default() })
    } else {
        None
    }
}

fn refusal(lockout: &lockout::Lockout) -> HandlerError {
    let name = lockout.name();
    let message =
        format!("{lockout}. Nothing was changed; to do it anyway, force it: --force {name}");
    HandlerError::new(ErrorCode::Refused, message)
}
