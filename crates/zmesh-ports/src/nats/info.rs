//! The two sides of the handshake: the server's `INFO`, and the client's `CONNECT`.
//!
//! Pure.

use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};
use zmesh_mesh::PeerView;

use crate::transport::Address;

/// The release of `nats-server` whose protocol the port implements. Clients select features by it.
pub(super) const VERSION: &str = "2.14.0";
/// The level of the JetStream API in that release.
pub(super) const API_LEVEL: u32 = 4;

/// How a client is connected. It learns only of the addresses that suit it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum ClientTransport {
    #[default]
    Tcp,
    WebSocket,
}

impl ClientTransport {
    pub(super) const ALL: [Self; 2] = [Self::Tcp, Self::WebSocket];

    /// The system label with the `host:port` at which a node accepts it.
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Tcp => "_nats",
            Self::WebSocket => "_nats.websocket",
        }
    }
}

/// What the port announces to every client.
#[derive(Debug)]
pub(super) struct Info {
    pub(super) server_id: String,
    pub(super) server_name: String,
    pub(super) address: SocketAddr,
    pub(super) websocket_address: Option<SocketAddr>,
    pub(super) payload_max: usize,
    pub(super) needs_tls: bool,
    pub(super) offers_tls: bool,
    pub(super) needs_certificate: bool,
}

/// What an `INFO` says beyond the [`Info`].
#[derive(Debug, Default)]
pub(super) struct Notice<'a> {
    pub(super) transport: ClientTransport,
    pub(super) client_id: u64,
    pub(super) client_ip: Option<IpAddr>,
    /// The ports of the site, including this one; empty if there is no other.
    pub(super) urls: &'a [String],
    pub(super) is_stopping: bool,
    /// Some clients send their token only if they are asked to.
    pub(super) asks_for_token: bool,
}

impl Info {
    /// Encodes an `INFO`.
    pub(super) fn line(&self, notice: &Notice<'_>, has_jetstream: bool) -> Vec<u8> {
        let is_websocket = notice.transport == ClientTransport::WebSocket;
        let address = self.websocket_address.filter(|_| is_websocket).unwrap_or(self.address);
        let mut info = json!({
            "server_id": self.server_id, "server_name": self.server_name, "version": VERSION,
            "zmesh": env!("CARGO_PKG_VERSION"), "go": "", "proto": 1, "headers": true,
            "host": address.ip(), "port": address.port(),
            "max_payload": self.payload_max, "client_id": notice.client_id,
        });
        for (name, value) in [
            ("auth_required", notice.asks_for_token.then_some(Value::Bool(true))),
            ("tls_required", self.needs_tls.then_some(Value::Bool(true))),
            ("tls_available", self.offers_tls.then_some(Value::Bool(true))),
            ("tls_verify", self.needs_certificate.then_some(Value::Bool(true))),
            ("jetstream", has_jetstream.then_some(Value::Bool(true))),
            ("api_lvl", has_jetstream.then(|| API_LEVEL.into())),
            ("ldm", notice.is_stopping.then_some(Value::Bool(true))),
            ("client_ip", notice.client_ip.map(|ip| json!(ip.to_canonical()))),
            ("connect_urls", (!notice.urls.is_empty()).then(|| json!(notice.urls))),
        ] {
            if let Some(value) = value {
                info[name] = value;
            }
        }
        format!("INFO {info}\r\n").into_bytes()
    }
}

/// Returns the `host:port` of a port that is bound to `bound`, on a node with the address `mesh`.
pub(super) fn own_url(bound: SocketAddr, mesh: Option<&Address>) -> Option<String> {
    match mesh {
        _ if !bound.ip().is_unspecified() => Some(bound.to_string()),
        Some(Address::Tcp { host, .. }) => match host.parse::<IpAddr>() {
            Ok(ip) => (!ip.is_unspecified()).then(|| SocketAddr::new(ip, bound.port()).to_string()),
            Err(_) => (host != "*").then(|| format!("{host}:{}", bound.port())),
        },
        Some(Address::Inproc { .. } | Address::Ipc { .. }) | None => None,
    }
}

/// Returns the ports at which clients may reconnect, without the loopback ports of other machines.
pub(super) fn urls(
    transport: ClientTransport,
    own: Option<&String>,
    peers: &[PeerView],
) -> Vec<String> {
    let url = |peer: &PeerView| {
        let url = peer.labels.get(transport.label())?;
        let is_loopback = format!("tcp://{url}").parse::<Address>().ok()?.is_local();
        (!is_loopback || peer.address.as_ref().is_none_or(Address::is_local)).then(|| url.clone())
    };
    let others: Vec<String> = peers.iter().filter_map(url).collect();
    own.filter(|_| !others.is_empty()).cloned().into_iter().chain(others).collect()
}

/// The options of a client. It has the defaults until its `CONNECT`.
#[derive(serde::Deserialize)]
#[serde(default)]
pub(super) struct Connect {
    pub(super) verbose: bool,
    pub(super) pedantic: bool,
    pub(super) echo: bool,
    pub(super) headers: bool,
    pub(super) no_responders: bool,
    pub(super) protocol: u8,
    auth_token: Option<String>,
    user: Option<String>,
    pass: Option<String>,
}

impl Default for Connect {
    fn default() -> Self {
        let (headers, no_responders, protocol, auth_token, user, pass) = Default::default();
        let verbose = true;
        let pedantic = true;
        let echo = true;
        Self { verbose, pedantic, echo, headers, no_responders, protocol, auth_token, user, pass }
    }
}

impl Connect {
    /// Decodes the options. The errors are those of `nats-server`.
    pub(super) fn decode(json: &[u8]) -> Result<Self, &'static str> {
        // Some clients send `null` for what they leave unset.
        let mut fields: serde_json::Map<String, Value> =
            serde_json::from_slice(json).map_err(|_| "Parser Error")?;
        fields.retain(|_, value| !value.is_null());
        let options: Self = serde_json::from_value(fields.into()).map_err(|_| "Parser Error")?;
        match options {
            Self { protocol: 2.., .. } => Err("invalid client protocol"),
            Self { no_responders: true, headers: false, .. } => {
                Err("no responders requires headers support")
            }
            Self { .. } => Ok(options),
        }
    }

    /// Takes the token, or else the user and its password.
    pub(super) fn take_credentials(&mut self) -> (Option<String>, String) {
        match (self.auth_token.take().filter(|it| !it.is_empty()), self.user.take()) {
            (None, Some(user)) => (Some(user), self.pass.take().unwrap_or_default()),
            (token, _) => (None, token.unwrap_or_default()),
        }
    }
}
