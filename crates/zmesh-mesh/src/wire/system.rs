//! System messages: the handshake, heartbeats, labels and peer gossip.
//!
//! Each is a small struct encoded as a MessagePack array, to which later builds may append
//! elements. Lists and strings have limits, which bound the memory that a peer's message can
//! occupy.
//!
//! Pure. Invariant: every message returned by [`System::decode`] is within the limits of this
//! module.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::SeqAccessDeserializer;
use serde::de::{DeserializeOwned, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::labels::{LABEL_BYTES_MAX, LABELS_MAX, Labels};
use zmesh_protocol::payload::{self, PayloadError};
use zmesh_transport::transport::Address;

use super::envelope::Kind;
pub use super::envelope::PROTOCOL_VERSION;
use super::handshake::{CLUSTER_NAME_BYTES_MAX, Handshake, Refusal};

/// Maximum number of nodes in one gossip message.
pub const KNOWN_PEERS_MAX: usize = 1_024;

/// Maximum size of any system payload; larger than anything the other limits allow.
pub const SYSTEM_PAYLOAD_BYTES_MAX: usize = 512 * 1024;

/// A summary of the dialable nodes that one end of a link knows, besides the other end. It is sent
/// as gossip with two empty lists, and asks for the receiver's list if that differs.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct GossipDigest {
    /// The sum of their incarnations, modulo 2⁶⁴.
    pub sum: u64,
    /// Their number. A shorter list is not wanted.
    pub count: u64,
    /// Whether the sender has just joined through an address that it was configured with.
    pub is_to_seed: bool,
}

impl GossipDigest {
    /// The payload of the gossip.
    pub fn encode(self) -> Vec<u8> {
        let none: &[KnownPeer] = &[];
        to_array(&(none, none, self.sum, self.count, self.is_to_seed))
    }

    /// The digest in the payload of gossip, if it has one.
    pub fn of(gossip: &[u8]) -> Option<Self> {
        let (_, _, sum, count, is_to_seed): (IgnoredAny, IgnoredAny, _, _, _) =
            decode_known(gossip).ok()?;
        Some(Self { sum, count, is_to_seed })
    }
}

/// Encodes gossip with a second list: nodes that are dialed, but must not be trusted as peers.
pub fn encode_gossip(peers: &[&KnownPeer], discoverable: &[&KnownPeer]) -> Vec<u8> {
    if discoverable.is_empty() { to_array(&(peers,)) } else { to_array(&(peers, discoverable)) }
}

/// Like [`encode_gossip`], for the answer of a seed to a node that listens. A third list names the
/// subscribers that only dial.
pub fn encode_seed_gossip(
    peers: &[&KnownPeer],
    discoverable: &[&KnownPeer],
    subscribers: &[NodeId],
) -> Vec<u8> {
    to_array(&(peers, discoverable, subscribers))
}

/// The third list of [`encode_seed_gossip`], if the payload has one.
pub fn dialing_subscribers(gossip: &[u8]) -> Vec<NodeId> {
    let lists = decode_known::<(IgnoredAny, IgnoredAny, Vec<NodeId>)>(gossip);
    lists.map(|(.., subscribers)| subscribers).unwrap_or_default()
}

/// The second list of [`encode_gossip`], if the payload has one.
pub fn discoverable(gossip: &[u8]) -> Vec<KnownPeer> {
    let lists = decode_known::<(IgnoredAny, Vec<KnownPeer>)>(gossip);
    let mut nodes = lists.map(|(_, nodes)| nodes).unwrap_or_default();
    nodes.retain(|node| check_incarnation(node.incarnation).is_ok());
    nodes.truncate(KNOWN_PEERS_MAX);
    nodes
}

/// A system message, by the kind of its envelope.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum System {
    /// Either side: a graceful disconnect.
    Goodbye,
    /// Dialer to listener: the dialer's identity and a request to join.
    Hello(Handshake),
    /// Listener to dialer: the dialer is unknown and must repeat the handshake.
    HelloAgain,
    /// Either side: the sender's new labels.
    Labels(LabelsUpdate),
    /// Either side: dialable nodes known to the sender.
    Peers(KnownPeers),
    /// Dialer to listener: a heartbeat.
    Ping(Ping),
    /// Listener to dialer: the reply to a heartbeat.
    Pong(Ping),
    /// Listener to dialer: the handshake is rejected.
    Refuse(Refusal),
    /// Listener to dialer: the handshake is accepted; carries the listener's identity.
    Welcome(Handshake),
}

