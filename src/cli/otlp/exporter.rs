//! Exports the spans of this process to an OpenTelemetry collector, as OTLP over HTTP.
//!
//! All work happens on the exporter's own thread. Spans that the collector does not accept are
//! dropped, and this is logged.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
#[expect(deprecated, reason = "mesh links are not post-quantum either")]
use tokio_rustls::rustls::crypto::ring::default_provider;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use ureq::Agent;
use ureq::tls::TlsConfig;

use zmesh::NodeId;

use crate::cli::failure::{Exit, Failure};
use crate::cli::logging::Spans;

/// Timeout for sending one batch.
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that an exiting process waits for its last spans to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The default path, used if the address has none.
const PATH: &str = "/v1/traces";

/// Sends spans until it is [finished](Self::finish).
#[derive(Debug)]
pub(in crate::cli) struct Exporter(SdkTracerProvider);

impl Exporter {
    /// Starts sending the spans of `node` to `address`, such as `http://localhost:4318`.
    pub(in crate::cli) fn start(address: &str, node: &NodeId) -> Result<Self, Failure> {
        let refused = |error: &dyn fmt::Display| {
            Failure::new(Exit::Usage, format!("cannot send spans to {address}: {error}"))
                .next("specify a collector such as http://localhost:4318")
        };
        #[expect(deprecated, reason = "mesh links are not post-quantum either")]
        let provider = Arc::new(default_provider());
        let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider).build();
        let agent = Agent::config_builder()
            .timeout_global(Some(BATCH_TIMEOUT))
            .http_status_as_error(false)
            .tls_config(tls)
            .build();
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(Client(agent.into()))
            .with_timeout(BATCH_TIMEOUT)
            .with_endpoint(endpoint(address))
            .build()
            .map_err(|error| refused(&error))?;
        let instance = KeyValue::new("service.instance.id", node.to_string());
        let resource = Resource::builder().with_service_name("zmesh").with_attribute(instance);
        let provider = SdkTracerProvider::builder().with_batch_exporter(exporter);
        Ok(Self(provider.with_resource(resource.build()).build()))
    }

    /// Returns the layer that passes the spans of this process to the exporter.
    pub(in crate::cli) fn layer(&self) -> Spans {
        let layer = tracing_opentelemetry::layer().with_tracer(self.0.tracer("zmesh"));
        layer.with_filter(Targets::new().with_target("zmesh::span", LevelFilter::TRACE)).boxed()
    }

    /// Flushes the remaining spans.
    pub(in crate::cli) fn finish(&self) {
        if let Err(error) = self.0.shutdown_with_timeout(FLUSH_TIMEOUT) {
            tracing::warn!(%error, "the last spans were not sent");
        }
    }
}

/// Completes an address with the default scheme and path.
fn endpoint(address: &str) -> String {
    let address = address.trim().trim_end_matches('/');
    let scheme = if address.contains("://") { "" } else { "http://" };
    let (_, rest) = address.split_once("://").unwrap_or(("", address));
    let path = if rest.contains('/') { "" } else { PATH };
    format!("{scheme}{address}{path}")
}

/// An HTTP client that blocks the exporter's thread while it sends a batch.
#[derive(Debug)]
struct Client(Agent);

type Answer = Result<Response<Bytes>, HttpError>;

impl HttpClient for Client {
    fn send_bytes<'a, 'b>(
        &'a self,
        request: Request<Bytes>,
    ) -> Pin<Box<dyn Future<Output = Answer> + Send + 'b>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let mut answer = self.0.run(request.map(|body| body.to_vec()))?;
            let body = answer.body_mut().read_to_vec()?;
            Ok(answer.map(|_read| body.into()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collector_is_found_by_its_host() {
        for (address, found) in [
            ("localhost:4318", "http://localhost:4318/v1/traces"),
            ("http://localhost:4318/", "http://localhost:4318/v1/traces"),
            ("https://api.example/otlp/v1/traces", "https://api.example/otlp/v1/traces"),
        ] {
            assert_eq!(endpoint(address), found);
        }
    }
}
