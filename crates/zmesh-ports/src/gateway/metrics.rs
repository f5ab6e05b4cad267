//! What Prometheus is told: the status of the node as numbers, with names by its conventions.
//!
//! The number of series is bounded: there is none for a peer, which may be one of thousands and gone tomorrow, and
//! at most a thousand for topics, groups and cursors each.

mod consumers;
mod mirrors;
mod text;

use crate::kv::{Query, Response, SERVICE, State};
use crate::log::groups::GroupStatus;
use crate::log::service;
use crate::mirror;
use crate::node::Direction;
use crate::replica::{Replica, Role};
use crate::status::{ReplicaStatus, Running, Status};
use crate::wal::{Disk, RealDisk};

use super::mesh::{Mesh, Traffic};
use consumers::Consumers;
pub(super) use text::Format;
use text::{Number, Text};

/// What the text is made of.
struct Numbers {
    status: Status,
    store: Option<State>,
    consumers: Consumers,
    mirrors: Vec<mirror::Status>,
    disk_free: Option<u64>,
}

/// The metrics of a node. Asks nobody else.
pub(super) async fn metrics(mesh: &Mesh, traffic: &Traffic, format: Format) -> String {
    let status = mesh.status().await;
    let leads = |group: &ReplicaStatus| group.running().is_some_and(|it| it.role == Role::Leader);
    let leaders = mesh.host.iter().flat_map(|host| host.log().iter().zip(&status.log));
    let leaders: Vec<_> =
        leaders.filter(|(_, group)| leads(group)).map(|(replica, _)| replica.clone()).collect();
    let numbers = Numbers {
        store: match &mesh.host {
            Some(host) => state(host.store()).await,
            None => None,
        },
        consumers: Consumers::of(&leaders).await,
        mirrors: match &mesh.host {
            Some(host) => mirror::known(host.store(), mesh.node.wall().unix_ms()).await,
            None => Vec::new(),
        },
        disk_free: mesh.data_dir.as_ref().and_then(|dir| RealDisk.free_bytes(dir).ok().flatten()),
        status,
    };
    let mut text = Text::new(format);
    numbers.node(&mut text);
    numbers.replicas(&mut text);
    numbers.store(&mut text);
    numbers.consumers(&mut text);
    mirrors::mirrors(&numbers.mirrors, &mut text);
    durations(mesh, &mut text);
    requests(traffic, &mut text);
    #[cfg(feature = "tcp")]
    tcp(&mesh.tcp.lock(), &mut text);
    text.finish()
}

/// The size of the store, as this replica knows it.
async fn state(store: &Replica) -> Option<State> {
    let applied = store.read_stale(Query::State.encode().ok()?).await.ok()?;
    let Ok(Response::State(state)) = Response::decode(&applied.response) else { return None };
    Some(state)
}

impl Numbers {
    fn node(&self, text: &mut Text) {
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
        text.gauge("zmesh_requests_in_flight", "Requests of this node that wait for a reply.")
            .value(self.status.in_flight);
        text.gauge("zmesh_peers", "Peers that have joined.").value(peers.len());
        let mut links = text.gauge("zmesh_links", "Links to peers, by the side that dialed.");
        for (by, direction) in [("peer", Direction::Downstream), ("self", Direction::Upstream)] {
            let there = peers.iter().filter(|peer| peer.directions.contains(&direction));
            links.with(&[("dialed_by", by)], there.count());
        }
        let queued = || peers.iter().map(|peer| peer.queued);
        text.gauge("zmesh_queued_messages", "Messages that wait to be sent, to all peers.")
            .value(queued().sum::<usize>());
        text.gauge("zmesh_queued_messages_longest", "Messages in the longest queue to a peer.")
            .value(queued().max().unwrap_or(0));
        if let Some(free) = self.disk_free {
            text.gauge("zmesh_disk_free_bytes", "Free bytes where the data directory is.")
                .value(free);
        }
    }

