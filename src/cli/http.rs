//! Runs a node's HTTP gateway, if it is configured.

use std::net::SocketAddr;

use zmesh::Node;
use zmesh::config::Config;
#[cfg(feature = "http")]
use zmesh::gateway::{Gateway, GatewayError, Options};
use zmesh::host::Host;
use zmesh::status::Build;

use super::failure::{Exit, Failure};

/// The HTTP gateway, if one is running.
#[derive(Debug)]
pub(super) struct Http {
    #[cfg(feature = "http")]
    gateway: Option<Gateway>,
}

#[cfg(feature = "http")]
impl Http {
    /// Starts the gateway as configured.
    pub(super) fn start(
        node: &Node,
        host: Option<&Host>,
        config: &Config,
        build: Build,
    ) -> Result<Self, Failure> {
        let Some(http) = &config.gateway else { return Ok(Self { gateway: None }) };
        let options = Options {
            address: http.address.clone(),
            token_file: http.token_file.clone(),
            tls: http.tls.clone(),
            data_dir: config.replica.as_ref().map(|replica| replica.data_dir.clone()),
            build,
        };
        let gateway = Gateway::start(node, host, options).map_err(|error| {
            let failure = Failure::from_error(Exit::Usage, &error);
            match matches!(error, GatewayError::Bind { .. }) {
                true => failure.next("choose another address with --http"),
                false => failure,
            }
        })?;
        Ok(Self { gateway: Some(gateway) })
    }

    /// Returns the listen address.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.gateway.as_ref().map(Gateway::address)
    }

    /// Exports the metrics of a plain TCP server.
    #[cfg(feature = "tcp")]
    pub(super) fn measure(&self, server: &zmesh::tcp::Server) {
        if let Some(gateway) = &self.gateway {
            gateway.measure(server);
        }
    }

    /// Finishes in-flight requests and stops.
    pub(super) async fn stop(self) {
        if let Some(gateway) = self.gateway {
            gateway.stop().await;
        }
    }
}

#[cfg(not(feature = "http"))]
impl Http {
    pub(super) fn start(
        _node: &Node,
        _host: Option<&Host>,
        config: &Config,
        _build: Build,
    ) -> Result<Self, Failure> {
        match config.gateway {
            Some(_) => Err(Failure::new(Exit::Usage, "this zmesh was built without HTTP")
                .next("build it with the feature `http`, or remove gateway.http (--http)")),
            None => Ok(Self {}),
        }
    }

    pub(super) fn address(&self) -> Option<SocketAddr> {
        None
    }

    #[cfg(feature = "tcp")]
    pub(super) fn measure(&self, _server: &zmesh::tcp::Server) {}

    pub(super) async fn stop(self) {}
}
