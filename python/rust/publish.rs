//! Shell: Publishes messages, and subscribes to them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tokio::time::Instant;
use zmesh::__private::{has_peers, via_legacy_relay};
use zmesh::ErrorCode;
use zmesh::publish::{Loss, OnSlow, Publish, PublishError, Subscription};
use zmesh::route::Filter;

use crate::convert::{self, Pairs, Seconds};
use crate::error::Failure;
use crate::messages;
use crate::node::{Node, first_links};
use crate::operation::Operation;
use crate::payload::{Received, Value};
use crate::peer::explained;
use crate::source::{Items, Source};

/// The most bytes that a subscription queues.
const QUEUE_BYTES_MAX: usize = 64 << 20;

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
) -> PyResult<Operation> {
    let from = messages::sender(node, headers)?;
    let value = Value::new(payload);
    let publish = match value.raw()? {
        Some(raw) => from.publish_raw(subject, raw),
        None => from.publish(subject, &value),
    };
    let engine = node.inner.engine();
    if starting.is_none() && node.starting.is_free() {
        let sent = async move { Ok(send(&from, publish, needs_link, timeout.0).await?) };
        return Ok(Operation::new(engine, sent));
    }
    let turns = Arc::clone(&node.starting);
    let began = Instant::now();
    let left = move |limit: Seconds| limit.0.saturating_sub(began.elapsed());
    Ok(Operation::new(engine, async move {
        let linked = async {
            let Some(starting) = starting else { return };
            if needs_link {
                drop(from.wait_for_peers(&Filter::any(), 1, left(timeout)).await);
            }
            drop(tokio::time::timeout(left(starting), first_links(&from)).await);
        };
        Ok(turns.run(linked, |()| send(&from, publish, needs_link, timeout.0)).await?)
    }))
}

async fn send(
    from: &zmesh::Node,
    publish: Publish,
    needs_link: bool,
    timeout: Duration,
) -> Result<usize, Failure> {
    if needs_link && !has_peers(from) {
        let message = "this node has no link to publish on";
        return Err(Failure::new(ErrorCode::NodeNotFound, message).unlinked(from));
    }
    let publish = if needs_link { via_legacy_relay(publish) } else { publish };
    match tokio::time::timeout(timeout, publish).await {
        Ok(Ok(subscribers)) => Ok(subscribers),
        Ok(Err(PublishError::Via(error))) => Err(explained(from, error)),
        Ok(Err(error)) => Err(Failure::new(error.code(), &error).effect(error.effect())),
        Err(_) => {
            let message = format!("not all subscribers were reached within {timeout:?}");
            Err(Failure::new(ErrorCode::RequestTimeout, message))
        }
    }
}

/// The attributes of `zmesh._subscription.Options`.
#[derive(FromPyObject)]
pub(crate) struct Options {
    pattern: String,
    group: String,
    echo: bool,
    on_slow: String,
    wait: Seconds,
    limit: usize,
}

#[pyfunction]
pub(crate) fn subscribe(node: &Node, options: Options) -> PyResult<Operation> {
    let on_slow = match options.on_slow.as_str() {
        "block" => OnSlow::Block(options.wait.0),
        "drop_oldest" => OnSlow::DropOldest,
        "fail" => OnSlow::Fail,
        "keep_latest" => OnSlow::KeepLatest,
        other => return Err(PyValueError::new_err(format!("unknown policy {other:?}"))),
    };
    let engine = node.inner.engine();
    node.operation(|node| async move {
        let mut subscribe =
            node.subscribe(&options.pattern).on_slow(on_slow).queue(options.limit, QUEUE_BYTES_MAX);
        if !options.group.is_empty() {
            subscribe = subscribe.group(options.group);
        }
        if options.echo {
            subscribe = subscribe.echo();
        }
        let subscription = subscribe.await.map_err(|error| Failure::new(error.code(), error))?;
        Ok(Source::new(engine, Publications { subscription, missed: 0, has_gap: false }))
    })
}

/// A subscription that reports each loss with the message that follows it.
struct Publications {
    subscription: Subscription,
    missed: u64,
    has_gap: bool,
}

impl Items for Publications {
    /// The fields of a `zmesh.Publication`.
    type Item = (String, Received, String, BTreeMap<String, String>, u64, bool);

    async fn next(&mut self) -> PyResult<Option<Self::Item>> {
        let message = loop {
            match self.subscription.next().await {
                Ok(Some(message)) => break message,
                Ok(None) => return Ok(None),
                Err(Loss::Missed { count: 0, .. }) => self.has_gap = true,
                Err(Loss::Missed { count, .. }) => self.missed += count,
                Err(loss) => Err(Failure::new(loss.code(), loss).next_step("subscribe again"))?,
            }
        };
        Ok(Some((
            message.subject().to_owned(),
            Received::new(message.format, message.payload),
            message.from.to_string(),
            convert::header_pairs(&message.headers),
            std::mem::take(&mut self.missed) + message.replaced,
            std::mem::take(&mut self.has_gap),
        )))
    }
}
