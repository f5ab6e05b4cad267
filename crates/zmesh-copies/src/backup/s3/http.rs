//! Shell: Sends the requests of `object_store` with `ureq`, blocking the thread that polls them.
//!
//! Responses are read into memory, so a dump must be requested in ranges. The body of an error is
//! reduced to its code and message, because servers repeat the access key and the session token in it.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Body;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
#[expect(deprecated, reason = "mesh links are not post-quantum either")]
use tokio_rustls::rustls::crypto::ring::default_provider;
use ureq::http::{HeaderMap, Method, Request, Response, StatusCode};
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::{Agent, AsSendBody, Proxy};

use crate::proxy::Proxies;

/// The maximum size of a response in bytes.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;
/// The longest error of a server that is shown.
const ERROR_CHARS_MAX: usize = 200;
/// The longest silence of a connection before its request is repeated on another.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const CHECKSUM_HINT: &str = "if the server knows no checksums, set AWS_CHECKSUM_ALGORITHM=none";

/// An HTTP client with a pool of connections.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    agent: Agent,
    proxies: Proxies,
}

type HttpResult = Result<HttpResponse, HttpError>;

impl Connector {
    /// Creates a client that trusts the certificates in the file `authorities`, or else the public
    /// authorities.
    pub(super) fn new(
        authorities: Option<&str>,
        proxies: Proxies,
        timeout: Duration,
    ) -> Result<Self, String> {
        #[expect(deprecated, reason = "mesh links are not post-quantum either")]
        let provider = Arc::new(default_provider());
        let mut tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider);
        if let Some(path) = authorities {
            tls = tls.root_certs(roots(path).map_err(|why| format!("AWS_CA_BUNDLE: {why}"))?);
        }
        // Silence is limited separately, so that a hung request leaves time for another, while a slow
        // transfer may take all of it.
        let silence = Some(SILENCE_MAX.min(timeout / 4));
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .timeout_global(Some(timeout))
            .timeout_resolve(silence)
            .timeout_connect(silence)
            .timeout_per_read(silence)
            .timeout_per_write(silence)
            .http_status_as_error(false)
            .max_redirects(0);
        Ok(Self { agent: config.build().into(), proxies })
    }

    fn run(
        &self,
        request: Request<impl AsSendBody>,
        proxy: Option<&Proxy>,
    ) -> Result<Response<ureq::Body>, ureq::Error> {
        self.agent.run(self.agent.configure_request(request).proxy(proxy.cloned()).build())
    }

    async fn send(&self, request: HttpRequest) -> HttpResult {
        let (head, mut body) = request.into_parts();
        let secrets = secrets(&head.headers);
        let has_checksum = head.headers.keys().any(|it| it.as_str().contains("checksum"));
        let proxy = self.proxies.of(&head.uri);
        let failed = |error| failed(&error, proxy);
        let mut chunks = Vec::new();
        while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
        {
            chunks.extend(frame?.into_data().ok());
        }
        let response = match &chunks[..] {
            [] if ![Method::POST, Method::PUT].contains(&head.method) => {
                self.run(Request::from_parts(head, ()), proxy)
            }
            [only] => self.run(Request::from_parts(head, &only[..]), proxy),
            several => self.run(Request::from_parts(head, several.concat()), proxy),
        };
        let (head, body) = response.map_err(failed)?.into_parts();
        let body =
            body.into_with_config().limit(RESPONSE_BYTES_MAX).read_to_vec().map_err(failed)?;
        if head.status.is_success() {
            return Ok(HttpResponse::from_parts(head, body.into()));
        }
        let mut error = error_text(&body, &secrets);
        if has_checksum && may_refuse_checksum(&error) {
            error = format!("{CHECKSUM_HINT}: {error}");
        }
        // `object_store` takes the status of this error, 400, as final.
        if error.starts_with("RequestTimeout") {
            return Err(HttpError::new_boxed(HttpErrorKind::Request, error.into()));
        }
        // It would repeat this one too, like any other from 500 on.
        if head.status == StatusCode::NOT_IMPLEMENTED {
            let error = format!("{}: {error}", head.status);
            return Err(HttpError::new_boxed(HttpErrorKind::Unknown, error.into()));
        }
        if head.status.is_server_error() {
            tracing::warn!(status = %head.status, error, "a request to S3 has failed");
        }
        Ok(HttpResponse::from_parts(head, error.into()))
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl HttpService for Connector {
    fn call<'a, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = HttpResult> + Send + 'b>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(self.send(request))
    }
}

