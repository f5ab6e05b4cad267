//! Runs the configured ports of a node, through which clients without a zmesh node connect.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use zmesh_base::SmallMap;
use zmesh_node::status::Build;
#[cfg(any(feature = "http", feature = "tcp"))]
use zmesh_ports::Listening;

use super::error::{Error, ErrorKind};
use crate::Node;
use crate::config::Config;
use crate::host::Host;

/// Every port, by its name in the ready line. HTTP is last, because it exports the metrics of the
/// ports before it.
const PORTS: &[(&str, StartPort)] = &[
    #[cfg(feature = "tcp")]
    ("nats", tcp::nats),
    #[cfg(feature = "tcp")]
    ("redis", tcp::redis),
    #[cfg(feature = "tcp")]
    ("tcp_kv", tcp::kv),
    #[cfg(feature = "tcp")]
    ("tcp_log", tcp::log),
    #[cfg(feature = "tcp")]
    ("zmq", tcp::zeromq),
    #[cfg(feature = "tcp")]
    (BRIDGES, tcp::zeromq_bridges),
    #[cfg(feature = "http")]
    ("http", http),
];

/// The port whose addresses are all in the settings, and so not in the ready line.
const BRIDGES: &str = "zmq_bridges";

/// Starts a port, if it is configured.
type StartPort = fn(&PortSetup<'_>) -> Started;
type Started = Result<Option<Listening>, Error>;

/// What a port is started from.
#[cfg_attr(not(feature = "http"), allow(dead_code, reason = "only HTTP uses every field"))]
struct PortSetup<'a> {
    node: &'a Node,
    host: Option<&'a Host>,
    config: &'a Config,
    build: &'a Build,
    earlier: &'a Ports,
}

/// The running ports, by name.
#[derive(Debug, Default)]
pub(super) struct Ports(SmallMap<&'static str, Listening>);

impl Ports {
    /// Starts the configured ports.
    pub(super) fn start(
        node: &Node,
        host: Option<&Host>,
        config: &Config,
        build: &Build,
    ) -> Result<Self, Error> {
        check_features(config)?;
        let mut ports = Self::default();
        for (name, start) in PORTS {
            let started = start(&PortSetup { node, host, config, build, earlier: &ports })?;
            ports.0.extend(started.map(|port| (*name, port)));
        }
        Ok(ports)
    }

    /// Returns the listen address of each port.
    pub(super) fn addresses(&self) -> BTreeMap<&'static str, SocketAddr> {
        let websocket = self.0.get("nats").and_then(Listening::second_address);
        let first = self
            .0
            .iter()
            .filter(|(name, _)| **name != BRIDGES)
            .map(|(name, port)| (*name, port.address()));
        first.chain(websocket.map(|address| ("nats_websocket", address))).collect()
    }

    /// Finishes in-flight requests and stops.
    pub(super) async fn stop(self) {
        for port in self.0.into_values() {
            port.stop().await;
        }
    }
}

/// Refuses settings for ports that this build lacks.
fn check_features(config: &Config) -> Result<(), Error> {
    let tcp = &config.settings().tcp;
    if !cfg!(feature = "http") && config.gateway.is_some() {
        return Err(Error::new(ErrorKind::Settings, "this zmesh was built without HTTP")
            .with_hint("build it with the feature `http`, or remove gateway.http (--http)"));
    }
    if !cfg!(feature = "tcp") && (tcp.kv.is_some() || tcp.log.is_some() || tcp.redis.is_some()) {
        return Err(Error::new(ErrorKind::Settings, "this zmesh was built without plain TCP")
            .with_hint(
                "build it with the feature `tcp`, or remove --redis, --tcp-kv and --tcp-log",
            ));
    }
    let ports = &config.settings().ports;
    let has_bridges = ports.zmq_bind.is_some() || ports.zmq_connect.is_some();
    if !cfg!(feature = "tcp") && (ports.zmq.is_some() || has_bridges || ports.nats.is_some()) {
        return Err(Error::new(
            ErrorKind::Settings,
            "this zmesh was built without ZeroMQ and NATS ports",
        )
        .with_hint("build it with the feature `tcp`, or remove --zmq and --nats"));
    }
    Ok(())
}

