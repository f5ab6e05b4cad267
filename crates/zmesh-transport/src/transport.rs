//! Moves whole messages between nodes: one listener that accepts many peers, and one link for each
//! dialed address.
//!
//! A transport deals only in routes and bytes. Message semantics, peer identity and liveness belong
//! to the layers above. Those layers do not depend on libzmq, so the transport implementation is
//! configurable.
//!
//! # Contract
//!
//! 1. Nothing blocks. [`Transport::send`] accepts a message or fails immediately.
//! 2. A message arrives whole or not at all, and at most once. Messages on one route arrive in the
//!    order they were sent, for the lifetime of the connection.
//! 3. [`SendError::Full`] is followed by an [`Event::Writable`] for that route when a retry is
//!    worthwhile. The event may be spurious: the retry can fail again. A failed connection may
//!    count as full until its input has been delivered. A link then reports [`Event::NotReady`].
//! 4. A dialed link reports [`Event::Ready`] when it can carry messages and [`Event::NotReady`]
//!    when the connection is lost, and reconnects automatically with backoff. While it is not
//!    ready, `send` fails with [`SendError::NotConnected`]: nothing is queued, and nothing accepted
//!    before a loss is delivered after it.
//! 5. No event signals that a peer of the listener has disconnected, but a [`Report`] may. `send`
//!    to a closed route fails with [`SendError::NotConnected`].
//! 6. A message larger than [`Options::message_bytes_max`] never reaches the receiver.
//! 7. Each connection of a link has a distinct routing id. The first connection uses the id passed
//!    to [`Transport::dial`], and later ones use [`RoutingId::for_connection`]. Otherwise a
//!    listener that has not yet noticed a lost connection would ignore the new one as a duplicate.
//! 8. After calling any other method, the caller must call [`Transport::poll_event`] before its
//!    task sleeps.
//! 9. An implementation may move bytes, accept and connect only while it is polled.
//! 10. Dropping the transport closes everything immediately, without waiting for peers.
//!     [`Transport::linger`] and [`Transport::close`] deliver the accepted messages first.
//! 11. A link to an address with a key is encrypted, and is ready only once the listener has proved
//!     that it owns that key. A link to an address without a key is neither encrypted nor
//!     authenticated. The listener of a transport with keys accepts only peers that prove a key on
//!     the allow-list, and reports that key with each message. Removing a key from the list does
//!     not close existing connections.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

mod address;
pub(crate) mod cause;
#[cfg(test)]
mod conformance;
#[cfg(feature = "libzmq")]
pub mod libzmq;
mod listening;
pub mod memory;
pub mod native;
pub mod refusal_log;
mod report;
mod resolving;
mod run_queue;
mod wakers;
pub mod zmtp;

pub use address::{Address, InvalidAddress};
pub use report::Report;

use crate::keys::{AllowList, PublicKey};

/// The maximum reconnect delay of a link that was [dialed eagerly](Transport::dial_eagerly).
const EAGER_RECONNECT_MAX_MS: u16 = 400;

/// Sends and receives messages. The [module documentation](self) defines the contract.
pub trait Transport: Send {
    /// Starts listening on `address` and returns the address that peers can dial, with a wildcard
    /// port replaced by the actual one.
    ///
    /// # Errors
    ///
    /// [`BindError`]: binding failed. A transport listens on at most one address at a time.
    fn bind(&mut self, address: &Address) -> Result<Address, BindError>;

    /// Stops listening, and closes all inbound connections.
    fn unbind(&mut self);

    /// Returns a function that frees the bound address at once, from any thread, if the transport
    /// can do that. The inbound connections stay open.
    fn address_release(&self) -> Option<Box<dyn Fn() + Send + Sync>> {
        None
    }

    /// Opens a link to `address`, identified locally by `link` and to the listener by `routing_id`.
    ///
    /// Returns immediately; [`Event::Ready`] reports when the link is connected. A host name is
    /// resolved in the background, and again after every failure.
    ///
    /// # Errors
    ///
    /// [`DialError`]: no link was opened.
    fn dial(
        &mut self,
        link: LinkId,
        address: &Address,
        routing_id: RoutingId,
    ) -> Result<(), DialError>;

