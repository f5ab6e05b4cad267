//! Deprecated aliases for modules and types that were renamed since earlier releases.

/// The dialing side of a link.
#[deprecated(note = "renamed to `zmesh::link::dialer`")]
pub mod client {
    pub use crate::link::dialer::*;
    pub use crate::link::dialer::{Dialer as Client, DialerEvent as ClientEvent};
}

/// Peer discovery by gossip.
#[deprecated(note = "renamed to `zmesh::link::discovery`")]
pub mod discovery {
    pub use crate::link::discovery::*;
}

/// Handshake types shared by both sides of a link.
#[deprecated(note = "renamed to `zmesh::link::greeting`")]
pub mod presence {
    pub use crate::link::greeting::*;
}

/// The listening side of links.
#[deprecated(note = "renamed to `zmesh::link::listener`")]
pub mod server {
    pub use crate::link::listener::*;
    pub use crate::link::listener::{Listener as Server, ListenerEvent as ServerEvent};
}

/// The policy for which addresses a node dials.
#[deprecated(note = "renamed to `zmesh::link::trust`")]
pub mod trust {
    pub use crate::link::trust::*;
}
