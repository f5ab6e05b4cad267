//! Shell: Sends requests and ticks to nodes that are chosen by id or by labels.

use pyo3::prelude::*;
use pyo3::types::PyString;
use zmesh::route::{Choice, Filter};
use zmesh::{ErrorCode, RequestError, TickError};

use crate::convert::{self, Pairs, Seconds};
use crate::error::Failure;
use crate::node::{self, Node, Peer};
use crate::operation::Operation;
use crate::payload::{Received, Value};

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
            Self::Id(id) => node::find(node, id),
            Self::Incarnation(id, number) => node::find(node, id).filter(|it| it.1 == *number),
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
    fn check(&self, node: &zmesh::Node) -> Result<(), Failure> {
        match self {
            Self::Incarnation(..) if self.find(node).is_none() => Err(self.missing(node)),
            Self::Id(_) | Self::Incarnation(..) | Self::Labels(_) => Ok(()),
        }
    }
}

#[pyfunction]
pub(crate) fn request(
    node: &Node,
    to: To,
    subject: &str,
    payload: &Bound<'_, PyAny>,
    headers: Option<Pairs>,
    timeout: Seconds,
) -> PyResult<Operation> {
    let from = sender(node, headers)?;
    let value = Value::new(payload);
    to.check(&from)?;
    let request = match (to, value.raw()?) {
        (To::Id(id) | To::Incarnation(id, _), Some(raw)) => {
            from.request_raw(id, subject, raw).undecoded()
        }
        (To::Id(id) | To::Incarnation(id, _), None) => {
            from.request::<_, ()>(id, subject, &value).undecoded()
        }
        (To::Labels(labels), Some(raw)) => {
            any(&from, &labels).request_raw(subject, raw).undecoded()
        }
        (To::Labels(labels), None) => {
            any(&from, &labels).request::<_, ()>(subject, &value).undecoded()
        }
    };
    let request = request.timeout(timeout.0);
    let replied = async move {
        let reply = request.await.map_err(|error| explained(&from, error))?;
        Ok(Received::new(reply.format, reply.payload).of_reply())
    };
    Ok(Operation::new(node.inner.engine(), replied))
}

#[pyfunction]
pub(crate) fn tick(
    node: &Node,
    to: To,
    subject: &str,
    payload: &Bound<'_, PyAny>,
    headers: Option<Pairs>,
) -> PyResult<()> {
    let from = sender(node, headers)?;
    let value = Value::new(payload);
    to.check(&from)?;
    let raw = value.raw()?;
    let sent = node.inner.with(|_| match (&to, raw) {
        (To::Id(id) | To::Incarnation(id, _), Some(raw)) => from.tick_raw(id, subject, raw),
        (To::Id(id) | To::Incarnation(id, _), None) => from.tick(id, subject, &value),
        (To::Labels(labels), Some(raw)) => any(&from, labels).tick_raw(subject, raw).map(drop),
        (To::Labels(labels), None) => any(&from, labels).tick(subject, &value).map(drop),
    })?;
    match sent {
        Err(TickError::NoNodesMatchFilter | TickError::NoPeer { .. }) => Err(to.missing(&from))?,
        sent => Ok(sent.map_err(Failure::from)?),
    }
}

#[pyfunction]
pub(crate) fn tick_all(
    node: &Node,
    labels: Pairs,
    subject: &str,
    payload: &Bound<'_, PyAny>,
    headers: Option<Pairs>,
) -> PyResult<usize> {
    let from = sender(node, headers)?;
    let value = Value::new(payload);
    let raw = value.raw()?;
    let sent = node.inner.with(|_| match raw {
        Some(raw) => from.tick_all_raw(&filter(&labels), subject, raw),
        None => from.tick_all(&filter(&labels), subject, &value),
    })?;
    match sent {
        Err(TickError::Full { .. } | TickError::NoNodesMatchFilter | TickError::NoPeer { .. }) => {
            Ok(0)
        }
        sent => Ok(sent.map_err(Failure::from)?),
    }
}

/// A handle that sends these headers with each message.
pub(crate) fn sender(node: &Node, headers: Option<Pairs>) -> Result<zmesh::Node, Failure> {
    match node.inner.get()? {
        node if node.is_stopped() => Err(Failure::stopped()),
        node => Ok(node.with_headers(convert::headers(headers)?)),
    }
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

fn any(node: &zmesh::Node, labels: &Pairs) -> zmesh::Any {
    node.any(filter(labels)).choose(Choice::RoundRobin)
}

fn filter(labels: &Pairs) -> Filter {
    labels.0.iter().fold(Filter::any(), |all, (name, value)| all.and(Filter::label(name, value)))
}
