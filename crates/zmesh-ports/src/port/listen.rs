//! Shell: Accepts or dials the connections of a [`Port`], and closes them.
//!
//! Each port has its own thread, so client load never delays the node's heartbeats.

use std::future::poll_fn;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use rustix::io::Errno;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, timeout};
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::future::boxed;
use zmesh_mesh::internals::*;
use zmesh_node::__private::report_certificate;
use zmesh_node::Node;

use super::caller::{Caller, Gate};
use super::credentials::Issuer;
use super::problem::Problem;
use super::tls::Certificate;
use super::tokens::Tokens;
use super::traffic::Traffic;
use super::{ClientStream, Connection, Port, Security};
use crate::transport::Address;

/// The listen backlog. If it is full, a client's TCP stack retries only after a second.
const BACKLOG: i32 = 4_096;
/// The idle time before TCP keepalive probes start. Load balancers and firewalls forget an idle
/// connection after as little as a minute.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(45);
/// How long input is discarded before closing, so that the client can read the last response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// The same at shutdown, which idle clients must not delay.
const SHUTDOWN_LINGER_TIMEOUT: Duration = Duration::from_millis(20);
/// The delay after `accept` fails.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay before an address is dialed again, and the time limit of one attempt.
const REDIALS: ExponentialBackoff = ExponentialBackoff::from_millis(50, 1_000);
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// A program that restarts is back sooner.
const DIALS_BEFORE_WARNING: u32 = 8;

/// Where the connections of a port come from.
pub(crate) enum Endpoint {
    /// One connection to this `host:port`, which is dialed again when it ends.
    Dial(String),
    Listen(TcpListener),
}

/// What serves the connections of a port.
struct Serving<P> {
    port: Arc<P>,
    gate: Arc<Gate>,
    certificate: Option<Arc<Certificate>>,
    stop: watch::Receiver<()>,
}

/// A running port of any protocol. Dropping it stops the port.
#[derive(Debug)]
pub struct Listening {
    address: SocketAddr,
    second_address: Option<SocketAddr>,
    traffic: Traffic,
    stop: watch::Sender<()>,
    stopped: oneshot::Receiver<()>,
}

/// An error starting a port.
#[derive(Debug)]
pub(crate) enum ListenError {
    /// The address is in use, not permitted, or not local.
    Bind(io::Error),
    /// The certificate or its private key is unusable.
    Certificate(io::Error),
    /// The thread or its runtime could not be created.
    Start(io::Error),
    /// The token file is unusable.
    Tokens(PathBuf, io::Error),
}

impl Listening {
    /// Serves `port` on `address`.
    pub(crate) fn start<P: Port>(
        port: P,
        node: &Node,
        address: &Address,
        security: &Security,
    ) -> Result<Self, ListenError> {
        Self::start_with(|_, _| port, node, address, None, security)
    }

    /// Like [`start`](Self::start), for a port that needs its bound address and its own [`Caller`].
    /// It also serves the clients of a `second` listener, within the same limits.
    pub(crate) fn start_with<P: Port>(
        port: impl FnOnce(SocketAddr, Caller) -> P,
        node: &Node,
        address: &Address,
        second: Option<TcpListener>,
        security: &Security,
    ) -> Result<Self, ListenError> {
        let listeners = std::iter::once(bind(address).map_err(ListenError::Bind)?).chain(second);
        Self::start_on(port, node, listeners.map(Endpoint::Listen).collect(), security)
    }

