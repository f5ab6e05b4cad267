//! Shell: The status of a node that runs replicas, including the status of each replica.

use std::sync::Arc;
use std::time::Duration;

use zmesh_base::account::StatePlan;
use zmesh_base::{NodeId, SmallMap};
use zmesh_client::kv::SERVICE;
use zmesh_client::replica::AsLocalReplica;
use zmesh_commands::internals::*;
use zmesh_commands::kv::Usage;
use zmesh_commands::kv::command::outbox::Backlog;
use zmesh_commands::kv::table::{CountLimited, GetUsage, ListBacklogs};
use zmesh_commands::log::table::{DiskReport, GetDiskReport};
use zmesh_member::internals::*;
use zmesh_mesh::RegisterError;
use zmesh_mesh::internals::*;
use zmesh_protocol::codec::{Encoding, Row};
use zmesh_protocol::join::addresses::MemberAddress;
use zmesh_replica::Progress;
use zmesh_transport::keys;

use super::answer::{ANSWERS_MAX, encode};
use super::{
    Build, FailingTask, Follower, Overview, ReplicaStatus, ResourceStatus, Running, SUBJECT,
    Service, Status, StoreStatus,
};
use crate::Node;

/// Maximum time that a status request waits for the store's usage.
const USAGE_TIMEOUT: Duration = Duration::from_millis(500);

/// Registers a `_mesh.status` handler on `node`. The handler holds only weak references, so it
/// keeps neither the node nor the replicas running.
///
/// # Errors
///
/// [`RegisterError::Taken`]: the node already has such a handler.
pub fn serve(
    node: &Node,
    replica: Option<&zmesh_member::Replica>,
    log: &[zmesh_member::Replica],
    build: Build,
) -> Result<(), RegisterError> {
    let replica = replica.map(zmesh_member::Replica::downgrade);
    let log: Arc<[_]> = log.iter().map(zmesh_member::Replica::downgrade).collect();
    node.on_system(SUBJECT, keys::Role::Client).concurrent(ANSWERS_MAX).request_raw(
        move |call| {
            let node = call.peer.node();
            let replica = replica.clone();
            let build = build.clone();
            let log = Arc::clone(&log);
            let rights = call.peer.rights().clone();
            async move {
                let replica = replica.and_then(|replica| replica.upgrade());
                let log: Vec<_> = log.iter().filter_map(|replica| replica.upgrade()).collect();
                encode(&Overview::of(&node, replica.as_ref(), &log, build).await.seen_with(&rights))
            }
        },
    )?;
    Ok(())
}

impl Overview {
    /// Collects [`Status::of`], the unlinked addresses, the latencies, the store's usage, the
    /// clock skew and the failing tasks.
    pub async fn of(
        node: &Node,
        replica: Option<&zmesh_member::Replica>,
        log: &[zmesh_member::Replica],
        build: Build,
    ) -> Self {
        let mut overview = Self::new(node, Status::of(node, replica, log, build).await);
        let machines = Vec::from_iter(own_machines(node).map(|(_, replica)| replica));
        for replica in replica.into_iter().chain(log).chain(&machines) {
            let [commits, syncs, _] = replica.durations();
            let (service, failures) = replica.task_failures();
            overview.failing_tasks.extend(failures.iter().map(|failure| FailingTask {
                service: service.to_owned(),
                task: failure.task.to_owned(),
                failures: failure.failures,
                error: Some(failure.error.clone()),
            }));
            let local = replica.as_local();
            if local.is_stalled() {
                overview.stalled_replicas.push(service.to_owned());
            } else if local.is_catching_up() {
                overview.lagging_replicas.push(service.to_owned());
            }
            overview.count("commit", &commits);
            overview.count("sync", &syncs);
        }
        overview.disk_free_bytes = replica.and_then(|replica| replica.disk_free_bytes(node));
        // A stalled replica would delay the report by the timeout of each query.
        let is_queried = overview.stalled_replicas.is_empty();
        if replica.is_some() {
            overview.resources = Some(resources(node, if is_queried { log } else { &[] }).await);
            overview.expiring_credentials = node.access().expiring();
            overview.stale_tokens = node.access().stale_tokens(&addresses(node, &overview.status));
            let links = overview.status.member_links().filter(|(_, is_linked)| !is_linked);
            overview.unlinked_members = links.map(|(member, _)| member.clone()).collect();
        }
        // A program may pass the replica of its own state machine, which knows no query of the store.
        let has_store = overview.status.labels.contains_key(&format!("_{SERVICE}.raft"));
        if let Some(replica) = replica.filter(|_| has_store && overview.status.running().is_some())
        {
            overview.store = if is_queried { usage(replica).await } else { None };
            overview.clock_skew_ms = replica.clock_skew_ms();
            overview.note_memory_excess();
        }
        overview
    }

    /// Compares the store with the memory that the node announces for it.
    fn note_memory_excess(&mut self) {
        let plan = self.status.labels.get(StatePlan::LABEL).and_then(|it| StatePlan::parse(it));
        if let (Some(resources), Some(store), Some(plan)) = (&mut self.resources, self.store, plan)
        {
            resources.store_excess_bytes = store.bytes.saturating_sub(plan.store);
        }
    }
}

/// The replicas of a node other than those of the store and the log.
fn own_machines(
    node: &Node,
) -> impl Iterator<Item = (&'static str, zmesh_member::Replica)> + use<> {
    zmesh_member::replicas_of(node).into_iter().filter(|(name, _)| Service::named(name).is_none())
}

/// The members of the store, with the addresses of those that are up.
fn addresses(node: &Node, status: &Status) -> Vec<MemberAddress> {
    let up = crate::access::contacts::members(node);
    let address = |name: &NodeId| Some(up.iter().find(|it| it.node == *name)?.address.clone());
    let members = status.running().into_iter().flat_map(|it| it.voters.iter().chain(&it.learners));
    members.map(|name| (name.clone(), address(name))).collect()
}

