//! Shell: The HTTP [`Port`]: serves connections, admits requests, and reads their bodies.
//!
//! Only an authenticated client gets its body read. Health probes do not authenticate and need no
//! reservation, so they are answered at the connection limit and with an exhausted memory budget: a
//! saturated gateway is not mistaken for a dead node.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use bytes::Bytes;
use hyper::body::{Body as _, Incoming};
use hyper::header::{HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::sleep;
use zmesh_base::limit::{HTTP_HEADER_BYTES, HTTP_HEADERS_TIMEOUT, STOP_GRACE, STOP_WAIT_GRACE};
use zmesh_mesh::trace::Span;

use super::api::events::EventSource;
use super::api::{self};
use super::half_close::HalfClose;
use super::mesh::{Mesh, RouteMetrics};
use super::problem::HttpProblem;
use super::request::{self, Request};
use super::response::{self, Body, JSON};
use super::routes::{HttpRoute, resembles_nats_monitoring};
use super::site::{PublicSite, UriTarget};
use super::{access, cors, upload};
use crate::error::{Effect, ErrorCode};
use crate::memory::Priority;
use crate::port::caller::{Caller, Rejection};
use crate::port::credentials::{Credential, Credentials, anonymous};
use crate::port::grace::cut_off;
use crate::port::{self, Connection, PerIdentity, Port};

/// The state shared by all connections.
pub(super) struct HttpServer {
    /// It has the node's own handles, so no handler gets it.
    mesh: Mesh,
    of_callers: PerIdentity<Mesh>,
    site: PublicSite,
    traffic: RouteMetrics,
}

impl Port for HttpServer {
    const NAME: &'static str = "http";
    const THREAD: &'static str = "zmesh-http";
    const CONNECTIONS_MAX: usize = zmesh_base::limit::HTTP_CONNECTIONS;
    const TLS_PROTOCOLS: &'static [&'static [u8]] = &[b"http/1.1"];

    async fn serve(&self, Connection { stream, caller, stop }: Connection<'_>) {
        self.serve_requests(stream, caller, stop).await;
    }

    async fn background(self: Arc<Self>, _: SocketAddr) {
        self.mesh.monitor.run().await;
    }

    fn refusal(&self, problem: &port::problem::Problem) -> Bytes {
        let body = HttpProblem::from(problem.clone()).to_json().to_string();
        let head = "HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1";
        let length = body.len();
        format!("{head}\r\ncontent-type: {JSON}\r\ncontent-length: {length}\r\n\r\n{body}").into()
    }
}

impl HttpServer {
    pub(super) fn new(mesh: Mesh, site: PublicSite) -> Self {
        Self { mesh, of_callers: PerIdentity::default(), site, traffic: RouteMetrics::default() }
    }