    /// Like [`dial`](Self::dial), but with a reconnect backoff of less than half a second. For the
    /// few links on which many nodes depend.
    ///
    /// # Errors
    ///
    /// The same as for [`dial`](Self::dial).
    fn dial_eagerly(
        &mut self,
        link: LinkId,
        address: &Address,
        routing_id: RoutingId,
    ) -> Result<(), DialError> {
        self.dial(link, address, routing_id)
    }

    /// Closes a link; no further events are reported for it. Unknown links are ignored.
    fn hang_up(&mut self, link: LinkId);

    /// Sends one message without blocking.
    ///
    /// # Errors
    ///
    /// [`SendError`]: the message was not accepted, and nothing was sent.
    fn send(&mut self, route: Route, message: &Bytes) -> Result<(), SendError>;

    /// Like [`send`](Self::send), for one message that is `head` followed by a large `tail`. A
    /// transport that writes both from where they are saves a copy.
    ///
    /// # Errors
    ///
    /// The same as for [`send`](Self::send).
    fn send_pieces(&mut self, route: Route, head: &Bytes, tail: &Bytes) -> Result<(), SendError> {
        self.send(route, &zmesh_base::buffers::joined(head, tail))
    }

    /// The next event, or `Pending` with the waker registered.
    ///
    /// The caller decides how many events to handle per loop iteration, and must yield to the
    /// runtime every few iterations: a descriptor-based implementation learns of readiness only
    /// when the runtime runs. Routes are served round-robin, so a flood on one does not delay the
    /// others.
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Event>;

    /// The next report, if any. Reports are ordered after the events already polled.
    fn next_report(&mut self) -> Option<Report> {
        None
    }

    /// Sets the allow-list for new connections. Until the first call, no peer is accepted. Has no
    /// effect on a transport without keys.
    fn allow(&mut self, allowed: Arc<AllowList>) {
        drop(allowed);
    }

    /// Lets the listener give its `name` and its key to whoever knows one of the `cluster_keys`, so
    /// that join tokens find new members. Only the native transport can.
    fn answer_lookups(
        &mut self,
        name: &crate::id::NodeId,
        cluster_keys: Vec<crate::keys::KeyPair>,
    ) {
        drop((name, cluster_keys));
    }

    /// Uses these keys for the links that are dialed from now on. The native transport also uses
    /// them for the connections that it accepts.
    fn replace_keys(&mut self, keys: crate::keys::KeyPair) {
        drop(keys);
    }

    /// Keeps a silent connection open for at least `timeout`, and never for less than by default.
    /// A node passes its ghost timeout before it binds or dials.
    fn tolerate_silence(&mut self, timeout: Duration) {
        let _ = timeout;
    }

    /// The transport's cumulative counters.
    fn counters(&self) -> Counters;

    /// Whether the transport can deliver messages after its runtime has ended. If so, the end of
    /// the runtime waits for [`linger`](Self::linger) and [`close`](Self::close).
    fn has_sockets(&self) -> bool {
        false
    }

    /// Moves accepted messages towards their peers and discards incoming ones, without relying on
    /// the runtime. An owner that stops calls this repeatedly instead of
    /// [`poll_event`](Self::poll_event). `is_complete` means that it will not send again.
    fn linger(&mut self, is_complete: bool) -> Linger {
        let _ = is_complete;
        Linger::Quiet
    }

    /// Closes every socket after [`linger`](Self::linger), and returns whether that has completed.
    /// The owner calls this repeatedly, for at most `limit`.
    fn close(&mut self, limit: Duration) -> bool {
        let _ = limit;
        true
    }
}

/// The state of a transport whose owner is stopping. See [`Transport::linger`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Linger {
    /// Messages are waiting to be written, or a peer has sent something.
    Busy,
    /// Nothing more can be delivered.
    Done,
    /// Nothing has happened, but peers may still be reading.
    Quiet,
}

