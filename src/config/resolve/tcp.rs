//! Where the store and a topic are served over plain TCP.
//!
//! Pure.

use super::{Resolver, Result};
use crate::Address;
use crate::config::{NodeConfig, TcpSettings};

/// The ports that clients of these protocols expect.
const KV_PORT: u16 = 6555;
const LOG_PORT: u16 = 9000;
const REDIS_PORT: u16 = 6379;

impl Resolver {
    /// Whoever reaches these addresses may read and write, so nobody must be let in that way by accident.
    pub(super) fn tcp(&mut self, given: &mut TcpSettings, node: &NodeConfig) -> Result<()> {
        for (key, place, is_lost) in [
            ("tcp.replies", "tcp.kv (--tcp-kv)", given.replies.is_some() && given.kv.is_none()),
            ("tcp.topic", "tcp.log (--tcp-log)", given.topic.is_some() && given.log.is_none()),
            ("tcp.redirect", "tcp.log (--tcp-log)", given.redirect() && given.log.is_none()),
            (
                "tcp.redis_password_file",
                "tcp.redis (--redis)",
                given.redis_password_file.is_some() && given.redis.is_none(),
            ),
        ] {
            if is_lost {
                let reason = format!("says how it is served, but not where: set {place}");
                return Err(self.origins.refuse(key, reason));
            }
        }
        self.redis(given, node)?;
        if given.kv.is_none() && given.log.is_none() {
            (given.redirect, given.without_keys) = (None, None);
            return Ok(());
        }
        given.complete(&self.origins)?;
        if given.kv.is_none() {
            given.replies = None;
        }
        if given.log.is_none() {
            (given.topic, given.redirect) = (None, None);
        }
        let without_keys = given.without_keys();
        for (key, value, port) in
            [("tcp.kv", &mut given.kv, KV_PORT), ("tcp.log", &mut given.log, LOG_PORT)]
        {
            let Some(text) = value else { continue };
            let Some(address) = address(text, port) else {
                let reason = format!("{text:?} is no address such as 127.0.0.1:{port}");
                return Err(self.origins.refuse(key, reason));
            };
            if let Some(trouble) = exposure(&address, node) {
                if !without_keys {
                    let reason = format!(
                        "{trouble}, and here whoever comes may read and write: allow that with \
                         tcp.without_keys (--tcp-without-keys), or use gateway.http (--http)"
                    );
                    return Err(self.origins.refuse(key, reason));
                }
                self.warnings.push(format!(
                    "whoever reaches {text} may read and write, without a key (tcp.without_keys)"
                ));
            }
            *value = Some(address.to_string().trim_start_matches("tcp://").to_owned());
        }
        Ok(())
    }

    fn redis(&mut self, given: &mut TcpSettings, node: &NodeConfig) -> Result<()> {
        let Some(text) = &mut given.redis else { return Ok(()) };
        let Some(address) = address(text.trim().trim_start_matches("redis://"), REDIS_PORT) else {
            let reason = format!("{text:?} is no address such as 127.0.0.1:{REDIS_PORT}");
            return Err(self.origins.refuse("tcp.redis", reason));
        };
        if let (Some(trouble), None) = (exposure(&address, node), &given.redis_password_file) {
            let reason = format!("{trouble}: set tcp.redis_password_file (--redis-password-file)");
            return Err(self.origins.refuse("tcp.redis", reason));
        }
        if !address.is_local() {
            self.warnings
                .push(format!("passwords and data travel to {text} unencrypted (tcp.redis)"));
        }
        *text = address.to_string().trim_start_matches("tcp://").to_owned();
        Ok(())
    }
}

/// Why not everybody who reaches an address may be let in.
fn exposure(address: &Address, node: &NodeConfig) -> Option<&'static str> {
    match (address.is_local(), node.keys.is_some()) {
        (false, _) => Some("other machines can reach it"),
        (true, true) => Some("this node has keys, and lets in only whom it knows"),
        (true, false) => None,
    }
}

/// The address in a text, which may lack the port.
fn address(text: &str, port: u16) -> Option<Address> {
    let text = text.trim();
    let text = text.strip_prefix("tcp://").unwrap_or(text);
    let with_port = format!("tcp://{text}").parse::<Address>();
    let address = with_port.or_else(|_| format!("tcp://{text}:{port}").parse()).ok()?;
    address.key().is_none().then_some(address)
}
