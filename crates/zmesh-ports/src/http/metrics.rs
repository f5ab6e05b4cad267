//! Prometheus metrics: the node's status, named by Prometheus conventions.
//!
//! Cardinality is bounded. There are no per-peer series, because peers can be numerous and
//! short-lived. At most a thousand topics, a thousand consumer groups and a thousand cursors are
//! reported. A node reports only the topics that it leads, so each appears once in the whole mesh.

mod access;
mod backups;
mod memory;
mod messaging;
mod mirrors;
mod outbox;
mod text;

use std::time::Duration;

pub(super) use text::Format;
use text::{MetricsText, Number};
use zmesh_base::member::Role;
use zmesh_mesh::Direction;
use zmesh_mesh::internals::*;
use zmesh_server::internals::*;

use super::consumers::{Consumers, GroupSource};
use super::mesh::{Mesh, RouteMetrics};
use crate::access::{Rights, Verb};
use crate::host::Host;
use crate::kv::Usage;
use crate::log::groups::GroupStatus;
use crate::mirror;
use crate::port::credentials::{is_visible, rights_of};
use crate::port::traffic::Traffic as Connections;
use crate::service::Service;
use crate::status::{Overview, Running, Status};
use crate::wal::{Disk, RealDisk};
use zmesh_member::internals::*;

/// The data from which the metrics are rendered.
struct Numbers {
    status: Status,
    store: Option<Usage>,
    clock_skew_ms: Option<i64>,
    consumers: Consumers,
    mirrors: Vec<mirror::Report>,
    disk_free: Option<u64>,
}

/// Renders the node's metrics without querying other nodes.
pub(super) async fn metrics(mesh: &Mesh, traffic: &RouteMetrics, format: Format) -> String {
    let store = mesh.local_usage().await;
    let Overview { status, stalled_replicas, stale_tokens, certificates, .. } =
        mesh.overview().await;
    // A stalled replica answers no query.
    let queried = mesh.host.as_ref().filter(|_| stalled_replicas.is_empty());
    let mut clock_skew_ms = None;
    let mut mirrors = Vec::new();
    let mut log_leaders = Vec::new();
    let services = queried.into_iter().flat_map(Host::services);
    for ((service, replica), (_, status)) in services.zip(status.replicas()) {
        match service {
            Service::Store => {
                clock_skew_ms = replica.clock_skew_ms();
                let log = mesh.host.as_ref().map(Host::log).unwrap_or_default();
                mirrors = mirror::known_with_log(replica, log, mesh.node.wall().unix_ms()).await;
            }
            Service::Log(_) => {
                let leads = status.running().is_some_and(|it| it.role == Role::Leader);
                log_leaders.extend(leads.then(|| GroupSource::Local(replica.clone())));
            }
        }
    }
    let consumers = Consumers::of(&log_leaders, mesh.node.wall().unix_ms()).await;
    let disk_free = mesh.data_dir.as_ref().and_then(|dir| RealDisk.free_bytes(dir).ok().flatten());
    let mut numbers = Numbers { status, store, clock_skew_ms, consumers, mirrors, disk_free };
    numbers.restrict(&rights_of(&mesh.node));
    let mut text = MetricsText::new(format);
    numbers.node(&mut text);
    memory::memory(mesh.node.budget(), &mut text);
    if mesh.host.is_some() {
        memory::state(&zmesh_node::__private::state_account(&mesh.node).totals(), &mut text);
    }
    messaging::publications(&mesh.node, &mut text);
    messaging::sites(&mesh.node, &mut text);
    access::access(&mesh.node, &mut text);
    access::stale_tokens(&stale_tokens, &mut text);
    access::certificates(&certificates, &mut text);
    numbers.replicas(&mut text);
    numbers.stalls(&stalled_replicas, &mut text);
    numbers.store(&mut text);
    numbers.consumers(&mut text);
    mirrors::mirrors(&numbers.mirrors, &mut text);
    if let Some(host) = queried {
        let backlogs = zmesh_node::__private::backlogs(host.store()).await.unwrap_or_default();
        outbox::outbox(&backlogs, mesh.node.wall().unix_ms(), &mut text);
        let help = "Redis commands and scripts that have exceeded a limit of work or memory.";
        if let Some(count) = zmesh_node::__private::redis_limited(host.store()).await {
            text.counter("zmesh_redis_limited_total", help).value(count);
        }
    }
    backups::backups(&mesh.node, &mut text);
    durations(mesh, &mut text);
    requests(mesh, traffic, &mut text);
    tcp(&mesh.tcp.lock(), &mut text);
    text.finish()
}

