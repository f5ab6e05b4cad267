//! The `[ports]` settings: the ports for messaging clients.

use std::path::PathBuf;

use crate::config::Size;
use crate::config::declare::settings;
use crate::config::rules::{at_least, one_of};

const TLS_MODES: [&str; 3] = ["required", "first", "optional"];

settings! {
    /// The ports for messaging clients. This group is not a field of
    /// [`Settings`](super::Settings): see
    /// [`Written::with_ports`](crate::config::Written::with_ports).
    #[command(next_help_heading = "Messaging ports")]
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

        /// Address to serve NATS clients on, such as 127.0.0.1:4222 [default: none; the port
        /// defaults to 4222].
        ///
        /// An address that other machines can reach requires a token. On a node with keys, every
        /// address does.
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
    }
}
