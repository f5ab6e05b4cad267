//! The messages of the handshake: what a node states about itself in `Hello` and `Welcome`, and why
//! a listener refuses it.
//!
//! Pure.

use serde::{Deserialize, Serialize};
use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::labels::Labels;
use zmesh_transport::transport::Address;

/// Maximum length of a cluster name.
pub const CLUSTER_NAME_BYTES_MAX: usize = 64;

/// The [feature bits](Handshake::features) of a zmesh node.
pub const FEATURES: u64 = HEADERS_FEATURE | DIGESTS_FEATURE;

/// The feature bit for envelopes with [headers](zmesh_protocol::headers).
pub const HEADERS_FEATURE: u64 = 1;

/// The feature bit of a node that asks for gossip with a [digest](super::system::GossipDigest).
pub const DIGESTS_FEATURE: u64 = 2;

/// What a node says about itself: the dialer in its `Hello`, and the listener in its `Welcome`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Handshake {
    /// The sender's protocol version.
    pub version: u8,
    /// The mesh the sender belongs to.
    pub cluster: String,
    /// The sender's name.
    pub node: NodeId,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The sender's dialable address; `None` if it does not listen.
    pub address: Option<Address>,
    /// The sender's labels.
    pub labels: Labels,
    /// How many times the labels have changed in this incarnation [default: 0].
    #[serde(default)]
    pub revision: u64,
    /// The optional parts of the protocol that the sender supports [default: none]. Unknown bits are
    /// ignored.
    #[serde(default)]
    pub features: u64,
}

/// Why a node may not join.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum RefuseReason {
    /// The listener has reached its peer limit.
    #[error("the node accepts no more peers")]
    Capacity,
    /// The nodes belong to different meshes.
    #[error("the node belongs to another cluster")]
    Cluster,
    /// Another live node has this id.
    #[error("another node with this id has joined")]
    DuplicateId,
    /// The node's name is not allowed for its key.
    #[error("the key is not allowed under this name")]
    Key,
    /// The node dialed itself.
    #[error("the node dialed itself")]
    Itself,
    /// The handshake message violates a protocol limit.
    #[error("the handshake is malformed")]
    Malformed,
    /// A newer incarnation of the node has joined.
    #[error("a newer incarnation of this node has joined")]
    Stale,
    /// The application rejected the peer.
    #[error("the application refused")]
    Application,
    /// The nodes have no protocol version in common.
    #[error("the node speaks another version of the protocol")]
    Version,
    /// The listener is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// The other node runs a release before 0.4.0. It is sent `Version`, a reason that it knows.
    #[error("the node runs a release of zmesh before 0.4.0: upgrade it")]
    #[serde(rename(serialize = "Version"), skip_deserializing)]
    Outdated,
}

/// The body of a refusal.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Refusal {
    /// Why the handshake was rejected.
    pub reason: RefuseReason,
}