impl Numbers {
    /// Removes the series that name a topic or a key prefix to which the caller has no right.
    fn restrict(&mut self, rights: &Rights) {
        let sees = |topic: &str| is_visible(rights, topic);
        self.consumers.topics.retain(|(topic, _)| sees(topic));
        self.consumers.groups.retain(|(topic, _)| sees(topic));
        self.consumers.cursors.retain(|(topic, ..)| sees(topic));
        self.consumers.unattended.retain(|(topic, ..)| sees(topic));
        self.consumers.lost.retain(|(topic, _), _| sees(topic));
        self.consumers.stops.retain(|(topic, _)| sees(topic));
        self.consumers.ages.retain(|(topic, ..)| sees(topic));
        self.consumers.scheduled.retain(|topic, _| sees(topic));
        self.mirrors.retain(|report| match &report.status.what {
            mirror::What::Keys(prefix) => rights.allows(Verb::Read, prefix),
            mirror::What::Topic(topic) => sees(topic),
        });
    }

    fn node(&self, text: &mut MetricsText) {
        let Status { node, cluster, build, peers, .. } = &self.status;
        text.gauge("zmesh_node_info", "The node and its build; always 1.")
            .with(&[("node", node.as_str()), ("mesh", cluster), ("version", &build.version)], true);
        text.gauge("zmesh_uptime_seconds", "Time since the node started.")
            .value(self.status.uptime_seconds);
        text.counter("zmesh_messages_received_total", "Requests, replies and ticks received.")
            .value(self.status.received);
        text.counter("zmesh_messages_sent_total", "Requests, replies and ticks sent.")
            .value(self.status.sent);
        let mut drops =
            text.counter("zmesh_drops_total", "Messages dropped, refused or lost, by cause.");
        for (cause, count) in &self.status.drops {
            drops.with(&[("cause", cause)], *count);
        }
        text.gauge("zmesh_requests_in_flight", "Requests from this node awaiting a reply.")
            .value(self.status.in_flight);
        text.gauge("zmesh_peers", "Peers that have joined.").value(peers.len());
        let mut links = text.gauge("zmesh_links", "Links to peers, by the side that dialed.");
        for (by, direction) in [("peer", Direction::Downstream), ("self", Direction::Upstream)] {
            let there = peers.iter().filter(|peer| peer.directions.contains(&direction));
            links.with(&[("dialed_by", by)], there.count());
        }
        let queued = || peers.iter().map(|peer| peer.queued);
        text.gauge("zmesh_queued_messages", "Messages queued for all peers.")
            .value(queued().sum::<usize>());
        text.gauge("zmesh_queued_messages_longest", "Messages in the longest queue to a peer.")
            .value(queued().max().unwrap_or(0));
        if let Some(free) = self.disk_free {
            text.gauge("zmesh_disk_free_bytes", "Free bytes on the data directory's disk.")
                .value(free);
        }
    }

