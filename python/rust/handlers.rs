//! Shell: Passes incoming messages to Python's handlers, and their replies back.
//!
//! The library's handler for a message only queues a [`Job`] and waits for its outcome, so order,
//! limits and draining are the library's. Python threads, or a task, take the jobs from the queue.
//!
//! Invariant: every request is answered, also if Python drops its job.
//! Invariant: the handler of a job that is refused with `BUSY` does not run.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{self, Waker};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pyo3::exceptions::{PyGeneratorExit, PyValueError};
use pyo3::prelude::*;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::time::timeout;
use zmesh::call::{Answer, Context, Offer, OfferOptions, Sender};
use zmesh::{Call, ErrorCode, HandlerError, Outcome, RegisterError};
use zmesh_protocol::pattern::Pattern;

use crate::convert;
use crate::engine::{Engine, Owned};
use crate::error::Failure;
use crate::node::Node;
use crate::operation::Operation;
use crate::payload::{Received, Value};

/// How long a stream waits for a place, which a generator that is being closed may still have.
const PLACE_WAIT: Duration = Duration::from_millis(100);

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
    /// The number of threads or tasks that wait for a job.
    idle: AtomicUsize,
    submitted: AtomicUsize,
}

#[pymethods]
impl Jobs {
    #[new]
    fn new(node: &Node) -> Self {
        let engine = node.inner.engine();
        let jobs = Mutex::new(Some(VecDeque::new()));
        let (idle, submitted) = Default::default();
        let queue = Arc::new(Queue { engine, jobs, changed: Notify::new(), idle, submitted });
        Self { queue: Owned::new(engine, queue), offers: Owned::new(engine, Mutex::default()) }
    }

