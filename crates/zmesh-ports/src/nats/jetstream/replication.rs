//! Shell: The `cluster` of a description: the leader and the followers of a stream's Raft group.
//!
//! Only the leader knows how far its followers are. Its status is reused for a moment, so that most
//! descriptions cost no further request.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;
use zmesh_base::erased;
use zmesh_base::member::Role;
use zmesh_member::Replica;
use zmesh_mesh::internals::*;
use zmesh_node::__private::claimed_leaders;
use zmesh_node::Node;
use zmesh_node::status::{self, Follower, ReplicaStatus, Running};

use crate::host::Host;
use crate::id::NodeId;
use crate::log::{self, GROUPS_MAX};
use crate::replica::Client;
use crate::time::Time;
use zmesh_member::internals::*;

/// How long a leader's status is reused, and how long a description waits for a new one.
const STATUS_AGE_MAX: Duration = Duration::from_secs(1);
const STATUS_TIMEOUT: Duration = Duration::from_millis(250);

pub(super) struct ReplicationCache {
    node: Node,
    mesh: String,
    host: Option<Host>,
    /// For each Raft group. A request holds the lock.
    known: Vec<Mutex<Option<KnownCluster>>>,
}

struct KnownCluster {
    /// The replicas that have claimed leadership.
    claimants: Vec<NodeId>,
    expires: Time,
    description: Value,
}

impl ReplicationCache {
    pub(super) fn new(node: &Node, host: Option<&Host>) -> Self {
        let known = (0..GROUPS_MAX).map(|_| Mutex::default()).collect();
        Self { node: node.clone(), mesh: node.status().cluster, host: host.cloned(), known }
    }

    #[erased]
    pub(super) async fn describe(&self, raft_group: usize, client: &Client) -> Value {
        let clock = self.node.clock();
        let mut known = self.known[raft_group].lock().await;
        let claimants = claimed_leaders(client);
        let is_current = |it: &&KnownCluster| it.claimants == claimants && clock.now() < it.expires;
        if let Some(known) = known.as_ref().filter(is_current) {
            return known.description.clone();
        }
        let local = self.host.as_ref().and_then(|host| host.log().get(raft_group));
        let asked = claimants.iter().map(|claimant| {
            let status = status_of(self.node.clone(), local.cloned(), claimant.clone(), raft_group);
            timeout(STATUS_TIMEOUT, status)
        });
        let statuses = JoinSet::from_iter(asked).join_all().await.into_iter().flatten().flatten();
        let leading = statuses.filter(|it| it.role == Role::Leader).max_by_key(|it| it.term);
        let sole_claimant = claimants.first().filter(|_| claimants.len() == 1);
        let description = json!({
            "name": self.mesh,
            "raft_group": log::service(raft_group.try_into().unwrap_or(0)),
            "leader": leading.as_ref().map_or(sole_claimant, |it| it.leader.as_ref()),
            "replicas": leading.as_ref().map(followers).filter(|it| !it.is_empty()),
        });
        let expires = clock.now() + STATUS_AGE_MAX;
        known.insert(KnownCluster { claimants, expires, description }).description.clone()
    }
}

async fn status_of(
    node: Node,
    local: Option<Replica>,
    member: NodeId,
    raft_group: usize,
) -> Option<Running> {
    let status: ReplicaStatus = if member == *node.id() {
        local?.status().await.into()
    } else {
        status::ask(&node, &member, STATUS_TIMEOUT).await.ok()?.log.into_iter().nth(raft_group)?
    };
    status.running().cloned()
}

fn followers(leader: &Running) -> Vec<Value> {
    let describe = |it: &Follower| {
        let is_current = it.active && leader.in_sync.contains(&it.node);
        json!({
            "name": it.node, "current": is_current, "offline": !it.active, "active": 0, "lag": it.lag,
        })
    };
    leader.followers.iter().map(describe).collect()
}