    fn replicas(&self, text: &mut MetricsText) {
        let replicas = Vec::from_iter(self.status.services());
        if replicas.is_empty() {
            return;
        }
        let mut linked =
            text.gauge("zmesh_member_linked", "Whether this member has a link to another.");
        for (member, is_linked) in self.status.member_links() {
            linked.with(&[("member", member.as_str())], is_linked);
        }
        let mut up = text.gauge("zmesh_replica_running", "Whether the replica is running.");
        for (service, replica) in &replicas {
            up.with(&[("service", service)], replica.running().is_some());
        }
        let running: Vec<_> = replicas
            .into_iter()
            .filter_map(|(service, replica)| Some((service, replica.running()?)))
            .collect();
        for (name, help, value) in GAUGES {
            let mut metric = text.gauge(name, help);
            running
                .iter()
                .for_each(|(service, it)| metric.with(&[("service", service)], value(it)));
        }
        for (name, help, value) in COUNTERS {
            let mut metric = text.counter(name, help);
            running
                .iter()
                .for_each(|(service, it)| metric.with(&[("service", service)], value(it)));
        }
        let mut lag =
            text.gauge("zmesh_follower_lag_entries", "On a leader: a member's lag in entries.");
        for (service, replica) in &running {
            for follower in &replica.followers {
                lag.with(&[("service", service), ("member", follower.node.as_str())], follower.lag);
            }
        }
        let mut up =
            text.gauge("zmesh_follower_up", "On a leader: whether a member was recently active.");
        for (service, replica) in &running {
            for it in &replica.followers {
                up.with(&[("service", service), ("member", it.node.as_str())], it.active);
            }
        }
    }

    fn stalls(&self, stalled: &[String], text: &mut MetricsText) {
        if self.status.replicas().next().is_none() {
            return;
        }
        let help = "Whether the replica's disk or thread has been blocked for seconds.";
        let mut metric = text.gauge("zmesh_replica_stalled", help);
        for (name, _) in self.status.services() {
            metric.with(&[("service", name)], stalled.iter().any(|it| it == name));
        }
    }

    fn store(&self, text: &mut MetricsText) {
        if let Some(skew) = self.clock_skew_ms {
            let seconds = Duration::from_millis(skew.unsigned_abs()).as_secs_f64();
            let help = "How far this node's clock is ahead of the cluster's; negative if behind.";
            text.gauge("zmesh_clock_skew_seconds", help).value(if skew < 0 {
                -seconds
            } else {
                seconds
            });
        }
        let Some(usage @ Usage { state, .. }) = &self.store else { return };
        text.gauge("zmesh_store_keys", "Keys in the store; a collection counts as one.")
            .value(state.keys);
        text.gauge("zmesh_store_bytes", "Bytes of keys and values.").value(state.bytes);
        text.gauge("zmesh_store_limit_bytes", "Limit on the bytes of keys and values.")
            .value(state.limits.bytes_max);
        text.gauge("zmesh_store_full", "Whether the store rejects writes that need space.")
            .value(usage.is_full);
        text.gauge("zmesh_store_expiring_keys", "Keys that have an expiry.").value(usage.expiring);
        text.gauge("zmesh_store_leases", "Leases, including those of locks.").value(usage.leases);
        text.counter("zmesh_store_evicted_keys_total", "Keys evicted to make space.")
            .value(usage.evicted);
    }

