//! Spans around requests, handlers, publications and commits.
//!
//! They have the target `zmesh::span` and the level TRACE, so that they do not appear in log output
//! by accident. While they are disabled, each costs one level check. With the feature `otlp`,
//! `traceparent` links the spans of all nodes: for `zmesh serve --otlp`, and for programs that add
//! a `tracing-opentelemetry` layer themselves.
//!
//! Their attributes follow OpenTelemetry's conventions: a request is an RPC, and ticks, publications
//! and jobs are messaging.
//!
//! System messages have spans only within an existing trace; otherwise heartbeats and elections
//! would dominate.

use std::fmt::Display;

use tracing::Instrument;
use tracing::field::{Empty, display};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::pattern::Verb;

use crate::handler::{Call, HandlerFuture};

/// The header that carries a message's trace context.
const TRACEPARENT: &str = "traceparent";
/// The value of `rpc.system` and `messaging.system`.
const SYSTEM: &str = "zmesh";

/// A span that ends when this is dropped; empty if the span is disabled.
#[derive(Debug, Default)]
pub struct Span(Option<Box<tracing::Span>>);

/// Creates a span. Its name and attributes are evaluated only if it is enabled.
macro_rules! span {
    ($name:literal, $kind:expr, $shown:expr $(, $attribute:literal = $value:expr)* $(,)?) => {
        Span::of(tracing::trace_span!(
            target: "zmesh::span",
            $name,
            otel.name = %$shown,
            otel.kind = $kind,
            otel.status_code = Empty,
            otel.status_description = Empty,
            "error.type" = Empty,
            $($attribute = $value,)*
        ))
    };
}

/// Creates the span of one end of a request.
macro_rules! rpc_span {
    ($name:literal, $kind:literal, $subject:expr) => {
        span!(
            $name,
            $kind,
            format_args!("{} {}", $name, $subject),
            "rpc.system" = SYSTEM,
            "rpc.method" = display($subject),
        )
    };
}

/// Creates the span of sending or processing a message.
macro_rules! messaging_span {
    ($name:literal, $kind:literal, $operation:literal, $type:literal, $destination:expr) => {
        span!(
            $name,
            $kind,
            format_args!("{} {}", $operation, $destination),
            "messaging.system" = SYSTEM,
            "messaging.operation.name" = $operation,
            "messaging.operation.type" = $type,
            "messaging.destination.name" = display($destination),
        )
    };
}

impl Span {
    #[inline]
    fn of(span: tracing::Span) -> Self {
        Self((!span.is_disabled()).then(|| Box::new(span)))
    }

    /// The span from a request to its reply. Injects the trace context into `headers`.
    pub(crate) fn request(subject: &str, headers: &mut Headers) -> Self {
        if is_traced(subject) {
            rpc_span!("request", "client", subject).injected_into(headers)
        } else {
            Self::default()
        }
    }

    /// The span of a running handler.
    #[inline]
    pub(crate) fn handler(call: &Call) -> Self {
        if is_tracing_enabled() { Self::traced_handler(call) } else { Self::default() }
    }

    fn traced_handler(call: &Call) -> Self {
        let subject = call.peer.subject();
        let headers = call.peer.headers();
        if subject.starts_with('_') && !Self::is_wanted(headers) {
            return Self::default();
        }
        let span = if call.verb == Verb::Request {
            rpc_span!("handle", "server", subject)
        } else {
            messaging_span!("handle", "consumer", "handle", "process", subject)
        };
        span.with_parent_from(|| headers.clone())
    }

    /// Whether the handler of a system message with these headers gets a span.
    pub(crate) fn is_wanted(headers: &Headers) -> bool {
        is_tracing_enabled() && headers.get(TRACEPARENT).is_some()
    }

    /// The span of publishing a message.
    pub fn publication(subject: &str, headers: &mut Headers) -> Self {
        messaging_span!("publish", "producer", "publish", "send", subject).injected_into(headers)
    }

    /// Adds the current trace to the headers of a record. Unlike a message, a record starts none.
    pub fn continue_in(headers: &mut Headers) {
        if is_tracing_enabled() && headers.get(TRACEPARENT).is_none() {
            Self::of(tracing::Span::current()).injected_into(headers);
        }
    }

    /// The span of a worker's handler.
    pub fn job(topic: &str, headers: &Headers) -> Self {
        messaging_span!("job", "consumer", "process", "process", topic)
            .with_parent_from(|| headers.clone())
    }

    /// The span from a command's proposal to its commit.
    pub fn commit() -> Self {
        if is_traced("_") { span!("commit", "internal", "commit") } else { Self::default() }
    }

