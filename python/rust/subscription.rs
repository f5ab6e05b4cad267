//! Shell: Subscribes to a pattern, and converts its messages.
//!
//! Messages stay in the library's queue until Python asks for one, so the policy for a slow subscriber
//! covers all of them.

use std::collections::BTreeMap;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use pyo3::exceptions::PyValueError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyDict, PyType};
use zmesh::NodeId;
use zmesh::publish::{Loss, Message, OnSlow, Subscription};

use crate::convert::{self, Seconds};
use crate::error::Failure;
use crate::node::Node;
use crate::operation::Operation;
use crate::payload::Received;
use crate::source::{Items, Source};

/// The most bytes that a subscription queues.
const QUEUE_BYTES_MAX: usize = 64 << 20;

static PUBLICATION: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static NEW_OBJECT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();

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
            Publications { subscription, missed: 0, has_gap: false, held: None, template: None },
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
    template: Option<PublicationTemplate>,
}

#[derive(IntoPyObject)]
enum Row {
    /// The fields of a `zmesh.Publication`.
    Publication(String, Received, String, BTreeMap<String, String>, u64, bool),
    /// The fields of a `zmesh.Loss`.
    Loss(String, Option<u64>),
}

/// The fields that consecutive messages mostly share.
struct PublicationTemplate {
    subject: String,
    sender: NodeId,
    fields: Py<PyDict>,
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
                return Ok(Some(Row::Loss(from.to_string(), (count > 0).then_some(count))));
            }
            Err(loss) => Err(Failure::new(loss.code(), loss).next_step("subscribe again"))?,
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

    /// Returns a `zmesh.Publication` that follows no loss.
    fn take_ready(&mut self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        if self.held.is_some() || self.missed > 0 || self.has_gap {
            return Ok(None);
        }
        let polled = pin!(self.subscription.next()).poll(&mut Context::from_waker(Waker::noop()));
        match polled {
            Poll::Ready(Ok(Some(message))) if message.replaced == 0 => {
                return self.publication(py, message).map(Some);
            }
            Poll::Ready(other) => self.held = Some(other),
            Poll::Pending => {}
        }
        Ok(None)
    }
}

impl Publications {
    /// The constructor of a frozen dataclass would take longer than all else together.
    fn publication(&mut self, py: Python<'_>, message: Message) -> PyResult<Py<PyAny>> {
        let fits =
            |it: &PublicationTemplate| it.subject == message.subject() && it.sender == message.from;
        let template = match self.template.take().filter(fits) {
            Some(template) => template,
            None => PublicationTemplate::new(py, &message)?,
        };
        let new = NEW_OBJECT
            .get_or_try_init(py, || py.get_type::<PyAny>().getattr("__new__").map(Bound::unbind))?;
        let class = PUBLICATION.import(py, "zmesh._subscription", "Publication")?;
        let publication = new.bind(py).call1((class,))?;
        let fields = publication.getattr(intern!(py, "__dict__"))?.cast_into::<PyDict>()?;
        fields.update(self.template.insert(template).fields.bind(py).as_mapping())?;
        fields.set_item(intern!(py, "headers"), convert::header_pairs(&message.headers))?;
        fields.set_item(intern!(py, "payload"), Received::new(message.format, message.payload))?;
        Ok(publication.unbind())
    }
}

impl PublicationTemplate {
    fn new(py: Python<'_>, message: &Message) -> PyResult<Self> {
        let fields = PyDict::new(py);
        fields.set_item(intern!(py, "subject"), message.subject())?;
        fields.set_item(intern!(py, "payload"), py.None())?;
        fields.set_item(intern!(py, "sender"), message.from.as_str())?;
        fields.set_item(intern!(py, "headers"), py.None())?;
        fields.set_item(intern!(py, "missed"), 0)?;
        fields.set_item(intern!(py, "after_gap"), false)?;
        let subject = message.subject().to_owned();
        Ok(Self { subject, sender: message.from.clone(), fields: fields.unbind() })
    }
}
