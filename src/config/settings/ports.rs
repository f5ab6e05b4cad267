//! The `[ports]` settings: the ports for messaging clients.

use crate::config::declare::settings;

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
    }
}
