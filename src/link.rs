//! The two ends of a link, and what each reports in a node's [events](crate::Event).
//!
//! A node that connects to an address is the *dialer* of that link, and the node that has bound the
//! address is its *listener*. The link is up from the handshake until either end says goodbye, or
//! stays silent for the ghost timeout of the [`Heartbeat`](crate::Heartbeat).

pub use zmesh_mesh::wire::handshake::RefuseReason;

/// The end that connects.
pub mod dialer {
    pub use zmesh_mesh::link::dialer::DialerEvent;
}

/// The settings that both ends should share.
pub mod greeting {
    pub use zmesh_mesh::link::heartbeat::Heartbeat;
}

/// The end that has bound an address.
pub mod listener {
    pub use zmesh_mesh::link::listener::ListenerEvent;
}
