//! Shell: Serves HTTP connections and requests within resource limits.
//!
//! A request body is at most [`BODY_BYTES_MAX`], and all bodies share a budget of
//! [`BODIES_BYTES_MAX`]. All responses share a budget of [`RESPONSES_BYTES_MAX`]. The timeouts below
//! limit how long a client can hold these resources. Health probes do not authenticate, so they are
//! answered at the connection limit too: a saturated gateway is not mistaken for a dead node.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::body::{Body as _, Incoming};
use hyper::header::{HeaderMap, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

use super::access;
use super::api;
use super::contract;
use super::mesh::{Mesh, Traffic};
use super::problem::Problem;
use super::request;
use super::response::{Body, JSON};
use super::routes::Route;
use super::tls::Certificate;
use crate::error::{Effect, ErrorCode};
use crate::node::trace::Span;
use crate::port::caller::{Caller, Denied};
use crate::port::tokens::Credentials;
use crate::port::{self, Connection, Port};

/// The maximum size of the URL and headers. A much larger request is not read in full.
const HEADER_BYTES_MAX: usize = 32 << 10;
/// The maximum size of a request body: the largest value in base64, plus a margin.
const BODY_BYTES_MAX: usize = 16 << 20;
/// The memory budget for all request bodies.
const BODIES_BYTES_MAX: usize = 64 << 20;
/// The memory budget for all unsent responses.
const RESPONSES_BYTES_MAX: usize = 256 << 20;
/// The timeout for reading request headers, which is also the idle timeout.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for reading a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state shared by all connections.
pub(super) struct Server {
    mesh: Mesh,
    certificate: Option<Certificate>,
    traffic: Traffic,
    bodies: Arc<Semaphore>,
    responses: Arc<Semaphore>,
}

impl Port for Server {
    const NAME: &'static str = "http";
    const THREAD: &'static str = "zmesh-http";
    const CONNECTIONS_MAX: usize = 2_048;

    async fn serve(&self, Connection { stream, caller, stop }: Connection<'_>) {
        let Some(certificate) = &self.certificate else {
            return self.serve_requests(stream, caller, stop).await;
        };
        let handshake = timeout(HANDSHAKE_TIMEOUT, certificate.acceptor().accept(stream));
        match handshake.await {
            Ok(Ok(stream)) => self.serve_requests(stream, caller, stop).await,
            Ok(Err(error)) => tracing::debug!(%error, "HTTP: TLS handshake failed"),
            Err(_late) => {}
        }
    }

    fn refusal(&self, problem: &port::problem::Problem) -> Bytes {
        if self.certificate.is_some() {
            return Bytes::new();
        }
        let body = Problem::from(problem.clone()).to_json().to_string();
        let head = "HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1";
        let length = body.len();
        format!("{head}\r\ncontent-type: {JSON}\r\ncontent-length: {length}\r\n\r\n{body}").into()
    }
}

impl Server {
    pub(super) fn new(mesh: Mesh, certificate: Option<Certificate>) -> Self {
        let bodies = Arc::new(Semaphore::new(BODIES_BYTES_MAX));
        let responses = Arc::new(Semaphore::new(RESPONSES_BYTES_MAX));
        Self { mesh, certificate, traffic: Traffic::default(), bodies, responses }
    }

    async fn serve_requests(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        caller: &Caller,
        mut stop: watch::Receiver<()>,
    ) {
        let service = service_fn(|request| async move {
            Ok::<_, Infallible>(self.respond(request, caller).await)
        });
        let mut connection = pin!(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADERS_TIMEOUT)
                .max_buf_size(HEADER_BYTES_MAX)
                .serve_connection(TokioIo::new(stream), service)
        );
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            _ = stop.changed() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "HTTP: connection failed");
        }
    }

    async fn respond(&self, request: Request<Incoming>, caller: &Caller) -> Response<Body> {
        let clock = self.mesh.node.clock();
        let started = clock.now();
        let path = request.uri().path().to_owned();
        let route = Route::of(&path);
        let method = name(request.method());
        let pattern = route.as_ref().map_or("other", |route| route.pattern());
        let span = Span::http(method, pattern, || request::trace_headers(request.headers()));
        let response = match route {
            Ok(route) => span.run(self.reply(request, route, caller)).await,
            Err(problem) => Err(problem),
        };
        let mut response = response.unwrap_or_else(|problem| problem.to_response());
        let took = clock.now().saturating_since(started);
        self.traffic.count((method, pattern, response.status().as_u16()), took);
        let headers = response.headers_mut();
        // Other sites may not frame the response, run it as a script, or embed it.
        for (name, value) in [
            ("x-content-type-options", "nosniff"),
            ("cross-origin-resource-policy", "same-origin"),
            ("x-frame-options", "DENY"),
            ("referrer-policy", "no-referrer"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn reply(
        &self,
        request: Request<Incoming>,
        route: Route<'_>,
        caller: &Caller,
    ) -> Result<Response<Body>, Problem> {
        let (head, body) = request.into_parts();
        let headers = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        if head.uri.to_string().len() + headers.sum::<usize>() > HEADER_BYTES_MAX {
            let message = format!("the URL and headers are larger than {HEADER_BYTES_MAX} bytes");
            let large = Problem::new(ErrorCode::PayloadTooLarge, Effect::None, message);
            return Err(large.status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE));
        }
        let mut credentials = Credentials::default();
        if !route.is_probe() {
            access::check_site(&head.method, &head.headers, !caller.needs_token())?;
            if route.needs_token() {
                let token = access::token(&head.headers);
                credentials = match caller.authenticate(token.unwrap_or_default()) {
                    Ok(credentials) => credentials,
                    Err(Denied::Full(problem)) => return Err(problem.into()),
                    Err(Denied::Token) => return Err(access::unauthorized(token.is_some())),
                };
            }
        }
        let (body, _held) = self.read(body).await?;
        let (method, uri, headers) = (head.method, head.uri, head.headers);
        let request = request::Request { method, uri, headers, body, credentials };
        let is_read = request.is_read();
        let response = api::handle(&self.mesh, &self.traffic, route, &request).await;
        let response = response.and_then(|response| self.hold(response));
        response.map_err(|problem| if is_read { problem.of_read() } else { problem })
    }

    /// Charges a response to the budget until it is sent, or drops it if the budget is exhausted.
    fn hold(&self, mut response: Response<Body>) -> Result<Response<Body>, Problem> {
        let bytes = u32::try_from(response.body().bytes()).unwrap_or(u32::MAX);
        match Arc::clone(&self.responses).try_acquire_many_owned(bytes) {
            Ok(permit) => {
                response.body_mut().hold(permit);
                Ok(response)
            }
            Err(_) => {
                let message = "the response was dropped: too many responses are queued for clients";
                Err(Problem::new(ErrorCode::Busy, Effect::Unknown, message))
            }
        }
    }

    /// Reads a request body. Returns it with its share of the memory budget.
    async fn read(
        &self,
        mut body: Incoming,
    ) -> Result<(Bytes, Option<OwnedSemaphorePermit>), Problem> {
        let too_large = || {
            let message = format!("the body is larger than {BODY_BYTES_MAX} bytes");
            Problem::new(ErrorCode::PayloadTooLarge, Effect::None, message)
        };
        if body.size_hint().lower() > BODY_BYTES_MAX as u64 {
            return Err(too_large());
        }
        let mut whole = BytesMut::new();
        let mut held: Option<OwnedSemaphorePermit> = None;
        let all = async {
            while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
                let frame = frame.map_err(|_| Problem::invalid("the body is truncated"))?;
                let mut trailers = frame.trailers_ref().into_iter().flat_map(HeaderMap::keys);
                if let Some(name) = trailers.find(|name| contract::is_guard(name, false)) {
                    return Err(Problem::invalid(format!("{name} is not supported as a trailer")));
                }
                let Ok(part) = frame.into_data() else { continue };
                if whole.len() + part.len() > BODY_BYTES_MAX {
                    return Err(too_large());
                }
                let bytes = u32::try_from(part.len()).map_err(|_| too_large())?;
                let more = Arc::clone(&self.bodies).try_acquire_many_owned(bytes);
                let more = more.map_err(|_| Problem::busy("too many request bodies in flight"))?;
                match &mut held {
                    Some(held) => held.merge(more),
                    None => held = Some(more),
                }
                whole.extend_from_slice(&part);
            }
            Ok(())
        };
        match timeout(BODY_TIMEOUT, all).await {
            Ok(read) => read?,
            Err(_late) => {
                let message = format!("the body did not arrive within {BODY_TIMEOUT:?}");
                let late = Problem::new(ErrorCode::Expired, Effect::None, message);
                return Err(late.status(StatusCode::REQUEST_TIMEOUT));
            }
        }
        Ok((whole.freeze(), held))
    }
}

/// Returns the metric label for a method.
fn name(method: &Method) -> &'static str {
    match *method {
        Method::DELETE => "DELETE",
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::POST => "POST",
        Method::PUT => "PUT",
        _ => "other",
    }
}
