//! Runs the configured ports of a node, through which clients without a zmesh node connect.

use std::collections::BTreeMap;
use std::net::SocketAddr;

#[cfg(any(feature = "http", feature = "tcp"))]
use zmesh::Listening;
use zmesh::Node;
use zmesh::config::Config;
use zmesh::host::Host;
use zmesh::status::Build;

use crate::cli::output::failure::{Exit, Failure};

/// Every port, by its name in the ready line. HTTP is last, because it exports the metrics of the
/// ports before it.
const PORTS: &[(&str, Start)] = &[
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
    #[cfg(feature = "http")]
    ("http", http),
];

/// Starts a port, if it is configured.
type Start = fn(&Setup<'_>) -> Started;
type Started = Result<Option<Listening>, Failure>;

/// What a port is started from.
#[cfg_attr(not(feature = "http"), allow(dead_code, reason = "only HTTP uses every field"))]
struct Setup<'a> {
    node: &'a Node,
    host: Option<&'a Host>,
    config: &'a Config,
    build: &'a Build,
    earlier: &'a Ports,
}

/// The running ports, by name.
#[derive(Debug, Default)]
pub(crate) struct Ports(BTreeMap<&'static str, Listening>);

impl Ports {
    /// Starts the configured ports.
    pub(crate) fn start(
        node: &Node,
        host: Option<&Host>,
        config: &Config,
        build: &Build,
    ) -> Result<Self, Failure> {
        check_features(config)?;
        let mut ports = Self::default();
        for (name, start) in PORTS {
            let started = start(&Setup { node, host, config, build, earlier: &ports })?;
            ports.0.extend(started.map(|port| (*name, port)));
        }
        Ok(ports)
    }

    /// Returns the listen address of each port.
    pub(crate) fn addresses(&self) -> BTreeMap<&'static str, SocketAddr> {
        self.0.iter().map(|(name, port)| (*name, port.address())).collect()
    }

    /// Finishes in-flight requests and stops.
    pub(crate) async fn stop(self) {
        for port in self.0.into_values() {
            port.stop().await;
        }
    }
}

/// Refuses settings for ports that this build lacks.
fn check_features(config: &Config) -> Result<(), Failure> {
    let tcp = &config.settings().tcp;
    if !cfg!(feature = "http") && config.gateway.is_some() {
        return Err(Failure::new(Exit::Usage, "this zmesh was built without HTTP")
            .next("build it with the feature `http`, or remove gateway.http (--http)"));
    }
    if !cfg!(feature = "tcp") && (tcp.kv.is_some() || tcp.log.is_some() || tcp.redis.is_some()) {
        return Err(Failure::new(Exit::Usage, "this zmesh was built without plain TCP")
            .next("build it with the feature `tcp`, or remove --redis, --tcp-kv and --tcp-log"));
    }
    if !cfg!(feature = "tcp") && (config.ports().zmq.is_some() || config.ports().nats.is_some()) {
        return Err(Failure::new(
            Exit::Usage,
            "this zmesh was built without ZeroMQ and NATS ports",
        )
        .next("build it with the feature `tcp`, or remove --zmq and --nats"));
    }
    Ok(())
}

#[cfg(feature = "http")]
fn http(&Setup { node, host, config, build, earlier }: &Setup<'_>) -> Started {
    use zmesh::gateway::{Exposure, Gateway, GatewayError, Options};

    let Some(http) = &config.gateway else { return Ok(None) };
    let options = Options {
        address: http.address.clone(),
        token_file: http.token_file.clone(),
        tls: http.tls.clone(),
        data_dir: config.replica.as_ref().map(|replica| replica.data_dir.clone()),
        build: build.clone(),
    };
    let (settings, mut exposure) = (config.ports(), Exposure::default());
    exposure.requires_token = settings.require_tokens();
    exposure.public_url.clone_from(&settings.http_public_url);
    exposure.origins = settings.http_origins.clone().unwrap_or_default();
    let gateway = Gateway::start_with(node, host, options, exposure).map_err(|error| {
        let failure = Failure::from_error(Exit::Usage, &error);
        if matches!(error, GatewayError::Bind { .. }) {
            failure.next("choose another address with --http")
        } else {
            failure
        }
    })?;
    Ok(Some(gateway.into_listening(earlier.0.values())))
}

#[cfg(feature = "tcp")]
mod tcp {
    use zmesh::Address;
    use zmesh::tcp::kv::Replies;
    use zmesh::tcp::log::Options;
    use zmesh::tcp::{NatsOptions, NatsTlsMode, Security, Server, ServerError};

    use super::{Config, Exit, Failure, Setup, Started};

    pub(crate) fn kv(&Setup { node, host, config, .. }: &Setup<'_>) -> Started {
        let settings = &config.settings().tcp;
        let is_code = settings.replies().eq_ignore_ascii_case("code");
        let replies = if is_code { Replies::Code } else { Replies::Blog };
        start("--tcp-kv", settings.kv.as_deref(), |at| {
            Server::kv_with(node, host, at, replies, &plain(config))
        })
    }

    pub(crate) fn log(&Setup { node, host, config, .. }: &Setup<'_>) -> Started {
        let settings = &config.settings().tcp;
        let options = Options { topic: settings.topic(), redirect: settings.redirect() };
        start("--tcp-log", settings.log.as_deref(), |at| {
            Server::log_with(node, host, at, options, &plain(config))
        })
    }

    /// Returns the security of the plain TCP ports.
    fn plain(config: &Config) -> Security {
        let (ports, mut security) = (config.ports(), Security::default());
        security.tls = ports.tcp_cert.clone().zip(ports.tcp_key.clone());
        security
    }

    pub(crate) fn nats(&Setup { node, config, .. }: &Setup<'_>) -> Started {
        let (settings, mut options) = (config.ports().clone(), NatsOptions::default());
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
        start("--nats", settings.nats.as_deref(), |at| Server::nats(node, at, options))
    }

    pub(crate) fn redis(&Setup { node, host, config, .. }: &Setup<'_>) -> Started {
        let settings = &config.settings().tcp;
        let (ports, mut security) = (config.ports(), Security::default());
        security.token_file.clone_from(&settings.redis_password_file);
        security.requires_token = ports.require_tokens();
        security.tls = ports.redis_cert.clone().zip(ports.redis_key.clone());
        start("--redis", settings.redis.as_deref(), |at| {
            Server::redis_with(node, host, at, &security)
        })
    }

    pub(crate) fn zeromq(&Setup { node, host, config, .. }: &Setup<'_>) -> Started {
        start("--zmq", config.ports().zmq.as_deref(), |at| Server::zeromq(node, host, at))
    }

    /// Starts a server at the address that `flag` has set, if any.
    fn start(
        flag: &str,
        address: Option<&str>,
        serve: impl FnOnce(&Address) -> Result<Server, ServerError>,
    ) -> Started {
        let Some(address) = address else { return Ok(None) };
        let address = format!("tcp://{address}").parse::<Address>();
        let address = address.map_err(|error| Failure::from_error(Exit::Usage, &error))?;
        let server = serve(&address).map_err(|error| {
            let failure = Failure::from_error(Exit::Usage, &error);
            if matches!(error, ServerError::Bind { .. }) {
                failure.next(format!("choose another address with {flag}"))
            } else {
                failure
            }
        })?;
        Ok(Some(server.into_listening()))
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

    async fn stop(self) {}
}
