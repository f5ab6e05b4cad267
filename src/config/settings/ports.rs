//! The `[ports]` settings: the ports for messaging clients, and further settings of the others.

use std::path::PathBuf;

use zmesh_base::origin::{PublicUrl, WebOrigin};

use crate::config::declare::settings;
use crate::config::rules::{at_least, interval, one_of};
use crate::config::{Period, Size};

const TLS_MODES: [&str; 3] = ["required", "first", "optional"];

settings! {
    /// The ports for messaging clients, and the security of all ports.
    #[command(next_help_heading = "Ports")]
    #[non_exhaustive]
    ports: PortsSettings {
        /// Address to serve plain ZeroMQ sockets on, such as 127.0.0.1:5555 [default: none; the
        /// port defaults to 5555].
        ///
        /// On a node with keys, sockets must use CURVE with a key on the allow-list. On a node
        /// without keys, the address must be a loopback address.
        #[arg(long, env = "ZMESH_ZMQ", value_name = "ADDRESS")]
        #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1")]
        zmq: String;

        /// Address to bind for unchanged ZeroMQ programs that call or serve one subject, such as
        /// hello=127.0.0.1:5556; may be repeated [default: none].
        ///
        /// REQ, DEALER and PUSH sockets that connect to it call the subject. REP, ROUTER and PULL
        /// sockets serve it.
        #[arg(long, env = "ZMESH_ZMQ_BIND", value_name = "SUBJECT=ADDRESS", value_delimiter = ',')]
        zmq_bind: Vec<String>;

        /// Unchanged ZeroMQ program to connect to, with its subject and the type of its socket, such
        /// as hello=rep@127.0.0.1:5556; may be repeated [default: none].
        ///
        /// If the program is a CURVE server, add its key after a # and put that on the allow-list.
        #[arg(long, env = "ZMESH_ZMQ_CONNECT", value_name = "SUBJECT=TYPE@ADDRESS")]
        #[arg(value_delimiter = ',')]
        zmq_connect: Vec<String>;

        /// Let the programs of --zmq-bind and --zmq-connect do without CURVE, also on other machines
        /// or with a node that has keys [default: false].
        ///
        /// Anyone who can reach such an address can call and serve its subject. Under a policy, they
        /// need the rights of the identity anonymous-zmq-bridge.
        #[arg(long, env = "ZMESH_ZMQ_WITHOUT_KEYS", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        zmq_without_keys: bool;

        /// Address to serve NATS clients on, such as 127.0.0.1:4222 [default: none; the port
        /// defaults to 4222].
        ///
        /// An address that other machines can reach requires a token and TLS. On a node with keys,
        /// every address requires a token.
        #[arg(long, env = "ZMESH_NATS", value_name = "ADDRESS")]
        #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1")]
        nats: String;

        /// File with the tokens accepted from NATS clients, one per line
        /// [default: no authentication].
        ///
        /// Each token must have at least 16 characters, and also works as the password of any user.
        /// A running node reloads the file within a second.
        #[arg(long, env = "ZMESH_NATS_TOKEN_FILE", value_name = "FILE")]
        nats_token_file: PathBuf;

        /// PEM file with the TLS certificate chain for NATS clients [default: no TLS].
        #[arg(long, env = "ZMESH_NATS_CERT", value_name = "FILE")]
        nats_cert: PathBuf;

        /// PEM file with the private key of that certificate [default: no TLS].
        #[arg(long, env = "ZMESH_NATS_KEY", value_name = "FILE")]
        nats_key: PathBuf;

        /// PEM file with the authorities that must have signed the TLS certificate of each NATS
        /// client [default: clients need no certificate].
        #[arg(long, env = "ZMESH_NATS_CLIENT_CA", value_name = "FILE")]
        nats_client_ca: PathBuf;

        /// When NATS clients start TLS, if there is a certificate [default: required].
        ///
        /// required is the usual way, after the server's INFO line. first is before that line,
        /// which clients must also be set to do. optional also serves clients without TLS.
        #[arg(long, env = "ZMESH_NATS_TLS", value_name = "MODE", value_parser = TLS_MODES)]
        nats_tls: String, where one_of(&TLS_MODES);

        /// Address at which NATS clients of other nodes may reconnect to this one
        /// [default: the address of --nats].
        #[arg(long, env = "ZMESH_NATS_ADVERTISE", value_name = "ADDRESS")]
        nats_advertise: String;

        /// Maximum size of a message from a NATS client [default: 1MiB; at most --payload-max].
        ///
        /// With larger values, fewer messages fit into a slow client's buffer.
        #[arg(long, env = "ZMESH_NATS_PAYLOAD_MAX", value_name = "SIZE")]
        nats_payload_max: Size, where at_least(Size(1));

        /// Interval between pings to a NATS client [default: 2m].
        ///
        /// A client that leaves two unanswered is disconnected.
        #[arg(long, env = "ZMESH_NATS_PING_INTERVAL", value_name = "DURATION")]
        nats_ping_interval: Period, where interval;

        /// Address on which the NATS port also accepts WebSocket connections, such as
        /// 127.0.0.1:4280 [default: none; the port defaults to 4280].
        ///
        /// It has the tokens, the certificate and the limits of --nats.
        #[arg(long, env = "ZMESH_NATS_WEBSOCKET", value_name = "ADDRESS")]
        #[arg(num_args = 0..=1, default_missing_value = "127.0.0.1")]
        nats_websocket: String;

        /// Address at which WebSocket clients of other nodes may reconnect to this one
        /// [default: the address of --nats-websocket].
        #[arg(long, env = "ZMESH_NATS_WEBSOCKET_ADVERTISE", value_name = "ADDRESS")]
        nats_websocket_advertise: String;

        /// Origin whose web pages may connect over WebSocket, such as `https://app.example`; may
        /// be repeated [default: none].
        ///
        /// If clients need a token, * allows any origin.
        #[arg(long = "nats-origin", env = "ZMESH_NATS_ORIGINS", value_name = "ORIGIN")]
        #[arg(value_delimiter = ',')]
        nats_origins: Vec<String>, where |all: &Vec<String>| origins(all);

        /// Serve /varz and /jsz of the HTTP gateway without a token, for KEDA and the NATS exporter
        /// [default: false].
        ///
        /// Under a policy, they show what the identity anonymous-http may see.
        #[arg(long, env = "ZMESH_NATS_OPEN_MONITORING", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        nats_open_monitoring: bool;

        /// PEM file with the TLS certificate chain for Redis clients [default: no TLS].
        #[arg(long, env = "ZMESH_REDIS_CERT", value_name = "FILE")]
        redis_cert: PathBuf;

        /// PEM file with the private key of that certificate [default: no TLS].
        #[arg(long, env = "ZMESH_REDIS_KEY", value_name = "FILE")]
        redis_key: PathBuf;

        /// Address that Sentinel clients get for this node's Redis port, such as `a.example`
        /// [default: the address of --redis; on all interfaces, where such a client reached it].
        #[arg(long, env = "ZMESH_REDIS_ADVERTISE", value_name = "ADDRESS")]
        redis_advertise: String;

        /// Master name that SENTINEL MASTERS lists besides mymaster and the cluster's name; may be
        /// repeated [default: none].
        #[arg(long, env = "ZMESH_REDIS_MASTER_NAME", value_name = "NAME", value_delimiter = ',')]
        redis_master_name: Vec<String>;

        /// Report the role master only at the Redis port that Sentinel names [default: false].
        ///
        /// This is for clients that look for one primary among several addresses. The other ports
        /// still accept writes.
        #[arg(long, env = "ZMESH_REDIS_ONE_PRIMARY", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        redis_one_primary: bool;

        /// Fail Redis commands after 5 s of an outage, with TRYAGAIN or UNCERTAIN [default: false].
        ///
        /// Otherwise they wait for a minute, and then get LOADING or a closed connection. Most
        /// libraries recover only from those.
        #[arg(long, env = "ZMESH_REDIS_EXPLICIT_ERRORS", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        redis_explicit_errors: bool;

        /// PEM file with the TLS certificate chain for --tcp-kv and --tcp-log [default: no TLS].
        #[arg(long, env = "ZMESH_TCP_CERT", value_name = "FILE")]
        tcp_cert: PathBuf;

        /// PEM file with the private key of that certificate [default: no TLS].
        #[arg(long, env = "ZMESH_TCP_KEY", value_name = "FILE")]
        tcp_key: PathBuf;

        /// Require a token from HTTP, Redis and NATS clients even without a token file
        /// [default: false].
        ///
        /// A port without a file then accepts only the tokens of the identities in the store.
        #[arg(long, env = "ZMESH_REQUIRE_TOKENS", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        require_tokens: bool = false;

        /// Allow other machines to use the HTTP, Redis and NATS ports without TLS [default: false].
        ///
        /// All traffic, including tokens, can then be intercepted. Intended for an encrypted or
        /// isolated network.
        #[arg(long, env = "ZMESH_ALLOW_PLAINTEXT", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        allow_plaintext: bool = false;

        /// URL at which clients reach the HTTP gateway through a proxy, such as
        /// `https://ops.example/zmesh/` [default: none].
        ///
        /// The gateway accepts its host and origin, and puts its path before the links that it
        /// returns. The proxy may strip that path or pass it on.
        #[arg(long, env = "ZMESH_HTTP_PUBLIC_URL", value_name = "URL")]
        http_public_url: String, where |url: &String| url.parse::<PublicUrl>().map(drop);

        /// Origin whose web pages may call the HTTP gateway (CORS), such as `https://app.example`;
        /// may be repeated [default: none].
        ///
        /// If clients need a token, * allows any origin.
        #[arg(long = "http-origin", env = "ZMESH_HTTP_ORIGINS", value_name = "ORIGIN")]
        #[arg(value_delimiter = ',')]
        http_origins: Vec<String>, where |all: &Vec<String>| origins(all);
    }
}

fn origins(all: &[String]) -> Result<(), String> {
    all.iter().filter(|it| *it != "*").try_for_each(|it| it.parse::<WebOrigin>().map(drop))
}
