//! Registering handlers.

use std::fmt;
use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tower_layer::Layer;
use tower_service::Service;
use zmesh_base::internals;
use zmesh_base::limit::HANDLER_REQUESTS;
use zmesh_protocol::access::{self, Denied};
use zmesh_protocol::pattern::{InvalidPattern, Pattern, Verb};
use zmesh_protocol::payload::Format;
use zmesh_transport::keys::Role;

use super::matching::AlreadyRegistered;
use super::middleware::{self, HandlerService};
use super::queue::Keep;
use super::registry::{Handler, Order, SHARED_QUEUE};
use super::shortcut::Shortcut;
use super::tick_outcome::TickOutcome;
use crate::HandlerId;
use crate::call::served::{Entry, ServerTerms};
use crate::error::HandlerError;
use crate::handler::{self, Call, HandlerFn, Middleware, Outcome, Peer};
use crate::mesh::Mesh;

#[internals]
impl Mesh {
    /// Handles requests whose subject matches `pattern`: an exact subject, or one with `*` for one
    /// word and `>` for the rest. The pattern is announced, so that [calls](Self::call) find it.
    ///
    /// Requests are handled concurrently, up to 1,024 at a time. Further requests are queued, and
    /// their senders are served round-robin. A sender that exceeds the limits of
    /// `Builder::queue` is refused with `BUSY`, and an expired
    /// request is not handled. Use [`on`](Self::on) for other limits, other ordering, or handlers
    /// of raw bytes.
    ///
    /// The handler is any async function or closure that returns a `Result` with any error. It is cloned
    /// for each message, so let it capture its state in an `Arc`.
    ///
    /// On a multi-thread runtime, a handler may compute or call `block_in_place` without stalling
    /// the node or other handlers. On a current-thread runtime, that blocks the whole node.
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: the pattern is malformed, reserved for the system, or already registered.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(node: zmesh::Node) -> Result<(), zmesh::RegisterError> {
    /// use zmesh::{HandlerError, Peer};
    ///
    /// async fn sum(_from: Peer, numbers: Vec<u64>) -> Result<u64, HandlerError> {
    ///     Ok(numbers.iter().sum())
    /// }
    ///
    /// node.serve("math.sum", sum)?;
    /// // At most eight at a time, and up to 100 more queued per sender.
    /// node.on("math.total").concurrent(8).backlog(100).request(sum)?;
    /// # Ok(()) }
    /// ```
    pub fn serve<P, R, E, F, Fut>(
        &self,
        pattern: &str,
        handler: F,
    ) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<R, E>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        E: Into<HandlerError> + Send + 'static,
    {
        self.on(pattern).concurrent(HANDLER_REQUESTS).backlog(usize::MAX).request(handler)
    }

    /// Handles requests sequentially: use [`serve`](Self::serve) unless their order matters.
    ///
    /// The handler gets requests whose subject matches `pattern`: an exact subject, or one with `*`
    /// for one word and `>` for the rest.
    ///
    /// Messages of one peer are handled one at a time, in the order in which it sent them,
    /// regardless of subject; messages of different peers are handled concurrently. So a slow
    /// handler blocks all other sequentially handled messages of the same peer, and handlers that
    /// call each other in a cycle deadlock until their requests time out. If a message is blocked
    /// by another subject for more than a second, a warning is logged with both subjects.
    ///
    /// # Errors
    ///
    /// The same as for [`serve`](Self::serve).
    pub fn on_request<P, R, E, F, Fut>(
        &self,
        pattern: &str,
        handler: F,
    ) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<R, E>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        E: Into<HandlerError> + Send + 'static,
    {
        self.on(pattern).request(handler)
    }

    /// Handles ticks whose subject matches `pattern`, with the ordering of
    /// [`on_request`](Self::on_request). Every matching handler gets the tick.
    ///
    /// If the handlers are too slow and the queue is full, ticks are dropped. This is reported by
    /// an [event](crate::event::Event) and in log output, here and at the sender. [`On::backlog`]
    /// and [`On::keep`] set the queue length and which ticks are kept; [`Mesh::tick_wait`] applies
    /// backpressure instead.
    ///
    /// # Errors
    ///
    /// The same as for [`on_request`](Self::on_request).
    pub fn on_tick<P, F, Fut>(&self, pattern: &str, handler: F) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output: TickOutcome> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
    {
        self.on(pattern).tick(handler)
    }

    /// Registers a handler with the options of [`On`]. Without options, messages are handled with
    /// the ordering of [`on_request`](Self::on_request).
    pub fn on(&self, pattern: &str) -> On<'_> {
        On::new(self, Pattern::new(pattern))
    }

