//! Shell: Takes connections and requests, within limits.
//!
//! What a client can cost: a connection of [`CONNECTIONS_MAX`], a body of [`BODY_BYTES_MAX`] out of
//! [`BODIES_BYTES_MAX`] for all, an answer out of [`ANSWERS_BYTES_MAX`], and the times below. Beyond the connections there are some spare ones, on
//! which only probes are answered: a full gateway is not a dead node.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::body::{Body as _, Incoming};
use hyper::header::HeaderValue;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

use super::access;
use super::api;
use super::mesh::{Mesh, Traffic};
use super::problem::Problem;
use super::request::{self, Pass};
use super::response::Body;
use super::routes::Route;
use super::tls::Certificate;
use crate::error::{Effect, ErrorCode};
use crate::listen::Quota;
use crate::listen::tokens::Tokens;
use crate::listen::write_timeout::WriteTimeout;
use crate::node::trace::Span;

/// Connections at once. On those beyond, only probes are answered.
pub(super) const CONNECTIONS_MAX: usize = 2_048;
/// Bytes of the address and the headers. What is far beyond is not even read.
const HEADER_BYTES_MAX: usize = 32 << 10;
/// Bytes of a body: the largest value as base64, and some room.
const BODY_BYTES_MAX: usize = 16 << 20;
/// Bytes of all bodies at once.
const BODIES_BYTES_MAX: usize = 64 << 20;
/// Bytes of all answers that wait for their clients.
const ANSWERS_BYTES_MAX: usize = 256 << 20;
/// Time for the headers of a request; so long a connection may also be idle.
const HEADERS_WITHIN: Duration = Duration::from_secs(30);
/// Time for a body.
const BODY_WITHIN: Duration = Duration::from_secs(60);
/// Time for the greeting of TLS.
const GREETING_WITHIN: Duration = Duration::from_secs(10);
/// How long a client may take nothing of its answer.
const PATIENCE: Duration = Duration::from_secs(30);

/// What all connections share.
pub(super) struct Server {
    mesh: Mesh,
    tokens: Option<Arc<Tokens>>,
    certificate: Option<Certificate>,
    traffic: Traffic,
    bodies: Arc<Semaphore>,
    answers: Arc<Semaphore>,
}

impl Server {
    pub(super) fn new(
        mesh: Mesh,
        tokens: Option<Tokens>,
        certificate: Option<Certificate>,
    ) -> Self {
        let bodies = Arc::new(Semaphore::new(BODIES_BYTES_MAX));
        let answers = Arc::new(Semaphore::new(ANSWERS_BYTES_MAX));
        let tokens = tokens.map(Arc::new);
        Self { mesh, tokens, certificate, traffic: Traffic::default(), bodies, answers }
    }

    /// Serves a connection until it ends.
    pub(super) async fn take(
        self: Arc<Self>,
        stream: TcpStream,
        quota: Quota,
        stop: watch::Receiver<()>,
    ) {
        let stream = WriteTimeout::new(stream, PATIENCE);
        let Some(certificate) = &self.certificate else {
            return self.serve(stream, quota, stop).await;
        };
        let greeting = timeout(GREETING_WITHIN, certificate.acceptor().accept(stream));
        match greeting.await {
            Ok(Ok(stream)) => self.serve(stream, quota, stop).await,
            Ok(Err(error)) => tracing::debug!(%error, "HTTP: no TLS with a client"),
            Err(_late) => {}
        }
    }

