//! Shell: The state of a dialed link that outlives each connection: reconnect backoff and routing
//! ids.
//!
//! Opens sockets and uses timers. Invariant: each attempt has a distinct routing id.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use zmesh_base::backoff::ExponentialBackoff;

use super::connection::LossReason;
use super::socket::{NO_INPROC, PeerStream};
use crate::keys::{KeyPair, PublicKey};
use crate::transport::cause::{KEY_NOT_ALLOWED, OTHER_KEY};
use crate::transport::zmtp::WireError;
use crate::transport::zmtp::curve::{Broken, CurveSession};
use crate::transport::{Address, HANDSHAKE_CLOSES_MAX, RoutingId, resolving};

/// The initial reconnect delay.
const RECONNECT_MS: u64 = 100;
/// After this many failures, the dialer waits for the listener to send first. A libzmq listener
/// that immediately receives a HELLO for the wrong key disconnects without sending anything, which
/// looks like a proxy with no backend.
const SEND_FIRST_FAILURES_MAX: u32 = 2;
/// The maximum reconnect delay.
const RECONNECT_MAX_MS: u64 = 1_000;

/// The untried addresses of a host.
type Candidates = VecDeque<SocketAddr>;
type Dialing = Pin<Box<dyn Future<Output = Dialed> + Send>>;

struct Dialed {
    candidates: Candidates,
    connected: io::Result<PeerStream>,
    /// Whether the listener sent data first.
    speaks: bool,
}

/// The dialing and reconnect state of one link.
pub(super) struct NativeLink {
    /// The id of the current connection, if any.
    pub(super) connection: Option<u64>,
    address: Address,
    /// The local key pair and the listener's expected public key.
    keys: Option<(KeyPair, PublicKey)>,
    routing_id: RoutingId,
    candidates: Candidates,
    attempts: u16,
    failures: u32,
    pub(super) reconnect_max_ms: u64,
    /// Consecutive connections on which the listener sent data but disconnected during the
    /// handshake.
    handshake_closes: u32,
    /// Whether the listener sent data first on the last connection.
    speaks: bool,
    jitter: fastrand::Rng,
    dialing: Option<Dialing>,
    /// Why the last connection attempt failed, until the transport collects it.
    pub(super) failure: Option<String>,
    waker: Waker,
}

impl NativeLink {
    /// Creates a link and starts dialing.
    pub(super) fn new(
        address: &Address,
        keys: Option<(KeyPair, PublicKey)>,
        routing_id: RoutingId,
        waker: Waker,
    ) -> Self {
        let seed = routing_id
            .0
            .iter()
            .fold(0, |seed: u64, byte| seed.wrapping_mul(0x100_0000_01b3) ^ u64::from(*byte));
        let mut link = Self {
            connection: None,
            address: address.clone(),
            keys,
            routing_id,
            candidates: Candidates::new(),
            attempts: 0,
            failures: 0,
            reconnect_max_ms: RECONNECT_MAX_MS,
            handshake_closes: 0,
            speaks: false,
            jitter: fastrand::Rng::with_seed(seed),
            dialing: None,
            failure: None,
            waker,
        };
        link.dial(Duration::ZERO);
        link
    }

    fn dial(&mut self, wait: Duration) {
        let address = self.address.clone();
        let mut candidates = std::mem::take(&mut self.candidates);
        let waits_for_peer = self.failures >= SEND_FIRST_FAILURES_MAX;
        self.dialing = Some(Box::pin(async move {
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            let connected = connect(&address, &mut candidates).await;
            let speaks = match &connected {
                Ok(stream) if waits_for_peer => stream.speaks_first().await,
                Ok(_) | Err(_) => false,
            };
            Dialed { candidates, connected, speaks }
        }));
    }

    /// The CURVE state for the next connection; `None` if the link is unencrypted.
    pub(super) fn curve(&self) -> Result<Option<CurveSession>, Broken> {
        let keys = self.keys.as_ref();
        keys.map(|(ours, theirs)| CurveSession::client(ours.clone(), *theirs)).transpose()
    }

