//! `zmesh status`: shows the status of one node or all nodes.

use std::cmp::Reverse;
use std::time::Duration;

use serde::Serialize;
use zmesh::config::{Period, Size};
use zmesh::log::Log;
use zmesh::publish::Publications;
use zmesh::replica::Role;
use zmesh::site::Sites;
use zmesh::{NodeId, Unlinked, mirror};
use zmesh_base::SmallSet;
use zmesh_node::status::{
    self, FailingTask, Overview, RemoteNode, ReplicaStatus, Running, Status, StoreStatus,
};
use zmesh_protocol::replica::roster::Divergence;
use zmesh_protocol::replica::stamp::CLOCK_SKEW_MAX;
use zmesh_server::serve::allow_list::PROBLEM_LABEL;

use super::unlinked;
use crate::cli::commands::copies::mirror::STANDBY_FULL;
use crate::cli::commands::copies::{backup, restore};
use crate::cli::commands::data::kv::WHEN_FULL;
use crate::cli::commands::data::log::unattended_remarks;
use crate::cli::connect::client::{self, Client, KnownNode, NodePlace};
use crate::cli::output::failure::Failure;
use crate::cli::output::terminal::one_line;
use crate::cli::output::{Output, TableRow};
use crate::cli::{Connect, Context};

mod resources;

/// How long the state of the mirrors may delay the status.
const MIRRORS_TIMEOUT: Duration = Duration::from_secs(1);

/// How many remote nodes are named in a remark; `zmesh peers` lists all.
const REMOTE_NAMES_MAX: usize = 10;

/// Arguments of `zmesh status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show every node known to the connected node, in all sites.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    connect: Connect,
}

/// Prints role, term, commit, applied, lag per follower, peers and drops.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let client = Client::connect(&args.connect).await?;
    let own = client.node.id().clone();
    let overviews = fetch(args, &client).await;
    let has_leader = |it: &Overview| it.status.running().is_some_and(|it| it.leader.is_some());
    let wants_mirrors = !context.out.is_json() && overviews.iter().flatten().any(has_leader);
    let mirrors = if wants_mirrors { mirror_reports(&client).await } else { None };
    let has_log = overviews.iter().flatten().any(|it| !it.status.log.is_empty());
    let mut remarks = Vec::from_iter(mirrors.as_deref().and_then(mirror_remark));
    if has_log && mirrors.is_some() {
        remarks.extend(unattended_remarks(&Log::new(&client.node)).await);
    }
    if mirrors.is_some() {
        remarks.extend(restore::remarks(&client.node, has_log).await);
    }
    client.close().await;
    let rows = overviews?.into_iter().map(|overview| {
        let Overview {
            mut status,
            unlinked,
            store,
            clock_skew_ms,
            sites,
            remote,
            publications,
            policy,
            failing_tasks,
            resources,
            expiring_credentials,
            stale_tokens,
            certificates,
            unlinked_members,
            stalled_replicas,
            lagging_replicas,
            ..
        } = overview;
        status.peers.retain(|peer| peer.node != own);
        let feature_level = status.agreed_level();
        Row {
            status,
            feature_level,
            unlinked,
            store,
            clock_skew_ms,
            sites,
            remote,
            publications,
            policy,
            failing_tasks,
            resources,
            expiring_credentials,
            stale_tokens,
            certificates,
            unlinked_members,
            stalled_replicas,
            lagging_replicas,
        }
    });
    print(&rows.collect::<Vec<_>>(), context.out)?;
    remarks.iter().try_for_each(|remark| context.out.text(remark))
}

async fn mirror_reports(client: &Client) -> Option<Vec<mirror::Report>> {
    tokio::time::timeout(MIRRORS_TIMEOUT, zmesh_copies::mirror::reports(&client.node))
        .await
        .ok()?
        .ok()
}

