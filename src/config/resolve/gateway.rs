//! Resolves the HTTP gateway's address and access control.
//!
//! Pure.

use super::tcp::REQUIRE_TOKENS;
use super::{Resolver, Result};
use crate::Address;
use crate::config::{GatewayConfig, GatewaySettings, NodeConfig, PortsSettings};

impl Resolver {
    /// Resolves the gateway settings. The gateway must not admit clients that the mesh itself would
    /// reject.
    pub(super) fn gateway(
        &mut self,
        given: &mut GatewaySettings,
        ports: &PortsSettings,
        node: &NodeConfig,
    ) -> Result<Option<GatewayConfig>> {
        let Some(http) = given.http.clone() else {
            for (key, is_set) in [
                ("gateway.token_file", given.token_file.is_some()),
                ("gateway.tls_cert", given.tls_cert.is_some()),
                ("gateway.tls_key", given.tls_key.is_some()),
                ("gateway.without_tls", given.without_tls()),
                ("ports.http_public_url", ports.http_public_url.is_some()),
                ("ports.http_origins", ports.http_origins.is_some()),
                ("ports.nats_open_monitoring", ports.nats_open_monitoring == Some(true)),
            ] {
                if is_set {
                    let reason = "requires an HTTP address: set gateway.http (--http)";
                    return Err(self.origins.refuse(key, reason.to_owned()));
                }
            }
            *given = GatewaySettings::default();
            return Ok(None);
        };
        given.complete(&self.origins)?;
        let refuse = |key, reason: &str| Err(self.origins.refuse(key, reason.to_owned()));
        let without_scheme = http.strip_prefix("http://").unwrap_or(&http).trim_end_matches('/');
        let address = match format!("tcp://{without_scheme}").parse::<Address>() {
            Ok(address) if address.key().is_none() => address,
            Ok(_) | Err(_) => {
                let reason = format!("{http:?} is not a valid address (example: 127.0.0.1:7780)");
                return Err(self.origins.refuse("gateway.http", reason));
            }
        };
        given.http = Some(address.to_string().trim_start_matches("tcp://").to_owned());
        let tls = match (given.tls_cert.clone(), given.tls_key.clone()) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            (Some(_), None) => {
                return refuse("gateway.tls_cert", "also requires gateway.tls_key (--http-key)");
            }
            (None, Some(_)) => {
                return refuse("gateway.tls_key", "also requires gateway.tls_cert (--http-cert)");
            }
        };
        let GatewaySettings { token_file, .. } = given.clone();
        let without_tls = given.without_tls() || ports.allow_plaintext();
        if token_file.is_none() && !ports.require_tokens() {
            self.open_gateway(&http, &address, ports, node)?;
        }
        if !address.is_local() && tls.is_none() {
            let remedy = "set gateway.tls_cert and gateway.tls_key (--http-cert, --http-key), or \
                          gateway.without_tls (--http-without-tls) behind a proxy";
            self.plaintext("gateway.http", &http, remedy, without_tls)?;
        }
        Ok(Some(GatewayConfig { address, token_file, tls, without_tls }))
    }

    /// Checks that the gateway may do without tokens.
    fn open_gateway(
        &mut self,
        http: &str,
        address: &Address,
        ports: &PortsSettings,
        node: &NodeConfig,
    ) -> Result<()> {
        let refuse = |key, risk: &str| {
            let remedy = format!("set gateway.token_file (--http-token-file) or {REQUIRE_TOKENS}");
            Err(self.origins.refuse(key, format!("{risk} must present a token: {remedy}")))
        };
        if !address.is_local() {
            return refuse("gateway.http", &format!("other machines can reach {http}, so clients"));
        }
        if node.keys.is_some() {
            let risk = "this node uses keys and an allow-list, so HTTP clients";
            return refuse("gateway.http", risk);
        }
        if ports.http_origins.iter().flatten().any(|origin| origin == "*") {
            return refuse("ports.http_origins", "* admits every web page, so clients");
        }
        if let Some(url) = &ports.http_public_url {
            self.warnings.push(format!(
                "anyone who can reach {url} needs no token, unless the proxy authenticates \
                 (ports.http_public_url)"
            ));
        }
        Ok(())
    }
}