impl System {
    /// The kind of envelope that carries this message.
    pub const fn kind(&self) -> Kind {
        match self {
            Self::Goodbye => Kind::Goodbye,
            Self::Hello(_) => Kind::Hello,
            Self::HelloAgain => Kind::HelloAgain,
            Self::Labels(_) => Kind::Labels,
            Self::Peers(_) => Kind::Peers,
            Self::Ping(_) => Kind::Ping,
            Self::Pong(_) => Kind::Pong,
            Self::Refuse(_) => Kind::Refuse,
            Self::Welcome(_) => Kind::Welcome,
        }
    }

    /// Encodes the message: the kind of its envelope and the payload.
    ///
    /// The sender must respect the limits, because a receiver drops messages that exceed them. Use
    /// [`System::check`] to verify a message.
    pub fn encode(&self) -> (Kind, Vec<u8>) {
        let payload = match self {
            Self::Goodbye | Self::HelloAgain => Vec::new(),
            Self::Hello(handshake) | Self::Welcome(handshake) => to_array(handshake),
            Self::Labels(update) => to_array(update),
            Self::Peers(peers) => to_array(peers),
            Self::Ping(ping) | Self::Pong(ping) => to_array(ping),
            Self::Refuse(refusal) => to_array(refusal),
        };
        (self.kind(), payload)
    }

    /// Decodes the payload of a system envelope.
    ///
    /// # Errors
    ///
    /// [`SystemError`]: the message must be dropped. A handshake that fails here is refused as
    /// [malformed](super::handshake::RefuseReason::Malformed).
    pub fn decode(kind: Kind, payload: &[u8]) -> Result<Self, SystemError> {
        if payload.len() > SYSTEM_PAYLOAD_BYTES_MAX {
            return Err(SystemError::TooLarge { bytes: payload.len() });
        }
        let message = match kind {
            Kind::Goodbye => without_body(Self::Goodbye, payload)?,
            Kind::Hello => Self::Hello(decode_known(payload)?),
            Kind::HelloAgain => without_body(Self::HelloAgain, payload)?,
            Kind::Labels => Self::Labels(decode_known(payload)?),
            Kind::Peers => Self::Peers(decode_known(payload)?),
            Kind::Ping => Self::Ping(decode_known(payload)?),
            Kind::Pong => Self::Pong(decode_known(payload)?),
            Kind::Refuse => Self::Refuse(decode_known(payload)?),
            Kind::Welcome => Self::Welcome(decode_known(payload)?),
            Kind::Error | Kind::Reply | Kind::Request | Kind::Tick => {
                return Err(SystemError::NotSystem(kind));
            }
        };
        message.check()?;
        Ok(message)
    }

    /// Checks the limits of this module.
    ///
    /// # Errors
    ///
    /// [`SystemError`] names the exceeded limit.
    pub fn check(&self) -> Result<(), SystemError> {
        match self {
            Self::Hello(handshake) | Self::Welcome(handshake) => check_handshake(handshake),
            Self::Labels(update) => check_labels(&update.labels),
            Self::Peers(known) if known.peers.len() > KNOWN_PEERS_MAX => {
                Err(SystemError::Peers { count: known.peers.len() })
            }
            Self::Peers(known) => {
                known.peers.iter().try_for_each(|peer| check_incarnation(peer.incarnation))
            }
            Self::Goodbye | Self::HelloAgain | Self::Ping(_) | Self::Pong(_) | Self::Refuse(_) => {
                Ok(())
            }
        }
    }
}

fn check_handshake(handshake: &Handshake) -> Result<(), SystemError> {
    if handshake.cluster.len() > CLUSTER_NAME_BYTES_MAX {
        return Err(SystemError::ClusterName { bytes: handshake.cluster.len() });
    }
    check_incarnation(handshake.incarnation)?;
    check_labels(&handshake.labels)
}

