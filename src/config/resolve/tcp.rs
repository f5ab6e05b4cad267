//! Resolves the addresses of the ports other than HTTP.
//!
//! Pure.

use super::{Resolver, Result};
use crate::Address;
use crate::config::bridge::BridgeSetting;
use crate::config::{NodeConfig, PortsSettings, TcpSettings};

/// The default ports of the key-value, log, Redis and ZeroMQ protocols.
const KV_PORT: u16 = 6555;
const LOG_PORT: u16 = 9000;
const REDIS_PORT: u16 = 6379;
const ZMQ_PORT: u16 = 5555;
/// The alternative to a port's token file.
pub(super) const REQUIRE_TOKENS: &str = "ports.require_tokens (--require-tokens)";

/// A setting's key, its flag, and whether it is set.
type Required = (&'static str, &'static str, bool);

impl Resolver {
    /// Resolves the TCP server settings. Without authentication, any client that reaches a server
    /// can read and write, so no server may be exposed by accident.
    pub(super) fn tcp(
        &mut self,
        given: &mut TcpSettings,
        ports: &PortsSettings,
        node: &NodeConfig,
    ) -> Result<()> {
        for (key, required, lacks_address) in [
            ("tcp.replies", "tcp.kv (--tcp-kv)", given.replies.is_some() && given.kv.is_none()),
            ("tcp.topic", "tcp.log (--tcp-log)", given.topic.is_some() && given.log.is_none()),
            ("tcp.redirect", "tcp.log (--tcp-log)", given.redirect() && given.log.is_none()),
            (
                "tcp.redis_password_file",
                "tcp.redis (--redis)",
                given.redis_password_file.is_some() && given.redis.is_none(),
            ),
        ] {
            if lacks_address {
                let reason = format!("requires a listen address: set {required}");
                return Err(self.origins.refuse(key, reason));
            }
        }
        self.redis(given, ports, node)?;
        if given.kv.is_none() && given.log.is_none() {
            given.redirect = None;
            given.without_keys = None;
            return Ok(());
        }
        given.complete(&self.origins)?;
        if given.kv.is_none() {
            given.replies = None;
        }
        if given.log.is_none() {
            given.topic = None;
            given.redirect = None;
        }
        let without_keys = given.without_keys();
        for (key, value, port) in
            [("tcp.kv", &mut given.kv, KV_PORT), ("tcp.log", &mut given.log, LOG_PORT)]
        {
            let Some(text) = value else { continue };
            let Some(address) = address(text, port) else {
                let reason = format!("{text:?} is not a valid address (example: 127.0.0.1:{port})");
                return Err(self.origins.refuse(key, reason));
            };
            if let Some(risk) = exposure(&address, node) {
                if !without_keys {
                    let reason = format!(
                        "{risk}, and this protocol has no authentication: allow that with \
                         tcp.without_keys (--tcp-without-keys), or use gateway.http (--http)"
                    );
                    return Err(self.origins.refuse(key, reason));
                }
                self.warnings.push(format!(
                    "anyone who can reach {text} can read and write without a key \
                     (tcp.without_keys)"
                ));
            }
            *value = Some(address.to_string().trim_start_matches("tcp://").to_owned());
        }
        Ok(())
    }

    /// Resolves the settings of the group `ports`, except those of NATS.
    pub(super) fn ports(
        &mut self,
        given: &mut PortsSettings,
        tcp: &TcpSettings,
        node: &NodeConfig,
    ) -> Result<()> {
        given.complete(&self.origins)?;
        let redis = ("tcp.redis", "--redis", tcp.redis.is_some());
        let plain =
            ("tcp.kv or tcp.log", "--tcp-kv, --tcp-log", tcp.kv.is_some() || tcp.log.is_some());
        let redis_cert = ("ports.redis_cert", "--redis-cert", given.redis_cert.is_some());
        let redis_key = ("ports.redis_key", "--redis-key", given.redis_key.is_some());
        let tcp_cert = ("ports.tcp_cert", "--tcp-cert", given.tcp_cert.is_some());
        let tcp_key = ("ports.tcp_key", "--tcp-key", given.tcp_key.is_some());
        for (port, cert, key) in [(redis, redis_cert, redis_key), (plain, tcp_cert, tcp_key)] {
            self.require(&[(cert.0, cert.2, port), (cert.0, cert.2, key), (key.0, key.2, cert)])?;
        }
        self.require(&[
            ("ports.redis_advertise", given.redis_advertise.is_some(), redis),
            ("ports.redis_master_name", given.redis_master_name.is_some(), redis),
        ])?;
        self.sentinel(given)?;
        self.zmq_bridges(given, node)?;
        self.zmq(given, node)
    }

    /// Checks what a Redis port tells Sentinel clients, and rewrites its address as `host:port`.
    fn sentinel(&self, given: &mut PortsSettings) -> Result<()> {
        for name in given.redis_master_name.iter_mut().flatten() {
            *name = name.trim().to_owned();
            if name.is_empty() || name.contains(char::is_whitespace) {
                let reason = format!("{name:?} is not one word (example: orders)");
                return Err(self.origins.refuse("ports.redis_master_name", reason));
            }
        }
        let Some(text) = &mut given.redis_advertise else { return Ok(()) };
        let bare = text.trim().trim_start_matches("rediss://").trim_start_matches("redis://");
        // The port number 0 stands for that of the listener.
        let is_dialable = |it: &Address| matches!(it, Address::Tcp { host, .. } if Address::tcp(host, REDIS_PORT).is_dialable());
        let Some(address) = address(bare, 0).filter(is_dialable) else {
            let reason = format!("clients cannot dial {text:?} (example: a.example:{REDIS_PORT})");
            return Err(self.origins.refuse("ports.redis_advertise", reason));
        };
        *text = address.to_string().trim_start_matches("tcp://").to_owned();
        Ok(())
    }