/// Says how far a standby is behind its source, and why it does not follow.
fn mirror_remark(reports: &[mirror::Report]) -> Option<String> {
    let has_stopped = reports.iter().any(|it| it.state == mirror::State::NoContact);
    let stopped =
        has_stopped.then(|| "warning: a mirror has stopped; see `zmesh mirror status`".to_owned());
    let behind = reports.iter().find_map(|it| it.behind).map(|behind| {
        format!("this cluster is a standby, {:.1} s behind its source", behind.as_secs_f64())
    });
    let full = reports.iter().any(|it| it.lacks_space).then(|| format!("warning: {STANDBY_FULL}"));
    behind
        .into_iter()
        .chain(stopped)
        .chain(full)
        .reduce(|first, second| format!("{first}\n{second}"))
}

async fn fetch(args: &Args, client: &Client) -> Result<Vec<Overview>, Failure> {
    let first = status::overview(&client.node, &client.peer, client.time_left()).await?;
    if !args.all {
        return Ok(vec![first]);
    }
    let others =
        KnownNode::all(&first).into_iter().filter(|known| known.place != NodePlace::DialOnly);
    let others: Vec<_> = others.map(|known| known.node).collect();
    let mut statuses = client::overviews(&client.node, others.clone(), client.time_left()).await;
    for silent in others.iter().filter(|id| !statuses.contains_key(*id)) {
        tracing::warn!(node = %silent, "did not respond");
    }
    statuses.insert(first.status.node.clone(), first);
    Ok(statuses.into_values().collect())
}

/// Prints a table followed by remarks, or the full status as JSON.
fn print(rows: &[Row], out: Output) -> Result<(), Failure> {
    out.table_or_json(rows)?;
    if out.is_json() {
        return Ok(());
    }
    print_groups(rows.iter().map(|row| &row.status), out)?;
    print_machines(rows, out)?;
    let missing = |row| {
        let Row { status, unlinked, .. }: &Row = row;
        unlinked.iter().map(|unlinked| (&status.node, unlinked))
    };
    unlinked::print(rows.iter().flat_map(missing), out)?;
    let backups = backup::remarks(rows.iter().map(|row| &row.status));
    backups.iter().try_for_each(|remark| out.text(remark))?;
    // All members of a site hold the same store, so only the most advanced one reports on it.
    let mut stores: Vec<_> =
        rows.iter().filter_map(|row| Some((row.status.running()?, row.store?))).collect();
    stores.sort_by_key(|(running, _)| (&running.voters, Reverse(running.applied)));
    stores.dedup_by(|(one, _), (other, _)| one.voters.iter().any(|it| other.voters.contains(it)));
    let store = stores.iter().flat_map(|(_, store)| capacity_remarks(store));
    let clocks = rows.iter().filter_map(|row| clock_remark(&row.status.node, row.clock_skew_ms?));
    let nodes = rows.iter().flat_map(|row| {
        [progress_remarks(row), remarks(&row.status), messaging_remarks(row)].concat()
    });
    let tasks = rows
        .iter()
        .flat_map(|row| row.failing_tasks.iter().map(|task| task_remark(&row.status.node, task)));
    let resources =
        rows.iter().flat_map(|row| resources::remarks(&row.status.node, row.resources.as_ref()));
    let mut remarks =
        store.chain(resources).chain(tasks).chain(clocks).chain(policy_remarks(rows)).chain(nodes);
    remarks.try_for_each(|remark| out.text(&remark))
}

/// Returns each node's revision of the access policy, and what expires.
fn policy_remarks(rows: &[Row]) -> Vec<String> {
    use crate::cli::commands::security::access::status::{open_remark, remark};
    let newest = rows.iter().filter_map(|row| Some(row.policy?.revision)).max().unwrap_or(0);
    let each = rows.iter().filter_map(|row| remark(&row.status.node, row.policy?, newest));
    let open = rows.iter().find_map(|row| open_remark(&row.status, row.policy?));
    let expiring = rows.iter().map(|row| &row.expiring_credentials).max_by_key(|all| all.len());
    let expiring = expiring.into_iter().flatten().map(ToString::to_string);
    let stale = SmallSet::from_iter(rows.iter().flat_map(|row| &row.stale_tokens));
    let stale = stale.into_iter().map(ToString::to_string);
    let certificates = rows.iter().flat_map(certificate_remarks);
    each.chain(open).chain(expiring).chain(stale).chain(certificates).collect()
}

