//! Configuration: loading, merging and validating settings.
//!
//! [`Settings`] holds the raw values from a file, `ZMESH_` environment variables or flags; every
//! field is optional. [`Written`] merges these sources (flags override the environment, which
//! overrides the file) and tracks the origin of each value. [`Written::resolve`] fills in defaults
//! and validates each value and the constraints between values. The resulting [`Config`] needs no
//! further validation.
//!
//! Only [`Written::read`] and [`Config::check_disk`] access the disk.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use zmesh_base::SmallMap;

use crate::transport::Kind;
use crate::{Address, NodeId};

pub(crate) mod bridge;
mod declare;
mod file;
mod print;
mod resolve;
mod rules;
mod settings;
#[cfg(test)]
mod tests;
mod values;

pub use file::FILE_BYTES_MAX;
pub use settings::{
    BackupSettings, CpuSettings, GatewaySettings, HeartbeatSettings, LimitsSettings, LogSettings,
    MemorySettings, NodeSettings, PortsSettings, ReplicaSettings, Settings, TcpSettings,
};
pub use values::{InvalidSync, LogFormat, Sync};

pub use crate::values::{
    InvalidLabel, InvalidPeriod, InvalidSize, Label, PeerAddress, Period, Preset, Size,
};

/// The default names of the key file and the allow-list in a data directory.
pub const KEY_FILES: [&str; 2] = [resolve::node::KEY_FILE, crate::env::ALLOW_LIST];

/// The validated configuration of one node.
///
/// Not every setting has a field here. [`settings`](Self::settings) gives access to all of them.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Config {
    /// Node identity, addresses and peers.
    pub node: NodeConfig,
    /// Peer failure detection.
    pub heartbeat: HeartbeatConfig,
    /// Resource limits.
    pub limits: LimitsConfig,
    /// The replicated log and key-value store; `None` if this node is not a replica.
    pub replica: Option<ReplicaConfig>,
    /// The HTTP gateway; `None` if it is disabled.
    pub gateway: Option<GatewayConfig>,
    /// Log output.
    pub log: LogConfig,
    /// Warnings about settings that are valid but probably unintended.
    pub warnings: Vec<String>,
    settings: Settings,
    origins: Origins,
}

/// Node identity, addresses and peers.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeConfig {
    /// The node name; `None` selects a random one. Always set for a replica.
    pub id: Option<NodeId>,
    /// Name of the mesh, 1 to 64 bytes.
    pub cluster: String,
    /// The listen address.
    pub bind: Address,
    /// Locations of the key file and the allow-list; `None` if the node uses no keys.
    pub keys: Option<KeysConfig>,
    /// Whether a node without keys may connect to, and accept connections from, other machines.
    pub insecure: bool,
    /// The transport. It supports `bind` and all `peers`.
    pub transport: Kind,
    /// Maximum time to busy-poll before sleeping; zero disables busy polling.
    pub busy_poll: Duration,
    /// The dialable address announced to peers; `None` means the bound address.
    pub advertise: Option<Address>,
    /// Nodes to join. The addresses are dialable and unique.
    pub peers: Vec<PeerAddress>,
    /// Labels announced to peers.
    pub labels: BTreeMap<String, String>,
}

/// Locations of a node's key file and allow-list.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct KeysConfig {
    /// The node's key file. Generated on first start unless the path was set explicitly.
    pub file: PathBuf,
    /// Whether the path of the key file was set explicitly.
    pub is_named: bool,
    /// The allow-list file. It need not exist.
    pub allow_list: PathBuf,
}

/// Peer failure detection. Every duration is greater than zero and at most one day.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct HeartbeatConfig {
    /// The preset that provides defaults for the individual values.
    pub preset: Preset,
    /// Interval between pings to a peer.
    pub ping_interval: Duration,
    /// Maximum interval between checks for unresponsive peers; at most the ghost timeout.
    pub health_check_interval: Duration,
    /// Inactivity after which a peer is considered dead; at least two ping intervals.
    pub ghost_timeout: Duration,
    /// Time to wait for a peer's handshake reply.
    pub handshake_timeout: Duration,
    /// Timeout of requests that do not set their own.
    pub request_timeout: Duration,
}

/// Resource limits. No value is zero.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LimitsConfig {
    /// Maximum payload size in bytes; at most 1 GiB.
    pub payload_bytes_max: usize,
    /// Maximum messages queued per peer. Like the byte limits, it applies separately to outgoing
    /// messages and to incoming messages waiting for handlers.
    pub queue_messages_max: u32,
    /// Maximum bytes queued per peer; at least the maximum payload size.
    pub queue_bytes_max: u64,
    /// Maximum bytes queued across all peers; at least the per-peer limit.
    pub queue_total_max: u64,
    /// Maximum number of connected peers.
    pub peers_max: u32,
    /// Maximum number of in-flight requests.
    pub in_flight_max: u32,
    /// Maximum messages per second from one peer; `None` means unlimited.
    pub peer_rate: Option<NonZeroU32>,
}

