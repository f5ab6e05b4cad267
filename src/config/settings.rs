//! Every setting, declared once.
//!
//! To add one, declare it in its group below: `= value` is its default, and `where` says what a value
//! must be, whatever the others are. Its key in files, the check, the merge and its line in `zmesh config
//! print` come from that; the code that uses it asks `config.settings().group.name()`.
//! The comment is the help text, and says what gets worse when the value is larger and when it is smaller.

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

/// Everything that can be set, as written in one source or merged from several.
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
    /// Who this node is and whom it knows.
    #[command(flatten)]
    pub node: NodeSettings,
    /// How the loss of a peer is noticed.
    #[command(flatten)]
    pub heartbeat: HeartbeatSettings,
    /// How much one node may use.
    #[command(flatten)]
    pub limits: LimitsSettings,
    /// The replicated log and key-value store.
    #[command(flatten)]
    pub replica: ReplicaSettings,
    /// What programs without zmesh reach over HTTP.
    #[command(flatten)]
    pub gateway: GatewaySettings,
    /// What programs with neither zmesh nor HTTP reach.
    #[command(flatten)]
    pub tcp: TcpSettings,
    /// Diagnostics. Not a part of the arguments of one command: the binary has it globally.
    #[arg(skip)]
    pub log: LogSettings,
}