fn certificate_remarks(row: &Row) -> impl Iterator<Item = String> {
    row.certificates.iter().filter(|it| it.is_expiring()).map(|it| {
        let ends = if it.seconds < 0 {
            "has expired".into()
        } else {
            format!("expires in {}", it.time_left())
        };
        format!("the certificate of the {} port of {} {ends}", it.port, row.status.node)
    })
}

/// Returns the replicas of a node that are stalled or catch up.
fn progress_remarks(row: &Row) -> Vec<String> {
    let remark = |services: &[String], state: &str| {
        (!services.is_empty())
            .then(|| format!("{} ({}) is {state}", row.status.node, services.join(", ")))
    };
    let stalled = remark(&row.stalled_replicas, "stalled: its disk or a thread does not respond");
    stalled.into_iter().chain(remark(&row.lagging_replicas, "catching up")).collect()
}

/// Returns a node's missing links, its links to other sites and its publish/subscribe totals, if it has any.
fn messaging_remarks(row: &Row) -> Vec<String> {
    let node = &row.status.node;
    let mut remarks = Vec::new();
    if !row.unlinked_members.is_empty() {
        remarks
            .push(format!("{node} has no link to these members: {}", names(&row.unlinked_members)));
    }
    remarks.extend(row.sites.uplink.iter().map(|uplink| format!("{node} uplink: {uplink}")));
    let linked = row.status.peers.iter().filter(|peer| peer.is_in_other_site()).map(|it| &it.node);
    let remote: Vec<_> = linked
        .chain(row.remote.iter().filter(|it| it.is_in_other_site()).map(|it| &it.node))
        .cloned()
        .collect();
    if !remote.is_empty() {
        let (first, rest) = remote.split_at(remote.len().min(REMOTE_NAMES_MAX));
        let more =
            if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
        remarks.push(format!("{node} reaches in other sites: {}{more}", names(first)));
    }
    let Publications { published, dropped, received, missed, gaps, .. } = row.publications;
    if row.publications != Publications::default() {
        remarks.push(format!(
            "{node} pub/sub: published {published}, dropped {dropped}; received {received}, lost \
             {missed}, possible gaps {gaps}"
        ));
    }
    remarks
}

/// Returns the limits that the store has reached.
fn capacity_remarks(store: &StoreStatus) -> Vec<String> {
    let StoreStatus { bytes, bytes_max, .. } = *store;
    let full = store
        .is_full
        .then(|| format!("the store is full ({bytes} bytes of {}): {WHEN_FULL}", Size(bytes_max)));
    let blocked = (store.outbox_blocked_topics > 0).then(|| {
        let topics = store.outbox_blocked_topics;
        let records = store.outbox_records;
        format!(
            "the outbox is blocked (topics: {topics}, records: {records}): see `zmesh kv outbox`"
        )
    });
    full.into_iter().chain(blocked).collect()
}

fn task_remark(node: &NodeId, failing: &FailingTask) -> String {
    let FailingTask { service, task, failures, error, .. } = failing;
    let error = error.as_deref().unwrap_or("see the node's log output");
    format!("{node} ({service}): the task \"{task}\" is failing ({failures}x): {error}")
}

/// Returns a warning if a member's wall clock is too far from the cluster's time.
fn clock_remark(node: &NodeId, skew_ms: i64) -> Option<String> {
    let skew = Duration::from_millis(skew_ms.unsigned_abs());
    let direction = if skew_ms < 0 { "behind" } else { "ahead of" };
    (skew > CLOCK_SKEW_MAX).then(|| {
        format!(
            "{node} has clock skew: it is {} {direction} the cluster's time; check its time \
             synchronization (NTP)",
            Period(skew)
        )
    })
}

