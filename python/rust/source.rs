//! Shell: A source of items that Python iterates over, and may close from any thread or task.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use tokio::sync::{Mutex, watch};

use crate::convert::Seconds;
use crate::engine::{Engine, Owned};
use crate::handlers::{self, Job};
use crate::operation::Operation;

/// Something whose items are awaited one by one.
pub(crate) trait Items: Send + 'static {
    type Item: for<'py> IntoPyObject<'py> + Send + 'static;

    /// The next item, or `None` at the end. Must be cancel safe.
    fn next(&mut self) -> impl Future<Output = PyResult<Option<Self::Item>>> + Send;

    /// The next item, if it has arrived.
    fn take_ready(&mut self) -> PyResult<Option<Self::Item>> {
        if_ready(self.next()).unwrap_or(Ok(None))
    }

    /// Like [`next`](Self::next), but returns `None` after `wait` without an item.
    fn next_within(
        &mut self,
        wait: Duration,
    ) -> impl Future<Output = PyResult<Option<Self::Item>>> + Send {
        async move { tokio::time::timeout(wait, self.next()).await.unwrap_or(Ok(None)) }
    }
}

/// The result of a future that need not wait for it.
pub(crate) fn if_ready<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// An open source. Dropping it closes it.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Source(Owned<Arc<dyn Erased>>);

impl Source {
    pub(crate) fn new(engine: &'static Engine, items: impl Items) -> Self {
        let items = Mutex::new(Some(items));
        let is_closed = watch::Sender::new(false);
        Self(Owned::new(engine, Arc::new(Shared { items, is_closed })))
    }
}

#[pymethods]
impl Source {
    /// Returns the next item; `None` at the end, once it is closed, and after the timeout.
    /// `stream` is the job whose generator is waiting: see [`handlers::abandoned`].
    fn next(&self, timeout: Option<Seconds>, stream: Option<&Job>) -> PyResult<Operation> {
        let timeout = timeout.map_or(Duration::MAX, |seconds| seconds.0);
        Ok(Arc::clone(self.0.get()?).next(self.0.engine(), timeout, stream))
    }

    /// Returns an item that has arrived, or `None` if `next` has to be used.
    fn ready(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let source = self.0.get()?;
        let _entered = self.0.engine().enter();
        source.take_ready(py)
    }

    fn close(&self) -> PyResult<Operation> {
        Ok(Arc::clone(self.0.get()?).close(self.0.engine()))
    }
}

struct Shared<I> {
    items: Mutex<Option<I>>,
    is_closed: watch::Sender<bool>,
}

/// A [`Shared`] without its type, which a Python class cannot have as a parameter.
trait Erased: Send + Sync {
    fn next(
        self: Arc<Self>,
        engine: &'static Engine,
        timeout: Duration,
        stream: Option<&Job>,
    ) -> Operation;
    fn take_ready(&self, py: Python<'_>) -> PyResult<Py<PyAny>>;
    fn close(self: Arc<Self>, engine: &'static Engine) -> Operation;
}

impl<I: Items> Erased for Shared<I> {
    fn next(
        self: Arc<Self>,
        engine: &'static Engine,
        timeout: Duration,
        stream: Option<&Job>,
    ) -> Operation {
        let abandoned = handlers::abandoned(stream);
        Operation::new(engine, async move {
            let next = async {
                let began = tokio::time::Instant::now();
                match tokio::time::timeout(timeout, self.items.lock()).await.as_deref_mut() {
                    Ok(Some(items)) => {
                        items.next_within(timeout.saturating_sub(began.elapsed())).await
                    }
                    Ok(None) | Err(_) => Ok(None),
                }
            };
            let mut is_closed = self.is_closed.subscribe();
            tokio::select! {
                biased;
                _ = is_closed.wait_for(|it| *it) => Ok(None),
                exit = abandoned => Err(exit),
                item = next => item,
            }
        })
    }

    fn take_ready(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let item = match self.items.try_lock().as_deref_mut() {
            Ok(Some(items)) if !*self.is_closed.borrow() => items.take_ready()?,
            Ok(_) | Err(_) => None,
        };
        item.into_py_any(py)
    }

    fn close(self: Arc<Self>, engine: &'static Engine) -> Operation {
        Operation::new(engine, async move {
            self.is_closed.send_replace(true);
            *self.items.lock().await = None;
            Ok(())
        })
    }
}