    fn consumers(&self, text: &mut MetricsText) {
        let Consumers { topics, groups, cursors, scheduled, is_cut, .. } = &self.consumers;
        if self.status.log.is_empty() {
            return;
        }
        text.gauge(
            "zmesh_topics_cut",
            "Whether some topics, consumer groups or cursors are omitted from the metrics.",
        )
        .value(*is_cut);
        let mut records =
            text.counter("zmesh_topic_appended_records_total", "Records appended since creation.");
        for (topic, view) in topics {
            records.with(&[("topic", topic)], view.next);
        }
        let mut bytes = text.gauge("zmesh_topic_bytes", "Bytes of retained records.");
        for (topic, view) in topics {
            bytes.with(&[("topic", topic)], view.bytes);
        }
        let mut pending =
            text.gauge("zmesh_topic_scheduled_records", "Records that are scheduled for later.");
        for (topic, _) in topics {
            pending.with(&[("topic", topic)], scheduled.get(topic).copied().unwrap_or(0));
        }
        let mut lag = text.gauge("zmesh_cursor_lag_records", "Lag of a cursor in records.");
        for (topic, cursor, records) in cursors {
            lag.with(&[("topic", topic), ("cursor", cursor)], *records);
        }
        let help = "Records that retention or a move took from a consumer group before it had finished them.";
        let mut skipped = text.counter("zmesh_group_skipped_records_total", help);
        for ((topic, group), lost) in &self.consumers.lost {
            skipped.with(&[("topic", topic), ("group", group)], *lost);
        }
        for (name, help, value) in GROUP_GAUGES {
            let mut metric = text.gauge(name, help);
            for (topic, group) in groups {
                metric.with(&[("topic", topic), ("group", &group.name)], value(group));
            }
        }
        self.jobs(text);
    }

    fn jobs(&self, text: &mut MetricsText) {
        let help = "Jobs that wait without a consumer; the group is empty if a queue has none.";
        let mut unattended = text.gauge("zmesh_jobs_without_consumer", help);
        for (topic, group, jobs) in &self.consumers.unattended {
            unattended.with(&[("topic", topic), ("group", group)], *jobs);
        }
        let mut stopped =
            text.gauge("zmesh_queue_stopped", "1 for each reason that keeps a queue from working.");
        for (topic, stop) in &self.consumers.stops {
            stopped.with(&[("topic", topic), ("reason", stop.reason.name())], true);
        }
        let names = [
            ("zmesh_group_oldest_waiting_seconds", "Age of the oldest waiting job, or 0."),
            ("zmesh_group_oldest_running_seconds", "Age of the oldest delivery in flight, or 0."),
        ];
        for (at, (name, help)) in names.into_iter().enumerate() {
            let mut metric = text.gauge(name, help);
            for (topic, group, ages) in &self.consumers.ages {
                if let Some(age) = ages[at] {
                    metric.with(&[("topic", topic), ("group", group)], age);
                }
            }
        }
    }
}

/// A metric's name, its help text, and the function that extracts its value.
type Of<T> = (&'static str, &'static str, fn(&T) -> Number);

const GAUGES: &[Of<Running>] = &[
    ("zmesh_replica_leads", "Whether it is the leader.", |it| (it.role == Role::Leader).into()),
    ("zmesh_replica_has_leader", "Whether a leader is known.", |it| it.leader.is_some().into()),
    ("zmesh_replica_term", "Raft term; increases with every election.", |it| it.term.into()),
    ("zmesh_replica_log_entries", "Entries in the Raft log.", |it| it.entries.into()),
    ("zmesh_replica_unapplied_entries", "Committed entries not yet applied.", |it| {
        it.commit.saturating_sub(it.applied).into()
    }),
    ("zmesh_replica_voters", "Voting members.", |it| it.voters.len().into()),
    ("zmesh_replica_learners", "Non-voting members.", |it| it.learners.len().into()),
    ("zmesh_replica_under_replicated", "On a leader: whether a voter is not in sync.", |it| {
        it.under_replicated.into()
    }),
    ("zmesh_replica_waiting_writes", "Writes waiting for a quorum.", |it| {
        it.proposals_waiting.into()
    }),
    ("zmesh_replica_waiting_reads", "Reads waiting for a quorum.", |it| it.reads_waiting.into()),
    ("zmesh_replica_has_room", "Whether the disk has free space.", |it| it.has_room.into()),
    ("zmesh_replica_damaged", "Whether a corrupt file was detected.", |it| {
        it.damage.is_some().into()
    }),
    ("zmesh_replica_diverged", "Whether the state differs from other replicas.", |it| {
        it.divergence.is_some().into()
    }),
    ("zmesh_replica_snapshot_bytes", "Size of the latest snapshot in bytes.", |it| {
        it.snapshot_bytes.into()
    }),
];