/// Prints a table of the log's Raft groups on these nodes, if they run any.
pub(crate) fn print_groups<'a>(
    statuses: impl Iterator<Item = &'a Status>,
    out: Output,
) -> Result<(), Failure> {
    let groups = statuses.flat_map(|status| {
        let groups = status.log.iter().zip(0..);
        groups.map(|(replica, group)| RaftGroupRow { node: &status.node, group, replica })
    });
    let groups: Vec<_> = groups.collect();
    if groups.is_empty() || out.is_json() {
        return Ok(());
    }
    out.text("")?;
    out.table_or_json(&groups)
}

/// Prints a table of the programs' own state machines on these nodes, if they run any.
fn print_machines(rows: &[Row], out: Output) -> Result<(), Failure> {
    let machines = Vec::from_iter(rows.iter().flat_map(|Row { status, .. }| {
        let row = |(service, replica)| MachineRow { node: &status.node, service, replica };
        status.machines.iter().map(row)
    }));
    if machines.is_empty() {
        return Ok(());
    }
    out.text("")?;
    out.table_or_json(&machines)
}

/// Returns the conditions that need an operator's attention.
fn remarks(status: &Status) -> Vec<String> {
    let node = &status.node;
    let mut remarks = Vec::new();
    let store_remarks = status.replica.as_ref().map(replica_remarks).unwrap_or_default();
    for (group, replica) in status.log.iter().enumerate() {
        // A remark that also applies to the store is not repeated for each Raft group of the log.
        let own =
            replica_remarks(replica).into_iter().filter(|remark| !store_remarks.contains(remark));
        remarks.extend(own.map(|remark| format!("{node} (log group {group}){remark}")));
    }
    for (service, replica) in &status.machines {
        let own = replica_remarks(replica).into_iter();
        remarks.extend(own.map(|remark| format!("{node} ({}){remark}", one_line(service))));
    }
    let store_remarks = store_remarks.into_iter().map(|remark| format!("{node}{remark}"));
    remarks.splice(0..0, store_remarks);
    if let Some(mode @ ("interval" | "never")) = status.build.sync.as_deref() {
        remarks.push(format!(
            "{node} does not sync every write (sync {mode}): a power failure can lose writes"
        ));
    }
    let level = status.feature_level();
    let agreed = status.agreed_level();
    if status.running().is_some() && agreed < level {
        remarks.push(format!(
            "{node} is ready for feature level {level}; the cluster stays at {agreed} until all \
             members are upgraded"
        ));
    }
    if status.build.read_leases {
        remarks.push(format!("{node} trusts the members' clocks for reads (read leases)"));
    }
    if let Some(problem) = status.labels.get(PROBLEM_LABEL) {
        remarks.push(format!("{node}: its allow-list {problem}"));
    }
    if status.build.insecure && !status.encrypted {
        remarks.push(format!("{node} listens without encryption (--insecure)"));
    }
    let drops = status.drops.iter().filter(|(_, count)| **count > 0);
    let drops: Vec<_> = drops.map(|(name, count)| format!("{name} {count}")).collect();
    if !drops.is_empty() {
        remarks.push(format!("{node} dropped: {}", drops.join(", ")));
    }
    remarks
}

/// Returns the remarks about a replica, each worded to follow the node name.
fn replica_remarks(replica: &ReplicaStatus) -> Vec<String> {
    match replica {
        ReplicaStatus::Doubtful => {
            let doubtful = " may have lost writes and stays out until the others have a leader; if \
                            all went down together, run `zmesh recover` on one data directory";
            vec![doubtful.to_owned()]
        }
        ReplicaStatus::Forming { missing } => vec![format!(" is waiting for {}", names(missing))],
        ReplicaStatus::Stopped(stopped) => {
            vec![format!(": the replica has stopped: {}", stopped.reason)]
        }
        ReplicaStatus::Running(running) => {
            let full = " refuses writes: no space is left for the log".to_owned();
            let full = (!running.has_room).then_some(full);
            let damaged = running.damage.as_ref();
            let damaged =
                damaged.map(|damage| format!(" is running with a damaged file: {damage}"));
            let remarks = full.into_iter().chain(under_replicated(running)).chain(damaged);
            remarks.chain(running.divergence.iter().map(|it| differs(it))).collect()
        }
    }
}

