//! Shell: Passes incoming messages to Python's handlers, and their replies back.
//!
//! The library's handler for a message only queues a [`Job`] and waits for its outcome, so order,
//! limits and draining are the library's. Python threads, or a task, take the jobs from the queue.
//!
//! Invariant: every request is answered, also if Python drops its job.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tokio::sync::{Notify, oneshot, watch};
use zmesh::call::{Answer, Context, Offer, OfferOptions, Sender};
use zmesh::protocol::handlers::Pattern;
use zmesh::{Call, ErrorCode, HandlerError, Outcome, RegisterError};

use crate::convert;
use crate::engine::{Engine, Owned};
use crate::error::Failure;
use crate::node::Node;
use crate::operation::Operation;
use crate::payload::{Received, Value};

/// The jobs of one node that Python has yet to take.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Jobs {
    queue: Owned<Arc<Queue>>,
    offers: Owned<Mutex<Vec<Offer>>>,
}

struct Queue {
    engine: &'static Engine,
    /// `None` once it is closed. The limits of the library's handlers bound its length.
    jobs: Mutex<Option<VecDeque<Job>>>,
    changed: Notify,
}

#[pymethods]
impl Jobs {
    #[new]
    fn new(node: &Node) -> Self {
        let (engine, jobs) = (node.inner.engine(), Mutex::new(Some(VecDeque::new())));
        let queue = Arc::new(Queue { engine, jobs, changed: Notify::new() });
        Self { queue: Owned::new(engine, queue), offers: Owned::new(engine, Mutex::default()) }
    }

    /// Queues requests as jobs of `handler`: this many concurrently, or else each peer's in order.
    fn on_request(
        &self,
        node: &Node,
        pattern: &str,
        handler: usize,
        concurrency: Option<usize>,
    ) -> PyResult<()> {
        let queue = Arc::clone(self.queue.get()?);
        let registered = node.inner.with(|node| {
            let on = match concurrency {
                Some(max) => node.on(pattern).concurrent(max).backlog(usize::MAX),
                None => node.on(pattern),
            };
            on.request_call(move |call| queue.submit(handler, call, None))
        })?;
        registered.map(drop).map_err(not_registered)
    }

    /// Queues calls as jobs that [send](Job::send) their replies.
    fn on_stream(
        &self,
        node: &Node,
        pattern: &str,
        handler: usize,
        concurrency: usize,
    ) -> PyResult<()> {
        let queue = Arc::clone(self.queue.get()?);
        let offer = node.inner.with(|node| {
            let options = OfferOptions::new().concurrent(concurrency);
            node.offer_stream(pattern, options, move |call, replies| {
                let (open, ended) = watch::channel(());
                let handled =
                    queue.submit(handler, call, Some(Arc::new(Stream { replies, ended })));
                async move {
                    let _open = open;
                    handled.await.map(drop)
                }
            })
        })?;
        self.offers.get()?.lock().push(offer.map_err(not_registered)?);
        Ok(())
    }

    fn on_tick(&self, node: &Node, pattern: &str, handler: usize) -> PyResult<()> {
        let queue = Arc::clone(self.queue.get()?);
        let registered = node.inner.with(|node| {
            node.on(pattern).tick_raw(move |call| {
                let handled = queue.submit(handler, call, None);
                async { handled.await.map(|_| Bytes::new()) }
            })
        })?;
        registered.map(drop).map_err(not_registered)
    }

    /// Waits for up to `max` jobs. There are none once the queue is closed.
    fn take(&self, max: usize) -> PyResult<Operation> {
        let queue = Arc::clone(self.queue.get()?);
        Ok(Operation::new(queue.engine, async move {
            loop {
                let mut changed = pin!(queue.changed.notified());
                changed.as_mut().enable();
                match &mut *queue.jobs.lock() {
                    Some(jobs) if jobs.is_empty() => {}
                    Some(jobs) => return Ok(jobs.drain(..max.min(jobs.len())).collect()),
                    None => return Ok(Vec::new()),
                }
                changed.await;
            }
        }))
    }

    /// Refuses the queued jobs and all later ones.
    fn close(&self) -> PyResult<()> {
        Ok(self.queue.with(|queue| {
            let jobs = queue.jobs.lock().take();
            jobs.into_iter().flatten().for_each(Job::refuse);
            queue.changed.notify_waiters();
        })?)
    }
}

impl Queue {
    fn submit(
        &self,
        handler: usize,
        call: Call,
        stream: Option<Arc<Stream>>,
    ) -> impl Future<Output = Outcome> + use<> {
        let (reply, outcome) = oneshot::channel();
        let running = Mutex::new(Some(Running { call, reply, stream }));
        let job = Job { handler, running: Owned::new(self.engine, running) };
        match &mut *self.jobs.lock() {
            Some(jobs) => jobs.push_back(job),
            None => job.refuse(),
        }
        // The thread that waited last is the one that may still be running the runtime.
        self.changed.notify_last();
        async {
            outcome.await.unwrap_or_else(|_| Err(HandlerError::failed("the handler was cancelled")))
        }
    }
}