    /// The replicas of this node, with the names of their services.
    fn all_replicas(&self) -> Vec<(&'static str, &ReplicaStatus)> {
        let groups =
            self.status.log.iter().zip(0..).map(|(group, number)| (service(number), group));
        self.status.replica.iter().map(|store| (SERVICE, store)).chain(groups).collect()
    }

    fn replicas(&self, text: &mut Text) {
        let replicas = self.all_replicas();
        if replicas.is_empty() {
            return;
        }
        let mut up = text.gauge("zmesh_replica_running", "Whether the replica takes part.");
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
            text.gauge("zmesh_follower_lag_entries", "On a leader: entries that a member lacks.");
        for (service, replica) in &running {
            for follower in &replica.followers {
                lag.with(&[("service", service), ("member", follower.node.as_str())], follower.lag);
            }
        }
        let mut up =
            text.gauge("zmesh_follower_up", "On a leader: whether a member was heard of lately.");
        for (service, replica) in &running {
            for it in &replica.followers {
                up.with(&[("service", service), ("member", it.node.as_str())], it.active);
            }
        }
    }

    fn store(&self, text: &mut Text) {
        let Some(state) = &self.store else { return };
        text.gauge("zmesh_store_keys", "Keys that have a value.").value(state.keys);
        text.gauge("zmesh_store_bytes", "Bytes of keys and values.").value(state.bytes);
        text.gauge("zmesh_store_limit_bytes", "Bytes that keys and values may have.")
            .value(state.limits.bytes_max);
    }

    fn consumers(&self, text: &mut Text) {
        let Consumers { topics, groups, cursors, is_cut } = &self.consumers;
        if self.status.log.is_empty() {
            return;
        }
        text.gauge(
            "zmesh_topics_cut",
            "Whether there are more topics, groups or cursors than are told about.",
        )
        .value(*is_cut);
        let mut records = text
            .counter("zmesh_topic_appended_records_total", "Records appended since it was made.");
        for (topic, view) in topics {
            records.with(&[("topic", topic)], view.next);
        }
        let mut bytes = text.gauge("zmesh_topic_bytes", "Bytes of the records that are kept.");
        for (topic, view) in topics {
            bytes.with(&[("topic", topic)], view.bytes);
        }
        let mut lag = text.gauge("zmesh_cursor_lag_records", "Records behind a cursor.");
        for (topic, cursor, records) in cursors {
            lag.with(&[("topic", topic), ("cursor", cursor)], *records);
        }
        for (name, help, value) in GROUP_GAUGES {
            let mut metric = text.gauge(name, help);
            for (topic, group) in groups {
                metric.with(&[("topic", topic), ("group", &group.name)], value(group));
            }
        }
    }
}

/// Name, help, and how a number is taken from what is known.
type Of<T> = (&'static str, &'static str, fn(&T) -> Number);

const GAUGES: &[Of<Running>] = &[
    ("zmesh_replica_leads", "Whether it leads.", |it| (it.role == Role::Leader).into()),
    ("zmesh_replica_has_leader", "Whether it knows a leader.", |it| it.leader.is_some().into()),
    ("zmesh_replica_term", "Its term; every election makes it larger.", |it| it.term.into()),
    ("zmesh_replica_log_entries", "Entries in its log.", |it| it.entries.into()),
    ("zmesh_replica_unapplied_entries", "Committed entries it has not applied.", |it| {
        it.commit.saturating_sub(it.applied).into()
    }),
    ("zmesh_replica_voters", "Members that vote.", |it| it.voters.len().into()),
    ("zmesh_replica_learners", "Members that do not vote.", |it| it.learners.len().into()),
    ("zmesh_replica_under_replicated", "On a leader: whether a voter is not in sync.", |it| {
        it.under_replicated.into()
    }),
    ("zmesh_replica_waiting_writes", "Writes that wait for the quorum.", |it| {
        it.proposals_waiting.into()
    }),
    ("zmesh_replica_waiting_reads", "Reads that wait for the quorum.", |it| {
        it.reads_waiting.into()
    }),
    ("zmesh_replica_has_room", "Whether its disk has room for more.", |it| it.has_room.into()),
    ("zmesh_replica_damaged", "Whether a file of it was found damaged.", |it| {
        it.damage.is_some().into()
    }),
    ("zmesh_replica_diverged", "Whether its state differs from that of others.", |it| {
        it.divergence.is_some().into()
    }),
    ("zmesh_replica_snapshot_bytes", "Bytes of its newest snapshot.", |it| {
        it.snapshot_bytes.into()
    }),
];

