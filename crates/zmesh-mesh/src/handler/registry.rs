//! The registered handlers of a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use zmesh_base::error::ErrorCode;
use zmesh_protocol::pattern::Pattern;
use zmesh_transport::keys::Role;

use super::matching::Handlers;
use super::queue::Keep;
use super::shortcut::Shortcut;
use super::{Call, HandlerFn, Middleware, Next};
use crate::HandlerId;
use crate::call::served::Served;
use crate::error::HandlerError;
use crate::rights::permissions::Behalf;

/// The handlers of a node and the middlewares around them.
#[derive(Default)]
pub(crate) struct Registry {
    pub(crate) handlers: Handlers<Handler>,
    /// Handlers of subjects that start with `_`, which an application's `>` must not match.
    pub(crate) system: Handlers<Handler>,
    /// What the node announces to callers.
    pub(crate) served: Served<(Pattern, Handler)>,
    /// The id in `served` of each request handler.
    pub(crate) announced: BTreeMap<HandlerId, u64>,
    pub(crate) middleware: Arc<[Arc<dyn Middleware>]>,
    /// The number of dedicated queues assigned so far.
    pub(crate) queues: u64,
    /// Grows with every change of the handlers or the middleware.
    pub(crate) revision: u64,
}

impl Registry {
    /// Takes everything, because the node has stopped. What its subscriptions still hold must not
    /// bypass the middleware, so one that refuses everything takes its place.
    pub(crate) fn close(&mut self) -> Self {
        let taken = std::mem::take(self);
        self.revision = taken.revision + 1;
        if !taken.middleware.is_empty() {
            let stopped = || HandlerError::new(ErrorCode::ShuttingDown, "the node has stopped");
            let refuse = move |_: Call, _: Next| std::future::ready(Err(stopped()));
            self.middleware = Arc::new([Arc::new(refuse) as Arc<dyn Middleware>]);
        }
        taken
    }
}

/// One registered handler.
#[derive(Clone)]
pub(crate) struct Handler {
    pub(crate) call: HandlerFn,
    pub(crate) shortcut: Option<Shortcut>,
    pub(crate) order: Order,
    /// The minimum role of the sender.
    pub(crate) needs: Role,
    /// Whom the handler serves for. It gets only the subjects that they may serve.
    pub(crate) behalf: Option<Behalf>,
}

/// The ordering and queueing policy of a handler.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Order {
    /// The queue number. Handlers with the same number share their queues.
    pub(crate) queue: u64,
    /// Whether each peer has a separate queue.
    pub(crate) is_by_peer: bool,
    /// Maximum number of messages of one queue that are handled concurrently.
    pub(crate) running_max: usize,
    /// Maximum number of queued messages per peer, within the limits of the node.
    pub(crate) backlog: usize,
    pub(crate) keep: Keep,
}

/// The number of the default queue. All handlers that use it process each peer's messages in send
/// order, regardless of subject.
pub(crate) const SHARED_QUEUE: u64 = 0;