/// Identifies a dialed link. Chosen by the caller and never reused.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct LinkId(pub u64);

/// The id by which a listener identifies an inbound connection.
///
/// It has 16 bytes: a marker, the dialer's incarnation and a number that is never reused. It routes
/// replies and does not authenticate the sender.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
// Every message copies its route, and an unaligned copy stalls the processor.
#[repr(align(8))]
pub struct RoutingId(pub [u8; Self::BYTES]);

impl RoutingId {
    /// The length of a routing id.
    pub const BYTES: usize = 16;
    /// The first byte. It is non-zero because ZeroMQ reserves a leading zero for generated ids.
    const MARKER: u8 = b'z';

    /// The routing id of the `number`th link of this incarnation. Only the low 32 bits of `number`
    /// are used; the 16 bits above them number the link's connections.
    pub fn new(incarnation: crate::id::Incarnation, number: u64) -> Self {
        let mut bytes = [0; Self::BYTES];
        bytes[0] = Self::MARKER;
        bytes[1] = 1;
        bytes[2..10].copy_from_slice(&incarnation.0.to_le_bytes());
        bytes[10..14].copy_from_slice(&number.to_le_bytes()[..4]);
        Self(bytes)
    }

    /// The routing id of the `connection`th connection of this link; 0 is the first.
    #[must_use]
    pub fn for_connection(mut self, connection: u16) -> Self {
        self.0[14..].copy_from_slice(&connection.to_le_bytes());
        self
    }

    /// Whether both are connections of one incarnation, and this one was opened first.
    pub fn is_older_than(self, other: Self) -> bool {
        let age = |Self([.., a, b, c, d, e, f]): Self| {
            (u32::from_le_bytes([a, b, c, d]), u16::from_le_bytes([e, f]))
        };
        self.0[..10] == other.0[..10] && age(self) < age(other)
    }

    /// Parses a received routing id; `None` if it is not in zmesh's format.
    pub fn from_wire(bytes: &[u8]) -> Option<Self> {
        let bytes: [u8; Self::BYTES] = bytes.try_into().ok()?;
        (bytes[0] == Self::MARKER && bytes[1] == 1).then_some(Self(bytes))
    }
}

impl fmt::Debug for RoutingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[2..].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The source or destination of a message.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Route {
    /// A peer that dialed our listener.
    Downstream(RoutingId),
    /// A link that we dialed.
    Upstream(LinkId),
}

/// A link is closed permanently after this many consecutive connections were closed during the
/// handshake.
const HANDSHAKE_CLOSES_MAX: u32 = 3;

/// An event from a transport.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Event {
    /// A link has failed permanently, for example because authentication failed.
    Closed {
        /// The link.
        link: LinkId,
        /// A human-readable reason.
        reason: String,
    },
    /// A message arrived.
    Message {
        /// The route it arrived on.
        route: Route,
        /// The sender's authenticated key. `None` if the listener has no keys, or on a dialed link,
        /// whose key is in the address.
        sender: Option<PublicKey>,
        /// The message body.
        message: Bytes,
    },
    /// A link lost its connection and is reconnecting.
    NotReady {
        /// The link.
        link: LinkId,
    },
    /// A link is connected. The peer has not sent anything yet.
    Ready {
        /// The link.
        link: LinkId,
    },
    /// A route that was full may be writable again.
    Writable {
        /// The route.
        route: Route,
    },
}

/// Why a message was not accepted.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The queue to this route is full.
    #[error("the queue to the peer is full")]
    Full,
    /// There is no connection on this route.
    #[error("not connected")]
    NotConnected,
    /// The message is larger than the limit.
    #[error("message of {bytes} bytes is over the limit of {max}")]
    TooLarge {
        /// The size of the message.
        bytes: usize,
        /// The limit.
        max: usize,
    },
}

