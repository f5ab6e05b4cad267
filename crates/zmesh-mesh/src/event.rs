//! The events that a node reports about itself and its peers.

pub(crate) mod stream;
pub(crate) mod unlinked;

use zmesh_base::error::ErrorCode;
use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::labels::Labels;
use zmesh_transport::transport::Address;

use self::unlinked::Unlinked;
pub(crate) use crate::link::Direction;
use crate::link::dialer::DialerEvent;
use crate::link::identity::{LeaveReason, PeerInfo};
use crate::link::listener::ListenerEvent;

/// Which part of a node an event or an error comes from.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Source {
    /// The link that we dialed to this address.
    Client(Address),
    /// Routing: no peer matches.
    Node,
    /// The listener.
    Server,
}

/// What happened to the node, to a peer or to a transport.
///
/// If two nodes have dialed each other, they have two links, which join and leave independently.
/// The peer is routable while at least one link has joined.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Event {
    /// An event of an outbound link.
    Client {
        /// The address that was dialed.
        address: Address,
        /// What happened.
        event: DialerEvent,
    },
    /// A failure that is not returned to any caller.
    Error {
        /// Where the failure occurred.
        source: Source,
        /// The stable error code.
        code: ErrorCode,
        /// A human-readable message.
        message: String,
    },
    /// A remote node, or a new incarnation of it, became reachable through a linked node.
    NodeReachable {
        /// The remote node.
        node: NodeId,
        /// The linked node through which it is reached.
        via: NodeId,
        /// The remote node's labels.
        labels: Labels,
    },
    /// A remote node is no longer reachable.
    NodeUnreachable {
        /// The remote node.
        node: NodeId,
    },
    /// A link to a peer has joined: the peer is routable.
    PeerJoined {
        /// The peer.
        peer: PeerInfo,
        /// The direction of the link.
        direction: Direction,
    },
    /// A peer dropped ticks of this node because its handlers are too slow. At most one event a
    /// second.
    PeerDroppedTicks {
        /// The peer.
        peer: NodeId,
        /// The subject of the last dropped tick.
        subject: String,
        /// The number of ticks dropped since the last such event.
        ticks: u64,
    },
    /// A peer changed its labels.
    PeerLabels {
        /// The peer.
        peer: NodeId,
        /// All of the peer's labels.
        labels: Labels,
    },
    /// A link to a peer has left. Emitted exactly once for each `PeerJoined`.
    PeerLeft {
        /// The peer.
        peer: NodeId,
        /// The peer's incarnation.
        incarnation: Incarnation,
        /// The direction of the link.
        direction: Direction,
        /// Why the peer left.
        reason: LeaveReason,
    },
    /// The node is started; peers can dial `address`, if it listens.
    Ready {
        /// The address at which peers can dial the node.
        address: Option<Address>,
    },
    /// An event of the listener.
    Server(ListenerEvent),
    /// The node has stopped; this is the last event.
    Stopped,
    /// This node dropped ticks because their handlers are too slow. At most one event a second for
    /// each sender.
    TicksDropped {
        /// The sender of the ticks.
        peer: NodeId,
        /// The subject of the last dropped tick.
        subject: String,
        /// The number of ticks dropped since the last such event.
        ticks: u64,
    },
    /// A configured address has no link, and the failure has persisted or is not transient.
    /// Repeated once a minute, and when the cause changes.
    /// [`Mesh::unlinked`](crate::mesh::Mesh::unlinked) lists all such addresses.
    Unlinked(Unlinked),
    /// A transport can send and receive.
    TransportReady(Source),
    /// A transport lost its connection.
    TransportNotReady(Source),
    /// A transport is closed permanently.
    TransportClosed(Source),
}
