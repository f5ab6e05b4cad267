//! Shell: A Rust future that Python runs, by blocking or on an event loop.
//!
//! The future is polled only by the Python thread or task that waits for it, and is dropped when
//! that one is cancelled or interrupted. So the cancel safety that the library documents holds in
//! Python too: no result is produced for a caller that has left.

use std::any::TypeId;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use parking_lot::Mutex;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use crate::callback;
use crate::engine::{Engine, Owned, has_thread_locals};
use crate::error::Failure;
use crate::wakeups::Wakeups;

/// How long a blocking call runs the runtime itself before it sleeps.
const LOAN: Duration = Duration::from_millis(2);
/// How often a blocking call runs Python's signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// Converts a result to Python, once the GIL is held.
type Output = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;
type Pending = Owned<Pin<Box<dyn Future<Output = Output> + Send>>>;

/// An operation that starts when it is first waited for.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Operation {
    /// `None` once it has ended, and while it is being polled.
    pending: Mutex<Option<Pending>>,
}

impl Operation {
    /// Wraps a future. It is polled within the runtime, possibly without the GIL. The result `()`
    /// becomes `None`.
    pub(crate) fn new<T>(
        engine: &'static Engine,
        future: impl Future<Output = PyResult<T>> + Send + 'static,
    ) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let future = async move {
            let result = future.await;
            Box::new(move |py: Python<'_>| {
                if TypeId::of::<T>() == TypeId::of::<()>() {
                    result.map(|_| py.None())
                } else {
                    result?.into_py_any(py)
                }
            }) as Output
        };
        Self { pending: Mutex::new(Some(Owned::new(engine, Box::pin(future)))) }
    }

    fn take(&self) -> PyResult<Pending> {
        let pending = self.pending.lock().take();
        pending.ok_or_else(|| PyRuntimeError::new_err("the operation has ended"))
    }
}

impl<H> Owned<H> {
    /// Makes an operation from this handle.
    pub(crate) fn start<T, F>(&self, make: impl FnOnce(&H) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let future = make(self.get()?);
        Ok(Operation::new(self.engine(), async move { Ok(future.await?) }))
    }
}

#[pymethods]
impl Operation {
    /// Blocks until the result is there, without the GIL. A signal handler that raises cancels it.
    ///
    /// Only a thread that `runs_signals` takes the GIL in between. If another one were asking for
    /// it during a fork in C, the child would wait forever to hand it over.
    fn wait(&self, py: Python<'_>, runs_signals: bool) -> PyResult<Py<PyAny>> {
        let mut pending = self.take()?;
        let engine = pending.engine();
        engine.check()?;
        let Some(waker) = UNPARK.try_with(Waker::clone).ok().filter(|_| has_thread_locals()) else {
            let future = async move { Some(pending.get_mut().ok()?.await) };
            let output = callback::detach(py, || engine.delegate(future)).flatten();
            return output.ok_or_else(Failure::stopped)?(py);
        };
        let future = pending.get_mut()?;
        let mut poll = |context: &mut Context<'_>| {
            let _entered = engine.enter();
            future.as_mut().poll(context)
        };
        // What is ready immediately keeps the GIL: getting it back may take milliseconds.
        if let Poll::Ready(output) = poll(&mut Context::from_waker(&waker)) {
            engine.resume();
            return output(py);
        }
        let mut is_first = true;
        let mut step = || {
            if std::mem::take(&mut is_first) {
                let briefly = async { tokio::time::timeout(LOAN, poll_fn(&mut poll)).await };
                return engine.borrow(briefly).map_or(Poll::Pending, Poll::Ready);
            }
            let mut context = Context::from_waker(&waker);
            let polled = poll(&mut context);
            engine.resume();
            if polled.is_ready() {
                return polled;
            }
            thread::park_timeout(SIGNAL_INTERVAL);
            poll(&mut context)
        };
        loop {
            let polled = callback::detach(py, || {
                loop {
                    let polled = step();
                    if polled.is_ready() || runs_signals {
                        return polled;
                    }
                }
            });
            if let Poll::Ready(output) = polled {
                return output(py);
            }
            py.check_signals()?;
            engine.check()?;
        }
    }

    /// Returns the result, or `wakeups` itself if there is none yet. `wakeups` then reports `token`
    /// when it is time to poll again.
    fn poll(&self, wakeups: &Bound<'_, Wakeups>, token: u64) -> PyResult<Py<PyAny>> {
        let mut pending = self.take()?;
        let engine = pending.engine();
        let waker = wakeups.get().waker(token);
        let polled = {
            let future = pending.get_mut()?;
            let _entered = engine.enter();
            future.as_mut().poll(&mut Context::from_waker(&waker))
        };
        engine.resume();
        match polled {
            Poll::Ready(output) => output(wakeups.py()),
            Poll::Pending => {
                *self.pending.lock() = Some(pending);
                Ok(wakeups.clone().into_any().unbind())
            }
        }
    }

    /// Drops the future, unless it has ended.
    fn cancel(&self) {
        drop(self.take());
    }
}

thread_local! {
    static UNPARK: Waker = Arc::new(Unpark(thread::current())).into();
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