/// One message for a handler.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Job {
    #[pyo3(get)]
    handler: usize,
    /// `None` once it is answered.
    running: Owned<Mutex<Option<Running>>>,
}

struct Running {
    call: Call,
    reply: oneshot::Sender<Outcome>,
    stream: Option<Arc<Stream>>,
}

struct Stream {
    replies: Sender<Answer>,
    /// Closes when the library drops its handler.
    ended: watch::Receiver<()>,
}

/// The sender's id, the subject, and the headers if there are any.
type Origin = (String, String, Option<BTreeMap<String, String>>);

#[pymethods]
impl Job {
    /// Returns where the message came from. Fails if its deadline passed while it was queued.
    fn start(&self) -> PyResult<Origin> {
        let Call { peer, .. } = self.call()?;
        if peer.time_left().is_some_and(|left| left.is_zero()) {
            Err(Failure::new(
                ErrorCode::Expired,
                "the deadline passed before the handler started",
            ))?;
        }
        let headers = (!peer.headers().is_empty()).then(|| convert::header_pairs(peer.headers()));
        Ok((peer.id().to_string(), peer.subject().to_owned(), headers))
    }

    fn payload(&self, as_value: bool) -> PyResult<Received> {
        let Call { format, payload, .. } = self.call()?;
        Ok(Received::new(format, payload).expecting_value(as_value))
    }

    fn reply(&self, value: &Bound<'_, PyAny>) -> PyResult<()> {
        let answer = Value::new(value).encode()?;
        Ok(self.finish(Ok(answer))?)
    }

    /// Sends one reply of a stream, once there is capacity. Returns false if the stream has ended.
    fn send(&self, value: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let ((format, payload), stream) = (Value::new(value).encode()?, self.stream()?);
        Ok(Operation::new(self.running.engine(), async move {
            let mut ended = stream.ended.clone();
            tokio::select! {
                biased;
                _ = ended.changed() => Ok(false),
                sent = stream.replies.send_raw(Answer::new(format, payload)) => match sent {
                    Err(error) if stream.ended.has_changed().is_ok() => {
                        Err(Failure::new(error.code, error.message).into())
                    }
                    sent => Ok(sent.is_ok()),
                },
            }
        }))
    }

    /// Waits until a stream has ended, for example because its caller has left.
    fn ended(&self) -> PyResult<Operation> {
        let mut ended = self.stream()?.ended.clone();
        Ok(Operation::new(self.running.engine(), async move {
            drop(ended.changed().await);
            Ok(())
        }))
    }

    fn fail(&self, code: u16, message: &Bound<'_, pyo3::types::PyString>) -> PyResult<()> {
        let error = HandlerError::new(ErrorCode::from_number(code), message.to_string_lossy());
        Ok(self.finish(Err(error))?)
    }
}

impl Job {
    /// Reads the job, until it is answered.
    fn read<T>(&self, read: impl FnOnce(&Running) -> Option<T>) -> Result<T, Failure> {
        let found = self.running.get()?.lock().as_ref().and_then(read);
        found.ok_or_else(|| Failure::new(ErrorCode::Expired, "the request has been answered"))
    }

    fn call(&self) -> Result<Call, Failure> {
        self.read(|running| Some(running.call.clone()))
    }

    fn stream(&self) -> Result<Arc<Stream>, Failure> {
        self.read(|running| running.stream.clone())
    }

    fn finish(&self, outcome: Outcome) -> Result<(), Failure> {
        // The send fails if the node has stopped, which the caller learns from its link.
        self.running.with(|running| drop(running.lock().take().map(|it| it.reply.send(outcome))))
    }

    fn refuse(self) {
        let error = HandlerError::new(ErrorCode::ShuttingDown, "the node's handlers have stopped");
        drop(self.finish(Err(error)));
    }
}

/// What a message inherits from the handler that sends it. A task that outlives its handler
/// inherits nothing.
pub(crate) fn context(within: Option<&Job>) -> Context {
    let context = within.map(|job| job.read(|running| Some(running.call.peer.context())));
    context.and_then(Result::ok).unwrap_or_default()
}

/// Fails unless a program may handle, or subscribe to, the subjects of this pattern.
#[pyfunction]
pub(crate) fn check_pattern(pattern: &str) -> PyResult<()> {
    Pattern::new(pattern).map_err(|error| not_registered(error.into()))?;
    match pattern.starts_with('_') {
        true => Err(not_registered(RegisterError::System { pattern: pattern.to_owned() })),
        false => Ok(()),
    }
}

fn not_registered(error: RegisterError) -> PyErr {
    match matches!(error, RegisterError::Taken(_)) {
        true => PyValueError::new_err(error.to_string()),
        false => Failure::new(ErrorCode::InvalidSubject, error).into(),
    }
}
