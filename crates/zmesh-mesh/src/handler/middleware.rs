//! Shell: What runs around handlers: functions of a call, and tower's layers.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use tokio::sync::Mutex;
use tower_service::Service;
use zmesh_base::error::ErrorCode;
use zmesh_base::internals;
use zmesh_protocol::pattern::Pattern;

use super::{Answer, Call, HandlerFn, Outcome};
use crate::error::{BoxError, HandlerError};

/// A wrapper around every handler and subscription of a node, which may inspect, refuse or modify calls.
///
/// Implemented by every `Fn(Call, Next) -> impl Future<Output = Outcome>`.
///
/// # Examples
///
/// ```
/// use zmesh::{Call, HandlerError, Next, Outcome};
///
/// async fn only_small(call: Call, next: Next) -> Outcome {
///     match call.payload.len() {
///         0..=1024 => next.run(call).await,
///         _ => Err(HandlerError::refused("at most 1 KiB here")),
///     }
/// }
/// ```
pub trait Middleware: Send + Sync + 'static {
    /// Handles `call`, usually by calling [`Next::run`].
    fn handle(&self, call: Call, next: Next) -> BoxedOutcome;
}

/// A boxed future of an [`Outcome`].
pub type BoxedOutcome = Pin<Box<dyn Future<Output = Outcome> + Send>>;

impl<F, Fut> Middleware for F
where
    F: Fn(Call, Next) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Outcome> + Send + 'static,
{
    fn handle(&self, call: Call, next: Next) -> BoxedOutcome {
        Box::pin(self(call, next))
    }
}

/// The remaining middleware chain and the handler. A clone can run them again.
#[derive(Clone)]
pub struct Next {
    middleware: Arc<[Arc<dyn Middleware>]>,
    position: usize,
    handler: HandlerFn,
}

#[internals]
impl Next {
    #[internal]
    pub(crate) fn new(middleware: Arc<[Arc<dyn Middleware>]>, handler: HandlerFn) -> Self {
        Self { middleware, position: 0, handler }
    }

    /// Calls the next middleware or, after the last, the handler.
    pub fn run(mut self, call: Call) -> BoxedOutcome {
        match self.middleware.get(self.position).cloned() {
            Some(middleware) => {
                self.position += 1;
                middleware.handle(call, self)
            }
            // Call the handler lazily, so that none of its code runs until the middleware awaits
            // the future.
            None => Box::pin(async move { (self.handler)(call).await }),
        }
    }
}

impl fmt::Debug for Next {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next").field("position", &self.position).finish_non_exhaustive()
    }
}

/// The tower service that a [layer](crate::Mesh::layer) wraps: the later middleware, and the handler.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct HandlerService;

impl Service<Call> for HandlerService {
    type Response = Answer;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Answer, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    /// One service has the limits of all handlers, so each call carries its own way on.
    fn call(&mut self, call: Call) -> Self::Future {
        let rest = call.peer.extension::<LayerRest>().cloned();
        Box::pin(async move {
            let rest = rest.ok_or("a layer has replaced the peer of a call")?;
            rest.is_reached.store(true, Ordering::Relaxed);
            rest.next.run(call).await.map_err(HandlerError::into_boxed)
        })
    }
}

/// What follows a layer, for one call.
#[derive(Clone)]
struct LayerRest {
    next: Next,
    is_reached: Arc<AtomicBool>,
}

/// Passes the messages that match `pattern` through a layered [`HandlerService`].
pub(super) fn of_service<S>(pattern: Pattern, service: S) -> impl Middleware
where
    S: Service<Call, Response = Answer, Error: Into<HandlerError>, Future: Send> + Send + 'static,
{
    // Calls take turns to wait until it is ready, so it need not be `Clone`, as a rate limit is not.
    let service = Arc::new(Mutex::new(service));
    move |mut call: Call, next: Next| -> BoxedOutcome {
        if !pattern.matches(call.peer.subject()) {
            return next.run(call);
        }
        let is_reached = Arc::new(AtomicBool::new(false));
        call.peer.extend(LayerRest { next, is_reached: Arc::clone(&is_reached) });
        let service = Arc::clone(&service);
        Box::pin(async move {
            run(&service, call).await.map_err(|error| {
                // The layer has shed the call, which may therefore go to another server.
                let is_shed =
                    error.code == ErrorCode::HandlerError && !is_reached.load(Ordering::Relaxed);
                if is_shed { HandlerError::new(ErrorCode::Busy, error.message) } else { error }
            })
        })
    }
}

/// Waits until the service is ready, unless the caller leaves first, and calls it.
async fn run<S>(service: &Mutex<S>, call: Call) -> Outcome
where
    S: Service<Call, Response = Answer, Error: Into<HandlerError>, Future: Send> + Send,
{
    let readying = async {
        let mut ready = service.lock().await;
        poll_fn(|cx| ready.poll_ready(cx).map_err(Into::<HandlerError>::into)).await?;
        Ok::<_, HandlerError>(ready)
    };
    let mut ready = tokio::select! {
        biased;
        () = call.peer.cancelled() => return Err("the caller has left".into()),
        ready = readying => ready?,
    };
    let handling = ready.call(call);
    drop(ready);
    handling.await.map_err(Into::into)
}