const COUNTERS: &[Of<Running>] = &[
    ("zmesh_replica_committed_entries_total", "Entries committed since the cluster began.", |it| {
        it.commit.into()
    }),
    ("zmesh_replica_snapshots_total", "Snapshots written.", |it| it.snapshots_taken.into()),
    ("zmesh_replica_sync_losses_total", "Voters that fell out of sync while it led.", |it| {
        it.in_sync_shrinks.into()
    }),
    (
        "zmesh_replica_unanswered_drops_total",
        "Writes that wait for nobody, and got no further than this node.",
        |it| it.unanswered_dropped.into(),
    ),
];

const GROUP_GAUGES: &[Of<GroupStatus>] = &[
    ("zmesh_group_lag_records", "Records that a group has not done.", |it| it.lag.into()),
    ("zmesh_group_in_flight_records", "Records that members work on.", |it| it.in_flight.into()),
    ("zmesh_group_dead_records", "Records that a group has given up.", |it| it.dead.into()),
    ("zmesh_group_members", "Members of a group.", |it| it.members.into()),
];

/// How long things take: one series for the node, and one for each of its replicas.
fn durations(mesh: &Mesh, text: &mut Text) {
    let help = "Time that a handler of this node takes for a request.";
    text.histogram("zmesh_handler_duration_seconds", help).durations(&[], &mesh.node.handled());
    let Some(host) = &mesh.host else { return };
    let replicas: Vec<_> = host.replicas().map(|(name, it)| (name, it.durations())).collect();
    for (at, (name, help)) in [
        ("zmesh_commit_duration_seconds", "On a leader: time from a write to its commit."),
        ("zmesh_disk_sync_duration_seconds", "Time that the disk takes to sync writes."),
        ("zmesh_election_duration_seconds", "Time without a leader, after there was one."),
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

fn requests(traffic: &Traffic, text: &mut Text) {
    let help = "Time from a request over HTTP to its answer.";
    let mut times = text.histogram("zmesh_http_request_duration_seconds", help);
    for ((method, route, status), found) in traffic.totals() {
        let status = status.to_string();
        let labels = [("method", method), ("route", route), ("status", status.as_str())];
        times.durations(&labels, &found);
    }
}

/// The clients over plain TCP.
#[cfg(feature = "tcp")]
fn tcp(servers: &[crate::tcp::Traffic], text: &mut Text) {
    if servers.is_empty() {
        return;
    }
    let mut open = text.gauge("zmesh_tcp_connections", "Connections of clients over plain TCP.");
    for server in servers {
        open.with(&[("protocol", server.protocol())], server.connections());
    }
    let help = "Connections over plain TCP that were too many.";
    let mut refused = text.counter("zmesh_tcp_connections_refused_total", help);
    for server in servers {
        refused.with(&[("protocol", server.protocol())], server.refused());
    }
    let help = "Time from a request over plain TCP to its answer.";
    let mut times = text.histogram("zmesh_tcp_request_duration_seconds", help);
    for server in servers {
        for ((request, outcome), found) in server.requests() {
            let labels =
                [("protocol", server.protocol()), ("request", request), ("outcome", outcome)];
            times.durations(&labels, &found);
        }
    }
}