    /// Like [`start_with`](Self::start_with), for any endpoints. A port that only dials has the
    /// unspecified address.
    pub(crate) fn start_on<P: Port>(
        port: impl FnOnce(SocketAddr, Caller) -> P,
        node: &Node,
        endpoints: Vec<Endpoint>,
        security: &Security,
    ) -> Result<Self, ListenError> {
        let certificate = Certificate::open(security, P::TLS_PROTOCOLS);
        let certificate = certificate.map_err(ListenError::Certificate)?.map(Arc::new);
        certificate.iter().for_each(|it| report_certificate(node, P::NAME, &it.expiry));
        let tokens = security.token_file.clone().map(|path| {
            Tokens::open(&path, node.clock()).map_err(|error| ListenError::Tokens(path, error))
        });
        let issuer = Issuer::new(node, P::NAME, tokens.transpose()?, security.needs_token());
        let mut addresses = endpoints.iter().filter_map(|endpoint| match endpoint {
            Endpoint::Dial(_) => None,
            Endpoint::Listen(listener) => listener.local_addr().ok(),
        });
        let address = addresses.next().unwrap_or_else(|| SocketAddr::from(([0_u8; 4], 0)));
        let second_address = addresses.next();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(ListenError::Start)?;
        let traffic = Traffic::new(P::NAME);
        let budget = node.budget().clone();
        let gate = Gate::new(P::CONNECTIONS_MAX, issuer, budget, node.clock(), traffic.clone());
        let port = Arc::new(port(address, gate.of_port()));
        let background = Arc::clone(&port).background(address);
        let (stop, stopping) = watch::channel(());
        let (ended, stopped) = oneshot::channel();
        let run = move || {
            runtime.spawn(boxed(background));
            runtime.spawn(boxed(Arc::clone(&gate).follow()));
            if let Some(certificate) = &certificate {
                runtime.spawn(boxed(Arc::clone(certificate).follow(P::NAME)));
            }
            let serving = Arc::new(Serving { port, gate, certificate, stop: stopping });
            if let Err(error) = runtime.block_on(serving.run(endpoints)) {
                tracing::error!(%error, port = P::NAME, "cannot start listening");
            }
            drop(runtime);
            // The receiver may have been dropped.
            let _ = ended.send(());
        };
        let thread = std::thread::Builder::new().name(P::THREAD.to_owned()).spawn(run);
        thread.map_err(ListenError::Start)?;
        Ok(Self { address, second_address, traffic, stop, stopped })
    }

    /// Returns the listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address on which a NATS port accepts WebSocket connections.
    pub fn second_address(&self) -> Option<SocketAddr> {
        self.second_address
    }

    /// Returns the port's counters.
    pub(crate) fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// Stops accepting connections and waits up to three seconds for in-flight requests.
    ///
    /// # Cancel safety
    ///
    /// The port stops even if the future is dropped.
    pub async fn stop(self) {
        let Self { stop, stopped, .. } = self;
        drop(stop);
        let _ended = stopped.await;
    }
}

/// Binds a listener that does not block.
pub(crate) fn bind(address: &Address) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(&*addresses(address)?)?;
    rustix::net::listen(&listener, BACKLOG)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