/// Why a system message is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SystemError {
    /// The name of the cluster is too long.
    #[error("a cluster name of {bytes} bytes is over the limit of {CLUSTER_NAME_BYTES_MAX}")]
    ClusterName {
        /// The length of the name.
        bytes: usize,
    },
    /// An incarnation is zero, which is reserved for "unknown".
    #[error("an incarnation may not be zero")]
    Incarnation,
    /// A label's name or value is too long.
    #[error("a label of {bytes} bytes is over the limit of {LABEL_BYTES_MAX}")]
    LabelBytes {
        /// The length of the name or value.
        bytes: usize,
    },
    /// There are too many labels.
    #[error("{count} labels are over the limit of {LABELS_MAX}")]
    Labels {
        /// The number of labels.
        count: usize,
    },
    /// The kind is an application message kind.
    #[error("{0:?} is not a system message")]
    NotSystem(Kind),
    /// The payload is not the MessagePack array of this kind.
    #[error(transparent)]
    Payload(#[from] PayloadError),
    /// There are too many known peers.
    #[error("{count} peers are over the limit of {KNOWN_PEERS_MAX}")]
    Peers {
        /// The number of peers.
        count: usize,
    },
    /// The payload is larger than any system message.
    #[error("a payload of {bytes} bytes is over the limit of {SYSTEM_PAYLOAD_BYTES_MAX}")]
    TooLarge {
        /// The size of the payload.
        bytes: usize,
    },
}

/// Labels that changed at run time. An update is stale if its revision is lower than the last one
/// received.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct LabelsUpdate {
    /// The number of label changes in this incarnation, starting at 1.
    pub revision: u64,
    /// All labels, not only the changed ones.
    pub labels: Labels,
}

/// Nodes known to the sender, so that one seed address is enough to discover the mesh.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct KnownPeers {
    /// The nodes, at most [`KNOWN_PEERS_MAX`].
    pub peers: Vec<KnownPeer>,
}

/// One node that the sender is linked to.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct KnownPeer {
    /// The node's name.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// Where the node can be dialed.
    pub address: Address,
}

/// A heartbeat. The reply carries the same number.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Ping {
    /// The sequence number of the ping on its link, starting at 1.
    pub number: u64,
    /// How many times the sender's labels have changed [default: 0]. A receiver with a lower
    /// revision has missed an update, and repeats the handshake.
    #[serde(default)]
    pub revision: u64,
    /// The number of ticks the sender has sent to the receiver so far [default: 0], summed over all
    /// links between these two incarnations that were dialed by the same side. It is filled in at
    /// send time; ticks that have not arrived before this message are lost.
    #[serde(default)]
    pub ticks: u64,
}

fn check_incarnation(incarnation: Incarnation) -> Result<(), SystemError> {
    match incarnation {
        Incarnation::UNKNOWN => Err(SystemError::Incarnation),
        Incarnation(_) => Ok(()),
    }
}

fn check_labels(labels: &Labels) -> Result<(), SystemError> {
    if labels.len() > LABELS_MAX {
        return Err(SystemError::Labels { count: labels.len() });
    }
    let lengths = labels.iter().flat_map(|(name, value)| [name.len(), value.len()]);
    match lengths.max() {
        Some(bytes) if bytes > LABEL_BYTES_MAX => Err(SystemError::LabelBytes { bytes }),
        Some(_) | None => Ok(()),
    }
}

/// Decodes the leading array elements that this build knows and skips the rest. Newer builds may
/// append elements, and old and new builds share a mesh during a rolling upgrade.
fn decode_known<T: DeserializeOwned>(payload: &[u8]) -> Result<T, PayloadError> {
    payload::decode(payload).map(|KnownPeerList(message)| message)
}

struct KnownPeerList<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for KnownPeerList<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(BoundedElements(PhantomData)).map(Self)
    }
}

struct BoundedElements<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedElements<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<T, A::Error> {
        let known = T::deserialize(SeqAccessDeserializer::new(&mut elements))?;
        while elements.next_element::<IgnoredAny>()?.is_some() {}
        Ok(known)
    }
}

fn without_body(message: System, payload: &[u8]) -> Result<System, SystemError> {
    match payload.len() {
        0 => Ok(message),
        bytes => Err(PayloadError::Trailing { bytes }.into()),
    }
}

fn to_array<T: Serialize>(body: &T) -> Vec<u8> {
    rmp_serde::to_vec(body).expect("numbers, strings, lists and maps always encode")
}

#[cfg(test)]
mod tests;
