//! Shell: Passes the messages of a subscription through the node's middleware.
//!
//! This happens when the program reads, so a slow middleware is a slow subscriber, and neither
//! delays acknowledgements nor reorders messages.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use zmesh_mesh::handler::{HandlerFn, catch_panic};
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::panic_message;
use zmesh_mesh::{Call, Mesh, Middleware, Next, Peer};
use zmesh_protocol::pattern::Verb;
use zmesh_protocol::payload::Format;
use zmesh_transport::transport::refusal_log::LogLimit;

use super::message::{Loss, Message};

/// The least time between two warnings about the refusals of one subscription.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The next message or loss of a subscription; `None` at its end.
pub(super) type NextItem = Option<Result<Message, Loss>>;

type MiddlewareRun = Pin<Box<dyn Future<Output = Option<Message>> + Send>>;

/// Lets only those messages through that the middleware passes on.
pub(super) struct MiddlewareFilter {
    node: Mesh,
    /// The message that is in the middleware. The mutex only makes a subscription `Sync`.
    running: Option<Mutex<MiddlewareRun>>,
    refusals: Arc<Mutex<LogLimit>>,
}

impl MiddlewareFilter {
    pub(super) fn new(node: &Mesh) -> Self {
        Self { node: node.weak(), running: None, refusals: Arc::default() }
    }

    /// Returns the next item of `source` that is not refused.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        mut source: impl FnMut(&mut Context<'_>) -> Poll<NextItem>,
    ) -> Poll<NextItem> {
        loop {
            if let Some(running) = &mut self.running {
                let passed = ready!(running.get_mut().as_mut().poll(cx));
                self.running = None;
                if let Some(message) = passed {
                    return Poll::Ready(Some(Ok(message)));
                }
            }
            let item = ready!(source(cx));
            match (item, self.node.middleware()) {
                (Some(Ok(message)), Some(middleware)) => {
                    let running =
                        pass(self.node.clone(), middleware, message, Arc::clone(&self.refusals));
                    self.running = Some(Mutex::new(Box::pin(running)));
                }
                (item, _) => return Poll::Ready(item),
            }
        }
    }
}

impl fmt::Debug for MiddlewareFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MiddlewareFilter").finish_non_exhaustive()
    }
}

/// Returns the message as the last middleware has passed it on, unless one of them fails.
async fn pass(
    node: Mesh,
    middleware: Arc<[Arc<dyn Middleware>]>,
    message: Message,
    refusals: Arc<Mutex<LogLimit>>,
) -> Option<Message> {
    let Message { from, sender, subject, headers, format, payload, .. } = message.clone();
    let peer = Peer::publisher(&node, from, sender, subject, headers);
    let call = Call { peer, verb: Verb::Tick, format, payload };
    let passed = Arc::new(Mutex::new(None));
    let slot = Arc::clone(&passed);
    let handler: HandlerFn = Arc::new(move |call: Call| {
        *slot.lock() = Some((call.format, call.payload));
        Box::pin(std::future::ready(Ok((Format::Raw, Bytes::new()))))
    });
    let subject = message.subject();
    let reason = match catch_panic(async { Next::new(middleware, handler).run(call).await }).await {
        Ok(Ok(_reply)) => {
            let (format, payload) = passed.lock().take()?;
            return Some(Message { format, payload, ..message });
        }
        Ok(Err(error)) => error.to_string(),
        Err(panic) => format!("it panicked: {}", panic_message(panic.as_ref())),
    };
    if let Some(publications) = refusals.lock().count(WARNING_INTERVAL) {
        tracing::warn!(subject, reason, publications, "a middleware refused a publication");
    }
    None
}