impl<P: Port> Serving<P> {
    /// Serves connections until the sender of `stop` is dropped.
    async fn run(self: Arc<Self>, endpoints: Vec<Endpoint>) -> io::Result<()> {
        let mut stop = self.stop.clone();
        let mut connections = JoinSet::new();
        let mut listeners = Vec::new();
        for (number, endpoint) in endpoints.into_iter().enumerate() {
            match endpoint {
                Endpoint::Dial(address) => {
                    connections.spawn(boxed(Arc::clone(&self).dial(address, number)));
                }
                Endpoint::Listen(listener) => {
                    listeners.push((number, tokio::net::TcpListener::from_std(listener)?));
                }
            }
        }
        loop {
            let accepting = poll_fn(|cx| {
                let mut polls = listeners
                    .iter()
                    .map(|(number, it)| it.poll_accept(cx).map_ok(|it| (*number, it)));
                polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            let accepted = tokio::select! {
                _ = stop.changed() => break,
                accepted = accepting => accepted,
                Some(_) = connections.join_next() => continue,
            };
            match accepted {
                Ok((number, (stream, address))) => {
                    connections.spawn(boxed(self.admit(stream, address, number)));
                    listeners.rotate_left(1);
                }
                Err(error) if lacks_descriptors(&error) && self.gate.evict() => {}
                Err(error) => {
                    tracing::warn!(%error, port = P::NAME, "cannot accept a connection");
                    sleep(RETRY_DELAY).await;
                }
            }
            // Otherwise a flood could evict a connection before its first request is read.
            yield_now().await;
        }
        drop(listeners);
        let all = async { while connections.join_next().await.is_some() {} };
        let _late = timeout(P::CLOSE_TIMEOUT, all).await;
        Ok(())
    }

    /// Gives a connection its slot, and returns the future that serves it.
    fn admit(
        &self,
        stream: TcpStream,
        address: SocketAddr,
        endpoint: usize,
    ) -> impl Future<Output = ()> + Send + use<P> {
        tune(&stream);
        let mut stream = ClientStream::new(stream, address, self.certificate.clone());
        stream.endpoint = endpoint;
        let (caller, evicted) = self.gate.enter();
        serve(Arc::clone(&self.port), stream, caller, evicted, self.stop.clone())
    }

    /// Keeps one connection to `address` until the port stops.
    async fn dial(self: Arc<Self>, address: String, endpoint: usize) {
        let mut stop = self.stop.clone();
        let mut failures = 0_u32;
        loop {
            let dialing = async {
                sleep(REDIALS.delay(failures, 0.0)).await;
                let stream = timeout(DIAL_TIMEOUT, TcpStream::connect(&address)).await??;
                // The system may give a connection the very port that it dials.
                if stream.peer_addr()? == stream.local_addr()? {
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
                io::Result::Ok((stream.peer_addr()?, stream))
            };
            let dialed = tokio::select! {
                biased;
                _ = stop.changed() => return,
                dialed = dialing => dialed,
            };
            match dialed {
                Ok((peer, stream)) => {
                    let began = Instant::now();
                    self.admit(stream, peer, endpoint).await;
                    // A peer that is refused would otherwise be dialed without a pause.
                    let has_lasted = began.elapsed() > DIAL_TIMEOUT;
                    failures = if has_lasted { 0 } else { failures.saturating_add(1) };
                }
                Err(error) => {
                    failures = failures.saturating_add(1);
                    if failures == DIALS_BEFORE_WARNING {
                        tracing::warn!(address, %error, port = P::NAME, "cannot connect; retrying");
                    }
                }
            }
        }
    }
}

fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

pub(crate) fn tune(stream: &TcpStream) {
    // Responses are written whole, so Nagle's algorithm would only delay them.
    let _best_effort = stream.set_nodelay(true);
    // Pooled connections, subscribers and blocked clients may stay idle indefinitely.
    let _best_effort = rustix::net::sockopt::set_socket_keepalive(stream, true)
        .and_then(|()| rustix::net::sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE));
}

/// Serves a connection until it ends, is evicted, or its credentials are revoked.
async fn serve<P: Port>(
    port: Arc<P>,
    mut stream: ClientStream,
    caller: Caller,
    evicted: oneshot::Receiver<()>,
    stop: watch::Receiver<()>,
) {
    let served = async {
        if !port.defers_tls()
            && let Err(error) = stream.start_tls(&stop).await
        {
            return tracing::debug!(%error, port = P::NAME, "a TLS handshake failed");
        }
        port.serve(Connection { stream: &mut stream, caller: &caller, stop: stop.clone() }).await;
        let is_stopping = stop.has_changed().is_err();
        let linger = if is_stopping { SHUTDOWN_LINGER_TIMEOUT } else { LINGER_TIMEOUT };
        // Closing with unread input resets the connection and discards unsent output.
        if stream.shutdown().await.is_ok() {
            let _late = timeout(linger, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
        }
    };
    tokio::select! {
        biased;
        Ok(()) = evicted => {}
        () = caller.cut_off() => return,
        () = served => return,
    }
    // The slot is already taken, so there is no time to wait for the client.
    if let Some(Ok(mut stream)) = stream.into_plain().map(TcpStream::into_std) {
        let problem = Problem::busy("too many connections are open: connect again");
        let _best_effort = stream.write(&port.refusal(&problem));
    }
}

/// Resolves an address. The host `*` means every interface.
fn addresses(address: &Address) -> io::Result<Vec<SocketAddr>> {
    match address {
        Address::Tcp { host, port, .. } if host == "*" => {
            Ok(vec![SocketAddr::from(([0_u16; 8], *port)), SocketAddr::from(([0_u8; 4], *port))])
        }
        Address::Tcp { host, port, .. } => Ok((host.as_str(), *port).to_socket_addrs()?.collect()),
        Address::Inproc { .. } | Address::Ipc { .. } => {
            Err(io::Error::other("a TCP address such as 127.0.0.1:7780 is required"))
        }
    }
}

/// Formats an address as `host:port`.
pub(crate) fn host_and_port(address: &Address) -> String {
    address.to_string().trim_start_matches("tcp://").to_owned()
}
