//! Every setting, declared once.
//!
//! To add a setting, declare it in its group below: `= value` gives its default and `where` its
//! validation rule. The file key, validation, merging and its line in `zmesh config print` are
//! generated from that declaration; code reads it with `config.settings().group.name()`. The doc
//! comment is the help text, and should describe the trade-off of larger and smaller values.

use std::path::PathBuf;
use std::time::Duration;

use super::declare::settings;
use super::print::{Print, PrintedSetting};
use super::rules::{DAY, ZERO, interval, not_zero, one_of, topic_name, within};
use super::values::labels_of_table;
use super::{ConfigError, Label, LogFormat, Origins, PeerAddress, Period, Preset, Size, Sync};
use crate::log::GROUPS_MAX;
use crate::replica::Options;
use crate::transport::Kind;
use crate::{Address, NodeId};

/// All settings, from one source or merged from several.
///
/// # Examples
///
/// ```
/// use zmesh::config::{Settings, Written};
/// let mut settings = Settings::default();
/// settings.node.id = Some("adder".parse()?);
/// let config = Written::from(settings).resolve()?;
/// assert_eq!(config.node.cluster, "zmesh");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, clap::Args, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// Node identity, addresses and peers.
    #[command(flatten)]
    pub node: NodeSettings,
    /// Peer failure detection.
    #[command(flatten)]
    pub heartbeat: HeartbeatSettings,
    /// Resource limits.
    #[command(flatten)]
    pub limits: LimitsSettings,
    /// The replicated log and key-value store.
    #[command(flatten)]
    pub replica: ReplicaSettings,
    /// The HTTP gateway.
    #[command(flatten)]
    pub gateway: GatewaySettings,
    /// The Redis and plain TCP servers.
    #[command(flatten)]
    pub tcp: TcpSettings,
    /// Log output. Skipped in per-command arguments because the binary defines these flags
    /// globally.
    #[arg(skip)]
    pub log: LogSettings,
}

