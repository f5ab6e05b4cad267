//! Shell: Subscribes to a pattern, and converts its messages.
//!
//! Messages stay in the library's queue until Python asks for one, so the policy for a slow subscriber
//! covers all of them.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use zmesh::NodeId;
use zmesh::publish::{Loss, Message, OnSlow, Subscription};

use crate::convert::{self, Seconds};
use crate::dataclass::dataclass;
use crate::error::Failure;
use crate::node::Node;
use crate::operation::Operation;
use crate::payload::Received;
use crate::source::{Items, Source, if_ready};

/// The most bytes that a subscription queues.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// The attributes of `zmesh._subscription.Options`.
#[derive(FromPyObject)]
pub(crate) struct Options {
    pattern: String,
    group: String,
    echo: bool,
    on_slow: String,
    wait: Seconds,
    limit: Option<usize>,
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
        let limit = options.limit.unwrap_or(usize::MAX);
        let mut subscribe =
            node.subscribe(&options.pattern).on_slow(on_slow).queue(limit, QUEUE_BYTES_MAX);
        if !options.group.is_empty() {
            subscribe = subscribe.group(options.group);
        }
        if options.echo {
            subscribe = subscribe.echo();
        }
        let subscription = subscribe.await.map_err(|error| Failure::new(error.code(), error))?;
        Ok(Source::new(
            engine,
            Publications { subscription, missed: 0, has_gap: false, held: None },
        ))
    })
}

/// A subscription that reports each loss as an item, and again with the message that follows it.
struct Publications {
    subscription: Subscription,
    missed: u64,
    has_gap: bool,
    /// What `take_ready` has found, and has left to `next`.
    held: Option<Result<Option<Message>, Loss>>,
}

/// A `zmesh.Publication` or a `zmesh.Loss`.
enum Row {
    Publication { message: Message, missed: u64, after_gap: bool },
    Loss { sender: NodeId, count: Option<u64> },
}

impl<'py> IntoPyObject<'py> for Row {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Ok(match self {
            Self::Publication { message, missed, after_gap } => {
                dataclass!(
                    py,
                    "zmesh._subscription",
                    Publication {
                        subject: message.subject(),
                        payload: Received::new(message.format, message.payload),
                        sender: message.from.as_str(),
                        headers: convert::header_pairs(&message.headers),
                        missed: missed,
                        after_gap: after_gap,
                    }
                )
            }
            Self::Loss { sender, count } => {
                dataclass!(
                    py,
                    "zmesh._subscription",
                    Loss { sender: sender.as_str(), count: count }
                )
            }
        })
    }
}

impl Items for Publications {
    type Item = Row;

    async fn next(&mut self) -> PyResult<Option<Row>> {
        let next = match self.held.take() {
            Some(held) => held,
            None => self.subscription.next().await,
        };
        let message = match next {
            Ok(Some(message)) => message,
            Ok(None) => return Ok(None),
            Err(Loss::Missed { from, count }) => {
                self.has_gap |= count == 0;
                self.missed += count;
                return Ok(Some(Row::Loss { sender: from, count: (count > 0).then_some(count) }));
            }
            Err(loss) => Err(Failure::new(loss.code(), loss).next_step("subscribe again"))?,
        };
        let missed = std::mem::take(&mut self.missed) + message.replaced;
        Ok(Some(Row::Publication { message, missed, after_gap: std::mem::take(&mut self.has_gap) }))
    }

    /// Returns only a message that follows no loss, because Python has to handle that.
    fn take_ready(&mut self) -> PyResult<Option<Row>> {
        if self.held.is_some() || self.missed > 0 || self.has_gap {
            return Ok(None);
        }
        match if_ready(self.subscription.next()) {
            Some(Ok(Some(message))) if message.replaced == 0 => {
                return Ok(Some(Row::Publication { message, missed: 0, after_gap: false }));
            }
            other => self.held = other,
        }
        Ok(None)
    }
}
