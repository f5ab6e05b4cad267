//! Shell: The deadline and trace context that a handler passes on to its calls and requests.

use std::time::Duration;

use zmesh_base::{Clock, Time, internals};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::internals::*;

/// The headers of W3C Trace Context. The first one identifies the trace.
const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];
/// A deadline that is further away than this stands for no deadline, which the wire cannot carry.
const UNLIMITED: Duration = Duration::from_secs(24 * 3_600);

tokio::task_local! {
    static CURRENT: Context;
}

/// What a [call](crate::mesh::Mesh::call) inherits from the handler that awaits it: its deadline,
/// and its headers `traceparent` and `tracestate`.
///
/// The call ends at the handler's deadline at the latest. If that has passed, it is not sent.
/// [Requests](crate::mesh::Mesh::request) and operations of the store and the log keep their own
/// timeouts.
///
/// A task that a handler spawns inherits nothing, unless it runs in the handler's
/// [`scope`](Self::scope).
///
/// # Examples
///
/// ```
/// use zmesh::{HandlerError, Peer};
///
/// async fn price(from: Peer, item: String) -> Result<u64, HandlerError> {
///     let node = from.node();
///     let asking = from.context().scope(async move { node.call("stock.price", &item).await });
///     Ok(tokio::spawn(asking).await??)
/// }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Context {
    deadline: Option<(Clock, Time)>,
    headers: Headers,
}

#[internals]
impl Context {
    /// A context whose deadline is `time_left` from now, with the trace context in `headers`.
    pub fn new(time_left: Option<Duration>, headers: Headers) -> Self {
        Self::of(Clock::start(), time_left.map(Time::from_start), headers)
    }

    /// The context of the enclosing handler or [scope](Self::scope); empty outside of them.
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    #[internal]
    pub(crate) fn of(clock: Clock, deadline: Option<Time>, headers: Headers) -> Self {
        Self { deadline: deadline.map(|deadline| (clock, deadline)), headers }
    }

    /// Runs `future` with this context, so that its calls inherit from it.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// The time until the deadline; `None` if there is none within a day.
    #[inline]
    pub fn time_left(&self) -> Option<Duration> {
        let left = self.deadline.map(|(clock, deadline)| deadline - clock.now());
        left.filter(|left| *left < UNLIMITED)
    }

    /// Whether a message with this deadline and these headers has anything to pass on.
    #[inline]
    pub(crate) fn is_any(deadline: Option<Time>, headers: &Headers) -> bool {
        let is_traced = |name: &[u8]| TRACE_HEADERS.iter().any(|it| it.as_bytes() == name);
        deadline.is_some() || headers.iter_names().any(is_traced)
    }

    /// Calls a function with the context, if there is one.
    #[inline(always)]
    pub(crate) fn enter<T>(context: Option<&Self>, call: impl FnOnce() -> T) -> T {
        match context {
            Some(context) => CURRENT.sync_scope(context.clone(), call),
            None => call(),
        }
    }

    /// Adds the trace context to the headers of a message that has none.
    #[internal]
    pub(crate) fn propagate(&self, headers: &mut Headers) {
        if self.headers.is_empty() || headers.get(TRACE_HEADERS[0]).is_some() {
            return;
        }
        for (name, value) in self.headers.iter().filter(|(name, _)| TRACE_HEADERS.contains(name)) {
            // If the header does not fit, the message starts a new trace.
            let _ignored = headers.insert(name, value);
        }
    }
}
