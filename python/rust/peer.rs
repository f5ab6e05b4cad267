//! A node's peers as Python sees them, and the destinations that select them.

use std::collections::BTreeMap;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyString;
use zmesh::route::{self, InvalidFilter};
use zmesh::{Direction, ErrorCode, FarView, PeerView, RequestError};
use zmesh_mesh::message::peer_choice::Candidate;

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

/// A parsed `zmesh.Filter`.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Filter(route::Filter);

#[pymethods]
impl Filter {
    #[new]
    fn new(text: &str) -> PyResult<Self> {
        text.parse()
            .map(Self)
            .map_err(|error: InvalidFilter| PyValueError::new_err(error.to_string()))
    }
}

/// The nodes that a `zmesh.Filter` or a mapping of labels selects.
pub(crate) struct Selection(pub(crate) route::Filter);

impl<'py> FromPyObject<'_, 'py> for Selection {
    type Error = PyErr;

    fn extract(given: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        if let Some(parsed) = given.getattr_opt("_parsed")? {
            return Ok(Self(parsed.cast::<Filter>()?.get().0.clone()));
        }
        let Pairs(labels) = given.extract()?;
        let each = labels.iter().map(|(name, value)| route::Filter::label(name, value));
        Ok(Self(each.fold(route::Filter::any(), route::Filter::and)))
    }
}

/// A destination.
pub(crate) enum To {
    Id(String),
    /// One run of a node.
    Incarnation(String, u64),
    Labels(route::Filter),
}

impl<'py> FromPyObject<'_, 'py> for To {
    type Error = PyErr;

    fn extract(to: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        if to.is_instance_of::<PyString>() {
            return to.extract().map(Self::Id);
        }
        match to.getattr_opt("incarnation")? {
            Some(number) => Ok(Self::Incarnation(to.getattr("id")?.extract()?, number.extract()?)),
            None => to.extract().map(|Selection(filter)| Self::Labels(filter)),
        }
    }
}

impl To {
    /// Returns a matching node, linked or in another site.
    pub(crate) fn find(&self, node: &zmesh::Node) -> Option<Peer> {
        match self {
            Self::Id(id) => find(node, id),
            Self::Incarnation(id, number) => find(node, id).filter(|it| it.1 == *number),
            Self::Labels(filter) => {
                let accepts = |node, labels, directions: &[Direction]| {
                    let up = directions.contains(&Direction::Upstream);
                    let down = directions.contains(&Direction::Downstream);
                    filter.accepts(&Candidate { node, labels, up, down, in_flight: 0 })
                };
                let linked = node.peers();
                let remote = node.reachable();
                let linked = linked.iter().find(|it| accepts(&it.node, &it.labels, &it.directions));
                let remote = remote.iter().find(|it| accepts(&it.node, &it.labels, &[]));
                linked.cloned().map(Peer::from).or_else(|| remote.cloned().map(Peer::from))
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