impl LimitsConfig {
    /// Returns the maximum number of bytes in all queues together, outgoing and incoming.
    pub fn queue_bytes_total_max(&self) -> u64 {
        let all = self.queue_bytes_max.saturating_mul(u64::from(self.peers_max));
        all.min(self.queue_total_max).saturating_mul(2)
    }
}

/// The replicated log and key-value store.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ReplicaConfig {
    /// The data directory, with one subdirectory per replica.
    pub data_dir: PathBuf,
    /// Names of the initial members, unique and sorted; empty if the node joins an existing
    /// cluster.
    pub members: Vec<NodeId>,
    /// Number of Raft groups for the log, at most 16; 0 disables the log.
    pub log_groups: u16,
    /// Whether a node with an empty data directory joins an existing cluster as a new member.
    pub join: bool,
    /// Interval between leader heartbeats; at most a third of the election timeout.
    pub heartbeat_interval: Duration,
    /// Minimum election timeout. Each timeout is randomized between this value and twice this
    /// value.
    pub election_timeout: Duration,
    /// A voter counts as in sync if it was fully caught up within this time.
    pub in_sync_lag_max: Duration,
    /// Whether the leader may serve reads locally while it holds a read lease.
    pub read_leases: bool,
    /// When writes are synced to disk.
    pub sync: Sync,
    /// Interval between syncs with [`Sync::Interval`].
    pub sync_interval: Duration,
    /// Size in bytes at which a new WAL segment is started; 1 MiB to 2 GiB.
    pub segment_bytes: u64,
    /// Number of entries that triggers the next snapshot; not 0.
    pub snapshot_entries: u64,
    /// Log growth in bytes that triggers the next snapshot; not 0.
    pub snapshot_bytes: u64,
    /// Chunk size in bytes for snapshot transfers; 4 KiB to 1 MiB.
    pub snapshot_part_bytes: usize,
    /// Maximum lag, in entries, at which a learner can be promoted to voter.
    pub promote_lag_max: u64,
    /// Scrub rate in bytes per second; 0 disables scrubbing.
    pub scrub_bytes_per_second: u64,
    /// Interval between scrub passes; not 0.
    pub scrub_interval: Duration,
    /// Interval between state hash comparisons across replicas; 0 disables them.
    pub hash_interval: Duration,
}

/// The HTTP gateway. A token is required unless every client that can reach the gateway could also
/// join the mesh.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GatewayConfig {
    /// The listen address; always TCP.
    pub address: Address,
    /// The token file; `None` disables authentication.
    pub token_file: Option<PathBuf>,
    /// The certificate file and its private key file; `None` disables TLS.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Whether other machines may connect without TLS.
    pub without_tls: bool,
}

/// Log output.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LogConfig {
    /// A filter in `tracing-subscriber` syntax.
    pub level: String,
    /// The format of log lines.
    pub format: LogFormat,
}

/// Settings from one or more sources, with the origin of each value.
#[derive(Clone, Debug, Default)]
pub struct Written {
    settings: Settings,
    origins: Origins,
}

impl Written {
    /// Wraps settings from the command line. `args` are the parsed arguments that `settings` was
    /// built from; they supply the origin of each value.
    #[cfg(feature = "cli")]
    pub fn from_args(settings: Settings, args: &clap::ArgMatches) -> Self {
        use clap::parser::ValueSource;

        let mut origins = Origins::default();
        let command = clap::Command::new("zmesh");
        let command = <Settings as clap::Args>::augment_args(command);
        let command = <LogSettings as clap::Args>::augment_args(command);
        for (group, keys) in Settings::KEYS {
            for key in *keys {
                let arg = command.get_arguments().find(|arg| arg.get_id() == key);
                let known = args.try_contains_id(key).is_ok();
                let (Some(arg), true) = (arg, known) else { continue };
                let flag = || arg.get_long().unwrap_or(key).to_owned();
                let variable = || match arg.get_env() {
                    Some(name) => name.to_string_lossy().into_owned(),
                    None => flag(),
                };
                let origin = match args.value_source(key) {
                    Some(ValueSource::CommandLine) => Origin::Flag { name: flag() },
                    Some(ValueSource::EnvVariable) => Origin::Environment { name: variable() },
                    Some(_) | None => continue,
                };
                origins.set(format!("{group}.{key}"), origin);
            }
        }
        Self { settings, origins }
    }

    /// The settings, for defaults that come from a join token or a data directory.
    pub fn settings_mut(&mut self) -> &mut Settings {
        &mut self.settings
    }

    /// Reads a configuration file.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] names the file, line and key. A file larger than [`FILE_BYTES_MAX`] is not
    /// read.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        file::read(path)
    }

    /// Parses the text of a configuration file. `path` is used in error messages.
    ///
    /// # Errors
    ///
    /// The same as for [`read`](Self::read).
    pub fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        file::parse(path, text)
    }

    /// Merges two sources: values set in `self` take precedence over those in `other`.
    pub fn or(self, other: Self) -> Self {
        let mut origins = other.origins;
        origins.0.extend(self.origins.0);
        Self { settings: self.settings.or(other.settings), origins }
    }

    /// Fills in defaults, and validates each value and the constraints between values.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Value`] names the first invalid key and where it was set.
    pub fn resolve(self) -> Result<Config, ConfigError> {
        resolve::resolve(self)
    }
}