    /// The span of serving an HTTP request.
    pub fn http(method: &str, route: &str, headers: impl FnOnce() -> Headers) -> Self {
        let span = span!(
            "http",
            "server",
            format_args!("{method} {route}"),
            "http.request.method" = if method == "other" { "_OTHER" } else { method },
            "http.route" = route.starts_with('/').then_some(route),
            "http.response.status_code" = Empty,
        );
        span.with_parent_from(headers)
    }

    /// Records the status of an HTTP response. Only an error of the server fails the span.
    pub fn responded(&self, status: u16) {
        let Some(span) = &self.0 else { return };
        span.record("http.response.status_code", i64::from(status));
        if status >= 500 {
            span.record("otel.status_code", "ERROR");
            span.record("error.type", display(status));
        }
    }

    /// Marks the span as failed.
    pub fn failed(&self, error: &dyn Display) {
        if let Some(span) = &self.0 {
            span.record("otel.status_code", "ERROR");
            span.record("otel.status_description", display(error));
            span.record("error.type", "_OTHER");
        }
    }

    /// Calls a function within the span.
    #[inline(always)]
    pub(crate) fn within<T>(&self, call: impl FnOnce() -> T) -> T {
        match &self.0 {
            Some(span) => span.in_scope(call),
            None => call(),
        }
    }

    /// Runs a future within the span.
    pub async fn run<F: Future>(&self, future: F) -> F::Output {
        match &self.0 {
            Some(span) => future.instrument(tracing::Span::clone(span)).await,
            None => future.await,
        }
    }

    /// Like [`run`](Self::run), for a handler, whose error fails the span.
    #[inline]
    pub(crate) fn around(self, future: HandlerFuture) -> HandlerFuture {
        if self.0.is_none() {
            return future;
        }
        Box::pin(async move { self.run(future).await.inspect_err(|error| self.failed(error)) })
    }

    /// Injects the trace context into the headers of a message.
    #[cfg_attr(not(feature = "otlp"), allow(unused_variables))]
    fn injected_into(self, headers: &mut Headers) -> Self {
        #[cfg(feature = "otlp")]
        if let Some(span) = &self.0 {
            context::inject(span, headers);
        }
        self
    }

    /// Sets the span's parent from the headers of a message.
    #[cfg_attr(not(feature = "otlp"), allow(unused_variables))]
    fn with_parent_from(self, headers: impl FnOnce() -> Headers) -> Self {
        #[cfg(feature = "otlp")]
        if let Some(span) = &self.0 {
            context::extract_parent(span, &headers());
        }
        self
    }
}

/// Whether a message with this subject has a span. A system message has one only within another
/// span.
fn is_traced(subject: &str) -> bool {
    is_tracing_enabled() && (!subject.starts_with('_') || !tracing::Span::current().is_disabled())
}

fn is_tracing_enabled() -> bool {
    tracing::level_filters::LevelFilter::current() >= tracing::Level::TRACE
}

/// W3C Trace Context propagation through headers.
#[cfg(feature = "otlp")]
mod context {
    use opentelemetry::Context;
    use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator};
    use opentelemetry_sdk::propagation::TraceContextPropagator;
    use tracing_opentelemetry::OpenTelemetrySpanExt;
    use zmesh_protocol::headers::Headers;

    pub(crate) fn inject(span: &tracing::Span, headers: &mut Headers) {
        TraceContextPropagator::new().inject_context(&span.context(), &mut Into(headers));
    }

    pub(crate) fn extract_parent(span: &tracing::Span, headers: &Headers) {
        if headers.get(super::TRACEPARENT).is_some() {
            let propagator = TraceContextPropagator::new();
            let nothing = Context::new();
            let parent = propagator.extract_with_context(&nothing, &From(headers));
            // This fails only if spans are not exported, and then the parent does not matter.
            let _ignored = span.set_parent(parent);
        }
    }

    struct Into<'a>(&'a mut Headers);

    impl Injector for Into<'_> {
        fn set(&mut self, name: &str, value: String) {
            if !value.is_empty() {
                // If the header does not fit, the message starts a new trace.
                let _ignored = self.0.insert(name, &value);
            }
        }
    }

    struct From<'a>(&'a Headers);

    impl Extractor for From<'_> {
        fn get(&self, name: &str) -> Option<&str> {
            self.0.get(name)
        }

        fn keys(&self) -> Vec<&str> {
            self.0.iter().map(|(name, _)| name).collect()
        }
    }
}