fn differs(divergence: &Divergence) -> String {
    let index = divergence.index;
    let others = divergence.others.join(", ");
    format!(
        ": its state after entry {index} differs from that of {others}: see `zmesh check --online`"
    )
}

fn under_replicated(running: &Running) -> Option<String> {
    let seconds = running.under_replicated_ms? / 1_000;
    let voters = running.voters.iter().filter(|voter| !running.in_sync.contains(voter));
    let lagging: Vec<_> = voters.cloned().collect();
    Some(format!(" leads under-replicated for {seconds}s: {} not in sync", names(&lagging)))
}

fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// One node in the table.
#[derive(Debug, Serialize)]
struct Row {
    #[serde(flatten)]
    status: Status,
    /// The feature level that the members of the store have agreed on.
    feature_level: u32,
    /// Configured addresses that the node has no link to.
    unlinked: Vec<Unlinked>,
    /// How full the store is.
    store: Option<StoreStatus>,
    /// How far the node's clock is ahead of the cluster's time.
    clock_skew_ms: Option<i64>,
    #[serde(flatten)]
    sites: Sites,
    /// The nodes of other sites that it reaches through a peer.
    remote: Vec<RemoteNode>,
    publications: Publications,
    /// The access policy that the node applies; `None` if its release has none.
    policy: Option<status::PolicyStatus>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failing_tasks: Vec<FailingTask>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resources: Option<status::ResourceStatus>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    expiring_credentials: Vec<zmesh::access::ExpiringCredential>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stale_tokens: Vec<zmesh_protocol::join::addresses::StaleToken>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    certificates: Vec<status::CertificateStatus>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unlinked_members: Vec<NodeId>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stalled_replicas: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lagging_replicas: Vec<String>,
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &[
        "node", "role", "term", "leader", "commit", "applied", "in sync", "lag", "peers", "drops",
        "up",
    ];

    fn cells(&self) -> Vec<String> {
        let status = &self.status;
        let ReplicaCells { role, term, leader, commit, applied, in_sync, lag } =
            ReplicaCells::of(status);
        let peers = status.peers.len().to_string();
        let drops = status.drops_total().to_string();
        let up = format!("{:.0}s", status.uptime_seconds);
        let is_stalled = self.stalled_replicas.iter().any(|it| it == zmesh::kv::SERVICE);
        let role = if is_stalled { "stalled".to_owned() } else { role };
        let node = status.node.to_string();
        vec![node, role, term, leader, commit, applied, in_sync, lag, peers, drops, up]
    }
}

/// The table row for one Raft group of the log on one node.
#[derive(Debug, Serialize)]
struct RaftGroupRow<'a> {
    node: &'a NodeId,
    group: usize,
    #[serde(flatten)]
    replica: &'a ReplicaStatus,
}

impl TableRow for RaftGroupRow<'_> {
    const COLUMNS: &'static [&'static str] =
        &["node", "log group", "role", "term", "commit", "applied", "entries", "in sync", "lag"];

    fn cells(&self) -> Vec<String> {
        let ReplicaCells { role, term, commit, applied, in_sync, lag, .. } =
            ReplicaCells::of_replica(Some(self.replica));
        let entries = self.replica.running().map(|running| running.entries.to_string());
        let entries = entries.unwrap_or_else(|| "-".to_owned());
        let node = self.node.to_string();
        let group = self.group.to_string();
        vec![node, group, role, term, commit, applied, entries, in_sync, lag]
    }
}

/// The table row for a program's own state machine on one node.
#[derive(Debug, Serialize)]
struct MachineRow<'a> {
    node: &'a NodeId,
    service: &'a String,
    #[serde(flatten)]
    replica: &'a ReplicaStatus,
}