    async fn serve_requests(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        caller: &Caller,
        mut stop: watch::Receiver<()>,
    ) {
        let half_close = &HalfClose::new(caller.clock());
        let stopping = &stop.clone();
        let is_streaming = &AtomicBool::new(false);
        let service = service_fn(|request| {
            half_close.expect();
            is_streaming.store(false, Ordering::Relaxed);
            async move {
                let response = self.respond(request, caller, half_close, stopping).await;
                let is_stream = matches!(response.body(), Body::Streaming(..));
                is_streaming.store(is_stream, Ordering::Relaxed);
                Ok::<_, Infallible>(response)
            }
        });
        let mut connection = pin!(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HTTP_HEADERS_TIMEOUT)
                .max_buf_size(HTTP_HEADER_BYTES)
                .serve_connection(TokioIo::new(half_close.watch(stream)), service)
        );
        // The stream wakes this task when it hides the end of the input.
        let is_last =
            poll_fn(|_| if half_close.has_happened() { Poll::Ready(()) } else { Poll::Pending });
        let ended = tokio::select! {
            ended = connection.as_mut() => Some(ended),
            _ = stop.changed() => None,
            () = is_last => None,
        };
        let ended = match ended {
            Some(ended) => ended,
            None => {
                connection.as_mut().graceful_shutdown();
                // A stream never completes. Its client resumes it at another node.
                let stream_cut_off = async {
                    cut_off(stopping, STOP_WAIT_GRACE).await;
                    while !is_streaming.load(Ordering::Relaxed) {
                        sleep(STOP_WAIT_GRACE).await;
                    }
                };
                tokio::select! {
                    ended = connection => ended,
                    () = stream_cut_off => Ok(()),
                }
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "HTTP: connection failed");
        }
    }

    /// Handles what concerns browsers and proxies, and passes the request on to its route.
    async fn respond(
        &self,
        mut request: hyper::Request<Incoming>,
        caller: &Caller,
        half_close: &HalfClose,
        stop: &watch::Receiver<()>,
    ) -> Response<Body> {
        // A proxy sends the requests of different clients over one connection.
        caller.sign_out();
        let origin = cors::allowed_origin(&self.site, request.headers());
        let prefix = self.site.prefix(request.headers());
        let mut early =
            origin.as_ref().and_then(|_| cors::preflight(request.method(), request.headers()));
        match prefix.as_ref().and_then(|prefix| UriTarget::of(request.uri(), prefix)) {
            Some(UriTarget::Below(uri)) => *request.uri_mut() = uri,
            Some(UriTarget::Prefix) => early = early.or_else(|| prefix.as_deref().map(redirect)),
            None => {}
        }
        let mut response = match early {
            Some(response) => response,
            None => self.route(request, prefix, caller, half_close, stop).await,
        };
        match response.body() {
            Body::Streaming(..) => half_close.rule_out(),
            Body::Buffered(_) | Body::Written(_) => half_close.expect_briefly(),
        }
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
        cors::share(&self.site, origin, headers);
        response
    }

    async fn route(
        &self,
        request: hyper::Request<Incoming>,
        prefix: Option<Arc<str>>,
        caller: &Caller,
        half_close: &HalfClose,
        stop: &watch::Receiver<()>,
    ) -> Response<Body> {
        let started = caller.clock().now();
        let path = request.uri().path().to_owned();
        let route = HttpRoute::of(&path);
        let method = name(request.method());
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let source = EventSource::of(request.method(), request.headers());
        let pattern = route.as_ref().map_or("other", |route| route.pattern());
        let span = Span::http(method, pattern, || request::trace_headers(request.headers()));
        let is_nats_monitoring = match &route {
            Ok(route) => route.is_nats_monitoring(),
            Err(_) => resembles_nats_monitoring(&path),
        };
        let response = match route {
            Ok(route) => tokio::select! {
                biased;
                reply = span.run(self.reply(request, prefix, route, caller, half_close, stop)) => {
                    reply
                }
                problem = cut_off(stop, STOP_GRACE) => Err(problem.into()),
            },
            Err(problem) => Err(problem),
        };
        let response = response.map_err(|it| if is_read { it.of_read() } else { it });
        let status = response.as_ref().map_or_else(|problem| problem.status, Response::status);
        span.responded(status.as_u16());
        let took = caller.clock().now().saturating_since(started);
        self.traffic.count((method, pattern, status.as_u16()), took);
        response.unwrap_or_else(|problem| {
            // The NATS exporter ignores the status, and would read an error in JSON as all zeros.
            if is_nats_monitoring {
                problem.shortened().to_text()
            } else {
                self.report(problem, source)
            }
        })
    }

    async fn reply(
        &self,
        request: hyper::Request<Incoming>,
        prefix: Option<Arc<str>>,
        route: HttpRoute<'_>,
        caller: &Caller,
        half_close: &HalfClose,
        stop: &watch::Receiver<()>,
    ) -> Result<Response<Body>, HttpProblem> {
        let (head, body) = request.into_parts();
        let credentials = admit(&self.site, &head, route, caller)?;
        let mesh = self.of_callers.get(credentials.identity(), |it| self.mesh.on_behalf_of(it));
        let reads_body = route.needs_token() && !route.is_nats_monitoring();
        let (body, memory) = if reads_body && !body.is_end_stream() {
            upload::read(&head.headers, body, caller, half_close).await?
        } else {
            (Bytes::new(), caller.budget().try_reserve(0, Priority::Request)?)
        };
        let Parts { method, uri, headers, .. } = head;
        let request =
            Request { method, uri, prefix, headers, body, credentials, memory: memory.into() };
        // Records and locks must not be handed to a client that may have gone long before.
        let is_queued = matches!(route, HttpRoute::Deliveries { .. } | HttpRoute::Lock { .. });
        let may_wait = is_queued || matches!(route, HttpRoute::Job { .. });
        let waits = may_wait && request.query().is_ok_and(|query| query.bytes("wait").is_some());
        if waits {
            half_close.rule_out();
        } else {
            half_close.expect_briefly();
        }
        let handling = api::handle(&mesh, &self.traffic, route, &request);
        let mut response = tokio::select! {
            biased;
            response = mesh.actions.once(&request, handling) => response?,
            problem = cut_off(stop, STOP_WAIT_GRACE), if waits => return Err(problem.into()),
        };
        // The other routes serve static files and probes.
        if route.needs_token() {
            response.body_mut().hold(&self.mesh.replies)?;
        }
        Ok(response)
    }

    /// Converts an error to a response. A long message, as from a handler, needs memory too.
    fn report(&self, problem: HttpProblem, source: Option<EventSource>) -> Response<Body> {
        if let Some(stream) = source.and_then(|source| source.interrupt(&problem)) {
            return stream;
        }
        let mut response = problem.to_response();
        match response.body_mut().hold(&self.mesh.replies) {
            Ok(()) => response,
            Err(_) => problem.shortened().to_response(),
        }
    }
}

/// Checks the head of a request, and authenticates its client if the route requires that.
fn admit(
    site: &PublicSite,
    head: &Parts,
    route: HttpRoute<'_>,
    caller: &Caller,
) -> Result<Credentials, HttpProblem> {
    let headers = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    if head.uri.to_string().len() + headers.sum::<usize>() > HTTP_HEADER_BYTES {
        let message = format!("the URL and headers are larger than {HTTP_HEADER_BYTES} bytes");
        let large = HttpProblem::new(ErrorCode::PayloadTooLarge, Effect::None, message);
        return Err(large.status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE));
    }
    access::check_host(head.version, &head.headers)?;
    if !route.is_probe() {
        access::check_site(site, &head.method, &head.headers, !caller.needs_token())?;
    }
    if !route.needs_token() {
        return Ok(Credentials::default());
    }
    let token = access::token(&head.headers);
    if token.is_none() && site.has_open_monitoring && route.is_nats_monitoring() {
        return Ok(Credentials::unproven(anonymous(HttpServer::NAME)));
    }
    let authenticated = caller.authenticate(token.map_or(Credential::Nothing, Credential::Token));
    authenticated.map_err(|rejection| match rejection {
        Rejection::Full(problem) | Rejection::Pending(problem) => problem.into(),
        Rejection::Invalid => access::unauthorized(token.is_some()),
    })
}

/// Redirects from the gateway's prefix to the console below it.
fn redirect(prefix: &str) -> Response<Body> {
    let mut response = response::empty(StatusCode::TEMPORARY_REDIRECT);
    let location = HeaderValue::from_str(&format!("{prefix}/")).expect("a prefix is plain ASCII");
    response.headers_mut().insert(LOCATION, location);
    response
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
