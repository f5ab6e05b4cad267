//! The `[node]` settings: a node's identity, addresses and peers.

use std::path::PathBuf;
use std::time::Duration;

use crate::config::declare::settings;
use crate::config::rules::{ZERO, within};
use crate::config::values::labels_of_table;
use crate::config::{Label, PeerAddress, Period};
use crate::transport::Kind;
use crate::{Address, NodeId};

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
        /// (which default to libzmq), and a node that stalls for the ghost timeout loses its connections.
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
        /// [default: OTEL_EXPORTER_OTLP_ENDPOINT, or none].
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
}
