//! What both sides of a link say and keep of each other: who we are, who a peer is, why it left.
//!
//! Pure: no state and no clock. The two state machines are [`super::dialer`] (the side that dials) and
//! [`super::listener`] (the side that is dialed).

use std::fmt;

pub use super::heartbeat::{Heartbeat, InvalidHeartbeat};
use crate::id::{Incarnation, NodeId};
use crate::protocol::system::{
    CLUSTER_NAME_BYTES_MAX, Greeting, LABEL_BYTES_MAX, LABELS_MAX, Labels, LabelsUpdate,
    PROTOCOL_VERSION, RefuseReason,
};
use crate::transport::Address;

/// The identity of this node, which its greetings contain.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Identity {
    /// The mesh we belong to.
    pub cluster: String,
    /// Our name.
    pub node: NodeId,
    /// Our incarnation.
    pub incarnation: Incarnation,
    /// Where we can be dialed; none while we listen nowhere.
    pub address: Option<Address>,
    /// Facts about us.
    pub labels: Labels,
    /// How often the labels have changed since the start.
    pub revision: u64,
}

impl Identity {
    /// An identity without address and labels.
    pub fn new(cluster: &str, node: NodeId, incarnation: Incarnation) -> Self {
        let cluster = cluster.to_owned();
        Self { cluster, node, incarnation, address: None, labels: Labels::new(), revision: 0 }
    }

    /// Replaces the labels and counts the change.
    pub fn set_labels(&mut self, labels: Labels) {
        self.labels = labels;
        self.revision += 1;
    }

    /// Our half of the handshake.
    pub fn greeting(&self) -> Greeting {
        Greeting {
            version: PROTOCOL_VERSION,
            cluster: self.cluster.clone(),
            node: self.node.clone(),
            incarnation: self.incarnation,
            // Elsewhere the zone would name another network, and the released build cannot read it.
            address: self.address.clone().filter(|address| !address.has_zone()),
            labels: self.labels.clone(),
            revision: self.revision,
        }
    }

    /// Our labels, for peers that have joined.
    pub fn labels_update(&self) -> LabelsUpdate {
        LabelsUpdate { revision: self.revision, labels: self.labels.clone() }
    }

    /// Whether we may be linked to the sender of `greeting`, as far as the greeting shows.
    ///
    /// # Errors
    ///
    /// The first reason against it. The version is checked first, since in another version the rest may have
    /// another meaning.
    pub fn admits(&self, greeting: &Greeting) -> Result<(), RefuseReason> {
        if greeting.version != PROTOCOL_VERSION {
            return Err(RefuseReason::Version);
        }
        if greeting.cluster.len() > CLUSTER_NAME_BYTES_MAX
            || greeting.incarnation == Incarnation::UNKNOWN
            || !labels_within_limits(&greeting.labels)
        {
            return Err(RefuseReason::Malformed);
        }
        if greeting.cluster != self.cluster {
            return Err(RefuseReason::Cluster);
        }
        match (greeting.node == self.node, greeting.incarnation == self.incarnation) {
            (true, true) => Err(RefuseReason::Itself),
            (true, false) => Err(RefuseReason::DuplicateId),
            (false, _) => Ok(()),
        }
    }
}

/// Whether a peer's labels keep to [`LABELS_MAX`] and [`LABEL_BYTES_MAX`].
pub fn labels_within_limits(labels: &Labels) -> bool {
    let fits = |text: &String| text.len() <= LABEL_BYTES_MAX;
    labels.len() <= LABELS_MAX && labels.iter().all(|(name, value)| fits(name) && fits(value))
}

/// What a peer has announced in its last greeting, with its present labels.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PeerInfo {
    /// Its name.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// Where it can be dialed; none if it only dials, or announced a wildcard.
    pub address: Option<Address>,
    /// Facts about it.
    pub labels: Labels,
}

impl From<Greeting> for PeerInfo {
    fn from(greeting: Greeting) -> Self {
        Self {
            node: greeting.node,
            incarnation: greeting.incarnation,
            address: greeting.address.filter(Address::is_dialable),
            labels: greeting.labels,
        }
    }
}

/// Why a peer is no longer routable. The names are stable: they stand in output and events.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum LeaveReason {
    /// The link can never be used again.
    Closed,
    /// The connection broke, or the peer made a new one in its place.
    ConnectionLost,
    /// No sign of life within the ghost timeout.
    Ghost,
    /// The peer left on purpose.
    Goodbye,
    /// One side refused the link after it had been up.
    Refused,
    /// We left: disconnected, unlinked or stopped.
    Stopped,
    /// Another incarnation of the peer took its place.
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

    /// Each reason has one cause, and the version is looked at before anything else.
    #[test]
    fn greetings_are_refused_for_the_first_reason_that_holds() {
        let ours = Identity::new("c", "a".parse().unwrap(), Incarnation(1));
        let theirs = Identity::new("c", "b".parse().unwrap(), Incarnation(2)).greeting();
        assert_eq!(ours.admits(&theirs), Ok(()));
        let other = Greeting { version: 9, cluster: "d".into(), ..theirs.clone() };
        assert_eq!(ours.admits(&other), Err(RefuseReason::Version));
        let other = Greeting { cluster: "d".into(), ..theirs.clone() };
        assert_eq!(ours.admits(&other), Err(RefuseReason::Cluster));
        assert_eq!(ours.admits(&ours.greeting()), Err(RefuseReason::Itself));
        let other = Greeting { node: ours.node.clone(), ..theirs.clone() };
        assert_eq!(ours.admits(&other), Err(RefuseReason::DuplicateId));
        let other = Greeting { incarnation: Incarnation::UNKNOWN, ..theirs.clone() };
        assert_eq!(ours.admits(&other), Err(RefuseReason::Malformed));
        let labels = |count: usize, bytes: usize| -> Labels {
            (0..count).map(|i| (i.to_string(), "x".repeat(bytes))).collect()
        };
        for (labels, expected) in [
            (labels(64, 256), Ok(())),
            (labels(65, 1), Err(RefuseReason::Malformed)),
            (labels(1, 257), Err(RefuseReason::Malformed)),
        ] {
            assert_eq!(ours.admits(&Greeting { labels, ..theirs.clone() }), expected);
        }
    }

    /// A wildcard handed on by gossip would send others to themselves.
    #[test]
    fn wildcard_address_of_a_peer_is_not_kept() {
        let mut theirs = Identity::new("c", "b".parse().unwrap(), Incarnation(2));
        theirs.address = Some("tcp://0.0.0.0:7".parse().unwrap());
        assert_eq!(PeerInfo::from(theirs.greeting()).address, None);
        theirs.address = Some("tcp://10.0.0.1:7".parse().unwrap());
        assert_eq!(PeerInfo::from(theirs.greeting()).address, theirs.address);
    }
}