    /// Queues requests as jobs of `handler`: this many concurrently, or else each peer's in order.
    /// A concurrent one is refused while its caller still has time to try another server.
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
            on.request_call(move |call| {
                let left = concurrency.and_then(|_| call.peer.time_left());
                queue.submit(handler, call, None, left.map(|left| left / 4 * 3))
            })
        })?;
        registered.map(drop).map_err(not_registered)
    }

    /// Queues calls as jobs that [send](Job::send) their replies. Streams may last indefinitely, so
    /// those beyond `concurrency` are refused. The library cannot count them: a generator may
    /// outlast its call.
    fn on_stream(
        &self,
        node: &Node,
        pattern: &str,
        handler: usize,
        concurrency: usize,
    ) -> PyResult<()> {
        let queue = Arc::clone(self.queue.get()?);
        let places = Arc::new(Semaphore::new(concurrency.min(Semaphore::MAX_PERMITS)));
        let offer = node.inner.with(|node| {
            let options = OfferOptions::new().concurrent(usize::MAX);
            node.offer_stream(pattern, options, move |call, replies| {
                let queue = Arc::clone(&queue);
                let places = Arc::clone(&places);
                async move {
                    let Ok(Ok(place)) = timeout(PLACE_WAIT, places.acquire_owned()).await else {
                        let message = format!("the handler has its limit of {concurrency} streams");
                        return Err(HandlerError::new(ErrorCode::Busy, message));
                    };
                    let (_open, ended) = watch::channel(());
                    let stream = Arc::new(Stream { replies, ended, _place: place });
                    queue.submit(handler, call, Some(stream), None).await.map(drop)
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
                let handled = queue.submit(handler, call, None, None);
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
                queue.idle.fetch_add(1, Ordering::Relaxed);
                let _idle = Idle(&queue.idle);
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
    /// Queues a job, and refuses it if Python has not taken it within `queue_timeout`.
    fn submit(
        self: &Arc<Self>,
        handler: usize,
        call: Call,
        stream: Option<Arc<Stream>>,
        queue_timeout: Option<Duration>,
    ) -> impl Future<Output = Outcome> + use<> {
        let (reply, mut outcome) = oneshot::channel();
        let running = Mutex::new(Some(Running { call, reply, stream }));
        let number = self.submitted.fetch_add(1, Ordering::Relaxed);
        let job = Job { handler, number, running: Owned::new(self.engine, running) };
        let mut limit = None;
        match &mut *self.jobs.lock() {
            Some(jobs) => {
                jobs.push_back(job);
                if jobs.len() > self.idle.load(Ordering::Relaxed) {
                    limit = queue_timeout.map(|queue_timeout| (queue_timeout, Arc::clone(self)));
                }
            }
            None => job.refuse(),
        }
        // The thread that waited last is the one that may still be running the runtime.
        self.changed.notify_last();
        let cancelled = |_| Err(HandlerError::failed("the handler was cancelled"));
        async move {
            if let Some((queue_timeout, queue)) = limit {
                if let Ok(outcome) = timeout(queue_timeout, &mut outcome).await {
                    return outcome.unwrap_or_else(cancelled);
                }
                if queue.withdraw(number).is_some() {
                    return Err(HandlerError::new(ErrorCode::Busy, "all workers are busy"));
                }
            }
            outcome.await.unwrap_or_else(cancelled)
        }
    }

    /// Removes a job, unless Python has taken it.
    fn withdraw(&self, number: usize) -> Option<Job> {
        let mut jobs = self.jobs.lock();
        let jobs = jobs.as_mut()?;
        jobs.remove(jobs.iter().position(|job| job.number == number)?)
    }
}

/// Ends a wait for a job, also if it is cancelled.
struct Idle<'a>(&'a AtomicUsize);

impl Drop for Idle<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// One message for a handler.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Job {
    #[pyo3(get)]
    handler: usize,
    number: usize,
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
    _place: OwnedSemaphorePermit,
}

/// The sender's id, the subject, the name and role of the sender's identity, and the headers if
/// there are any.
type Origin = (String, String, Option<(String, String)>, Option<BTreeMap<String, String>>);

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
        let identity = peer.identity().map(|it| (it.name().to_string(), it.role().to_string()));
        Ok((peer.id().to_string(), peer.subject().to_owned(), identity, headers))
    }

    fn is_answered(&self) -> bool {
        self.read(|_| Some(())).is_err()
    }

    /// Whether the caller has stopped waiting.
    fn is_cancelled(&self) -> bool {
        if let Ok(stream) = self.stream() {
            return stream.ended.has_changed().is_err();
        }
        let Ok(Call { peer, .. }) = self.call() else { return true };
        let _entered = self.running.engine().enter();
        peer.time_left().is_some_and(|left| left.is_zero())
            || pin!(peer.cancelled()).poll(&mut task::Context::from_waker(Waker::noop())).is_ready()
    }

    /// The seconds until the deadline, if there is one.
    fn time_left(&self) -> Option<f64> {
        let left = self.call().map_or(Some(Duration::ZERO), |it| it.peer.context().time_left());
        left.map(|left| left.as_secs_f64())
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
        let (format, payload) = Value::new(value).encode()?;
        let stream = self.stream()?;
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

/// Completes, with the exception that closes a generator, once the stream of this job has ended.
/// Without one, it never completes.
pub(crate) fn abandoned(job: Option<&Job>) -> impl Future<Output = PyErr> + use<> {
    let ended = job.and_then(|job| job.stream().ok()).map(|stream| stream.ended.clone());
    async move {
        match ended {
            Some(mut ended) => drop(ended.changed().await),
            None => std::future::pending().await,
        }
        PyGeneratorExit::new_err("the caller of the stream has left")
    }
}

/// The job of the handler that sends a message, and whether the message inherits its deadline.
pub(crate) type Within<'py> = Option<(PyRef<'py, Job>, bool)>;

/// What a message inherits from a handler. A task that outlives its handler inherits nothing.
pub(crate) fn context(within: Within<'_>) -> Context {
    let Some((job, inherits_deadline)) = within else { return Context::default() };
    match job.call() {
        Ok(call) if inherits_deadline => call.peer.context(),
        Ok(call) => Context::new(None, call.peer.headers().clone()),
        Err(_answered) => Context::default(),
    }
}

/// Fails unless a program may handle, or subscribe to, the subjects of this pattern.
#[pyfunction]
pub(crate) fn check_pattern(pattern: &str) -> PyResult<()> {
    Pattern::new(pattern).map_err(|error| not_registered(error.into()))?;
    if pattern.starts_with('_') {
        Err(not_registered(RegisterError::System { pattern: pattern.to_owned() }))
    } else {
        Ok(())
    }
}

fn not_registered(error: RegisterError) -> PyErr {
    if matches!(error, RegisterError::Taken(_)) {
        PyValueError::new_err(error.to_string())
    } else {
        Failure::new(ErrorCode::InvalidSubject, error).into()
    }
}