/// Converts the error of a port. `bind_flag` names the flag of an address that could not be bound.
#[cfg(any(feature = "http", feature = "tcp"))]
fn not_started(
    error: impl std::error::Error + Send + Sync + 'static,
    bind_flag: Option<&str>,
) -> Error {
    let source = error.source().and_then(|source| source.downcast_ref::<std::io::Error>());
    match bind_flag.zip(source.map(std::io::Error::kind)) {
        Some((flag, cause)) => {
            Error::bind(error, cause).with_hint(format!("choose another address with {flag}"))
        }
        None => Error::new(ErrorKind::Settings, error),
    }
}

#[cfg(feature = "http")]
fn http(&PortSetup { node, host, config, build, earlier }: &PortSetup<'_>) -> Started {
    use zmesh_ports::http::{Exposure, Gateway, GatewayError, Options};

    let Some(http) = &config.gateway else { return Ok(None) };
    let options = Options {
        address: http.address.clone(),
        token_file: http.token_file.clone(),
        tls: http.tls.clone(),
        data_dir: config.replica.as_ref().map(|replica| replica.data_dir.clone()),
        build: build.clone(),
    };
    let settings = &config.settings().ports;
    let mut exposure = Exposure::default();
    exposure.requires_token = settings.require_tokens();
    exposure.public_url.clone_from(&settings.http_public_url);
    exposure.origins = settings.http_origins.clone().unwrap_or_default();
    exposure.has_open_nats_monitoring = settings.nats_open_monitoring.unwrap_or(false);
    let gateway = Gateway::start_with(node, host, options, exposure).map_err(|error| {
        let is_bind = matches!(error, GatewayError::Bind { .. });
        not_started(error, is_bind.then_some("--http"))
    })?;
    Ok(Some(gateway.into_listening(earlier.0.values())))
}

#[cfg(feature = "tcp")]
mod tcp {
    use zmesh_ports::tcp::kv::Replies;
    use zmesh_ports::tcp::log::Options;
    use zmesh_ports::tcp::{
        NatsOptions, NatsTlsMode, RedisOptions, Security, Server, ServerError, ZmqBridge,
    };

    use super::{Config, Error, ErrorKind, PortSetup, Started, not_started};
    use crate::Address;
    use crate::config::bridge::BridgeSetting;

    pub(super) fn kv(&PortSetup { node, host, config, .. }: &PortSetup<'_>) -> Started {
        let settings = &config.settings().tcp;
        let is_code = settings.replies().eq_ignore_ascii_case("code");
        let replies = if is_code { Replies::Code } else { Replies::Blog };
        start("--tcp-kv", settings.kv.as_deref(), |at| {
            Server::kv_with(node, host, at, replies, &plain(config))
        })
    }

    pub(super) fn log(&PortSetup { node, host, config, .. }: &PortSetup<'_>) -> Started {
        let settings = &config.settings().tcp;
        let options = Options { topic: settings.topic(), redirect: settings.redirect() };
        start("--tcp-log", settings.log.as_deref(), |at| {
            Server::log_with(node, host, at, options, &plain(config))
        })
    }

    /// Returns the security of the plain TCP ports.
    fn plain(config: &Config) -> Security {
        let ports = &config.settings().ports;
        let mut security = Security::default();
        security.tls = ports.tcp_cert.clone().zip(ports.tcp_key.clone());
        security
    }

    pub(super) fn nats(&PortSetup { node, host, config, .. }: &PortSetup<'_>) -> Started {
        let settings = config.settings().ports.clone();
        let mut options = NatsOptions::default();
        options.requires_token = settings.require_tokens();
        options.token_file = settings.nats_token_file;
        options.tls = settings.nats_cert.zip(settings.nats_key);
        options.client_ca = settings.nats_client_ca;
        options.tls_mode = match settings.nats_tls.map(|mode| mode.to_ascii_lowercase()).as_deref()
        {
            Some("first") => NatsTlsMode::First,
            Some("optional") => NatsTlsMode::Optional,
            Some(_) | None => NatsTlsMode::Required,
        };
        options.advertise = settings.nats_advertise;
        if let Some(size) = settings.nats_payload_max {
            options.payload_max = usize::try_from(size.0).unwrap_or(usize::MAX);
        }
        options.ping_interval =
            settings.nats_ping_interval.map_or(options.ping_interval, |it| it.0);
        options.websocket = settings.nats_websocket.as_deref().map(parse).transpose()?;
        options.websocket_advertise = settings.nats_websocket_advertise;
        options.origins = settings.nats_origins.unwrap_or_default();
        let flags =
            if options.websocket.is_some() { "--nats or --nats-websocket" } else { "--nats" };
        start(flags, settings.nats.as_deref(), |at| Server::nats_with(node, host, at, options))
    }