    /// Refuses the first setting that is set without the one that it requires.
    pub(super) fn require(&self, settings: &[(&'static str, bool, Required)]) -> Result<()> {
        let unmet = settings.iter().find(|(_, is_set, (.., is_met))| *is_set && !is_met);
        unmet.map_or(Ok(()), |&(name, _, (required, flag, _))| {
            Err(self.origins.refuse(name, format!("also requires {required} ({flag})")))
        })
    }

    /// A program without CURVE proves nothing, so it is admitted only where a port needs no keys, or
    /// if the operator says so.
    fn zmq_bridges(&mut self, given: &PortsSettings, node: &NodeConfig) -> Result<()> {
        let bound = given.zmq_bind.iter().flatten();
        let bound = bound.map(|text| ("ports.zmq_bind", text, BridgeSetting::bound(text)));
        let dialed = given.zmq_connect.iter().flatten();
        let dialed = dialed.map(|text| ("ports.zmq_connect", text, BridgeSetting::dialed(text)));
        let without_keys = given.zmq_without_keys.unwrap_or(false);
        for (key, text, bridge) in bound.chain(dialed) {
            let BridgeSetting { dialed, address, .. } =
                bridge.map_err(|reason| self.origins.refuse(key, reason))?;
            if address.key().is_some() && node.keys.is_none() {
                let reason =
                    "CURVE requires that the node has keys: set node.key_file (--key-file)";
                return Err(self.origins.refuse(key, reason.to_owned()));
            }
            let has_curve = match dialed {
                Some(_) => address.key().is_some(),
                None => node.keys.is_some() && !without_keys,
            };
            let Some(risk) = exposure(&address, node).filter(|_| !has_curve) else { continue };
            if !without_keys {
                let reason = format!(
                    "{text} has no CURVE, but {risk}: use keys at both ends, or allow that with \
                     ports.zmq_without_keys (--zmq-without-keys)"
                );
                return Err(self.origins.refuse(key, reason));
            }
            self.warnings.push(format!(
                "{text} is neither encrypted nor authenticated (ports.zmq_without_keys)"
            ));
        }
        Ok(())
    }

    fn zmq(&self, given: &mut PortsSettings, node: &NodeConfig) -> Result<()> {
        let Some(text) = &mut given.zmq else { return Ok(()) };
        let Some(address) = address(text, ZMQ_PORT) else {
            let reason = format!("{text:?} is not a valid address (example: 127.0.0.1:{ZMQ_PORT})");
            return Err(self.origins.refuse("ports.zmq", reason));
        };
        if !address.is_local() && node.keys.is_none() {
            let reason = "other machines can reach it, which requires CURVE: set node.key_file \
                          (--key-file) and node.allow_list (--allow-list)";
            return Err(self.origins.refuse("ports.zmq", reason.to_owned()));
        }
        *text = address.to_string().trim_start_matches("tcp://").to_owned();
        Ok(())
    }

    fn redis(
        &mut self,
        given: &mut TcpSettings,
        ports: &PortsSettings,
        node: &NodeConfig,
    ) -> Result<()> {
        let Some(text) = &mut given.redis else { return Ok(()) };
        let Some(address) = address(text.trim().trim_start_matches("redis://"), REDIS_PORT) else {
            let reason =
                format!("{text:?} is not a valid address (example: 127.0.0.1:{REDIS_PORT})");
            return Err(self.origins.refuse("tcp.redis", reason));
        };
        let needs_token = given.redis_password_file.is_some() || ports.require_tokens();
        if let Some(risk) = exposure(&address, node).filter(|_| !needs_token) {
            let reason = format!(
                "{risk}: set tcp.redis_password_file (--redis-password-file) or {REQUIRE_TOKENS}"
            );
            return Err(self.origins.refuse("tcp.redis", reason));
        }
        *text = address.to_string().trim_start_matches("tcp://").to_owned();
        if !address.is_local() && ports.redis_cert.is_none() {
            let remedy = "set ports.redis_cert and ports.redis_key (--redis-cert, --redis-key)";
            self.plaintext("tcp.redis", text, remedy, ports.allow_plaintext())?;
        }
        Ok(())
    }

    /// Refuses the port of the setting `key`, at which other machines would send their tokens
    /// unencrypted, unless the operator has allowed that. `remedy` says how to encrypt it.
    pub(super) fn plaintext(
        &mut self,
        key: &'static str,
        address: &str,
        remedy: &str,
        is_allowed: bool,
    ) -> Result<()> {
        if !is_allowed {
            let reason = format!(
                "other machines can reach {address}, so it needs TLS: {remedy}; on a network that \
                 you trust, set ports.allow_plaintext (--allow-plaintext)"
            );
            return Err(self.origins.refuse(key, reason));
        }
        self.warnings.push(format!("tokens and data are sent to {address} unencrypted ({key})"));
        Ok(())
    }
}

/// Returns the reason why this address needs authentication, if it does.
pub(super) fn exposure(address: &Address, node: &NodeConfig) -> Option<&'static str> {
    match (address.is_local(), node.keys.is_some()) {
        (false, _) => Some("other machines can reach it"),
        (true, true) => Some("this node uses keys and an allow-list"),
        (true, false) => None,
    }
}

/// Parses an address, using `port` if the text has none.
pub(super) fn address(text: &str, port: u16) -> Option<Address> {
    let text = text.trim();
    let text = text.strip_prefix("tcp://").unwrap_or(text);
    let with_port = format!("tcp://{text}").parse::<Address>();
    let address = with_port.or_else(|_| format!("tcp://{text}:{port}").parse()).ok()?;
    address.key().is_none().then_some(address)
}
