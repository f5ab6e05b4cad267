//! Runs a node's plain TCP servers for the store and a topic, if they are configured.

use std::net::SocketAddr;

use zmesh::Node;
use zmesh::config::Config;
use zmesh::host::Host;
#[cfg(feature = "tcp")]
use zmesh::tcp::{Server, ServerError, kv::Replies, log::Options};

use super::failure::{Exit, Failure};
use super::http::Http;

/// The running plain TCP servers, if any.
#[derive(Debug, Default)]
pub(super) struct Tcp {
    #[cfg(feature = "tcp")]
    servers: Vec<(&'static str, Server)>,
}

#[cfg(feature = "tcp")]
impl Tcp {
    /// Starts the configured servers. `http` exports their metrics.
    pub(super) fn start(
        node: &Node,
        host: Option<&Host>,
        config: &Config,
        http: &Http,
    ) -> Result<Self, Failure> {
        let settings = &config.settings().tcp;
        let address = |text: &String| {
            let address = format!("tcp://{text}").parse();
            address.map_err(|error| Failure::from_error(Exit::Usage, &error))
        };
        let not_started = |flag: &'static str| {
            move |error: ServerError| {
                let failure = Failure::from_error(Exit::Usage, &error);
                match matches!(error, ServerError::Bind { .. }) {
                    true => failure.next(format!("choose another address with {flag}")),
                    false => failure,
                }
            }
        };
        let replies = match settings.replies().eq_ignore_ascii_case("code") {
            true => Replies::Code,
            false => Replies::Blog,
        };
        let kv = settings.kv.as_ref().map(|text| {
            Server::kv(node, host, &address(text)?, replies).map_err(not_started("--tcp-kv"))
        });
        let options = Options { topic: settings.topic(), redirect: settings.redirect() };
        let log = settings.log.as_ref().map(|text| {
            Server::log(node, host, &address(text)?, options).map_err(not_started("--tcp-log"))
        });
        let redis = settings.redis.as_ref().map(|text| {
            let passwords = settings.redis_password_file.as_deref();
            Server::redis(node, host, &address(text)?, passwords).map_err(not_started("--redis"))
        });
        let all = [("tcp_kv", kv), ("tcp_log", log), ("redis", redis)].into_iter();
        let started = all.filter_map(|(name, server)| Some(server?.map(|server| (name, server))));
        let servers = started.collect::<Result<Vec<_>, _>>()?;
        servers.iter().for_each(|(_, server)| http.measure(server));
        Ok(Self { servers })
    }

    /// Returns the name and listen address of each server.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        self.servers.iter().map(|(name, server)| (*name, server.address()))
    }

    /// Finishes in-flight requests and stops.
    pub(super) async fn stop(self) {
        for (_, server) in self.servers {
            server.stop().await;
        }
    }
}

#[cfg(not(feature = "tcp"))]
impl Tcp {
    pub(super) fn start(
        _node: &Node,
        _host: Option<&Host>,
        config: &Config,
        _http: &Http,
    ) -> Result<Self, Failure> {
        let settings = &config.settings().tcp;
        match settings.kv.is_some() || settings.log.is_some() || settings.redis.is_some() {
            true => Err(Failure::new(Exit::Usage, "this zmesh was built without plain TCP").next(
                "build it with the feature `tcp`, or remove --redis, --tcp-kv and --tcp-log",
            )),
            false => Ok(Self::default()),
        }
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        std::iter::empty()
    }

    pub(super) async fn stop(self) {}
}