settings! {
    /// Node identity, addresses and peers.
    #[command(next_help_heading = "Node")]
    node: NodeSettings {
        /// Name of this node [default: random on every start].
        ///
        /// 1 to 64 letters, digits, '-', '_' or '.'. Must be unique in the mesh: a second node with
        /// the same name is rejected. Required with a data directory, because a replica must keep
        /// its name across restarts.
        #[arg(long, env = "ZMESH_ID", value_name = "NAME")]
        id: NodeId;

        /// Name of the mesh; nodes with a different mesh name are rejected [default: zmesh].
        #[arg(long, env = "ZMESH_CLUSTER", value_name = "NAME")]
        cluster: String = "zmesh".to_owned();

        /// Address to listen on [default: tcp://127.0.0.1:7700].
        ///
        /// tcp://HOST:PORT, ipc://PATH or inproc://NAME. Port 0 selects a free port. Host * listens
        /// on all interfaces and requires --advertise.
        #[arg(long, env = "ZMESH_BIND", value_name = "ADDRESS")]
        bind: Address = Address::tcp("127.0.0.1", 7700);

        /// File with this node's secret key, used to encrypt its links [default: DATA/node.key].
        ///
        /// Generate one with `zmesh key new`. Required if other machines can reach the node; a node
        /// with a data directory generates it on first start. Loopback links are not encrypted
        /// unless keys are configured.
        #[arg(long, env = "ZMESH_KEY_FILE", value_name = "FILE")]
        key_file: PathBuf;

        /// File listing the public keys that may connect [default: node.allow next to the key
        /// file].
        ///
        /// Edit it with `zmesh key allow` and `zmesh key revoke`; a running node reloads it within
        /// a second. Peers given as NAME@ADDRESS#KEY are allowed without an entry.
        #[arg(long, env = "ZMESH_ALLOW_LIST", value_name = "FILE")]
        allow_list: PathBuf;

        /// Allow unencrypted links to and from other machines [default: false].
        ///
        /// Links are then neither encrypted nor authenticated: anyone who can reach the port can
        /// join, read and write. Not needed for loopback, ipc and inproc addresses.
        #[arg(long, env = "ZMESH_INSECURE", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        insecure: bool = false;

        /// Message transport: native, or libzmq with its I/O thread [default: native].
        ///
        /// The two transports interoperate. native is faster, but does not support inproc addresses
        /// (which default to libzmq), and a node that stalls for ten seconds loses its connections.
        #[arg(long, env = "ZMESH_TRANSPORT", value_name = "KIND", value_enum)]
        transport: Kind;

        /// Maximum time an idle node busy-polls before it sleeps; 0s disables polling [default:
        /// 200us with the native transport, otherwise 0s; at most 10ms].
        ///
        /// The node polls only while most messages arrive within this time, and yields the CPU
        /// between polls. Larger values reduce the latency of replies that take this long, at the
        /// cost of CPU time.
        #[arg(long, env = "ZMESH_BUSY_POLL", value_name = "DURATION")]
        busy_poll: Period, where within(ZERO..=Period(Duration::from_millis(10)));

        /// Address that peers use to reach this node [default: the bound address].
        #[arg(long, env = "ZMESH_ADVERTISE", value_name = "ADDRESS")]
        advertise: Address;

        /// Node to join, as ADDRESS or NAME@ADDRESS#KEY; may be repeated [default: none].
        ///
        /// One live node is enough to discover the others. Listing more lets this node join while
        /// some of them are down.
        #[arg(id = "peers", long = "peer", env = "ZMESH_PEERS", value_name = "ADDRESS")]
        #[arg(value_delimiter = ',')]
        peers: Vec<PeerAddress> = Vec::new();

        /// Address of a hub in another site, through which this node is reached; may be repeated
        /// [default: none].
        ///
        /// This node dials the hub and need not be reachable itself. The first node that accepts
        /// becomes its hub; the others are fallbacks. All nodes of a site can use the same list.
        #[arg(id = "uplinks", long = "uplink", env = "ZMESH_UPLINKS", value_name = "ADDRESS")]
        #[arg(value_delimiter = ',')]
        uplinks: Vec<Address> = Vec::new();

        /// Zone of this node, such as a data centre; sets the label `zone` [default: none].
        ///
        /// Messages addressed to any one of several nodes prefer a node in the sender's zone.
        #[arg(long, env = "ZMESH_ZONE", value_name = "NAME")]
        zone: String;

        /// Preferred zone for leaders; sets the label `leader-zone` [default: any].
        ///
        /// Use the same value on all members. A member in another zone leads only while no member
        /// in this zone can.
        #[arg(long, env = "ZMESH_LEADER_ZONE", value_name = "NAME")]
        leader_zone: String;

        /// OpenTelemetry collector to send traces to, such as http://localhost:4318
        /// [default: none].
        ///
        /// Spans cover requests, handlers, publications, commits and HTTP, and are exported as OTLP
        /// over HTTP. OTEL_TRACES_SAMPLER and OTEL_TRACES_SAMPLER_ARG control sampling. One trace
        /// costs about as much as a few messages.
        #[arg(long, env = "ZMESH_OTLP", value_name = "ADDRESS")]
        otlp: String;

        /// Label to announce to peers, such as role=math; may be repeated [default: none].
        #[arg(id = "labels", long = "label", env = "ZMESH_LABELS", value_name = "NAME=VALUE")]
        #[arg(value_delimiter = ',')]
        #[serde(deserialize_with = "labels_of_table")]
        labels: Vec<Label> = Vec::new();
    }

    /// Peer failure detection.
    #[command(next_help_heading = "Heartbeat")]
    heartbeat: HeartbeatSettings {
        /// Preset for the ping interval, health check interval and ghost timeout
        /// [default: balanced].
        ///
        /// low-latency is 1s/1s/3s, balanced 2s/2s/10s, efficient 10s/30s/60s. Individual settings
        /// override the preset. Faster presets detect failures sooner, but send more messages and
        /// cause more false positives.
        #[arg(long, env = "ZMESH_PRESET", value_name = "PRESET")]
        preset: Preset = Preset::Balanced;

        /// Interval between pings to a peer [default: from the preset, 2s].
        ///
        /// Larger values detect failures later. Smaller values send more messages on an idle mesh.
        #[arg(long, env = "ZMESH_PING_INTERVAL", value_name = "DURATION")]
        ping_interval: Period, where interval;

        /// Maximum interval between checks for unresponsive peers [default: from the preset, 2s].
        ///
        /// Larger values wake an idle node less often. Smaller values make up for a delayed check
        /// sooner.
        #[arg(long, env = "ZMESH_HEALTH_CHECK_INTERVAL", value_name = "DURATION")]
        health_check_interval: Period, where interval;

        /// Inactivity after which a peer is considered dead [default: from the preset, 10s].
        ///
        /// At least 2 ping intervals. With larger values, requests to a dead peer wait longer. With
        /// smaller values, a live peer that stalls (on its disk or machine) is dropped and has to
        /// rejoin.
        #[arg(long, env = "ZMESH_GHOST_TIMEOUT", value_name = "DURATION")]
        ghost_timeout: Period, where interval;

        /// Time to wait for a peer's handshake reply before retrying [default: 5s].
        ///
        /// Larger values retry a lost handshake later. Smaller values send duplicate handshakes to
        /// slow peers.
        #[arg(long, env = "ZMESH_HANDSHAKE_TIMEOUT", value_name = "DURATION")]
        handshake_timeout: Period = Period(Duration::from_secs(5)), where interval;

        /// Timeout of requests that do not set their own [default: 5s].
        ///
        /// With larger values, callers wait longer for lost replies. With smaller values, callers
        /// time out before slow handlers finish.
        #[arg(long, env = "ZMESH_REQUEST_TIMEOUT", value_name = "DURATION")]
        request_timeout: Period = Period(Duration::from_secs(5)), where interval;
    }

    /// Resource limits.
    #[command(next_help_heading = "Limits")]
    limits: LimitsSettings {
        /// Maximum payload size [default: 8MiB; at most 1GiB].
        ///
        /// Must be the same on all nodes. Larger values let one message block its link for longer
        /// and raise peak memory use. Smaller values force senders to split large data.
        #[arg(long, env = "ZMESH_PAYLOAD_MAX", value_name = "SIZE")]
        payload_max: Size = Size(8 << 20), where within(Size(1)..=Size(1 << 30));

        /// Maximum messages queued per peer, in each direction [default: 10000].
        ///
        /// With larger values, a slow peer uses more memory and receives older messages. With
        /// smaller values, bursts are rejected.
        #[arg(long, env = "ZMESH_QUEUE_MESSAGES", value_name = "COUNT")]
        queue_messages: u32 = 10_000, where not_zero;

        /// Maximum bytes queued per peer, in each direction
        /// [default: 64MiB; at least --payload-max].
        ///
        /// With larger values, a slow peer uses more memory. With smaller values, bursts are
        /// rejected.
        #[arg(long, env = "ZMESH_QUEUE_BYTES", value_name = "SIZE")]
        queue_bytes: Size = Size(64 << 20);

        /// Maximum bytes queued across all peers, in each direction
        /// [default: 1GiB; at least --queue-bytes].
        ///
        /// With larger values, many slow peers use more memory. With smaller values, they compete
        /// for queue space sooner.
        #[arg(long, env = "ZMESH_QUEUE_TOTAL", value_name = "SIZE")]
        queue_total: Size = Size(1 << 30);

        /// Maximum number of connected peers [default: 4096].
        ///
        /// Larger values allow more memory and file descriptors to be used. Smaller values limit
        /// the size of the mesh.
        #[arg(long, env = "ZMESH_PEERS_MAX", value_name = "COUNT")]
        peers_max: u32 = 4_096, where not_zero;

        /// Maximum number of nodes from other sites that use this node as their hub [default: 64].
        ///
        /// Larger values route more requests through this node. Nodes over the limit are sent to
        /// other hubs; with 0, all of them are.
        #[arg(long, env = "ZMESH_UPLINKS_MAX", value_name = "COUNT")]
        uplinks_max: u32 = 64;

        /// Maximum number of in-flight requests [default: 65536].
        ///
        /// Larger values use more memory when peers do not respond. With smaller values, bursts are
        /// rejected.
        #[arg(long, env = "ZMESH_IN_FLIGHT_MAX", value_name = "COUNT")]
        in_flight_max: u32 = 65_536, where not_zero;

        /// Maximum requests and ticks per second from one peer; also the burst size
        /// [default: no limit].
        ///
        /// Excess requests fail with BUSY; excess ticks are dropped and counted. Replication
        /// traffic between members is not limited.
        #[arg(long, env = "ZMESH_PEER_RATE", value_name = "COUNT")]
        peer_rate: u32, where not_zero;
    }

    /// The replicated log and key-value store.
    #[command(next_help_heading = "Replica")]
    replica: ReplicaSettings {
        /// Data directory for the store and the log; makes this node a replica
        /// [default: no replica].
        ///
        /// Created if missing, with one subdirectory per replica: kv, log0 and so on. It is
        /// permanently bound to one node of one cluster.
        #[arg(long, env = "ZMESH_DATA_DIR", value_name = "DIR")]
        data_dir: PathBuf;

        /// Names of the initial members; use the same list on each [default: only this node].
        ///
        /// Read on first start only; after that, membership is stored in the Raft log. More members
        /// tolerate more failures but slow down writes. An even number tolerates no more failures
        /// than the odd number below it.
        #[arg(long, env = "ZMESH_MEMBERS", value_name = "NAME", value_delimiter = ',')]
        members: Vec<NodeId>;

        /// Join an existing cluster as a new member [default: false].
        ///
        /// Read on first start only. The node waits until it is added with `zmesh member add`. Use
        /// --peer to locate the cluster, and omit --members.
        #[arg(long, env = "ZMESH_JOIN", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        join: bool = false;

        /// Number of Raft groups across which topics are sharded [default: 4; at most 16; 0
        /// disables the log].
        ///
        /// Must be the same on all members and cannot be changed after the cluster is created.
        /// Larger values allow more concurrent appends, but an idle node uses more memory and disk.
        /// Smaller values spread the work over fewer disks and cores.
        #[arg(long, env = "ZMESH_LOG_GROUPS", value_name = "COUNT")]
        log_groups: u16 = 4, where within(0..=GROUPS_MAX);

        /// Interval between leader heartbeats [default: 100ms].
        ///
        /// At most a third of the election timeout. With larger values, followers learn of commits
        /// later when there are no writes. Smaller values send more messages on an idle mesh.
        #[arg(long, env = "ZMESH_HEARTBEAT_INTERVAL", value_name = "DURATION")]
        heartbeat_interval: Period = Period(Duration::from_millis(100)), where interval;

        /// Time without contact from the leader before an election may start [default: 300ms].
        ///
        /// Each timeout is randomized between this value and twice this value. With larger values,
        /// writes pause longer when a leader fails. With smaller values, a slow disk or a busy
        /// machine can depose a healthy leader.
        #[arg(long, env = "ZMESH_ELECTION_TIMEOUT", value_name = "DURATION")]
        election_timeout: Period = Period(Duration::from_millis(300)), where interval;

        /// Maximum time since a voter was last fully caught up for it to count as in sync
        /// [default: 10s].
        ///
        /// Writes with acknowledgement level `all` wait for every in-sync voter. With larger
        /// values, they wait longer for a slow or dead voter. With smaller values, a short pause
        /// drops a voter from the in-sync set.
        #[arg(long, env = "ZMESH_IN_SYNC_LAG_MAX", value_name = "DURATION")]
        in_sync_lag_max: Period = Period(Options::default().in_sync_lag_max), where interval;

        /// Let the leader serve reads locally while a majority has promised not to elect another
        /// leader [default: false].
        ///
        /// This cuts a single client's read latency to about a quarter. Reads still see every
        /// acknowledged write, provided that no member's clock runs at twice the rate of another's
        /// or stops while the others continue, as in a suspended virtual machine. The lease is
        /// based on the shortest election timeout among the responding members. Without read
        /// leases, reads are confirmed with a majority and do not depend on clocks.
        #[arg(long, env = "ZMESH_READ_LEASES", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        read_leases: bool = false;

        /// When writes are synced to disk: always, interval or never [default: always].
        ///
        /// always: before they are acknowledged; concurrent writes share one sync. interval: within
        /// the sync interval. never: when the operating system decides. The last two are faster,
        /// but a power failure can lose acknowledged writes; every reply indicates this. The Raft
        /// term and vote are always synced.
        ///
        /// After a power failure, a replica that uses interval or never does not vote until it has
        /// recovered all data from the other members. If all members lose power together, no
        /// trustworthy majority remains and an operator must run `zmesh recover` on one data
        /// directory. Use these modes only if members have independent power. Killing the process
        /// loses nothing, as long as the file system is local.
        #[arg(long, env = "ZMESH_SYNC", value_name = "MODE")]
        sync: Sync = Sync::Always;

        /// Interval between syncs with --sync interval [default: 100ms].
        ///
        /// With larger values, a power failure loses more writes. With smaller values, writes wait
        /// for the disk more often.
        #[arg(long, env = "ZMESH_SYNC_INTERVAL", value_name = "DURATION")]
        sync_interval: Period = Period(Duration::from_millis(100)), where interval;

        /// Size at which a new WAL segment is started [default: 64MiB; 1MiB to 2GiB].
        ///
        /// The Raft groups of the log use segments a quarter of this size. Larger values reclaim
        /// disk space later and in bigger steps. Smaller values create more files.
        #[arg(long, env = "ZMESH_SEGMENT_BYTES", value_name = "SIZE")]
        segment_bytes: Size = Size(64 << 20), where within(Size(1 << 20)..=Size(2 << 30));

        /// Number of entries since the last snapshot that triggers the next one [default: 500000].
        ///
        /// A snapshot is never taken before the Raft log has grown by the size of the previous
        /// snapshot. Larger values mean more entries to replay on start and a larger WAL. Smaller
        /// values write snapshots more often.
        #[arg(long, env = "ZMESH_SNAPSHOT_ENTRIES", value_name = "COUNT")]
        snapshot_entries: u64 = Options::default().snapshot_entries, where not_zero;

        /// Raft log growth since the last snapshot that triggers the next one [default: 64MiB].
        ///
        /// A snapshot is taken at this limit or at --snapshot-entries, whichever is reached first.
        /// The trade-off is the same as for --snapshot-entries.
        #[arg(long, env = "ZMESH_SNAPSHOT_BYTES", value_name = "SIZE")]
        snapshot_bytes: Size = Size(Options::default().snapshot_bytes), where not_zero;

        /// Chunk size for sending a snapshot to another replica [default: 256KiB; 4KiB to 1MiB].
        ///
        /// Larger chunks delay other messages for longer. Smaller chunks need more messages.
        #[arg(long, env = "ZMESH_SNAPSHOT_PART", value_name = "SIZE")]
        snapshot_part: Size = Size(256 << 10), where within(Size(4 << 10)..=Size(1 << 20));

        /// Maximum lag, in entries, at which a learner can be promoted to voter [default: 1000].
        ///
        /// With larger values, the quorum may have to wait for the new voter. With smaller values,
        /// a learner may never qualify under load.
        #[arg(long, env = "ZMESH_PROMOTE_LAG", value_name = "COUNT")]
        promote_lag: u64 = Options::default().promote_lag_max;

        /// Bytes per second at which data files are re-read to detect corruption
        /// [default: 5MiB; 0 disables scrubbing].
        ///
        /// Larger values use more disk bandwidth. Smaller values detect corruption later, possibly
        /// after two replicas are affected.
        #[arg(long, env = "ZMESH_SCRUB_RATE", value_name = "SIZE")]
        scrub_rate: Size = Size(Options::default().scrub_bytes_per_second);

        /// Time between the end of one scrub pass and the start of the next [default: 1day].
        ///
        /// Larger values detect corruption later. Smaller values use more disk bandwidth.
        #[arg(long, env = "ZMESH_SCRUB_INTERVAL", value_name = "DURATION")]
        scrub_interval: Period = Period(Options::default().scrub_interval), where interval;

        /// Interval between state hash comparisons across replicas
        /// [default: 10m; 0s disables them].
        ///
        /// Each comparison costs one Raft entry and one background pass over the state on each
        /// replica; it is skipped if nothing was written. Larger values detect a diverged replica
        /// later. Smaller values cost more work.
        #[arg(long, env = "ZMESH_HASH_INTERVAL", value_name = "DURATION")]
        hash_interval: Period = Period(Options::default().hash_interval), where within(ZERO..=DAY);
    }

    /// The HTTP gateway: metrics, health probes, the console and the API.
    #[command(next_help_heading = "HTTP")]
    gateway: GatewaySettings {
        /// Address to serve HTTP on, such as 127.0.0.1:7780 [default: no HTTP].
        ///
        /// Serves metrics, health probes, the API and the web console. An address that other
        /// machines can reach requires a token and TLS. On a node with keys, every address requires
        /// a token.
        #[arg(long, env = "ZMESH_HTTP", value_name = "ADDRESS")]
        http: String;

        /// File with the tokens accepted from HTTP clients, one per line
        /// [default: no authentication].
        ///
        /// Each token must have at least 16 characters. A running node reloads the file within a
        /// second. A token grants the permissions of a mesh client, acting under this node's name.
        #[arg(long = "http-token-file", env = "ZMESH_HTTP_TOKEN_FILE", value_name = "FILE")]
        token_file: PathBuf;

        /// PEM file with the TLS certificate chain for HTTP [default: no TLS].
        #[arg(long = "http-cert", env = "ZMESH_HTTP_CERT", value_name = "FILE")]
        tls_cert: PathBuf;

        /// PEM file with the private key of the TLS certificate [default: no TLS].
        #[arg(long = "http-key", env = "ZMESH_HTTP_KEY", value_name = "FILE")]
        tls_key: PathBuf;

        /// Allow other machines to use HTTP without TLS [default: false].
        ///
        /// All traffic, including tokens, can then be intercepted. Intended for use behind a
        /// TLS-terminating proxy or on an encrypted network.
        #[arg(long = "http-without-tls", env = "ZMESH_HTTP_WITHOUT_TLS", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        without_tls: bool = false;
    }

    /// The Redis and plain TCP servers. See docs/reference/redis.md and docs/reference/tcp.md for
    /// the protocols.
    #[command(next_help_heading = "Plain TCP")]
    tcp: TcpSettings {
        /// Address to serve the Redis protocol on, such as 127.0.0.1:6379 [default: none; the port
        /// defaults to 6379].
        ///
        /// An address that other machines can reach requires a password. On a node with keys, every
        /// address does.
        #[arg(long, env = "ZMESH_REDIS", value_name = "ADDRESS")]
        #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1")]
        redis: String;

        /// File with the passwords accepted from Redis clients, one per line
        /// [default: no authentication].
        ///
        /// Each password must have at least 16 characters. A running node reloads the file within a
        /// second.
        #[arg(long, env = "ZMESH_REDIS_PASSWORD_FILE", value_name = "FILE")]
        redis_password_file: PathBuf;

        /// Address to serve the store on over plain TCP (SET, GET, CLEAR, PING), such as
        /// 127.0.0.1:6555 [default: none; the port defaults to 6555].
        ///
        /// The protocol has no authentication: anyone who can reach the address can read and write.
        #[arg(long = "tcp-kv", env = "ZMESH_TCP_KV", value_name = "ADDRESS")]
        #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1")]
        kv: String;

        /// Reply format for --tcp-kv: as in the protocol's blog post, or as in its reference code
        /// [default: blog].
        ///
        /// blog replies with the status character '0' or '1', and OK. code replies with the status
        /// byte 0 or 1, and the key or the previous value.
        #[arg(long = "tcp-kv-replies", env = "ZMESH_TCP_KV_REPLIES", value_name = "KIND")]
        #[arg(value_parser = ["blog", "code"])]
        replies: String = "blog".to_owned(), where one_of(&["blog", "code"]);

        /// Address to serve a topic on with the Zue protocol, such as 127.0.0.1:9000 [default:
        /// none; the port defaults to 9000].
        ///
        /// The protocol has no authentication: anyone who can reach the address can read and
        /// append.
        #[arg(long = "tcp-log", env = "ZMESH_TCP_LOG", value_name = "ADDRESS")]
        #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1")]
        log: String;

        /// Topic served by --tcp-log [default: log].
        #[arg(long = "tcp-log-topic", env = "ZMESH_TCP_LOG_TOPIC", value_name = "NAME")]
        topic: String = "log".to_owned(), where topic_name();

        /// Redirect --tcp-log clients to the leader instead of forwarding their requests
        /// [default: false].
        ///
        /// This saves a network hop, but requires clients that follow redirects. Zue's own client
        /// does not.
        #[arg(long = "tcp-log-redirect", env = "ZMESH_TCP_LOG_REDIRECT", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        redirect: bool = false;

        /// Allow unauthenticated access to --tcp-kv and --tcp-log, including from other machines
        /// [default: false].
        ///
        /// Without this setting, they must listen on loopback and the node must not use keys.
        #[arg(long = "tcp-without-keys", env = "ZMESH_TCP_WITHOUT_KEYS", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        without_keys: bool = false;
    }

    /// Log output on standard error.
    #[command(next_help_heading = "Global options")]
    log: LogSettings {
        /// Log level, or a filter such as info,zmesh=debug
        /// [default: info for serve, otherwise warn].
        ///
        /// Levels are off, error, warn, info, debug and trace. debug and trace reduce throughput.
        #[arg(id = "level", long = "log-level", env = "ZMESH_LOG", value_name = "FILTER")]
        #[arg(global = true)]
        level: String = "info".to_owned();

        /// Format of log output [default: text].
        #[arg(id = "format", long = "log-format", env = "ZMESH_LOG_FORMAT", value_name = "FORMAT")]
        #[arg(global = true)]
        format: LogFormat = LogFormat::Text;
    }
}