    pub(super) fn redis(&PortSetup { node, host, config, .. }: &PortSetup<'_>) -> Started {
        let settings = &config.settings().tcp;
        let ports = &config.settings().ports;
        let mut security = Security::default();
        security.token_file.clone_from(&settings.redis_password_file);
        security.requires_token = ports.require_tokens();
        security.tls = ports.redis_cert.clone().zip(ports.redis_key.clone());
        let mut options = RedisOptions::default();
        let advertise = ports.redis_advertise.as_ref().map(|it| format!("tcp://{it}").parse());
        options.advertise = advertise.and_then(Result::ok);
        options.master_names = ports.redis_master_name.clone().unwrap_or_default();
        options.has_one_primary = ports.redis_one_primary.unwrap_or(false);
        options.has_explicit_errors = ports.redis_explicit_errors.unwrap_or(false);
        start("--redis", settings.redis.as_deref(), |at| {
            Server::redis_with_options(node, host, at, &security, options)
        })
    }

    pub(super) fn zeromq(&PortSetup { node, host, config, .. }: &PortSetup<'_>) -> Started {
        start("--zmq", config.settings().ports.zmq.as_deref(), |at| Server::zeromq(node, host, at))
    }

    pub(super) fn zeromq_bridges(&PortSetup { node, host, config, .. }: &PortSetup<'_>) -> Started {
        let settings = &config.settings().ports;
        let bound = settings.zmq_bind.iter().flatten().map(|text| BridgeSetting::bound(text));
        let dialed = settings.zmq_connect.iter().flatten().map(|text| BridgeSetting::dialed(text));
        let bridge = |setting: Result<BridgeSetting<'_>, String>| {
            let BridgeSetting { subject, dialed, address } = setting?;
            let dialed = dialed.map(str::parse).transpose()?;
            Ok(ZmqBridge { subject: subject.into(), address, dialed })
        };
        let bridges: Result<Vec<_>, String> = bound.chain(dialed).map(bridge).collect();
        let bridges = bridges.map_err(|reason| Error::new(ErrorKind::Settings, reason))?;
        if bridges.is_empty() {
            return Ok(None);
        }
        let without_keys = settings.zmq_without_keys.unwrap_or(false);
        let server = Server::zeromq_bridges(node, host, &bridges, without_keys);
        Ok(Some(server.map_err(|error| not_started(error, Some("--zmq-bind")))?.into_listening()))
    }

    /// Starts a server at the address that `flag` has set, if any.
    fn start(
        flag: &str,
        address: Option<&str>,
        serve: impl FnOnce(&Address) -> Result<Server, ServerError>,
    ) -> Started {
        let Some(address) = address else { return Ok(None) };
        let server = serve(&parse(address)?).map_err(|error| {
            let is_bind = matches!(error, ServerError::Bind { .. });
            not_started(error, is_bind.then_some(flag))
        })?;
        Ok(Some(server.into_listening()))
    }

    fn parse(address: &str) -> Result<Address, Error> {
        format!("tcp://{address}").parse().map_err(|error| Error::new(ErrorKind::Settings, error))
    }
}

/// A running port, of which this build has none.
#[cfg(not(any(feature = "http", feature = "tcp")))]
#[derive(Debug)]
enum Listening {}

#[cfg(not(any(feature = "http", feature = "tcp")))]
impl Listening {
    fn address(&self) -> SocketAddr {
        match *self {}
    }

    fn second_address(&self) -> Option<SocketAddr> {
        match *self {}
    }

    async fn stop(self) {}
}
