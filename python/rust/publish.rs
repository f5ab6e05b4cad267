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
    reports_losses: bool,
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
        let reports_losses = options.reports_losses;
        Ok(Source::new(
            engine,
            Publications { subscription, reports_losses, missed: 0, has_gap: false },
        ))
    })
}

/// A subscription that reports each loss with the message that follows it.
struct Publications {
    subscription: Subscription,
    /// Whether a loss is also an item of its own.
    reports_losses: bool,
    missed: u64,
    has_gap: bool,
}

#[derive(IntoPyObject)]
enum Row {
    /// The fields of a `zmesh.Publication`.
    Publication(String, Received, String, BTreeMap<String, String>, u64, bool),
    /// The fields of a `zmesh.Loss`.
    Loss(String, Option<u64>),
}

impl Items for Publications {
    type Item = Row;

    async fn next(&mut self) -> PyResult<Option<Row>> {
        let message = loop {
            match self.subscription.next().await {
                Ok(Some(message)) => break message,
                Ok(None) => return Ok(None),
                Err(Loss::Missed { from, count }) => {
                    self.has_gap |= count == 0;
                    self.missed += count;
                    if self.reports_losses {
                        return Ok(Some(Row::Loss(from.to_string(), (count > 0).then_some(count))));
                    }
                }
                Err(loss) => Err(Failure::new(loss.code(), loss).next_step("subscribe again"))?,
            }
        };
        Ok(Some(Row::Publication(
            message.subject().to_owned(),
            Received::new(message.format, message.payload),
            message.from.to_string(),
            convert::header_pairs(&message.headers),
            std::mem::take(&mut self.missed) + message.replaced,
            std::mem::take(&mut self.has_gap),
        )))
    }
}
