//! Shell: The `cluster` of a description: the leader and the followers of a stream's Raft group.
//!
//! Only the leader knows how far its followers are. Its status is reused for a moment, so that most
//! descriptions cost no further request.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::timeout;
use zmesh_base::erased;
use zmesh_node::__private::claimed_leader;
use zmesh_node::status::{self, Follower, ReplicaStatus};

use crate::host::Host;
use crate::id::NodeId;
use crate::log::{self, GROUPS_MAX};
use crate::node::Node;
use crate::replica::Client;
use crate::time::Time;

/// How long a leader's status is reused, and how long a description waits for a new one.
const STATUS_AGE_MAX: Duration = Duration::from_secs(1);
const STATUS_TIMEOUT: Duration = Duration::from_millis(250);

pub(super) struct ReplicationCache {
    node: Node,
    mesh: String,
    host: Option<Host>,
    /// For each Raft group. A request holds the lock.
    known: Vec<Mutex<Option<KnownFollowers>>>,
}

struct KnownFollowers {
    leader: NodeId,
    expires: Time,
    /// `None` if the leader has not answered.
    replicas: Option<Vec<Value>>,
}

impl ReplicationCache {
    pub(super) fn new(node: &Node, host: Option<&Host>) -> Self {
        let known = (0..GROUPS_MAX).map(|_| Mutex::default()).collect();
        Self { node: node.clone(), mesh: node.status().cluster, host: host.cloned(), known }
    }

    #[erased]
    pub(super) async fn describe(&self, raft_group: usize, client: &Client) -> Value {
        let name = log::service(raft_group.try_into().unwrap_or(0));
        let mut cluster = json!({ "name": self.mesh, "raft_group": name });
        let Some(leader) = claimed_leader(client) else { return cluster };
        cluster["leader"] = json!(leader);
        let mut known = self.known[raft_group].lock().await;
        let clock = self.node.clock();
        if known.as_ref().is_none_or(|it| it.leader != leader || it.expires <= clock.now()) {
            let replicas = timeout(STATUS_TIMEOUT, self.followers(raft_group, &leader)).await;
            let expires = clock.now() + STATUS_AGE_MAX;
            *known = Some(KnownFollowers { leader, expires, replicas: replicas.ok().flatten() });
        }
        cluster["replicas"] = json!(known.as_ref().map(|it| &it.replicas));
        cluster
    }

    async fn followers(&self, raft_group: usize, leader: &NodeId) -> Option<Vec<Value>> {
        let status: ReplicaStatus = if leader == self.node.id() {
            self.host.as_ref()?.log().get(raft_group)?.status().await.into()
        } else {
            let status = status::ask(&self.node, leader, STATUS_TIMEOUT).await.ok()?;
            status.log.into_iter().nth(raft_group)?
        };
        let running = status.running()?;
        let describe = |it: &Follower| {
            let is_current = it.active && running.in_sync.contains(&it.node);
            json!({
                "name": it.node, "current": is_current, "offline": !it.active, "active": 0,
                "lag": it.lag,
            })
        };
        Some(running.followers.iter().map(describe).collect()).filter(|it: &Vec<_>| !it.is_empty())
    }
}
