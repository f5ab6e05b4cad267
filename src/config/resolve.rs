//! Constraints between settings, and defaults that depend on other settings.
//!
//! Each group of settings gets its defaults filled in, and is then converted to the public types in
//! [`Config`]. Rules that concern a single setting are in `settings/`.
//!
//! Pure: no disk or network access.

use std::num::NonZeroU32;

use super::{
    Config, ConfigError, HeartbeatConfig, HeartbeatSettings, LimitsConfig, LimitsSettings,
    LogConfig, Origin, Origins, Period, Size, Written,
};

mod backup;
mod gateway;
mod nats;
pub(super) mod node;
mod replica;
mod tcp;

/// Minimum ghost timeout in ping intervals: a single lost message must never drop a peer.
const PINGS_PER_GHOST_TIMEOUT_MIN: u32 = 2;

type Result<T> = std::result::Result<T, ConfigError>;

pub(super) fn resolve(written: Written) -> Result<Config> {
    let Written { mut settings, origins } = written;
    let mut resolver = Resolver { origins, warnings: Vec::new() };
    let node = resolver.node(&mut settings.node, settings.replica.data_dir.as_deref())?;
    let heartbeat = resolver.heartbeat(&mut settings.heartbeat)?;
    let limits = resolver.limits(&mut settings.limits)?;
    settings.memory.complete(&resolver.origins)?;
    settings.cpu.complete(&resolver.origins)?;
    let replica = resolver.replica(&mut settings.replica, &node)?;
    let gateway = resolver.gateway(&mut settings.gateway, &settings.ports, &node)?;
    resolver.tcp(&mut settings.tcp, &settings.ports, &node)?;
    resolver.ports(&mut settings.ports, &settings.tcp, &node)?;
    resolver.nats(&mut settings.ports, &node, settings.limits.payload_max())?;
    settings.log.complete(&resolver.origins)?;
    let log = LogConfig { level: settings.log.level(), format: settings.log.format() };
    resolver.backup(&mut settings.backup, replica.is_some())?;
    let Resolver { origins, warnings } = resolver;
    Ok(Config { node, heartbeat, limits, replica, gateway, log, warnings, settings, origins })
}

struct Resolver {
    origins: Origins,
    warnings: Vec<String>,
}

impl Resolver {
    fn heartbeat(&mut self, given: &mut HeartbeatSettings) -> Result<HeartbeatConfig> {
        let named = given.preset;
        given.complete(&self.origins)?;
        let preset = given.preset();
        let default = preset.heartbeat();
        let [ping_interval, health_check_interval, ghost_timeout] = [
            ("ping_interval", &mut given.ping_interval, default.ping_interval),
            (
                "health_check_interval",
                &mut given.health_check_interval,
                default.health_check_interval,
            ),
            ("ghost_timeout", &mut given.ghost_timeout, default.ghost_timeout),
        ]
        .map(|(key, given, default)| {
            if given.is_none() && named.is_some() {
                self.origins.set(format!("heartbeat.{key}"), Origin::Preset { preset });
            }
            given.get_or_insert(Period(default)).0
        });
        let config = HeartbeatConfig {
            preset,
            ping_interval,
            health_check_interval,
            ghost_timeout,
            handshake_timeout: given.handshake_timeout().0,
            request_timeout: given.request_timeout().0,
        };
        self.heartbeat_relations(&config)?;
        Ok(config)
    }

    fn heartbeat_relations(&self, config: &HeartbeatConfig) -> Result<()> {
        let ghost = Period(config.ghost_timeout);
        if config.ghost_timeout < config.ping_interval * PINGS_PER_GHOST_TIMEOUT_MIN {
            let reason = format!(
                "{ghost} is less than {PINGS_PER_GHOST_TIMEOUT_MIN} x heartbeat.ping_interval, \
                 which is {} ({})",
                Period(config.ping_interval),
                self.origins.of("heartbeat.ping_interval"),
            );
            return Err(self.origins.refuse("heartbeat.ghost_timeout", reason));
        }
        if config.health_check_interval > config.ghost_timeout {
            let reason = format!(
                "{} is longer than heartbeat.ghost_timeout, which is {ghost} ({})",
                Period(config.health_check_interval),
                self.origins.of("heartbeat.ghost_timeout"),
            );
            return Err(self.origins.refuse("heartbeat.health_check_interval", reason));
        }
        Ok(())
    }

    fn limits(&mut self, given: &mut LimitsSettings) -> Result<LimitsConfig> {
        // Raising only the payload limit also raises the queue defaults to fit one payload.
        let queue_bytes = given.queue_bytes().max(given.payload_max());
        let queue_bytes = *given.queue_bytes.get_or_insert(queue_bytes);
        let queue_total = given.queue_total().max(queue_bytes);
        given.queue_total.get_or_insert(queue_total);
        given.complete(&self.origins)?;
        let config = limits_config(given);
        self.limits_relations(&config)?;
        Ok(config)
    }

    fn limits_relations(&mut self, config: &LimitsConfig) -> Result<()> {
        let payload = config.payload_bytes_max as u64;
        if config.queue_bytes_max < payload {
            let reason = format!(
                "{} cannot hold one payload of limits.payload_max, which is {} ({})",
                Size(config.queue_bytes_max),
                Size(payload),
                self.origins.of("limits.payload_max"),
            );
            return Err(self.origins.refuse("limits.queue_bytes", reason));
        }
        if config.queue_total_max < config.queue_bytes_max {
            let reason = format!(
                "{} cannot hold the queue of one peer, limits.queue_bytes, which is {} ({})",
                Size(config.queue_total_max),
                Size(config.queue_bytes_max),
                self.origins.of("limits.queue_bytes"),
            );
            return Err(self.origins.refuse("limits.queue_total", reason));
        }
        // The default limits never cause a warning.
        let default = limits_config(&LimitsSettings::default());
        if config.queue_bytes_total_max() > default.queue_bytes_total_max() {
            self.warnings.push(format!(
                "queues may use up to {} (limits.queue_total)",
                Size(config.queue_bytes_total_max()),
            ));
        }
        Ok(())
    }
}

fn limits_config(given: &LimitsSettings) -> LimitsConfig {
    LimitsConfig {
        payload_bytes_max: usize::try_from(given.payload_max().0).unwrap_or(usize::MAX),
        queue_messages_max: given.queue_messages(),
        queue_bytes_max: given.queue_bytes().0,
        queue_total_max: given.queue_total().0,
        peers_max: given.peers_max(),
        in_flight_max: given.in_flight_max(),
        peer_rate: given.peer_rate.and_then(NonZeroU32::new),
    }
}