impl From<Settings> for Written {
    /// Wraps settings built in code. No origins are recorded.
    fn from(settings: Settings) -> Self {
        Self { settings, origins: Origins::default() }
    }
}

impl Config {
    /// Returns the configured node name or, if there is none, a new random name on each call.
    pub fn node_id(&self) -> NodeId {
        self.node.id.clone().unwrap_or_else(random_node_id)
    }

    /// Returns the effective settings: the configured values or their defaults. A field is `None`
    /// if the setting has no value or belongs to a feature that is disabled on this node.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Checks that the data directory is a directory or does not exist yet.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Value`]: the path is not a directory or cannot be accessed.
    pub fn check_disk(&self) -> Result<(), ConfigError> {
        let Some(replica) = &self.replica else { return Ok(()) };
        let refuse = |reason: String| Err(self.origins.refuse("replica.data_dir", reason));
        let shown = replica.data_dir.display();
        match std::fs::metadata(&replica.data_dir) {
            Ok(found) if found.is_dir() => Ok(()),
            Ok(_) => refuse(format!("{shown} is not a directory")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => refuse(format!("cannot access {shown}: {error}")),
        }
    }

    /// Renders the configuration as a file that [`Written::read`] accepts, with the origin of each
    /// value as a comment.
    pub fn to_toml(&self) -> String {
        print::toml(self)
    }

    /// Renders the configuration as JSON, nested by group and key, with `value` and `origin` for
    /// each key.
    pub fn to_json(&self) -> serde_json::Value {
        print::json(self)
    }
}

fn random_node_id() -> NodeId {
    let random = uuid::Uuid::new_v4().simple().to_string();
    NodeId::new(&format!("node-{random}"))
        .expect("a short prefix and hex digits form a valid node id")
}

/// Where a value was set.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Origin {
    /// Not set in any source.
    Default,
    /// Set in an environment variable.
    Environment {
        /// The variable name.
        name: String,
    },
    /// Set in a configuration file.
    File {
        /// The file path.
        path: Arc<Path>,
        /// The line number of the key, starting at 1.
        line: usize,
    },
    /// Set by a command-line flag.
    Flag {
        /// The long flag name, without the leading dashes.
        name: String,
    },
    /// Implied by the preset.
    Preset {
        /// The preset.
        preset: Preset,
    },
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Environment { name } => f.write_str(name),
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Flag { name } => write!(f, "--{name}"),
            Self::Preset { preset } => write!(f, "preset {}", preset.name()),
        }
    }
}

/// The origin of each value, by `group.key`. Keys without an entry have their default.
#[derive(Clone, Debug, Default, PartialEq)]
struct Origins(SmallMap<String, Origin>);

impl Origins {
    fn set(&mut self, key: String, origin: Origin) {
        self.0.insert(key, origin);
    }

    fn of(&self, key: &str) -> Origin {
        self.0.get(key).cloned().unwrap_or(Origin::Default)
    }

    fn refuse(&self, key: &'static str, reason: String) -> ConfigError {
        ConfigError::Value { key, origin: self.of(key), reason }
    }
}

/// An error in loading or validating a configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file is binary or uses an unsupported encoding.
    #[error("{}: {reason}", path.display())]
    NotText {
        /// The file.
        path: PathBuf,
        /// A description of the error.
        reason: String,
    },
    /// The file cannot be opened or read.
    #[error("{}: cannot be read", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file has invalid TOML, a duplicate key, or a value of the wrong type.
    #[error("{}:{line}: {}{reason}", path.display(), prefix(key.as_deref()))]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The key, if the error is in the value of one key.
        key: Option<String>,
        /// A description of the error.
        reason: String,
    },
    /// The file exceeds [`FILE_BYTES_MAX`] and was not parsed.
    #[error("{}: exceeds the {} configuration size limit", path.display(), Size(FILE_BYTES_MAX))]
    TooLarge {
        /// The file.
        path: PathBuf,
    },
    /// An unknown key, probably misspelt.
    #[error("{}:{line}: unknown key `{key}`{}", path.display(), suggestion(nearest.as_deref()))]
    UnknownKey {
        /// The file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The key as written.
        key: String,
        /// The most similar known key, if any.
        nearest: Option<String>,
    },
    /// A value is invalid or conflicts with another value.
    #[error("{key} ({origin}): {reason}")]
    Value {
        /// The name of the setting, as `group.key`.
        key: &'static str,
        /// Where the value was set.
        origin: Origin,
        /// A description of the error.
        reason: String,
    },
}

fn prefix(key: Option<&str>) -> String {
    key.map(|key| format!("{key}: ")).unwrap_or_default()
}

fn suggestion(nearest: Option<&str>) -> String {
    nearest.map(|nearest| format!(", did you mean `{nearest}`?")).unwrap_or_default()
}