async fn resources(node: &Node, log: &[zmesh_member::Replica]) -> ResourceStatus {
    let mut resources = ResourceStatus::of(&node.memory().state.totals());
    for group in if resources.is_disk_filling_up() { log } else { &[] } {
        let growing = disk_report(group).await.into_iter().flat_map(|report| report.growing);
        let named = growing.map(|(bytes, name)| (String::from_utf8_lossy(&name).into(), bytes));
        resources.growing_topics.extend(named);
    }
    resources
}

async fn disk_report(group: &zmesh_member::Replica) -> Option<DiskReport> {
    let read = group.read_stale(GetDiskReport {}.request().ok()?);
    let applied = tokio::time::timeout(USAGE_TIMEOUT, read).await.ok()?.ok()?;
    <GetDiskReport as Row>::Reply::decode(applied.response).ok()
}

/// Reads the backlogs of the outbox locally, so that they are also known without a quorum.
pub async fn backlogs(store: &zmesh_member::Replica) -> Option<Vec<Backlog>> {
    let query = ListBacklogs { after: 0 }.request().ok()?;
    let applied = store.read_stale(query).await.ok()?;
    Some(ListBacklogs::response(&applied.response)?.backlogs)
}

/// Reads the usage locally, so that it is also known without a quorum.
async fn usage(store: &zmesh_member::Replica) -> Option<StoreStatus> {
    let read = store.read_stale(GetUsage {}.request().ok()?);
    let applied = tokio::time::timeout(USAGE_TIMEOUT, read).await.ok()?.ok()?;
    let usage = StoreStatus::from(Usage::decode(&applied.response).ok()?);
    let backlogs = tokio::time::timeout(USAGE_TIMEOUT, backlogs(store)).await.ok()?;
    let backlogs = backlogs.unwrap_or_default();
    Some(StoreStatus {
        outbox_records: backlogs.iter().map(|it| it.records).sum(),
        outbox_blocked_topics: backlogs.iter().filter(|it| it.blocked.is_some()).count() as u64,
        redis_limited: redis_limited(store).await.unwrap_or(0),
        ..usage
    })
}

/// Reads [`StoreStatus::redis_limited`] from a replica of the store.
pub async fn redis_limited(store: &zmesh_member::Replica) -> Option<u64> {
    let read = store.read_stale(CountLimited {}.request().ok()?);
    let applied = tokio::time::timeout(USAGE_TIMEOUT, read).await.ok()?.ok()?;
    CountLimited::response(&applied.response)
}

impl Status {
    /// The status of `node`, its store replica and its log replicas.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn of(
        node: &Node,
        replica: Option<&zmesh_member::Replica>,
        log: &[zmesh_member::Replica],
        build: Build,
    ) -> Self {
        let replica = match replica {
            Some(replica) => Some(replica.status().await.into()),
            None => None,
        };
        let mut groups = Vec::with_capacity(log.len());
        for group in log {
            groups.push(group.status().await.into());
        }
        let mut status = Self::new(node.status(), replica, groups, build);
        for (name, replica) in own_machines(node) {
            status.machines.insert(name.to_owned(), replica.status().await.into());
        }
        status
    }
}

impl From<Progress> for ReplicaStatus {
    fn from(progress: Progress) -> Self {
        match progress {
            Progress::Doubtful => Self::Doubtful,
            Progress::Forming { missing } => Self::Forming { missing },
            Progress::Running(status) => Self::Running(Box::new((*status).into())),
            Progress::Stopped(stopped) => Self::Stopped(stopped),
        }
    }
}

impl From<zmesh_replica::Status> for Running {
    fn from(status: zmesh_replica::Status) -> Self {
        let names: SmallMap<u64, NodeId> =
            status.members.iter().map(|member| (member.raft_id, member.node.clone())).collect();
        let named = |voter| {
            let members = status.members.iter().filter(move |member| member.voter == voter);
            let mut nodes: Vec<NodeId> = members.map(|member| member.node.clone()).collect();
            nodes.sort();
            nodes
        };
        let followers = status.followers.iter().filter_map(|follower| {
            Some(Follower {
                node: names.get(&follower.raft_id)?.clone(),
                matched: follower.matched,
                lag: follower.lag,
                state: follower.state,
                active: follower.active,
            })
        });
        let mut followers: Vec<Follower> = followers.collect();
        followers.sort_by(|a, b| a.node.cmp(&b.node));
        Self {
            role: status.role,
            term: status.term,
            leader: status.leader.clone(),
            first_index: status.first_index,
            last_index: status.last_index,
            entries: (status.last_index + 1).saturating_sub(status.first_index),
            commit: status.commit,
            applied: status.applied,
            voters: named(true),
            learners: named(false),
            followers,
            under_replicated: status.acks.in_sync.is_under_replicated(),
            in_sync: status.acks.in_sync.members,
            under_replicated_ms: status.acks.under_replicated_ms,
            in_sync_shrinks: status.acks.shrinks,
            snapshot_index: status.snapshots.index,
            snapshot_bytes: status.snapshots.bytes,
            snapshot_writing: status.snapshots.writing,
            snapshots_taken: status.snapshots.taken,
            in_sync_grows: status.acks.grows,
            unanswered_dropped: status.acks.unanswered_dropped,
            proposals_waiting: status.waiting.proposals,
            reads_waiting: status.waiting.reads,
            has_room: status.has_room,
            divergence: status.hashes.divergence.clone().map(Box::new),
            damage: status.scrub.damage.map(String::into_boxed_str),
        }
    }
}
