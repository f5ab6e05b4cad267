//! The registered handlers of a node.

use std::sync::Arc;

use super::handler::{HandlerFn, Middleware};
use super::handler_queue::Keep;
use super::shortcut::Shortcut;
use crate::keys::Role;
use crate::protocol::handlers::Handlers;

/// The handlers of a node and the middlewares around them.
#[derive(Default)]
pub(crate) struct Registry {
    pub(crate) handlers: Handlers<Handler>,
    /// Handlers of subjects that begin with `_`; an application's `>` must not take these.
    pub(crate) system: Handlers<Handler>,
    pub(crate) middleware: Arc<[Arc<dyn Middleware>]>,
    /// How many handlers have had a queue of their own.
    pub(crate) queues: u64,
}

/// One registered handler.
#[derive(Clone)]
pub(crate) struct Handler {
    pub(crate) call: HandlerFn,
    pub(crate) shortcut: Option<Shortcut>,
    pub(crate) order: Order,
    /// What the sender must be allowed to do at least.
    pub(crate) needs: Role,
}

/// Which messages wait for each other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Order {
    /// Handlers with the same number share their queues.
    pub(crate) queue: u64,
    /// Whether each peer has a queue of its own.
    pub(crate) is_by_peer: bool,
    /// Messages of one queue that are handled at the same time.
    pub(crate) running_max: usize,
    /// Messages of one peer that may wait, within the limits of the node.
    pub(crate) backlog: usize,
    pub(crate) keep: Keep,
}

/// The queue of handlers whose messages keep the order in which their peer sent them, whatever the subject.
pub(crate) const SHARED_QUEUE: u64 = 0;
