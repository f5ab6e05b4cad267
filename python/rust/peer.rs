//! A node's peers as Python sees them, and the destinations that select them.

use std::collections::BTreeMap;

use pyo3::prelude::*;
use pyo3::types::PyString;
use zmesh::{ErrorCode, FarView, PeerView, RequestError};

use crate::convert::Pairs;
use crate::error::Failure;

/// The fields of a `zmesh.Peer`.
#[derive(IntoPyObject)]
pub(crate) struct Peer(
    pub(crate) String,
    pub(crate) u64,
    pub(crate) Option<String>,
    pub(crate) BTreeMap<String, String>,
);

impl From<PeerView> for Peer {
    fn from(peer: PeerView) -> Self {
        let address = peer.address.as_ref().map(ToString::to_string);
        Self(peer.node.to_string(), peer.incarnation.0, address, peer.labels)
    }
}

impl From<FarView> for Peer {
    fn from(peer: FarView) -> Self {
        Self(peer.node.to_string(), peer.incarnation.0, None, peer.labels)
    }
}

/// A destination.
pub(crate) enum To {
    Id(String),
    /// One run of a node.
    Incarnation(String, u64),
    Labels(Pairs),
}

impl<'py> FromPyObject<'_, 'py> for To {
    type Error = PyErr;

    fn extract(to: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        if to.is_instance_of::<PyString>() {
            return to.extract().map(Self::Id);
        }
        match to.getattr_opt("incarnation")? {
            Some(number) => Ok(Self::Incarnation(to.getattr("id")?.extract()?, number.extract()?)),
            None => to.extract().map(Self::Labels),
        }
    }
}

impl To {
    /// Returns a matching node, linked or in another site.
    pub(crate) fn find(&self, node: &zmesh::Node) -> Option<Peer> {
        match self {
            Self::Id(id) => find(node, id),
            Self::Incarnation(id, number) => find(node, id).filter(|it| it.1 == *number),
            Self::Labels(labels) => {
                let remote = node.reachable().into_iter().map(Peer::from);
                let mut all = node.peers().into_iter().map(Peer::from).chain(remote);
                all.find(|it| labels.0.iter().all(|(name, value)| it.3.get(name) == Some(value)))
            }
        }
    }

    /// The error for a destination that no node matches.
    pub(crate) fn missing(&self, node: &zmesh::Node) -> Failure {
        let error = match self {
            Self::Id(id) | Self::Incarnation(id, _) => RequestError::NoPeer { peer: id.clone() },
            Self::Labels(_) => RequestError::NoNodesMatchFilter,
        };
        explained(node, error)
    }

    /// Fails if the destination is an incarnation that has ended.
    pub(crate) fn check(&self, node: &zmesh::Node) -> Result<(), Failure> {
        match self {
            Self::Incarnation(..) if self.find(node).is_none() => Err(self.missing(node)),
            Self::Id(_) | Self::Incarnation(..) | Self::Labels(_) => Ok(()),
        }
    }
}

/// Finds a linked node, or one in another site.
pub(crate) fn find(node: &zmesh::Node, id: &str) -> Option<Peer> {
    let remote = || node.reachable().into_iter().find(|it| it.node.as_str() == id).map(Peer::from);
    node.peer(id).map(Peer::from).or_else(remote)
}

/// Converts an error. If the destination is missing, it adds why addresses have no link.
pub(crate) fn explained(node: &zmesh::Node, error: RequestError) -> Failure {
    use RequestError::{NoNodesMatchFilter, NoPeer, NotServed};
    if matches!(error, NotServed { .. }) && node.peers().is_empty() && !node.unlinked().is_empty() {
        let message = format!("{error}: this node has no link");
        Failure::new(ErrorCode::NodeNotFound, message).unlinked(node)
    } else if matches!(error, NoNodesMatchFilter | NoPeer { .. } | NotServed { .. }) {
        Failure::from(error).unlinked(node)
    } else {
        error.into()
    }
}