    /// A connected socket and the routing id to announce on it; `None` if pending, with the waker
    /// registered.
    pub(super) fn poll(&mut self) -> Option<(PeerStream, RoutingId)> {
        loop {
            let dialing = self.dialing.as_mut()?;
            match dialing.as_mut().poll(&mut Context::from_waker(&self.waker)) {
                Poll::Pending => return None,
                Poll::Ready(Dialed { candidates, connected: Ok(stream), speaks }) => {
                    self.dialing = None;
                    self.candidates = candidates;
                    self.speaks = speaks;
                    let name = match self.attempts {
                        0 => self.routing_id,
                        number => self.routing_id.for_connection(number),
                    };
                    self.attempts = self.attempts.wrapping_add(1);
                    return Some((stream, name));
                }
                Poll::Ready(Dialed { connected: Err(error), .. }) => {
                    tracing::debug!(address = %self.address, %error, "cannot connect; retrying");
                    self.failure = Some(cause(&error));
                    self.lost(false);
                }
            }
        }
    }

    /// Whether the host name has an untried address, which may lead to the right node.
    pub(super) fn has_untried_address(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Counts consecutive connections that closed during the handshake after the listener had sent
    /// data. A listener that sent nothing resets the count: it may be a proxy waiting for its
    /// backend.
    pub(super) fn handshake_closed(&mut self, has_received: bool) -> u32 {
        let has_received = has_received || self.speaks;
        self.handshake_closes =
            if has_received { self.handshake_closes.saturating_add(1) } else { 0 };
        self.handshake_closes
    }

    /// Dials the next untried address of the host name.
    pub(super) fn try_another(&mut self) {
        self.connection = None;
        self.dial(Duration::ZERO);
    }

    /// Redials after a backoff delay; `was_good` resets the backoff.
    pub(super) fn lost(&mut self, was_good: bool) {
        self.connection = None;
        if was_good {
            self.handshake_closes = 0;
        }
        // The name may resolve to another host by now.
        self.candidates.clear();
        self.failures = if was_good { 0 } else { self.failures.saturating_add(1) };
        let backoff = ExponentialBackoff::from_millis(RECONNECT_MS, self.reconnect_max_ms);
        let wait = backoff.delay(self.failures.saturating_sub(1), self.jitter.f64());
        self.dial(wait);
    }
}

/// Connects to the next of the `candidates` for an address, resolving it again if none is left.
async fn connect(address: &Address, candidates: &mut Candidates) -> io::Result<PeerStream> {
    match address {
        Address::Inproc { .. } => Err(io::Error::other(NO_INPROC)),
        Address::Ipc { path } => PeerStream::connect_unix(path).await,
        Address::Tcp { host, port, .. } => {
            if candidates.is_empty() {
                candidates.extend(resolving::resolve(host, *port).await?);
            }
            PeerStream::connect_tcp(candidates).await
        }
    }
}

/// A human-readable reason for a failed connection attempt.
fn cause(error: &io::Error) -> String {
    let is_refused = [io::ErrorKind::ConnectionRefused, io::ErrorKind::NotFound];
    if is_refused.contains(&error.kind()) {
        "nothing is listening (connection refused)".to_owned()
    } else {
        error.to_string()
    }
}

/// Why a dialed link has failed permanently, if it has. The wording matches the libzmq transport.
pub(super) fn permanent_failure(
    loss: &LossReason,
    encrypted: bool,
    handshake_closes: u32,
) -> Option<&'static str> {
    let wrong_peer = if encrypted {
        OTHER_KEY
    } else {
        "the peer uses another protocol, or requires a key: HOST:PORT#KEY"
    };
    match loss {
        LossReason::Wire(WireError::Refused) if encrypted => Some(KEY_NOT_ALLOWED),
        LossReason::Wire(_) => Some(wrong_peer),
        // A peer that cannot read our first message sends its ZMTP greeting and disconnects. A
        // single disconnect is not conclusive, because the peer may have crashed.
        LossReason::Closed | LossReason::Io(_) => {
            (handshake_closes >= HANDSHAKE_CLOSES_MAX).then_some(wrong_peer)
        }
        LossReason::Key | LossReason::Silence | LossReason::Taken | LossReason::Tls(_) => None,
    }
}
