//! Resolves the NATS port's addresses, access control and size limit.
//!
//! Pure.

use super::tcp::{REQUIRE_TOKENS, address, exposure};
use super::{Resolver, Result};
use crate::Address;
use crate::config::{NodeConfig, PortsSettings, Size};

const PORT: u16 = 4222;
const WEBSOCKET_PORT: u16 = 4280;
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
        if given.nats.is_none() {
            return Ok(());
        }
        let needs_token = given.nats_token_file.is_some() || given.require_tokens();
        let is_optional =
            given.nats_tls.as_ref().is_some_and(|it| it.eq_ignore_ascii_case("optional"));
        let allows_plaintext = given.allow_plaintext();
        for (key, text, port) in [
            ("ports.nats", &mut given.nats, PORT),
            ("ports.nats_websocket", &mut given.nats_websocket, WEBSOCKET_PORT),
        ] {
            let Some(text) = text else { continue };
            let address = self.nats_address(key, text, port)?;
            if let Some(risk) = exposure(&address, node).filter(|_| !needs_token) {
                return Err(self.origins.refuse(key, with_remedy(risk)));
            }
            if !address.is_local() && (given.nats_cert.is_none() || is_optional) {
                let remedy = if is_optional {
                    "remove ports.nats_tls (--nats-tls), because optional admits clients without it"
                } else {
                    "set ports.nats_cert and ports.nats_key (--nats-cert, --nats-key)"
                };
                self.plaintext(key, text, remedy, allows_plaintext)?;
            }
        }
        if is_optional && given.nats_client_ca.is_some() {
            let reason = "a client without TLS would need no certificate (ports.nats_client_ca)";
            return Err(self.origins.refuse("ports.nats_tls", reason.to_owned()));
        }
        if !needs_token && given.nats_origins.iter().flatten().any(|origin| origin == "*") {
            let risk = "* admits every web page, so clients must present a token";
            return Err(self.origins.refuse("ports.nats_origins", with_remedy(risk)));
        }
        if let Some(text) = &mut given.nats_advertise {
            self.nats_address("ports.nats_advertise", text, PORT)?;
        }
        if let Some(text) = &mut given.nats_websocket_advertise {
            self.nats_address("ports.nats_websocket_advertise", text, WEBSOCKET_PORT)?;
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
        let websocket =
            ("ports.nats_websocket", "--nats-websocket", given.nats_websocket.is_some());
        self.require(&[
            (websocket.0, websocket.2, nats),
            ("ports.nats_websocket_advertise", given.nats_websocket_advertise.is_some(), websocket),
            ("ports.nats_origins", given.nats_origins.is_some(), websocket),
            ("ports.nats_open_monitoring", given.nats_open_monitoring == Some(true), nats),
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
    fn nats_address(&self, key: &'static str, text: &mut String, port: u16) -> Result<Address> {
        let bare = ["nats://", "ws://", "wss://"]
            .iter()
            .fold(text.trim(), |it, scheme| it.trim_start_matches(scheme));
        let Some(address) = address(bare, port) else {
            let reason = format!("{text:?} is not a valid address (example: 127.0.0.1:{port})");
            return Err(self.origins.refuse(key, reason));
        };
        *text = address.to_string().trim_start_matches("tcp://").to_owned();
        Ok(address)
    }
}

fn with_remedy(risk: &str) -> String {
    format!("{risk}: set ports.nats_token_file (--nats-token-file) or {REQUIRE_TOKENS}")
}
