//! Shell: Sends requests and ticks to nodes that are chosen by id or by labels.

use pyo3::prelude::*;
use zmesh::TickError;
use zmesh::route::{Choice, Filter};
use zmesh_node::__private::recipients;

use crate::convert::{self, Pairs, Seconds};
use crate::error::Failure;
use crate::node::Node;
use crate::operation::Operation;
use crate::payload::{Received, Value};
use crate::peer::{Selection, To, explained};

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

/// Sends a request to each matching node, and returns the operations that await their replies.
#[pyfunction]
pub(crate) fn request_all(
    node: &Node,
    to: Selection,
    subject: &str,
    payload: &Bound<'_, PyAny>,
    headers: Option<Pairs>,
    timeout: Seconds,
) -> PyResult<Vec<(String, Operation)>> {
    let from = sender(node, headers)?;
    let value = Value::new(payload);
    let raw = value.raw()?;
    let nodes = recipients(&from, &to.0, subject);
    if nodes.is_empty() {
        Err(To::Labels(to.0).missing(&from))?;
    }
    let send = |id: &zmesh::NodeId| {
        let request = match raw.clone() {
            Some(raw) => from.request_raw(id, subject, raw).undecoded(),
            None => from.request::<_, ()>(id, subject, &value).undecoded(),
        };
        let response = request.timeout(timeout.0).into_future();
        let replied = async move {
            let reply = response.await.map_err(Failure::from)?;
            Ok(Received::new(reply.format, reply.payload).of_reply())
        };
        (id.to_string(), Operation::new(node.inner.engine(), replied))
    };
    Ok(node.inner.with(|_| nodes.iter().map(send).collect())?)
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
    let sent = node.inner.send(|_| match (&to, raw) {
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
    to: Selection,
    subject: &str,
    payload: &Bound<'_, PyAny>,
    headers: Option<Pairs>,
) -> PyResult<usize> {
    let from = sender(node, headers)?;
    let value = Value::new(payload);
    let raw = value.raw()?;
    let sent = node.inner.send(|_| match raw {
        Some(raw) => from.tick_all_raw(&to.0, subject, raw),
        None => from.tick_all(&to.0, subject, &value),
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
    Ok(running(node.inner.get()?)?.with_headers(convert::headers(headers)?))
}

pub(crate) fn running(node: &zmesh::Node) -> Result<&zmesh::Node, Failure> {
    if node.is_stopped() { Err(Failure::stopped()) } else { Ok(node) }
}

fn any(node: &zmesh::Node, filter: &Filter) -> zmesh::Any {
    node.any(filter.clone()).choose(Choice::RoundRobin)
}