impl TableRow for MachineRow<'_> {
    const COLUMNS: &'static [&'static str] =
        &["node", "service", "role", "term", "leader", "commit", "applied", "in sync", "lag"];

    fn cells(&self) -> Vec<String> {
        let ReplicaCells { role, term, leader, commit, applied, in_sync, lag } =
            ReplicaCells::of_replica(Some(self.replica));
        let service = one_line(self.service).to_string();
        vec![self.node.to_string(), service, role, term, leader, commit, applied, in_sync, lag]
    }
}

/// The table cells of a replica, with dashes for missing values.
pub(crate) struct ReplicaCells {
    pub(crate) role: String,
    pub(crate) term: String,
    pub(crate) leader: String,
    pub(crate) commit: String,
    pub(crate) applied: String,
    /// In-sync voters out of all voters; only known on the leader.
    pub(crate) in_sync: String,
    pub(crate) lag: String,
}

impl ReplicaCells {
    /// Returns the cells for a node's replica of the store.
    pub(crate) fn of(status: &Status) -> Self {
        Self::of_replica(status.replica.as_ref())
    }

    fn of_replica(replica: Option<&ReplicaStatus>) -> Self {
        let phase = match replica {
            Some(ReplicaStatus::Doubtful) => "doubtful",
            Some(ReplicaStatus::Forming { .. }) => "forming",
            Some(ReplicaStatus::Running(_)) | None => "-",
            Some(ReplicaStatus::Stopped(_)) => "stopped",
        };
        let running = replica.and_then(ReplicaStatus::running);
        let Some(running) = running else { return Self::none(phase) };
        let lag = running.followers.iter().map(|follower| {
            let silent = if follower.active { "" } else { " (silent)" };
            format!("{} {}{silent}", follower.node, follower.lag)
        });
        let lag = lag.collect::<Vec<_>>().join(", ");
        Self {
            role: role(running.role).to_owned(),
            term: running.term.to_string(),
            leader: running.leader.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
            commit: running.commit.to_string(),
            applied: running.applied.to_string(),
            in_sync: match running.in_sync.len() {
                0 => "-".to_owned(),
                in_sync => format!("{in_sync}/{}", running.voters.len()),
            },
            lag: if lag.is_empty() { "-".to_owned() } else { lag },
        }
    }

    /// Returns the cells for a node without a running replica.
    pub(crate) fn none(role: &str) -> Self {
        let dash = || "-".to_owned();
        Self {
            role: role.to_owned(),
            term: dash(),
            leader: dash(),
            commit: dash(),
            applied: dash(),
            in_sync: dash(),
            lag: dash(),
        }
    }
}

const fn role(role: Role) -> &'static str {
    match role {
        Role::Candidate => "candidate",
        Role::Follower => "follower",
        Role::Leader => "leader",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_beyond_the_limit_is_a_warning_in_both_directions() {
        let node: NodeId = "n1".parse().unwrap();
        assert_eq!((clock_remark(&node, 500), clock_remark(&node, -500)), (None, None));
        assert!(clock_remark(&node, 501).unwrap().contains("501ms ahead of"));
        assert!(clock_remark(&node, -60_000).unwrap().contains("1m behind"));
    }

    #[test]
    fn failing_task_is_named_with_its_count_and_error() {
        let task = r#"{"service":"log0","task":"key scans","failures":7,"error":"no space"}"#;
        assert_eq!(
            task_remark(&"n1".parse().unwrap(), &serde_json::from_str(task).unwrap()),
            r#"n1 (log0): the task "key scans" is failing (7x): no space"#
        );
    }

    #[test]
    fn full_store_comes_with_advice() {
        let mut store = StoreStatus::default();
        assert!(capacity_remarks(&store).is_empty());
        store.is_full = true;
        assert!(capacity_remarks(&store).concat().ends_with(WHEN_FULL));
    }
}
