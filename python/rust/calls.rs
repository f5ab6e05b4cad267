//! Shell: Sends requests by subject, for one reply or for a stream of them.

use std::pin::Pin;

use pyo3::prelude::*;
use zmesh::RequestError;
use zmesh::call::{Calling, Replies, Reply};

use crate::convert::{Pairs, Seconds};
use crate::handlers::{self, Within};
use crate::messages;
use crate::node::Node;
use crate::operation::Operation;
use crate::payload::{Received, Value};
use crate::peer::explained;
use crate::source::{Items, Source};

/// A call that has not been sent. It is used once.
#[pyclass(module = "zmesh._native")]
pub(crate) struct Call {
    calling: Option<Calling<Reply>>,
}

#[pymethods]
impl Call {
    #[new]
    fn new(
        node: &Node,
        subject: &str,
        payload: &Bound<'_, PyAny>,
        headers: Option<Pairs>,
        timeout: Option<Seconds>,
        idempotent: bool,
        within: Within<'_>,
    ) -> PyResult<Self> {
        let (format, bytes) = Value::new(payload).encode()?;
        let calling = messages::sender(node, headers)?.call_raw(subject, format, bytes);
        let mut calling = calling.context(handlers::context(within));
        if let Some(timeout) = timeout {
            calling = calling.timeout(timeout.0);
        }
        Ok(Self { calling: Some(if idempotent { calling.idempotent() } else { calling }) })
    }

    fn reply(&mut self, node: &Node, as_value: bool) -> PyResult<Operation> {
        let calling = self.take();
        node.operation(|node| async move {
            Ok(received(calling.await.map_err(|error| explained(&node, error))?, as_value))
        })
    }

    fn replies(&mut self, node: &Node, as_value: bool) -> PyResult<Source> {
        let state = State::Opening(Box::pin(self.take().stream()));
        let stream = Stream { node: node.inner.get()?.weak(), state, as_value };
        Ok(Source::new(node.inner.engine(), stream))
    }
}

impl Call {
    fn take(&mut self) -> Calling<Reply> {
        self.calling.take().expect("the package uses a call once")
    }
}

struct Stream {
    node: zmesh::Node,
    state: State,
    as_value: bool,
}

enum State {
    Ended,
    Open(Replies<Reply>),
    /// The future is kept, so that cancelling the first step does not cancel the call.
    Opening(Pin<Box<dyn Future<Output = Result<Replies<Reply>, RequestError>> + Send>>),
}

impl Stream {
    async fn reply(&mut self) -> Result<Option<Reply>, RequestError> {
        if let State::Opening(opening) = &mut self.state {
            let opened = opening.await;
            self.state = State::Ended;
            self.state = State::Open(opened?);
        }
        match &mut self.state {
            State::Open(replies) => replies.next().await,
            State::Ended | State::Opening(_) => Ok(None),
        }
    }
}

impl Items for Stream {
    /// A tuple, since a reply may be `None`.
    type Item = (Received,);

    async fn next(&mut self) -> PyResult<Option<Self::Item>> {
        let reply = self.reply().await.map_err(|error| explained(&self.node, error))?;
        Ok(reply.map(|reply| (received(reply, self.as_value),)))
    }
}

fn received(reply: Reply, as_value: bool) -> Received {
    Received::new(reply.format, reply.payload).expecting_value(as_value).of_reply()
}
