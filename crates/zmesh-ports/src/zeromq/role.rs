//! What a socket does in the mesh, which follows from its type.
//!
//! Pure.

use crate::transport::zmtp::Metadata;

/// The start of the routing id of a DEALER that serves instead of calling. Unlike a message, the
/// routing id is sent again after every reconnect.
const WORKER_ID: &[u8] = b"zmesh.worker";
/// The reason for which other sockets are refused.
pub(super) const UNSUPPORTED: &str = "this socket type is not served: use REQ, DEALER, REP, ROUTER, SUB, XSUB, PUB, XPUB or PUSH, \
     or give a PULL socket its subject with --zmq-bind";

/// What a socket does.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SocketRole {
    /// Publishes what its peer has subscribed to.
    Publisher,
    /// Publishes without waiting for a subscription.
    Pusher,
    Requester,
    Subscriber,
    Worker,
}

impl SocketRole {
    /// Returns the role of a socket, or `None` if its type has none.
    pub(super) fn of(peer: &Metadata) -> Option<Self> {
        Some(match &peer.socket_type[..] {
            b"DEALER" if peer.routing_id.starts_with(WORKER_ID) => Self::Worker,
            b"DEALER" | b"REQ" => Self::Requester,
            b"PUB" | b"XPUB" => Self::Publisher,
            b"PUSH" => Self::Pusher,
            b"REP" | b"ROUTER" => Self::Worker,
            b"SUB" | b"XSUB" => Self::Subscriber,
            _ => return None,
        })
    }

    /// Returns the socket type with which the port answers.
    pub(super) const fn counterpart(self) -> &'static str {
        match self {
            Self::Publisher => "SUB",
            Self::Pusher => "PULL",
            Self::Requester => "ROUTER",
            Self::Subscriber => "PUB",
            Self::Worker => "DEALER",
        }
    }
}
