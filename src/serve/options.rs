//! Translates a [`Config`] into the options of the node, its replicas, its backups and its status.
//!
//! Pure.

use zmesh_copies::backup::BackupOptions;
use zmesh_mesh::message::peer_choice::{LEADER_ZONE_LABEL, ZONE_LABEL};
use zmesh_node::access::POLICY_FILE;
use zmesh_node::status::Build;
use zmesh_storage::{consensus, wal};

use crate::config::{Config, NodeConfig, ReplicaConfig, Sync};
use crate::replica::{ReplicaSettings, SyncMode};
use crate::{Builder, Heartbeat, Node, NodeId};

/// Returns a builder of the node, which still lacks its keys and its memory limit.
pub(super) fn node(config: &Config, id: &NodeId) -> Builder {
    let NodeConfig { cluster, bind, advertise, peers, labels, .. } = &config.node;
    let limits = &config.limits;
    let bytes = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    let count = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
    let mut builder = Node::builder(id.as_str())
        .cluster(cluster)
        .bind(bind)
        .transport_kind(config.node.transport)
        .busy_poll(config.node.busy_poll)
        .heartbeat(Heartbeat {
            ping_interval: config.heartbeat.ping_interval,
            health_check_interval: config.heartbeat.health_check_interval,
            ghost_timeout: config.heartbeat.ghost_timeout,
            handshake_timeout: config.heartbeat.handshake_timeout,
        })
        .request_timeout(config.heartbeat.request_timeout)
        .payload_bytes_max(limits.payload_bytes_max)
        .queue(count(limits.queue_messages_max), bytes(limits.queue_bytes_max))
        .queue_total(bytes(limits.queue_total_max))
        .in_flight_max(count(limits.in_flight_max))
        .peers_max(count(limits.peers_max))
        .peer_rate(limits.peer_rate);
    // A member keeps the copy in its data directory, so that the two are lost together.
    let beside_key = config.node.keys.as_ref().map(|keys| keys.file.with_extension("policy"));
    let in_directory = config.replica.as_ref().map(|it| it.data_dir.join(POLICY_FILE));
    if let Some(file) = in_directory.or(beside_key) {
        builder = builder.policy_file(file);
    }
    if let Some(advertise) = advertise {
        builder = builder.advertise(advertise);
    }
    for peer in peers {
        builder = builder.connect(&peer.address);
    }
    let given = config.settings();
    builder = builder.uplinks_max(count(given.limits.uplinks_max()));
    for uplink in given.node.uplinks() {
        builder = builder.uplink(uplink);
    }
    if let Some(zone) = &given.node.zone {
        builder = builder.label(ZONE_LABEL, zone);
    }
    if let Some(zone) = &given.node.leader_zone {
        builder = builder.label(LEADER_ZONE_LABEL, zone);
    }
    for (name, value) in labels {
        builder = builder.label(name, value);
    }
    builder
}

/// Returns the settings of the replicas.
pub(super) fn replicas(replica: &ReplicaConfig) -> ReplicaSettings {
    let mut settings = ReplicaSettings::new(&replica.data_dir, replica.members.clone());
    settings.wal = wal::Options { segment_bytes: replica.segment_bytes, ..settings.wal };
    settings.sync = match replica.sync {
        Sync::Always => SyncMode::Always,
        Sync::Interval => SyncMode::Interval(replica.sync_interval),
        Sync::Never => SyncMode::Never,
    };
    settings.join = replica.join;
    settings.options.snapshot_entries = replica.snapshot_entries;
    settings.options.snapshot_bytes = replica.snapshot_bytes;
    settings.options.snapshot_part_bytes = replica.snapshot_part_bytes;
    settings.options.promote_lag_max = replica.promote_lag_max;
    settings.options.hash_interval = replica.hash_interval;
    settings.options.scrub_bytes_per_second = replica.scrub_bytes_per_second;
    settings.options.scrub_interval = replica.scrub_interval;
    settings.options.in_sync_lag_max = replica.in_sync_lag_max;
    settings.options.read_leases = replica.read_leases;
    let defaults = consensus::Options::default();
    settings.options.consensus = consensus::Options {
        // Two Raft ticks per heartbeat keep both intervals close to their configured values.
        tick_interval: defaults.tick_interval.min(replica.heartbeat_interval / 2),
        heartbeat_interval: replica.heartbeat_interval,
        election_timeout_min: replica.election_timeout,
        election_timeout_max: replica.election_timeout * 2,
        ..defaults
    };
    settings
}

/// Returns the schedule and the retention of backups.
pub(super) fn backups(config: &Config) -> BackupOptions {
    let settings = &config.settings().backup;
    BackupOptions {
        mesh: config.node.cluster.clone(),
        interval: settings.interval().0,
        keep: usize::try_from(settings.keep()).unwrap_or(usize::MAX),
        timeout: settings.timeout().0,
    }
}

/// Returns the build information that the node reports in its status.
pub(super) fn build(config: &Config) -> Build {
    #[cfg(feature = "libzmq")]
    let (libzmq, curve) = zmesh_transport::transport::libzmq::version();
    #[cfg(not(feature = "libzmq"))]
    let (libzmq, curve) = (String::new(), false);
    Build {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        libzmq,
        curve,
        insecure: config.node.insecure,
        transport: config.node.transport,
        read_leases: config.replica.as_ref().is_some_and(|replica| replica.read_leases),
        sync: config.replica.as_ref().map(|replica| replica.sync.name().to_owned()),
    }
}
