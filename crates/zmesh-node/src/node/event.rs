//! The events that a node reports about itself and its peers.

use super::unlinked::Unlinked;
use crate::error::ErrorCode;
use crate::id::{Incarnation, NodeId};
pub use crate::link::Direction;
use crate::link::dialer::DialerEvent;
use crate::link::greeting::{LeaveReason, PeerInfo};
use crate::link::listener::ListenerEvent;
use crate::protocol::system::Labels;
use crate::transport::Address;

/// Which part of a node an event or an error comes from.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Source {
    /// The link that we dialed to this address.
    Client(Address),
    /// Routing: no peer fits.
    Node,
    /// The listener.
    Server,
}

/// What happened to the node, to a peer or to a transport.
///
/// If two nodes have dialed each other, they have two links, each of which joins and leaves by itself. The
/// peer is routable while at least one link has joined.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Event {
    /// A dialing link reports.
    Client {
        /// The address that was dialed.
        address: Address,
        /// What happened.
        event: DialerEvent,
    },
    /// Something failed that no caller waits for.
    Error {
        /// Where.
        source: Source,
        /// As a stable code.
        code: ErrorCode,
        /// For people.
        message: String,
    },
    /// A node without a link can be reached through another one, or its new incarnation can.
    NodeReachable {
        /// Who.
        node: NodeId,
        /// The linked node that leads there.
        via: NodeId,
        /// Its labels.
        labels: Labels,
    },
    /// A node without a link cannot be reached through others any more.
    NodeUnreachable {
        /// Who.
        node: NodeId,
    },
    /// A link to a peer has joined: the peer is routable.
    PeerJoined {
        /// Who.
        peer: PeerInfo,
        /// By which kind of link.
        direction: Direction,
    },
    /// A peer dropped ticks of this node because its handlers are too slow. At most one event a second.
    PeerDroppedTicks {
        /// Who.
        peer: NodeId,
        /// The subject of the last one.
        subject: String,
        /// How many since the last such event.
        ticks: u64,
    },
    /// A peer changed its labels.
    PeerLabels {
        /// Who.
        peer: NodeId,
        /// All its labels.
        labels: Labels,
    },
    /// A link to a peer has left; exactly one for each `PeerJoined`.
    PeerLeft {
        /// Who.
        peer: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
        /// Which kind of link.
        direction: Direction,
        /// Why.
        reason: LeaveReason,
    },
    /// The node is started; peers can dial `address`, if it listens.
    Ready {
        /// Where peers can dial it.
        address: Option<Address>,
    },
    /// The listener reports.
    Server(ListenerEvent),
    /// The node has stopped; nothing follows.
    Stopped,
    /// This node dropped ticks because their handlers are too slow. At most one event a second for each
    /// sender.
    TicksDropped {
        /// Who sent them.
        peer: NodeId,
        /// The subject of the last one.
        subject: String,
        /// How many since the last such event.
        ticks: u64,
    },
    /// An address that the node was given has no link, and that lasts or will not pass by itself. It comes again
    /// once a minute, and when the cause changes. [`Node::unlinked`](super::Node::unlinked) has them all.
    Unlinked(Unlinked),
    /// A transport can send and receive.
    TransportReady(Source),
    /// A transport lost its connection.
    TransportNotReady(Source),
    /// A transport is closed for good.
    TransportClosed(Source),
}
