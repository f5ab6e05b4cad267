//! Handshake types shared by both sides of a link: our identity, a peer's identity, and why a peer
//! left.
//!
//! Pure: no state and no clock. The two state machines are [`super::dialer`] (the side that dials)
//! and [`super::listener`] (the side that is dialed).

use std::fmt;

use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::labels::{LABEL_BYTES_MAX, LABELS_MAX, Labels};
use zmesh_transport::transport::Address;

use crate::wire::handshake::{CLUSTER_NAME_BYTES_MAX, FEATURES, Handshake, RefuseReason};
use crate::wire::system::{LabelsUpdate, PROTOCOL_VERSION};

/// The identity of this node, which it announces in handshakes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Identity {
    /// The mesh we belong to.
    pub cluster: String,
    /// Our name.
    pub node: NodeId,
    /// Our incarnation.
    pub incarnation: Incarnation,
    /// Where we can be dialed; `None` while we are not listening.
    pub address: Option<Address>,
    /// Our labels.
    pub labels: Labels,
    /// Number of label changes since the node started.
    pub revision: u64,
}

impl Identity {
    /// An identity without address and labels.
    pub fn new(cluster: &str, node: NodeId, incarnation: Incarnation) -> Self {
        let cluster = cluster.to_owned();
        Self { cluster, node, incarnation, address: None, labels: Labels::new(), revision: 0 }
    }

    /// Replaces the labels and increments the revision.
    pub fn set_labels(&mut self, labels: Labels) {
        self.labels = labels;
        self.revision += 1;
    }

    /// The handshake message that announces this identity.
    pub fn handshake(&self) -> Handshake {
        Handshake {
            version: PROTOCOL_VERSION,
            cluster: self.cluster.clone(),
            node: self.node.clone(),
            incarnation: self.incarnation,
            // Omit an address with an IPv6 zone: on another host the zone would name a different
            // network.
            address: self.address.clone().filter(|address| !address.has_zone()),
            labels: self.labels.clone(),
            revision: self.revision,
            features: FEATURES,
        }
    }

    /// The update that announces our labels to joined peers.
    pub fn labels_update(&self) -> LabelsUpdate {
        LabelsUpdate { revision: self.revision, labels: self.labels.clone() }
    }

    /// Checks whether a handshake permits a link to its sender.
    ///
    /// # Errors
    ///
    /// The first reason for refusal that applies. The version is checked first, since the other
    /// fields may have a different meaning in another version.
    pub fn admits(&self, handshake: &Handshake) -> Result<(), RefuseReason> {
        if handshake.version != PROTOCOL_VERSION {
            return Err(RefuseReason::Version);
        }
        if handshake.cluster.len() > CLUSTER_NAME_BYTES_MAX
            || handshake.incarnation == Incarnation::UNKNOWN
            || !labels_within_limits(&handshake.labels)
        {
            return Err(RefuseReason::Malformed);
        }
        if handshake.cluster != self.cluster {
            return Err(RefuseReason::Cluster);
        }
        match (handshake.node == self.node, handshake.incarnation == self.incarnation) {
            (true, true) => Err(RefuseReason::Itself),
            (true, false) => Err(RefuseReason::DuplicateId),
            (false, _) => Ok(()),
        }
    }
}

/// Whether a peer's labels are within [`LABELS_MAX`] and [`LABEL_BYTES_MAX`].
pub fn labels_within_limits(labels: &Labels) -> bool {
    let fits = |text: &String| text.len() <= LABEL_BYTES_MAX;
    labels.len() <= LABELS_MAX && labels.iter().all(|(name, value)| fits(name) && fits(value))
}

/// What a peer announced in its last handshake, with its current labels.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PeerInfo {
    /// The peer's name.
    pub node: NodeId,
    /// The peer's incarnation.
    pub incarnation: Incarnation,
    /// Where the peer can be dialed; `None` if it only dials, or announced a wildcard address.
    pub address: Option<Address>,
    /// The peer's labels.
    pub labels: Labels,
}

impl From<Handshake> for PeerInfo {
    fn from(handshake: Handshake) -> Self {
        Self {
            node: handshake.node,
            incarnation: handshake.incarnation,
            address: handshake.address.filter(Address::is_dialable),
            labels: handshake.labels,
        }
    }
}

/// Why a peer is no longer routable. The names are stable: they appear in output and events.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum LeaveReason {
    /// The link can never be used again.
    Closed,
    /// The connection broke, or the peer replaced it with a new one.
    ConnectionLost,
    /// The peer was silent for longer than the ghost timeout.
    Ghost,
    /// The peer left gracefully.
    Goodbye,
    /// One side refused the link after it had been up.
    Refused,
    /// We left: disconnected, unlinked or stopped.
    Stopped,
    /// Another incarnation of the peer replaced it.
    Superseded,
}

impl LeaveReason {
    /// The stable name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::ConnectionLost => "connection_lost",
            Self::Ghost => "ghost",
            Self::Goodbye => "goodbye",
            Self::Refused => "refused",
            Self::Stopped => "stopped",
            Self::Superseded => "superseded",
        }
    }
}

impl fmt::Display for LeaveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl serde::Serialize for LeaveReason {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each reason has one cause, and the version is checked first.
    #[test]
    fn handshake_is_refused_for_the_first_reason_that_applies() {
        let ours = Identity::new("c", "a".parse().unwrap(), Incarnation(1));
        let theirs = Identity::new("c", "b".parse().unwrap(), Incarnation(2)).handshake();
        assert_eq!(ours.admits(&theirs), Ok(()));
        let other = Handshake { version: 9, cluster: "d".into(), ..theirs.clone() };
        assert_eq!(ours.admits(&other), Err(RefuseReason::Version));
        let other = Handshake { cluster: "d".into(), ..theirs.clone() };
        assert_eq!(ours.admits(&other), Err(RefuseReason::Cluster));
        assert_eq!(ours.admits(&ours.handshake()), Err(RefuseReason::Itself));
        let other = Handshake { node: ours.node.clone(), ..theirs.clone() };
        assert_eq!(ours.admits(&other), Err(RefuseReason::DuplicateId));
        let other = Handshake { incarnation: Incarnation::UNKNOWN, ..theirs.clone() };
        assert_eq!(ours.admits(&other), Err(RefuseReason::Malformed));
        let labels = |count: usize, bytes: usize| -> Labels {
            (0..count).map(|i| (i.to_string(), "x".repeat(bytes))).collect()
        };
        for (labels, expected) in [
            (labels(64, 256), Ok(())),
            (labels(65, 1), Err(RefuseReason::Malformed)),
            (labels(1, 257), Err(RefuseReason::Malformed)),
        ] {
            assert_eq!(ours.admits(&Handshake { labels, ..theirs.clone() }), expected);
        }
    }

    /// A gossiped wildcard address would make other nodes dial themselves.
    #[test]
    fn wildcard_address_of_a_peer_is_not_kept() {
        let mut theirs = Identity::new("c", "b".parse().unwrap(), Incarnation(2));
        theirs.address = Some("tcp://0.0.0.0:7".parse().unwrap());
        assert_eq!(PeerInfo::from(theirs.handshake()).address, None);
        theirs.address = Some("tcp://10.0.0.1:7".parse().unwrap());
        assert_eq!(PeerInfo::from(theirs.handshake()).address, theirs.address);
    }
}
