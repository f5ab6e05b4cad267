//! The `[heartbeat]` settings: peer failure detection.

use std::time::Duration;

use crate::config::declare::settings;
use crate::config::rules::interval;
use crate::config::{Period, Preset};

settings! {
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
}