    /// Like [`on`](Self::on), for subjects that match a regular expression, anywhere in the subject
    /// unless `^` and `$` anchor it. Subjects that start with `_` never match.
    pub fn on_regex(&self, expression: &str) -> On<'_> {
        On { is_regex: true, ..On::new(self, Pattern::regex(expression)) }
    }

    /// Like [`on`](Self::on), for a system subject. Only peers with at least the role `needs` may
    /// call the handler.
    #[internal]
    pub(crate) fn on_system(&self, pattern: &str, needs: Role) -> On<'_> {
        On { system: true, needs, ..self.on(pattern) }
    }

    /// Removes a handler; returns whether it was registered. Calls that have started continue.
    pub fn remove_handler(&self, id: HandlerId) -> bool {
        let mut registry = self.handle.shared.registry.write();
        registry.revision += 1;
        let handler = registry.handlers.remove(id);
        let served = registry.announced.remove(&id);
        // The handler is dropped after the lock, since it may own offers.
        drop(registry);
        served.into_iter().for_each(|served| self.withdraw(served));
        handler.is_some()
    }

    /// Wraps all current and future handlers in a middleware. The first one added is the outermost.
    /// System handlers are not wrapped.
    ///
    /// It also gets each publication, as a tick, when a subscription is read.
    /// The subscription skips a message that the middleware refuses or does not pass on. A message
    /// from a topic's history has no [identity](Peer::identity).
    pub fn wrap(&self, middleware: impl Middleware) {
        let mut registry = self.handle.shared.registry.write();
        let added: Arc<dyn Middleware> = Arc::new(middleware);
        registry.revision += 1;
        registry.middleware = registry.middleware.iter().cloned().chain([added]).collect();
    }

    /// Like [`wrap`](Self::wrap), with a tower layer, and only for the subjects that match `pattern`.
    /// They share the layer's limits.
    ///
    /// # Errors
    ///
    /// [`InvalidPattern`]: nothing was added.
    pub fn layer<L>(&self, pattern: &str, layer: L) -> Result<(), InvalidPattern>
    where
        L: Layer<HandlerService>,
        L::Service:
            Service<Call, Response = (Format, Bytes), Error: Into<HandlerError>, Future: Send>,
        L::Service: Send + 'static,
    {
        self.wrap(middleware::of_service(Pattern::new(pattern)?, layer.layer(HandlerService)));
        Ok(())
    }
}

/// A handler that is about to be registered. See [`Mesh::on`].
#[must_use = "nothing is registered until request, tick or raw is called"]
pub struct On<'a> {
    node: &'a Mesh,
    pattern: Result<Pattern, InvalidPattern>,
    order: Order,
    /// Whether the handler has its own queue instead of the shared one.
    has_own_queue: bool,
    backlog: Option<usize>,
    system: bool,
    is_regex: bool,
    is_addressed: bool,
    needs: Role,
    pub(crate) shortcut: Option<Shortcut>,
}

impl<'a> On<'a> {
    fn new(node: &'a Mesh, pattern: Result<Pattern, InvalidPattern>) -> Self {
        let order = Order {
            queue: SHARED_QUEUE,
            is_by_peer: true,
            running_max: 1,
            backlog: usize::MAX,
            keep: Keep::Oldest,
        };
        Self {
            node,
            pattern,
            order,
            has_own_queue: false,
            backlog: None,
            system: false,
            is_regex: false,
            is_addressed: false,
            needs: Role::Client,
            shortcut: None,
        }
    }
}