/// Why binding failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The transport is already listening.
    #[error("already bound to {0}")]
    AlreadyBound(Address),
    /// The operating system or the library rejected the address.
    #[error("cannot bind {address}: {reason}")]
    Refused {
        /// The requested address.
        address: Address,
        /// A human-readable reason.
        reason: String,
    },
}

/// Why no link was opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DialError {
    /// The operating system or the library rejected the call, for example because it ran out of
    /// descriptors.
    #[error("cannot dial {address}: {reason}")]
    Refused {
        /// The requested address.
        address: Address,
        /// A human-readable reason.
        reason: String,
    },
}

/// Limits of a transport.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Options {
    /// Maximum queued messages in each direction of each connection [default: 256]. Larger: a slow
    /// peer costs more memory. Smaller: bursts stall.
    pub queue_messages_max: u32,
    /// Maximum message size [default: 8 MiB + 4 KiB]. Receiving a larger message closes the
    /// connection.
    pub message_bytes_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self { queue_messages_max: 256, message_bytes_max: 8 * 1024 * 1024 + 4096 }
    }
}

/// The available transports for real networks. They interoperate with each other.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Kind {
    /// The widely used ZeroMQ library; has an I/O thread and supports `inproc` addresses.
    Libzmq,
    /// Reads and writes sockets directly, without an I/O thread, which is several times faster.
    /// Supports only TCP and Unix sockets, and a node that is not polled for the ghost timeout
    /// loses its connections.
    #[default]
    Native,
}

impl Kind {
    /// The default transport for a node with these addresses: the fastest one that supports them
    /// all.
    pub fn for_addresses<'a>(addresses: impl IntoIterator<Item = &'a Address>) -> Self {
        let is_inproc = |address: &Address| matches!(address, Address::Inproc { .. });
        if addresses.into_iter().any(is_inproc) { Self::Libzmq } else { Self::Native }
    }

    /// The default limit on how long a node busy-polls before it sleeps. It is zero for libzmq,
    /// whose I/O thread sleeps regardless and needs the CPU that polling would use.
    pub const fn busy_poll(self) -> Duration {
        match self {
            Self::Libzmq => Duration::ZERO,
            Self::Native => Duration::from_micros(200),
        }
    }
}

/// The name used in flags and configuration files.
impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Libzmq => "libzmq",
            Self::Native => "native",
        })
    }
}

/// Cumulative counters of a transport.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Counters {
    /// Messages received and delivered to the caller.
    pub received: u64,
    /// Messages accepted for sending.
    pub sent: u64,
    /// Messages dropped because they were not exactly one valid routing id and one body.
    pub dropped_malformed: u64,
    /// Connections accepted by the listener.
    pub accepted: u64,
    /// Connections that failed the transport's handshake, for example because their key is not
    /// allowed.
    pub handshakes_failed: u64,
}

/// The longest TTL that a ping announces. libzmq converts a received TTL to milliseconds in 16 bits,
/// so it would take 66 s for half a second.
const TTL_MAX: Duration = Duration::from_secs(65);

/// The idle timeout of a transport's connections.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct IdleTimeout(Duration);

impl IdleTimeout {
    /// The default and the minimum, which equals the default ghost timeout.
    const MIN: Self = Self(Duration::from_secs(10));

    fn at_least(timeout: Duration) -> Self {
        Self(timeout.max(Self::MIN.0))
    }

    fn duration(self) -> Duration {
        self.0
    }

    /// The TTL of our pings, in tenths of a second. Zero leaves the timeout to the peer.
    fn ttl_tenths(self) -> u16 {
        if self.0 > TTL_MAX { 0 } else { u16::try_from(self.0.as_millis() / 100).unwrap_or(0) }
    }

    /// The timeout for a peer whose pings have this TTL. Only a TTL below the default counts, so
    /// that a peer with default settings does not undo a longer timeout.
    fn for_peer(self, ttl: Duration) -> Duration {
        if ttl.is_zero() || ttl >= Self::MIN.0 { self.duration() } else { ttl }
    }
}
