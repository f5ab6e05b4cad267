//! The `[tcp]` settings: the Redis and plain TCP servers.

use std::path::PathBuf;

use crate::config::declare::settings;
use crate::config::rules::{one_of, topic_name};

settings! {
    /// The Redis and plain TCP servers. See docs/reference/redis.md and docs/reference/tcp.md for
    /// the protocols.
    #[command(next_help_heading = "Plain TCP")]
    tcp: TcpSettings {
        /// Address to serve the Redis protocol on, such as 127.0.0.1:6379 [default: none; the port
        /// defaults to 6379].
        ///
        /// An address that other machines can reach requires a password and TLS. On a node with
        /// keys, every address requires a password.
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
}
