//! Resolves the NATS port's addresses, access control and size limit.
//!
//! Pure.

use super::tcp::{REQUIRE_TOKENS, address, exposure};
use super::{Resolver, Result};
use crate::Address;
use crate::config::{NodeConfig, PortsSettings, Size};

const PORT: u16 = 4222;
/// The default of `nats-server`.
const PAYLOAD_MAX: Size = Size(1 << 20);

impl Resolver {
    /// Resolves the NATS settings. `limit` is the node's payload limit.
    pub(super) fn nats(
        &mut self,
        given: &mut PortsSettings,
        node: &NodeConfig,
        limit: Size,
    ) -> Result<()> {
        self.nats_requirements(given)?;
        let needs_token = given.nats_token_file.is_some() || given.require_tokens();
        let Some(text) = &mut given.nats else { return Ok(()) };
        let address = self.nats_address("ports.nats", text)?;
        if let Some(risk) = exposure(&address, node).filter(|_| !needs_token) {
            let reason = format!(
                "{risk}: set ports.nats_token_file (--nats-token-file) or {REQUIRE_TOKENS}"
            );
            return Err(self.origins.refuse("ports.nats", reason));
        }
        let is_optional =
            given.nats_tls.as_ref().is_some_and(|it| it.eq_ignore_ascii_case("optional"));
        if is_optional && given.nats_client_ca.is_some() {
            let reason = "a client without TLS would need no certificate (ports.nats_client_ca)";
            return Err(self.origins.refuse("ports.nats_tls", reason.to_owned()));
        }
        if !address.is_local() && (given.nats_cert.is_none() || is_optional) {
            self.warnings
                .push(format!("tokens and data may be sent to {text} unencrypted (ports.nats)"));
        }
        if let Some(text) = &mut given.nats_advertise {
            self.nats_address("ports.nats_advertise", text)?;
        }
        let size = *given.nats_payload_max.get_or_insert_with(|| PAYLOAD_MAX.min(limit));
        if size > limit {
            let reason = format!("{size} is more than limits.payload_max, which is {limit}");
            return Err(self.origins.refuse("ports.nats_payload_max", reason));
        }
        Ok(())
    }

    /// Refuses a setting that has no effect without another.
    fn nats_requirements(&self, given: &PortsSettings) -> Result<()> {
        let nats = ("ports.nats", "--nats", given.nats.is_some());
        let cert = ("ports.nats_cert", "--nats-cert", given.nats_cert.is_some());
        let key = ("ports.nats_key", "--nats-key", given.nats_key.is_some());
        self.require(&[
            ("ports.nats_token_file", given.nats_token_file.is_some(), nats),
            ("ports.nats_advertise", given.nats_advertise.is_some(), nats),
            ("ports.nats_payload_max", given.nats_payload_max.is_some(), nats),
            ("ports.nats_ping_interval", given.nats_ping_interval.is_some(), nats),
            ("ports.nats_tls", given.nats_tls.is_some(), cert),
            ("ports.nats_client_ca", given.nats_client_ca.is_some(), cert),
            (cert.0, cert.2, nats),
            (cert.0, cert.2, key),
            (key.0, key.2, cert),
        ])
    }

    /// Parses an address, and rewrites `text` as `host:port`.
    fn nats_address(&self, key: &'static str, text: &mut String) -> Result<Address> {
        let Some(address) = address(text.trim().trim_start_matches("nats://"), PORT) else {
            let reason = format!("{text:?} is not a valid address (example: 127.0.0.1:{PORT})");
            return Err(self.origins.refuse(key, reason));
        };
        *text = address.to_string().trim_start_matches("tcp://").to_owned();
        Ok(address)
    }
}