impl On<'_> {
    /// Runs this handler for up to `max` messages concurrently. Each peer's messages still start in
    /// order. Further requests are refused with `BUSY`, and further ticks are dropped and counted,
    /// unless a [backlog](Self::backlog) lets them wait.
    pub fn concurrent(mut self, max: usize) -> Self {
        self.has_own_queue = true;
        self.order.is_by_peer = false;
        self.order.running_max = max;
        self
    }

    /// Handles each peer's messages sequentially, in the order in which the peer sent them,
    /// independently of other handlers.
    pub fn ordered(mut self) -> Self {
        self.has_own_queue = true;
        self.order.is_by_peer = true;
        self.order.running_max = 1;
        self
    }

    /// Sets how many messages of one peer may be queued for this handler
    /// [default: none with [`concurrent`](Self::concurrent), otherwise the node's limit]. The
    /// node's limit, `Builder::queue`, always applies. Setting a
    /// backlog gives the handler its own queue, so it runs independently of other handlers.
    pub fn backlog(mut self, messages: usize) -> Self {
        self.has_own_queue = true;
        self.backlog = Some(messages);
        self
    }

    /// Sets which messages are kept when the [backlog](Self::backlog) is full
    /// [default: the oldest]. This gives the handler its own queue, so it runs independently of
    /// other handlers.
    ///
    /// ```
    /// # fn example(node: zmesh::Node) -> Result<(), zmesh::RegisterError> {
    /// use zmesh::{Keep, Peer};
    /// // A slow display skips prices, and never shows a stale one.
    /// node.on("price.*").keep(Keep::LatestOfSubject).tick(|from: Peer, price: f64| async move {
    ///     println!("{}: {price}", from.subject());
    /// })?;
    /// # Ok(()) }
    /// ```
    pub fn keep(mut self, keep: Keep) -> Self {
        self.has_own_queue = true;
        self.order.keep = keep;
        self
    }

    /// Handles requests with typed payloads.
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn request<P, R, E, F, Fut>(self, handler: F) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<R, E>> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        E: Into<HandlerError> + Send + 'static,
    {
        self.register(Verb::Request, handler::typed_request(handler))
    }

    /// Handles ticks with a typed payload.
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn tick<P, F, Fut>(self, handler: F) -> Result<HandlerId, RegisterError>
    where
        F: FnOnce(Peer, P) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output: TickOutcome> + Send + 'static,
        P: DeserializeOwned + Send + 'static,
    {
        self.register(Verb::Tick, handler::typed_tick(handler))
    }

    /// Handles requests as bytes; the reply is sent as raw bytes.
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn request_raw<F, Fut>(self, handler: F) -> Result<HandlerId, RegisterError>
    where
        F: Fn(Call) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Bytes, HandlerError>> + Send + 'static,
    {
        self.register(Verb::Request, handler::raw(handler))
    }

    /// Handles undecoded requests; the handler chooses the format of its reply.
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn request_call<F, Fut>(self, handler: F) -> Result<HandlerId, RegisterError>
    where
        F: Fn(Call) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Outcome> + Send + 'static,
    {
        self.register(Verb::Request, Arc::new(move |call| Box::pin(handler(call))))
    }

    /// Handles ticks as bytes.
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: nothing was registered.
    pub fn tick_raw<F, Fut>(self, handler: F) -> Result<HandlerId, RegisterError>
    where
        F: Fn(Call) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Bytes, HandlerError>> + Send + 'static,
    {
        self.register(Verb::Tick, handler::raw(handler))
    }

    pub(crate) fn node(&self) -> &Mesh {
        self.node
    }

    /// Registers a request handler that calls address by id.
    pub(crate) fn addressed(self, call: HandlerFn) -> Result<HandlerId, RegisterError> {
        Self { is_addressed: true, ..self }.register(Verb::Request, call)
    }

    /// Registers a server that only calls reach, and returns its id.
    pub(crate) fn offer(self, terms: ServerTerms, call: HandlerFn) -> Result<u64, RegisterError> {
        let shared = &self.node.handle.shared;
        let (pattern, handler) = self.build(call)?;
        let entry = Entry { pattern: pattern.as_str().into(), terms, is_addressed: true };
        // The clone keeps a refused handler from being dropped under the lock.
        let added = shared.registry.write().served.add(entry, Some((pattern, handler.clone())));
        shared.served_changed.notify_one();
        added.map_err(|limit| RegisterError::Limit { limit })
    }

    fn register(self, verb: Verb, call: HandlerFn) -> Result<HandlerId, RegisterError> {
        let shared = &self.node.handle.shared;
        let system = self.system;
        let is_regex = self.is_regex;
        let is_addressed = self.is_addressed;
        let (pattern, handler) = self.build(call)?;
        let mut registry = shared.registry.write();
        registry.revision += 1;
        if system {
            return Ok(registry.system.insert(verb, pattern, handler)?);
        }
        let id = registry.handlers.insert(verb, pattern.clone(), handler.clone())?;
        if verb == Verb::Tick {
            return Ok(id);
        }
        // Callers do not evaluate regular expressions. They try this node if nobody else serves
        // a subject.
        let terms = ServerTerms { is_fallback: is_regex, ..ServerTerms::default() };
        let text = if is_regex { ">" } else { pattern.as_str() }.into();
        let entry = Entry { pattern: text, terms, is_addressed };
        match registry.served.add(entry, is_addressed.then_some((pattern, handler))) {
            Ok(served) => drop(registry.announced.insert(id, served)),
            Err(limit) => tracing::warn!(limit, "calls by subject do not reach a new handler"),
        }
        shared.served_changed.notify_one();
        Ok(id)
    }

    fn build(self, call: HandlerFn) -> Result<(Pattern, Handler), RegisterError> {
        let pattern = self.pattern?;
        if pattern.as_str().starts_with('_') && !self.system {
            return Err(RegisterError::System { pattern: pattern.as_str().to_owned() });
        }
        let behalf = self.node.acts_for().filter(|_| !self.system).cloned();
        if behalf.is_some() {
            let subjects = if self.is_regex { ">" } else { pattern.as_str() };
            self.node.check_own(access::Verb::Serve, subjects)?;
        }
        let mut order = self.order;
        if self.has_own_queue {
            let mut registry = self.node.handle.shared.registry.write();
            registry.queues += 1;
            order.queue = registry.queues;
            let refuses = !order.is_by_peer && order.keep == Keep::Oldest;
            order.backlog = self.backlog.unwrap_or(if refuses { 0 } else { usize::MAX });
        }
        Ok((pattern, Handler { call, shortcut: self.shortcut, order, needs: self.needs, behalf }))
    }
}

/// Why a handler was not registered.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// The pattern is malformed.
    #[error(transparent)]
    Pattern(#[from] InvalidPattern),
    /// Subjects that start with `_` are reserved for the system.
    #[error("pattern {pattern:?} is reserved for the system")]
    System {
        /// The pattern.
        pattern: String,
    },
    /// There is already a request handler with this pattern.
    #[error(transparent)]
    Taken(#[from] AlreadyRegistered),
    /// An [offer](Mesh::offer) exceeds a limit.
    #[error("the offer exceeds a limit: {limit}")]
    Limit {
        /// A description of the limit.
        limit: &'static str,
    },
    /// The identity [on whose behalf](Mesh::on_behalf_of) the handler is registered may not serve
    /// every subject of the pattern.
    #[error(transparent)]
    Denied(#[from] Denied),
}

impl fmt::Debug for On<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("On").field("pattern", &self.pattern).finish_non_exhaustive()
    }
}
