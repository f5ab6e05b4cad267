//! Exports the spans of this process to an OpenTelemetry collector, as OTLP over HTTP.
//!
//! All work happens on the exporter's own thread. Spans that the collector does not accept are
//! dropped, and this is logged.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::SdkTracerProvider;
#[expect(deprecated, reason = "mesh links are not post-quantum either")]
use tokio_rustls::rustls::crypto::ring::default_provider;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};
use ureq::{Agent, Proxy};

use zmesh::NodeId;
use zmesh_copies::proxy::Proxies;

use super::settings::ExportSettings;
use crate::cli::output::logging::Spans;

/// Time that an exiting process waits for its last spans to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends spans until it is [finished](Self::finish).
#[derive(Debug)]
pub(crate) struct Exporter(SdkTracerProvider);

impl Exporter {
    /// Starts sending the spans of `node` to `address`, such as `http://localhost:4318`, or to the
    /// collector that the environment names. Returns `None` if there is none.
    pub(crate) fn start(address: Option<&str>, node: &NodeId) -> Result<Option<Self>, String> {
        let settings = ExportSettings::resolve(address, |name| env::var(name).ok())?;
        settings.map(|settings| Self::with(&settings, node)).transpose()
    }

    fn with(settings: &ExportSettings, node: &NodeId) -> Result<Self, String> {
        let agent = Agent::config_builder()
            .timeout_global(Some(settings.timeout))
            .http_status_as_error(false)
            .proxy(proxy(&settings.endpoint))
            .tls_config(tls(settings)?)
            .build();
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(CollectorClient(agent.into()))
            .with_timeout(settings.timeout)
            .with_endpoint(&settings.endpoint)
            .build()
            .map_err(|error| format!("{}: {error}", settings.endpoint))?;
        let provider = SdkTracerProvider::builder().with_batch_exporter(exporter);
        Ok(Self(provider.with_resource(resource(node)).build()))
    }

    /// Returns the layer that passes the spans of this process to the exporter.
    pub(crate) fn layer(&self) -> Spans {
        let layer = tracing_opentelemetry::layer().with_tracer(self.0.tracer("zmesh"));
        layer.with_filter(Targets::new().with_target("zmesh::span", LevelFilter::TRACE)).boxed()
    }

    /// Flushes the remaining spans.
    pub(crate) fn finish(&self) {
        if let Err(error) = self.0.shutdown_with_timeout(FLUSH_TIMEOUT) {
            tracing::warn!(%error, "the last spans were not sent");
        }
    }
}

/// The proxy of the environment for the collector. The exporter reports an invalid endpoint.
fn proxy(endpoint: &str) -> Option<Proxy> {
    let variables = env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    Proxies::new(&variables.collect()).of(&endpoint.parse().ok()?).cloned()
}

/// The default attributes, unless the environment sets them.
fn resource(node: &NodeId) -> Resource {
    let defaults =
        [("service.name", "zmesh".to_owned()), ("service.instance.id", node.to_string())];
    let named = env::var("OTEL_SERVICE_NAME").ok().filter(|name| !name.is_empty());
    Resource::builder()
        .with_attributes(defaults.map(|(key, value)| KeyValue::new(key, value)))
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(named.map(|name| KeyValue::new("service.name", name)))
        .build()
}

fn tls(settings: &ExportSettings) -> Result<TlsConfig, String> {
    #[expect(deprecated, reason = "mesh links are not post-quantum either")]
    let provider = Arc::new(default_provider());
    let mut tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider);
    if let Some(path) = &settings.authorities {
        tls = tls.root_certs(RootCerts::new_with_certs(&read_pem(path, certificates)?));
    }
    if let Some((certificate, key)) = &settings.identity {
        let key = read_pem(key, |pem| PrivateKey::from_pem(pem).ok())?;
        let chain = read_pem(certificate, certificates)?;
        tls = tls.client_cert(Some(ClientCert::new_with_certs(&chain, key)));
    }
    Ok(tls.build())
}

fn read_pem<T>(path: &Path, parse: impl FnOnce(&[u8]) -> Option<T>) -> Result<T, String> {
    let contents = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    parse(&zmesh_base::text::pem(contents))
        .ok_or_else(|| format!("{}: not a PEM file of the expected kind", path.display()))
}

fn certificates(pem: &[u8]) -> Option<Vec<Certificate<'static>>> {
    let mut all = Vec::new();
    for item in parse_pem(pem) {
        if let PemItem::Certificate(certificate) = item.ok()? {
            all.push(certificate);
        }
    }
    (!all.is_empty()).then_some(all)
}

/// An HTTP client that blocks the exporter's thread while it sends a batch.
#[derive(Debug)]
struct CollectorClient(Agent);

type Answer = Result<Response<Bytes>, HttpError>;

impl HttpClient for CollectorClient {
    fn send_bytes<'a, 'b>(
        &'a self,
        request: Request<Bytes>,
    ) -> Pin<Box<dyn Future<Output = Answer> + Send + 'b>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            // The SDK reports every failure as a "network error".
            let answer = self.0.run(request.map(|body| body.to_vec()));
            let mut answer =
                answer.inspect_err(|error| tracing::warn!(%error, "cannot reach the collector"))?;
            let body = answer.body_mut().read_to_vec()?;
            Ok(answer.map(|_read| body.into()))
        })
    }
}
