//! Every setting, declared once.
//!
//! To add a setting, declare it in the file of its group: `= value` gives its default and `where`
//! its validation rule. The file key, validation, merging and its line in `zmesh config print` are
//! generated from that declaration; code reads it with `config.settings().group.name()`. The doc
//! comment is the help text, and should describe the trade-off of larger and smaller values.

use super::print::PrintedSetting;

mod backup;
mod cpu;
mod gateway;
mod heartbeat;
mod limits;
mod log;
mod memory;
mod node;
mod ports;
mod replica;
mod tcp;

pub use backup::BackupSettings;
pub use cpu::CpuSettings;
pub use gateway::GatewaySettings;
pub use heartbeat::HeartbeatSettings;
pub use limits::LimitsSettings;
pub use log::LogSettings;
pub use memory::MemorySettings;
pub use node::NodeSettings;
pub use ports::PortsSettings;
pub use replica::ReplicaSettings;
pub use tcp::TcpSettings;

/// All settings, in the groups of the configuration file, from one source or merged from several.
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
#[derive(Clone, Debug, Default, PartialEq, serde::Deserialize)]
#[cfg_attr(feature = "cli", derive(clap::Args))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Settings {
    /// Node identity, addresses and peers.
    #[cfg_attr(feature = "cli", command(flatten))]
    pub node: NodeSettings,
    /// Peer failure detection.
    #[cfg_attr(feature = "cli", command(flatten))]
    pub heartbeat: HeartbeatSettings,
    /// Resource limits.
    #[cfg_attr(feature = "cli", command(flatten))]
    pub limits: LimitsSettings,
    /// The replicated log and key-value store.
    #[cfg_attr(feature = "cli", command(flatten))]
    pub replica: ReplicaSettings,
    /// The HTTP gateway.
    #[cfg_attr(feature = "cli", command(flatten))]
    pub gateway: GatewaySettings,
    /// The Redis and plain TCP servers.
    #[cfg_attr(feature = "cli", command(flatten))]
    pub tcp: TcpSettings,
    /// The memory of the process.
    #[cfg_attr(feature = "cli", command(flatten))]
    pub memory: MemorySettings,
    /// The threads of the process.
    #[cfg_attr(feature = "cli", command(flatten))]
    pub cpu: CpuSettings,
    /// The ports for messaging clients, and the security of all ports.
    #[cfg_attr(feature = "cli", command(flatten))]
    pub ports: PortsSettings,
    /// Scheduled backups.
    #[cfg_attr(feature = "cli", command(flatten))]
    pub backup: BackupSettings,
    /// Log output. Skipped in per-command arguments because the binary defines these flags
    /// globally.
    #[cfg_attr(feature = "cli", arg(skip))]
    pub log: LogSettings,
}

impl Settings {
    /// Every group with its keys, in documentation order.
    pub const KEYS: &[(&str, &[&str])] = &[
        NodeSettings::KEYS,
        HeartbeatSettings::KEYS,
        LimitsSettings::KEYS,
        MemorySettings::KEYS,
        CpuSettings::KEYS,
        ReplicaSettings::KEYS,
        BackupSettings::KEYS,
        GatewaySettings::KEYS,
        TcpSettings::KEYS,
        PortsSettings::KEYS,
        LogSettings::KEYS,
    ];

    /// Merges two sources: values set in `self` take precedence over those in `other`.
    pub fn or(self, other: Self) -> Self {
        Self {
            node: self.node.or(other.node),
            heartbeat: self.heartbeat.or(other.heartbeat),
            limits: self.limits.or(other.limits),
            replica: self.replica.or(other.replica),
            gateway: self.gateway.or(other.gateway),
            tcp: self.tcp.or(other.tcp),
            memory: self.memory.or(other.memory),
            cpu: self.cpu.or(other.cpu),
            ports: self.ports.or(other.ports),
            backup: self.backup.or(other.backup),
            log: self.log.or(other.log),
        }
    }

    /// The values of all settings, in the order of [`KEYS`](Self::KEYS).
    pub(super) fn values(&self) -> Vec<(&'static str, Vec<PrintedSetting>)> {
        vec![
            self.node.values(),
            self.heartbeat.values(),
            self.limits.values(),
            self.memory.values(),
            self.cpu.values(),
            self.replica.values(),
            self.backup.values(),
            self.gateway.values(),
            self.tcp.values(),
            self.ports.values(),
            self.log.values(),
        ]
    }
}