const COUNTERS: &[Of<Running>] = &[
    ("zmesh_replica_committed_entries_total", "Entries committed since cluster creation.", |it| {
        it.commit.into()
    }),
    ("zmesh_replica_snapshots_total", "Snapshots written.", |it| it.snapshots_taken.into()),
    (
        "zmesh_replica_sync_losses_total",
        "Voters that left the in-sync set under this leader.",
        |it| it.in_sync_shrinks.into(),
    ),
    (
        "zmesh_replica_unanswered_drops_total",
        "Fire-and-forget writes dropped at this node.",
        |it| it.unanswered_dropped.into(),
    ),
];

const GROUP_GAUGES: &[Of<GroupStatus>] = &[
    ("zmesh_group_lag_records", "Records pending in a consumer group.", |it| it.lag.into()),
    ("zmesh_group_in_flight_records", "Records being processed.", |it| it.in_flight.into()),
    ("zmesh_group_dead_records", "Dead-lettered records.", |it| it.dead.into()),
    ("zmesh_group_members", "Consumers in a consumer group.", |it| it.members.into()),
];

/// Writes the latency histograms: one series for the node, and one per replica.
fn durations(mesh: &Mesh, text: &mut MetricsText) {
    let help = "Duration of request handlers on this node.";
    text.histogram("zmesh_handler_duration_seconds", help).durations(&[], &mesh.node.handled());
    let Some(host) = &mesh.host else { return };
    let replicas: Vec<_> = host.replicas().map(|(name, it)| (name, it.durations())).collect();
    for (at, (name, help)) in [
        ("zmesh_commit_duration_seconds", "On a leader: time from a write to its commit."),
        ("zmesh_disk_sync_duration_seconds", "Duration of disk syncs."),
        ("zmesh_election_duration_seconds", "Time from losing a leader to having one."),
    ]
    .into_iter()
    .enumerate()
    {
        let mut metric = text.histogram(name, help);
        for (service, found) in &replicas {
            metric.durations(&[("service", service)], &found[at]);
        }
    }
}

fn requests(mesh: &Mesh, traffic: &RouteMetrics, text: &mut MetricsText) {
    let connections = mesh.connections.get();
    text.gauge("zmesh_http_connections", "Open HTTP connections.")
        .value(connections.map_or(0, Connections::connections));
    let help = "HTTP connections rejected at the connection limit.";
    text.counter("zmesh_http_connections_refused_total", help)
        .value(connections.map_or(0, Connections::refused));
    let help = "Time from an HTTP request to its response.";
    let mut times = text.histogram("zmesh_http_request_duration_seconds", help);
    for ((method, route, status), found) in traffic.totals() {
        let status = status.to_string();
        let labels = [("method", method), ("route", route), ("status", status.as_str())];
        times.durations(&labels, &found);
    }
}

/// Writes the metrics of the plain TCP servers.
fn tcp(servers: &[Connections], text: &mut MetricsText) {
    if servers.is_empty() {
        return;
    }
    let mut open = text.gauge("zmesh_tcp_connections", "Open plain TCP client connections.");
    for server in servers {
        open.with(&[("protocol", server.protocol())], server.connections());
    }
    let help = "Plain TCP connections rejected at the connection limit.";
    let mut refused = text.counter("zmesh_tcp_connections_refused_total", help);
    for server in servers {
        refused.with(&[("protocol", server.protocol())], server.refused());
    }
    messaging::routed(servers, text);
    let help = "Time from a plain TCP request to its response.";
    let mut times = text.histogram("zmesh_tcp_request_duration_seconds", help);
    for server in servers {
        for ((request, outcome), found) in server.requests() {
            let labels =
                [("protocol", server.protocol()), ("request", request), ("outcome", outcome)];
            times.durations(&labels, &found);
        }
    }
}
