//! Shell: A dialed link across its connections: when it tries again, and under which name.
//!
//! Dials and waits. Invariant: each attempt has a routing id of its own.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::curve::{Broken, Curve};
use super::socket::{NO_INPROC, Stream};
use crate::keys::{KeyPair, PublicKey};
use crate::transport::{Address, RoutingId, resolving};

/// The first wait before dialing again.
const RECONNECT_MS: u64 = 100;
/// After so many failures we let the other end speak first: libzmq hangs up on who has the wrong key without
/// a word if it can read that at once.
const HASTY_MAX: u32 = 2;
/// The longest wait before dialing again.
const RECONNECT_MAX_MS: u64 = 5_000;

/// The addresses of a host that were not tried yet.
type Places = VecDeque<SocketAddr>;
type Dialing = Pin<Box<dyn Future<Output = Dialed> + Send>>;

struct Dialed {
    places: Places,
    connected: io::Result<Stream>,
    /// Whether the other end has said something before we did.
    speaks: bool,
}

/// See the [module](self).
pub(super) struct Link {
    /// Its connection, if it has one.
    pub(super) connection: Option<u64>,
    address: Address,
    /// Our keys, and that of who is to be there.
    keys: Option<(KeyPair, PublicKey)>,
    routing_id: RoutingId,
    places: Places,
    attempts: u16,
    failures: u32,
    /// Connections in a row on which somebody spoke, and hung up before they were established.
    turned_away: u32,
    /// Whether somebody spoke first on the last connection.
    speaks: bool,
    jitter: fastrand::Rng,
    dialing: Option<Dialing>,
    /// Why the last attempt to connect failed, until somebody takes it.
    pub(super) failure: Option<String>,
    waker: Waker,
}

impl Link {
    /// A link that is being dialed.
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
            places: Places::new(),
            attempts: 0,
            failures: 0,
            turned_away: 0,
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
        let mut places = std::mem::take(&mut self.places);
        let is_careful = self.failures >= HASTY_MAX;
        self.dialing = Some(Box::pin(async move {
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            let connected = connect(&address, &mut places).await;
            let speaks = match &connected {
                Ok(stream) if is_careful => stream.speaks_first().await,
                Ok(_) | Err(_) => false,
            };
            Dialed { places, connected, speaks }
        }));
    }

    /// What encrypts the next connection; none if it is in clear text.
    pub(super) fn curve(&self) -> Result<Option<Curve>, Broken> {
        let keys = self.keys.as_ref();
        keys.map(|(ours, theirs)| Curve::client(ours.clone(), *theirs)).transpose()
    }

    /// A connected socket and the name to announce on it; `None` while there is nothing to do
    /// until the waker is woken.
    pub(super) fn poll(&mut self) -> Option<(Stream, RoutingId)> {
        loop {
            let dialing = self.dialing.as_mut()?;
            match dialing.as_mut().poll(&mut Context::from_waker(&self.waker)) {
                Poll::Pending => return None,
                Poll::Ready(Dialed { places, connected: Ok(stream), speaks }) => {
                    (self.dialing, self.places, self.speaks) = (None, places, speaks);
                    let name = match self.attempts {
                        0 => self.routing_id,
                        number => self.routing_id.for_connection(number),
                    };
                    self.attempts = self.attempts.wrapping_add(1);
                    return Some((stream, name));
                }
                Poll::Ready(Dialed { connected: Err(error), .. }) => {
                    tracing::debug!(address = %self.address, %error, "cannot connect; trying again");
                    self.failure = Some(cause(&error));
                    self.lost(false);
                }
            }
        }
    }

    /// Whether the name has another address, at which the right node may be.
    pub(super) fn has_another(&self) -> bool {
        !self.places.is_empty()
    }

    /// Counts the connections in a row that ended before they were established, though somebody `has_spoken`.
    /// Where nobody has, a forwarder may be waiting for the program behind it.
    pub(super) fn turned_away(&mut self, has_spoken: bool) -> u32 {
        let has_spoken = has_spoken || self.speaks;
        self.turned_away = if has_spoken { self.turned_away.saturating_add(1) } else { 0 };
        self.turned_away
    }

    /// Dials another address of the name that was not tried.
    pub(super) fn try_another(&mut self) {
        self.connection = None;
        self.dial(Duration::ZERO);
    }

    /// Dials again, at once or later; `was_good` forgets earlier failures.
    pub(super) fn lost(&mut self, was_good: bool) {
        self.connection = None;
        if was_good {
            self.turned_away = 0;
        }
        // The name may belong to another host by now.
        self.places.clear();
        self.failures = if was_good { 0 } else { self.failures.saturating_add(1) };
        let longest = RECONNECT_MAX_MS.min(RECONNECT_MS << self.failures.saturating_sub(1).min(16));
        // Between half of it and all of it, so that peers do not come back all at once.
        let wait = self.jitter.u64(longest / 2..=longest);
        self.dial(Duration::from_millis(wait));
    }
}

/// Connects to the next of the `places` of an address, which are looked up if none is left.
async fn connect(address: &Address, places: &mut Places) -> io::Result<Stream> {
    match address {
        Address::Inproc { .. } => Err(io::Error::other(NO_INPROC)),
        Address::Ipc { path } => Stream::connect_unix(path).await,
        Address::Tcp { host, port, .. } => {
            if places.is_empty() {
                places.extend(resolving::resolve(host, *port).await?);
            }
            Stream::connect_tcp(places).await
        }
    }
}

/// Why a connection could not be made, for people.
fn cause(error: &io::Error) -> String {
    let is_refused = [io::ErrorKind::ConnectionRefused, io::ErrorKind::NotFound];
    match is_refused.contains(&error.kind()) {
        true => "nobody listens there (connection refused)".to_owned(),
        false => error.to_string(),
    }
}
