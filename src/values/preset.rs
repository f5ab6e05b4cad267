//! The named heartbeat settings.

use crate::Heartbeat;

/// A preset for the ping interval, health check interval and ghost timeout.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Deserialize)]
#[cfg_attr(feature = "cli", derive(clap::ValueEnum))]
#[serde(rename_all = "kebab-case")]
pub enum Preset {
    /// Ping 1s, health check 1s, ghost timeout 3s: detects failures within 4 seconds.
    LowLatency,
    /// Ping 2s, health check 2s, ghost timeout 10s.
    Balanced,
    /// Ping 10s, health check 30s, ghost timeout 60s: low traffic for a large, stable mesh.
    Efficient,
}

impl Preset {
    /// The name in files and flags.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Balanced => "balanced",
            Self::Efficient => "efficient",
            Self::LowLatency => "low-latency",
        }
    }

    pub(crate) fn heartbeat(self) -> Heartbeat {
        match self {
            Self::Balanced => Heartbeat::balanced(),
            Self::Efficient => Heartbeat::efficient(),
            Self::LowLatency => Heartbeat::low_latency(),
        }
    }
}