settings! {
    /// Who this node is and whom it knows.
    #[command(next_help_heading = "Node")]
    node: NodeSettings {
        /// Name of this node [default: random at every start].
        ///
        /// 1 to 64 letters, digits, '-', '_' and '.'. Unique in the mesh: a second holder is
        /// refused. A node with a data directory must have one, for it has to be the same after a
        /// restart.
        #[arg(long, env = "ZMESH_ID", value_name = "NAME")]
        id: NodeId;

        /// Name of the mesh; nodes of another one are refused [default: zmesh].
        #[arg(long, env = "ZMESH_CLUSTER", value_name = "NAME")]
        cluster: String = "zmesh".to_owned();

        /// Address to listen on [default: tcp://127.0.0.1:7700].
        ///
        /// tcp://HOST:PORT, ipc://PATH or inproc://NAME. Port 0 takes any free port; host * listens
        /// on every interface and then needs --advertise.
        #[arg(long, env = "ZMESH_BIND", value_name = "ADDRESS")]
        bind: Address = Address::tcp("127.0.0.1", 7700);

        /// File with the secret key of this node, which encrypts its links [default:
        /// DATA/node.key].
        ///
        /// `zmesh key new` makes one. Needed where other machines can reach the node: with a data
        /// directory one is made at the first start. Without need, loopback is not encrypted.
        #[arg(long, env = "ZMESH_KEY_FILE", value_name = "FILE")]
        key_file: PathBuf;

        /// File that says whose keys may come in [default: node.allow beside the key file].
        ///
        /// `zmesh key allow` and `zmesh key revoke` change it; a running node follows within a
        /// second. Peers that are given as NAME@ADDRESS#KEY are allowed without it.
        #[arg(long, env = "ZMESH_ALLOW_LIST", value_name = "FILE")]
        allow_list: PathBuf;

        /// Reach other machines, and be reached by them, without encryption [default: false].
        ///
        /// Links are then neither encrypted nor authenticated: whoever reaches the port can join,
        /// read and write. Loopback addresses, ipc and inproc need no permission.
        #[arg(long, env = "ZMESH_INSECURE", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        insecure: bool = false;

        /// What moves messages: native, or libzmq with its I/O thread [default: native].
        ///
        /// Nodes with either understand each other. native is faster, but has no inproc addresses
        /// (libzmq is the default for those), and a node that stands still for ten seconds loses
        /// its connections.
        #[arg(long, env = "ZMESH_TRANSPORT", value_name = "KIND", value_enum)]
        transport: Kind;

        /// The longest that a node which has nothing to do looks for more before it sleeps
        /// [default: 200us with the transport native, else 0s, which is never; at most 10ms].
        ///
        /// It does so only while what comes mostly comes that soon, and lets others run in between.
        /// Larger: answers that take that long come sooner, and waiting for them keeps a processor
        /// busy.
        #[arg(long, env = "ZMESH_BUSY_POLL", value_name = "DURATION")]
        busy_poll: Period, where within(ZERO..=Period(Duration::from_millis(10)));

        /// Address at which peers reach this node [default: the bound address].
        #[arg(long, env = "ZMESH_ADVERTISE", value_name = "ADDRESS")]
        advertise: Address;

        /// Address of a node to join, or NAME@ADDRESS#KEY; may be repeated [default: none].
        ///
        /// One live node is enough, the others are learned from it. More make a start possible
        /// while some of them are away.
        #[arg(id = "peers", long = "peer", env = "ZMESH_PEERS", value_name = "ADDRESS")]
        #[arg(value_delimiter = ',')]
        peers: Vec<PeerAddress> = Vec::new();

        /// Address of a node of another site, behind which this one is reached; may be repeated
        /// [default: none].
        ///
        /// This node dials it, and need not be reachable itself. The first one that takes it is its
        /// hub, the others are for when that is lost. All nodes of a site may have the same.
        #[arg(id = "uplinks", long = "uplink", env = "ZMESH_UPLINKS", value_name = "ADDRESS")]
        #[arg(value_delimiter = ',')]
        uplinks: Vec<Address> = Vec::new();

        /// Where this node is, such as a data centre: the label `zone` [default: none].
        ///
        /// Messages for any one of several nodes stay in the zone of their sender if they can.
        #[arg(long, env = "ZMESH_ZONE", value_name = "NAME")]
        zone: String;

        /// Zone in which the leaders should be: the label `leader-zone` [default: any].
        ///
        /// Give all members the same. A member in another zone leads only while none in that zone can.
        #[arg(long, env = "ZMESH_LEADER_ZONE", value_name = "NAME")]
        leader_zone: String;

        /// Collector of OpenTelemetry that gets traces, such as http://localhost:4318 [default: none].
        ///
        /// They have spans of requests, handlers, publications, commits and HTTP, sent as OTLP over
        /// HTTP. OTEL_TRACES_SAMPLER and OTEL_TRACES_SAMPLER_ARG say how many. A trace costs as much as
        /// some messages.
        #[arg(long, env = "ZMESH_OTLP", value_name = "ADDRESS")]
        otlp: String;

        /// A fact to announce, such as role=math; may be repeated [default: none].
        #[arg(id = "labels", long = "label", env = "ZMESH_LABELS", value_name = "NAME=VALUE")]
        #[arg(value_delimiter = ',')]
        #[serde(deserialize_with = "labels_of_table")]
        labels: Vec<Label> = Vec::new();
    }

    /// How the loss of a peer is noticed.
    #[command(next_help_heading = "Heartbeat")]
    heartbeat: HeartbeatSettings {
        /// Ping interval, health check and ghost timeout together [default: balanced].
        ///
        /// low-latency is 1s/1s/3s, balanced 2s/2s/10s, efficient 10s/30s/60s. Single values
        /// override it. Faster notices a loss sooner and costs more messages and more false alarms.
        #[arg(long, env = "ZMESH_PRESET", value_name = "PRESET")]
        preset: Preset = Preset::Balanced;

        /// Time between two pings to a peer [default: by preset, 2s].
        ///
        /// Larger: a loss is noticed later. Smaller: more messages on an idle mesh.
        #[arg(long, env = "ZMESH_PING_INTERVAL", value_name = "DURATION")]
        ping_interval: Period, where interval;

        /// Longest time between two looks for silent peers [default: by preset, 2s].
        ///
        /// Larger: fewer wake-ups of an idle node. Smaller: a check that was late is made up for
        /// sooner.
        #[arg(long, env = "ZMESH_HEALTH_CHECK_INTERVAL", value_name = "DURATION")]
        health_check_interval: Period, where interval;

        /// Silence after which a peer has left [default: by preset, 10s].
        ///
        /// At least 2 ping intervals. Larger: requests to a dead peer wait longer. Smaller: a pause
        /// of a live peer (its disk, its machine) makes it leave and join again.
        #[arg(long, env = "ZMESH_GHOST_TIMEOUT", value_name = "DURATION")]
        ghost_timeout: Period, where interval;

        /// Time a peer may take to answer our handshake before the next try [default: 5s].
        ///
        /// Larger: a lost handshake is repeated later. Smaller: slow peers are asked twice.
        #[arg(long, env = "ZMESH_HANDSHAKE_TIMEOUT", value_name = "DURATION")]
        handshake_timeout: Period = Period(Duration::from_secs(5)), where interval;

        /// Deadline of a request that names none [default: 5s].
        ///
        /// Larger: callers wait longer for what never comes. Smaller: slow handlers run for nobody.
        #[arg(long, env = "ZMESH_REQUEST_TIMEOUT", value_name = "DURATION")]
        request_timeout: Period = Period(Duration::from_secs(5)), where interval;
    }

    /// How much one node may use.
    #[command(next_help_heading = "Limits")]
    limits: LimitsSettings {
        /// Bytes one payload may have [default: 8MiB; at most 1GiB].
        ///
        /// Larger: one message holds up others on its link for longer and costs more memory at
        /// once. Smaller: larger data must be cut by its sender. Must be the same on all nodes.
        #[arg(long, env = "ZMESH_PAYLOAD_MAX", value_name = "SIZE")]
        payload_max: Size = Size(8 << 20), where within(Size(1)..=Size(1 << 30));

        /// Messages that may wait for one peer, and as many of its for handlers here [default:
        /// 10000].
        ///
        /// Larger: a slow peer costs more memory and gets older messages. Smaller: bursts are
        /// refused.
        #[arg(long, env = "ZMESH_QUEUE_MESSAGES", value_name = "COUNT")]
        queue_messages: u32 = 10_000, where not_zero;

        /// Bytes that may wait for one peer, and of it for handlers [default: 64MiB; at least
        /// --payload-max].
        ///
        /// Larger: a slow peer costs more memory. Smaller: bursts are refused.
        #[arg(long, env = "ZMESH_QUEUE_BYTES", value_name = "SIZE")]
        queue_bytes: Size = Size(64 << 20);

        /// Bytes that may wait for all peers, and as many for handlers [default: 1GiB; at least
        /// --queue-bytes].
        ///
        /// Larger: many slow peers cost more memory. Smaller: they get in each other's way sooner.
        #[arg(long, env = "ZMESH_QUEUE_TOTAL", value_name = "SIZE")]
        queue_total: Size = Size(1 << 30);

        /// Peers that may be joined at once [default: 4096].
        ///
        /// Larger: more memory and descriptors may be used. Smaller: a big mesh is refused.
        #[arg(long, env = "ZMESH_PEERS_MAX", value_name = "COUNT")]
        peers_max: u32 = 4_096, where not_zero;

        /// Nodes of other sites that may have this one for their hub [default: 64].
        ///
        /// Larger: more requests go through this node. Smaller: others are sent to other hubs; with 0
        /// all are.
        #[arg(long, env = "ZMESH_UPLINKS_MAX", value_name = "COUNT")]
        uplinks_max: u32 = 64;

        /// Requests that may wait for their replies at once [default: 65536].
        ///
        /// Larger: a mesh that does not answer costs more memory. Smaller: bursts are refused.
        #[arg(long, env = "ZMESH_IN_FLIGHT_MAX", value_name = "COUNT")]
        in_flight_max: u32 = 65_536, where not_zero;

        /// Requests and ticks that one peer may send in a second, and at once [default: no limit].
        ///
        /// Requests beyond it are answered with BUSY, ticks are dropped and counted. What members
        /// say to each other for the store and the log has no limit.
        #[arg(long, env = "ZMESH_PEER_RATE", value_name = "COUNT")]
        peer_rate: u32, where not_zero;
    }

    /// The replicated log and key-value store.
    #[command(next_help_heading = "Replica")]
    replica: ReplicaSettings {
        /// Directory of the store and the log; it makes this node a replica [default: no replica].
        ///
        /// Created if it does not exist, with a directory in it for each replica: kv, log0 and so
        /// on. It belongs to one node of one cluster for good.
        #[arg(long, env = "ZMESH_DATA_DIR", value_name = "DIR")]
        data_dir: PathBuf;

        /// Names of the initial members, the same list on each [default: this node alone].
        ///
        /// Read at the first start only; afterwards the members are what the log says. More members
        /// survive more losses and make writes slower; an even number survives no more than one
        /// fewer.
        #[arg(long, env = "ZMESH_MEMBERS", value_name = "NAME", value_delimiter = ',')]
        members: Vec<NodeId>;

        /// Begin as a new member of a cluster that has begun [default: false].
        ///
        /// Read at the first start only. The node waits until `zmesh member add` names it; --peer
        /// says where the cluster is, and --members is left out.
        #[arg(long, env = "ZMESH_JOIN", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        join: bool = false;

        /// Groups that share the topics of the log among them [default: 4; 0 is no log, at most
        /// 16].
        ///
        /// Chosen once for a cluster, the same on all members: another number is refused from then
        /// on. Larger: more writers append at once, and an idle node uses more memory and disk.
        /// Smaller: fewer disks and cores share the work.
        #[arg(long, env = "ZMESH_LOG_GROUPS", value_name = "COUNT")]
        log_groups: u16 = 4, where within(0..=GROUPS_MAX);

        /// Time between two heartbeats of the leader [default: 100ms].
        ///
        /// At most a third of the election timeout. Larger: followers learn of commits later when
        /// nothing is written. Smaller: more messages on an idle mesh.
        #[arg(long, env = "ZMESH_HEARTBEAT_INTERVAL", value_name = "DURATION")]
        heartbeat_interval: Period = Period(Duration::from_millis(100)), where interval;

        /// Silence of the leader after which an election may begin [default: 300ms].
        ///
        /// Each wait is drawn anew between this and twice this. Larger: writes pause longer when a
        /// leader dies. Smaller: a slow disk or a busy machine costs a healthy leader its office.
        #[arg(long, env = "ZMESH_ELECTION_TIMEOUT", value_name = "DURATION")]
        election_timeout: Period = Period(Duration::from_millis(300)), where interval;

        /// How long ago a voter may have had everything and still be in sync [default: 10s].
        ///
        /// Writes that ask for all wait for every voter in sync. Larger: they wait longer for one
        /// that is slow or dead. Smaller: a short pause puts a voter out of the set.
        #[arg(long, env = "ZMESH_IN_SYNC_LAG_MAX", value_name = "DURATION")]
        in_sync_lag_max: Period = Period(Options::default().in_sync_lag_max), where interval;

        /// Let a leader answer reads alone, as long as a majority has promised to vote for nobody
        /// else [default: false].
        ///
        /// A read of one client takes about a quarter of the time then. It still sees every write
        /// that was acknowledged, if no member's clock goes at twice the pace of another or stands
        /// still while the others go on, as that of a halted virtual machine may. The shortest
        /// election timeout of those who answer counts. Without it a majority is asked, and no
        /// clock is trusted.
        #[arg(long, env = "ZMESH_READ_LEASES", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        read_leases: bool = false;

        /// When writes reach the disk [default: always].
        ///
        /// always: before they are acknowledged, many writes sharing one sync. interval: after at
        /// most the sync interval. never: when the system decides. The last two are faster, and a
        /// power cut may take acknowledged writes back; every reply says so. Term and vote are
        /// always synced.
        ///
        /// After a power cut a replica with interval or never does not vote until it has got
        /// everything from the others anew. If all lose power at once, no majority is left that may
        /// be believed: an operator has to recover one directory by force. So they are for members
        /// that do not share their power. A process that is killed loses nothing, as long as the
        /// file system is of the same machine.
        #[arg(long, env = "ZMESH_SYNC", value_name = "MODE")]
        sync: Sync = Sync::Always;

        /// Time between two syncs with sync interval [default: 100ms].
        ///
        /// Larger: a power cut takes more back. Smaller: writes wait for the disk more often.
        #[arg(long, env = "ZMESH_SYNC_INTERVAL", value_name = "DURATION")]
        sync_interval: Period = Period(Duration::from_millis(100)), where interval;

        /// Size at which a new file of the log is begun [default: 64MiB; 1MiB to 2GiB].
        ///
        /// Each group of the log has files of a quarter of it. Larger: space is given back later
        /// and in bigger pieces. Smaller: more files.
        #[arg(long, env = "ZMESH_SEGMENT_BYTES", value_name = "SIZE")]
        segment_bytes: Size = Size(64 << 20), where within(Size(1 << 20)..=Size(2 << 30));

        /// Entries after a snapshot after which the next is taken [default: 500000].
        ///
        /// Never before the log has grown by the size of the last one. Larger: a start has more to
        /// apply again and the disk holds more log. Smaller: snapshots are written more often.
        #[arg(long, env = "ZMESH_SNAPSHOT_ENTRIES", value_name = "COUNT")]
        snapshot_entries: u64 = Options::default().snapshot_entries, where not_zero;

        /// Bytes of log after a snapshot after which the next is taken [default: 64MiB].
        ///
        /// Whichever of the two comes first. Larger and smaller: as above.
        #[arg(long, env = "ZMESH_SNAPSHOT_BYTES", value_name = "SIZE")]
        snapshot_bytes: Size = Size(Options::default().snapshot_bytes), where not_zero;

        /// Bytes in which a snapshot is sent to another replica [default: 256KiB; 4KiB to 1MiB].
        ///
        /// Larger: other messages wait longer behind each part. Smaller: more messages.
        #[arg(long, env = "ZMESH_SNAPSHOT_PART", value_name = "SIZE")]
        snapshot_part: Size = Size(256 << 10), where within(Size(4 << 10)..=Size(1 << 20));

        /// Entries that a learner may lack when it is made a voter [default: 1000].
        ///
        /// Larger: the quorum may have to wait for it. Smaller: under load it may never be near
        /// enough.
        #[arg(long, env = "ZMESH_PROMOTE_LAG", value_name = "COUNT")]
        promote_lag: u64 = Options::default().promote_lag_max;

        /// Bytes of files that are read again per second, to find damage [default: 5MiB; 0 is
        /// never].
        ///
        /// Larger: more of the disk's time. Smaller: damage is found later, perhaps when two
        /// replicas have some.
        #[arg(long, env = "ZMESH_SCRUB_RATE", value_name = "SIZE")]
        scrub_rate: Size = Size(Options::default().scrub_bytes_per_second);

        /// Time between the end of one reading of all files and the next [default: 1day].
        ///
        /// Larger: damage is found later. Smaller: more of the disk's time.
        #[arg(long, env = "ZMESH_SCRUB_INTERVAL", value_name = "DURATION")]
        scrub_interval: Period = Period(Options::default().scrub_interval), where interval;

        /// Time between two comparisons of the replicas' states [default: 10m; 0s is never].
        ///
        /// Each costs one entry, and on each replica one pass over its state in the background;
        /// nothing if nothing was written. Larger: a replica that went astray is found later.
        /// Smaller: more work.
        #[arg(long, env = "ZMESH_HASH_INTERVAL", value_name = "DURATION")]
        hash_interval: Period = Period(Options::default().hash_interval), where within(ZERO..=DAY);
    }

    /// Metrics, probes, a page to look at, and the API, all over HTTP.
    #[command(next_help_heading = "HTTP")]
    gateway: GatewaySettings {
        /// Address for HTTP, such as 127.0.0.1:7780 [default: no HTTP].
        ///
        /// Serves metrics, probes, an API and a page that shows the mesh. An address that other
        /// machines can reach needs a token and TLS; on a node with keys, every address needs a
        /// token.
        #[arg(long, env = "ZMESH_HTTP", value_name = "ADDRESS")]
        http: String;

        /// File with the tokens that HTTP clients may show, one per line [default: none is asked
        /// for].
        ///
        /// Each has at least 16 characters; a running node follows changes within a second. Whoever
        /// shows one may do what a client of the mesh may, under the name of this node.
        #[arg(long = "http-token-file", env = "ZMESH_HTTP_TOKEN_FILE", value_name = "FILE")]
        token_file: PathBuf;

        /// File with the TLS certificate for HTTP and its chain, in PEM [default: no TLS].
        #[arg(long = "http-cert", env = "ZMESH_HTTP_CERT", value_name = "FILE")]
        tls_cert: PathBuf;

        /// File with the secret key of the certificate, in PEM [default: no TLS].
        #[arg(long = "http-key", env = "ZMESH_HTTP_KEY", value_name = "FILE")]
        tls_key: PathBuf;

        /// Let other machines use HTTP without TLS [default: false].
        ///
        /// Whoever can listen on the way then reads everything, the tokens too. It is meant for a
        /// proxy in front that has TLS, and for networks that encrypt by themselves.
        #[arg(long = "http-without-tls", env = "ZMESH_HTTP_WITHOUT_TLS", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        without_tls: bool = false;
    }

    /// What programs with neither zmesh nor HTTP reach: docs/reference/redis.md and docs/reference/tcp.md have the protocols.
    #[command(next_help_heading = "Plain TCP")]
    tcp: TcpSettings {
        /// Address for clients of Redis, such as 127.0.0.1:6379 [default: none; without a port, 6379].
        ///
        /// An address that other machines can reach needs a password; on a node with keys, every
        /// address does.
        #[arg(long, env = "ZMESH_REDIS", value_name = "ADDRESS")]
        #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1")]
        redis: String;

        /// File with the passwords that clients of Redis may show, one per line [default: none is
        /// asked for].
        ///
        /// Each has at least 16 characters; a running node follows changes within a second.
        #[arg(long, env = "ZMESH_REDIS_PASSWORD_FILE", value_name = "FILE")]
        redis_password_file: PathBuf;

        /// Address at which the store has SET, GET, CLEAR and PING, such as 127.0.0.1:6555 [default:
        /// none; without a port, 6555].
        ///
        /// Whoever reaches it may read and write: the protocol has no keys.
        #[arg(long = "tcp-kv", env = "ZMESH_TCP_KV", value_name = "ADDRESS")]
        #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1")]
        kv: String;

        /// What its clients read: answers as in the blog of the protocol, or as in its code [default:
        /// blog].
        ///
        /// blog has the status '0' or '1', and OK; code has 0 or 1, and the key or the former value.
        #[arg(long = "tcp-kv-replies", env = "ZMESH_TCP_KV_REPLIES", value_name = "KIND")]
        #[arg(value_parser = ["blog", "code"])]
        replies: String = "blog".to_owned(), where one_of(&["blog", "code"]);

        /// Address at which a topic takes the packets of Zue, such as 127.0.0.1:9000 [default: none;
        /// without a port, 9000].
        ///
        /// Whoever reaches it may read and append: the protocol has no keys.
        #[arg(long = "tcp-log", env = "ZMESH_TCP_LOG", value_name = "ADDRESS")]
        #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1")]
        log: String;

        /// The topic that they are for [default: log].
        #[arg(long = "tcp-log-topic", env = "ZMESH_TCP_LOG_TOPIC", value_name = "NAME")]
        topic: String = "log".to_owned(), where topic_name();

        /// Send clients of the topic to the leader, instead of passing their requests on [default:
        /// false].
        ///
        /// It saves them a way, and needs clients that follow. Zue's own does not.
        #[arg(long = "tcp-log-redirect", env = "ZMESH_TCP_LOG_REDIRECT", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        redirect: bool = false;

        /// Let whoever reaches tcp.kv or tcp.log read and write, other machines too [default: false].
        ///
        /// Without it, they must be on loopback, and the node must have no keys.
        #[arg(long = "tcp-without-keys", env = "ZMESH_TCP_WITHOUT_KEYS", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        without_keys: bool = false;
    }

    /// Diagnostics on standard error.
    #[command(next_help_heading = "Global options")]
    log: LogSettings {
        /// What to log: a level, or such as info,zmesh=debug [default: serve info, others warn].
        ///
        /// Levels are off, error, warn, info, debug and trace. More than info costs throughput.
        #[arg(id = "level", long = "log-level", env = "ZMESH_LOG", value_name = "FILTER")]
        #[arg(global = true)]
        level: String = "info".to_owned();

        /// Lines for people or JSON objects for machines [default: text].
        #[arg(id = "format", long = "log-format", env = "ZMESH_LOG_FORMAT", value_name = "FORMAT")]
        #[arg(global = true)]
        format: LogFormat = LogFormat::Text;
    }
}
