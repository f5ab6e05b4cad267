//! Shell: Publishes messages.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use pyo3::prelude::*;
use tokio::time::Instant;
use zmesh::ErrorCode;
use zmesh::publish::{Publish, PublishError};
use zmesh::route::Filter;
use zmesh_node::__private::{has_peers, via_relay_if_needed};

use crate::convert::{Pairs, Seconds};
use crate::error::Failure;
use crate::messages;
use crate::node::{Node, first_links};
use crate::operation::Operation;
use crate::payload::Value;
use crate::peer::explained;

type Sending = zmesh::Sending<Publish>;

/// Most publications need not wait, and so need no operation.
#[derive(IntoPyObject)]
pub(crate) enum Published {
    Sent(usize),
    Waiting(Operation),
}

/// Publishes a message. If it `needs_link`, it fails while the node has none. A node that is
/// `starting` waits that long for its first links.
#[pyfunction]
pub(crate) fn publish(
    node: &Node,
    subject: &str,
    payload: &Bound<'_, PyAny>,
    headers: Option<Pairs>,
    needs_link: bool,
    starting: Option<Seconds>,
    timeout: Seconds,
) -> PyResult<Published> {
    let with_headers = headers.map(|it| messages::sender(node, Some(it))).transpose()?;
    let from = with_headers.as_ref().map_or_else(|| node.inner.get(), Ok)?;
    let value = Value::new(payload);
    let publish = match value.raw()? {
        Some(raw) => from.publish_raw(subject, raw),
        None => from.publish(subject, &value),
    };
    let engine = node.inner.engine();
    if starting.is_none() && node.starting.is_free() {
        let mut sending = start(from, publish, needs_link)?;
        let mut context = Context::from_waker(Waker::noop());
        if let Poll::Ready(sent) = node.inner.send(|_| Pin::new(&mut sending).poll(&mut context))? {
            return Ok(Published::Sent(sent.map_err(|error| failure(from, error))?));
        }
        let from = from.clone();
        let sent = async move { Ok(finish(&from, sending, timeout.0).await?) };
        return Ok(Published::Waiting(Operation::new(engine, sent)));
    }
    let from = messages::running(from)?.clone();
    let turns = Arc::clone(&node.starting);
    let began = Instant::now();
    let left = move |limit: Seconds| limit.0.saturating_sub(began.elapsed());
    Ok(Published::Waiting(Operation::new(engine, async move {
        let linked = async {
            let Some(starting) = starting else { return };
            if needs_link {
                drop(from.wait_for_peers(&Filter::any(), 1, left(timeout)).await);
            }
            drop(tokio::time::timeout(left(starting), first_links(&from)).await);
        };
        let send =
            |()| async { finish(&from, start(&from, publish, needs_link)?, timeout.0).await };
        Ok(turns.run(linked, send).await?)
    })))
}

fn start(from: &zmesh::Node, publish: Publish, needs_link: bool) -> Result<Sending, Failure> {
    if needs_link && !has_peers(from) {
        messages::running(from)?;
        let message = "this node has no link to publish on";
        return Err(Failure::new(ErrorCode::NodeNotFound, message).unlinked(from));
    }
    Ok(if needs_link { via_relay_if_needed(publish) } else { publish }.into_future())
}

async fn finish(from: &zmesh::Node, sending: Sending, timeout: Duration) -> Result<usize, Failure> {
    let Ok(sent) = tokio::time::timeout(timeout, sending).await else {
        let message = format!("not all subscribers were reached within {timeout:?}");
        return Err(Failure::new(ErrorCode::RequestTimeout, message));
    };
    sent.map_err(|error| failure(from, error))
}

fn failure(from: &zmesh::Node, error: PublishError) -> Failure {
    if let PublishError::Via(error) = error {
        explained(from, error)
    } else if matches!(error, PublishError::Stopped) {
        Failure::stopped()
    } else {
        Failure::new(error.code(), &error).effect(error.effect())
    }
}