fn roots(path: &str) -> Result<RootCerts, String> {
    let pem = zmesh_base::text::pem(std::fs::read(path).map_err(|error| error.to_string())?);
    let mut all = Vec::new();
    for item in parse_pem(&pem) {
        if let PemItem::Certificate(certificate) = item.map_err(|error| error.to_string())? {
            all.push(certificate);
        }
    }
    let has_any = !all.is_empty();
    has_any.then(|| RootCerts::new_with_certs(&all)).ok_or_else(|| "no PEM certificate".to_owned())
}

/// Whether a server's error may mean that it does not accept the checksum of a request.
fn may_refuse_checksum(error: &str) -> bool {
    let codes = ["InvalidArgument", "InvalidRequest", "NotImplemented"];
    codes.iter().any(|code| error.starts_with(code)) || error.to_lowercase().contains("checksum")
}

fn failed(error: &ureq::Error, proxy: Option<&Proxy>) -> HttpError {
    // The URL of a request for credentials contains a token.
    let is_url = matches!(error, ureq::Error::BadUri(_));
    let message = if is_url { "invalid URL".to_owned() } else { error.to_string() };
    // `Request` is always retried, which is safe because only one member writes each file. A wrong
    // address or certificate stays wrong.
    let is_final = is_url || message.contains("certificate");
    // The URL of a proxy may contain a password.
    let message = match proxy {
        Some(proxy) => format!("through the proxy {}:{}: {message}", proxy.host(), proxy.port()),
        None => message,
    };
    if is_final {
        return HttpError::new_boxed(HttpErrorKind::Unknown, message.into());
    }
    tracing::warn!(error = message, "a request to S3 has failed");
    HttpError::new_boxed(HttpErrorKind::Request, message.into())
}

/// The access key and the session token of a request.
fn secrets(headers: &HeaderMap) -> Vec<String> {
    let header = |name| headers.get(name)?.to_str().ok();
    let key =
        header("authorization").and_then(|it| it.split_once("Credential=")?.1.split('/').next());
    key.into_iter().chain(header("x-amz-security-token")).map(str::to_owned).collect()
}

/// The code and the message of an S3 error document, as one line without the `secrets`.
fn error_text(body: &[u8], secrets: &[String]) -> String {
    let body = String::from_utf8_lossy(body);
    let element = |tag: &str| body.split_once(tag).and_then(|(_, rest)| rest.split('<').next());
    let parts = Vec::from_iter([element("<Code>"), element("<Message>")].into_iter().flatten());
    let text = secrets.iter().fold(parts.join(": "), |text, secret| text.replace(secret, "***"));
    text.chars().map(|it| if it.is_control() { ' ' } else { it }).take(ERROR_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_proxy_without_its_password() {
        let proxy = Proxy::new("http://ada:hidden@proxy.test:3128").unwrap();
        let error = failed(&ureq::Error::ConnectionFailed, Some(&proxy)).to_string();
        assert!(error.contains("proxy.test:3128") && !error.contains("hidden"), "{error}");
    }

    #[test]
    fn error_keeps_its_message_but_no_credentials() {
        let mut headers = HeaderMap::new();
        headers
            .insert("authorization", "AWS4 Credential=KEY/2027/s3, Signature=1".parse().unwrap());
        headers.insert("x-amz-security-token", "TOKEN".parse().unwrap());
        let body = "<Error><Code>Denied</Code><Message>KEY has\nno TOKEN</Message><Key>KEY</Key>";
        assert_eq!(error_text(body.as_bytes(), &secrets(&headers)), "Denied: *** has no ***");
        assert_eq!(error_text(b"<html>Bad gateway", &[]), "");
    }
}