    async fn serve(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        quota: Quota,
        mut stop: watch::Receiver<()>,
    ) {
        let answer = service_fn(|request| {
            let server = Arc::clone(&self);
            async move { Ok::<_, Infallible>(server.answer(request, quota).await) }
        });
        let mut connection = pin!(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADERS_WITHIN)
                .max_buf_size(HEADER_BYTES_MAX)
                .keep_alive(quota == Quota::Regular)
                .serve_connection(TokioIo::new(stream), answer)
        );
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            _ = stop.changed() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "HTTP: a connection ended");
        }
    }

    async fn answer(&self, request: Request<Incoming>, quota: Quota) -> Response<Body> {
        let clock = self.mesh.node.clock();
        let began = clock.now();
        let path = request.uri().path().to_owned();
        let route = Route::of(&path);
        let method = name(request.method());
        let pattern = route.as_ref().map_or("other", |route| route.pattern());
        let span = Span::http(method, pattern, || request::of_trace(request.headers()));
        let answer = match route {
            Ok(route) => span.run(self.reply(request, route, quota)).await,
            Err(problem) => Err(problem),
        };
        let mut answer = answer.unwrap_or_else(|problem| problem.answer());
        let took = clock.now().saturating_since(began);
        self.traffic.count((method, pattern, answer.status().as_u16()), took);
        let headers = answer.headers_mut();
        // No other page may show this, take it for a script, or take it into itself.
        for (name, value) in [
            ("x-content-type-options", "nosniff"),
            ("cross-origin-resource-policy", "same-origin"),
            ("x-frame-options", "DENY"),
            ("referrer-policy", "no-referrer"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        answer
    }

    async fn reply(
        &self,
        request: Request<Incoming>,
        route: Route<'_>,
        quota: Quota,
    ) -> Result<Response<Body>, Problem> {
        let (head, body) = request.into_parts();
        let headers = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        if head.uri.to_string().len() + headers.sum::<usize>() > HEADER_BYTES_MAX {
            let message = format!("address and headers are larger than {HEADER_BYTES_MAX} bytes");
            let large = Problem::new(ErrorCode::PayloadTooLarge, Effect::None, message);
            return Err(large.status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE));
        }
        let mut pass = Pass::default();
        if !route.is_probe() {
            if quota == Quota::Spare {
                return Err(Problem::busy(format!("{CONNECTIONS_MAX} connections are open")));
            }
            access::check_site(&head.method, &head.headers, self.tokens.is_none())?;
            if let Some(tokens) = self.tokens.as_ref().filter(|_| route.needs_token()) {
                let shown = access::token(&head.headers);
                pass = Pass::new(tokens, shown.unwrap_or_default());
                if !pass.is_good() {
                    return Err(access::no_token(shown.is_some()));
                }
            }
        }
        let (body, _held) = self.read(body).await?;
        let (method, uri, headers) = (head.method, head.uri, head.headers);
        let request = request::Request { method, uri, headers, body, pass };
        let is_read = request.is_read();
        let answer = api::answer(&self.mesh, &self.traffic, route, &request).await;
        let answer = answer.and_then(|answer| self.hold(answer));
        answer.map_err(|problem| if is_read { problem.of_read() } else { problem })
    }

    /// Counts an answer until its client has taken it. If too much waits already, it is dropped.
    fn hold(&self, mut answer: Response<Body>) -> Result<Response<Body>, Problem> {
        let bytes = u32::try_from(answer.body().bytes()).unwrap_or(u32::MAX);
        match Arc::clone(&self.answers).try_acquire_many_owned(bytes) {
            Ok(permit) => {
                answer.body_mut().hold(permit);
                Ok(answer)
            }
            Err(_) => {
                let message = "too many answers wait for their clients, and this one was dropped";
                Err(Problem::new(ErrorCode::Busy, Effect::Unknown, message))
            }
        }
    }

    /// Reads a body, and what it holds of the memory for all of them.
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
                let frame = frame.map_err(|_| Problem::invalid("the body ended too soon"))?;
                let Ok(part) = frame.into_data() else { continue };
                if whole.len() + part.len() > BODY_BYTES_MAX {
                    return Err(too_large());
                }
                let bytes = u32::try_from(part.len()).map_err(|_| too_large())?;
                let more = Arc::clone(&self.bodies).try_acquire_many_owned(bytes);
                let more = more.map_err(|_| Problem::busy("too many bodies are under way"))?;
                match &mut held {
                    Some(held) => held.merge(more),
                    None => held = Some(more),
                }
                whole.extend_from_slice(&part);
            }
            Ok(())
        };
        match timeout(BODY_WITHIN, all).await {
            Ok(read) => read?,
            Err(_late) => {
                let message = format!("the body did not come within {BODY_WITHIN:?}");
                let late = Problem::new(ErrorCode::Expired, Effect::None, message);
                return Err(late.status(StatusCode::REQUEST_TIMEOUT));
            }
        }
        Ok((whole.freeze(), held))
    }
}

/// The name of a method, of those that are counted.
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
