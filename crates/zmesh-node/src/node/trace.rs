//! Spans around requests, handlers, publications and commits.
//!
//! They have the target `zmesh::span` and the level TRACE, so that no log shows them by accident. As long as nobody
//! takes them, each costs the look at one number. With the feature `otlp`, `traceparent` connects those of all nodes:
//! for `zmesh serve --otlp`, and for programs that add a layer of `tracing-opentelemetry` themselves.
//!
//! Messages of the system have spans only within the trace of something else, or heartbeats and elections would be most
//! of what there is.

use std::fmt::Display;

use tracing::Instrument;
use tracing::field::Empty;

use super::handler::{Call, HandlerFuture};
use crate::protocol::handlers::Verb;
use crate::protocol::headers::Headers;

/// The header that says to which trace a message belongs.
const TRACEPARENT: &str = "traceparent";

/// A span that ends when this is dropped; none if nobody takes it.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct Span(Option<Box<tracing::Span>>);

/// What is shown is only put together if somebody takes the span.
macro_rules! span {
    ($name:literal, $kind:expr, $($shown:tt)+) => {
        Span::of(tracing::trace_span!(
            target: "zmesh::span",
            $name,
            otel.name = %format_args!($($shown)+),
            otel.kind = $kind,
            otel.status_code = Empty,
            otel.status_description = Empty,
        ))
    };
}

impl Span {
    fn of(span: tracing::Span) -> Self {
        Self((!span.is_disabled()).then(|| Box::new(span)))
    }

    /// From a request to its reply. The headers tell the handler to which trace it belongs.
    pub(crate) fn request(subject: &str, headers: &mut Headers) -> Self {
        match is_traced(subject) {
            true => span!("request", "client", "request {subject}").telling(headers),
            false => Self::default(),
        }
    }

    /// While a handler works.
    pub(crate) fn handler(call: &Call) -> Self {
        if !is_anybody_tracing() {
            return Self::default();
        }
        let (subject, headers) = (call.peer.subject(), call.peer.headers());
        if subject.starts_with('_') && !Self::is_wanted(headers) {
            return Self::default();
        }
        let kind = if call.verb == Verb::Request { "server" } else { "consumer" };
        span!("handle", kind, "handle {subject}").told_by(|| headers.clone())
    }

    /// Whether the handler of a message of the system with these headers gets a span.
    pub(crate) fn is_wanted(headers: &Headers) -> bool {
        is_anybody_tracing() && headers.get(TRACEPARENT).is_some()
    }

    /// While a message is published.
    pub(crate) fn publication(subject: &str, headers: &mut Headers) -> Self {
        span!("publish", "producer", "publish {subject}").telling(headers)
    }

    /// From a command to its commit.
    #[cfg(feature = "replica")]
    pub(crate) fn commit() -> Self {
        if is_traced("_") { span!("commit", "internal", "commit") } else { Self::default() }
    }

    /// While a request over HTTP is answered.
    #[doc(hidden)]
    pub fn http(method: &str, route: &str, headers: impl FnOnce() -> Headers) -> Self {
        span!("http", "server", "{method} {route}").told_by(headers)
    }

    /// Notes that what it stands for has failed.
    pub(crate) fn failed(&self, error: &dyn Display) {
        if let Some(span) = &self.0 {
            span.record("otel.status_code", "ERROR");
            span.record("otel.status_description", tracing::field::display(error));
        }
    }

    /// Calls a function within the span.
    pub(crate) fn within<T>(&self, call: impl FnOnce() -> T) -> T {
        match &self.0 {
            Some(span) => span.in_scope(call),
            None => call(),
        }
    }

    /// Runs a future within the span.
    #[doc(hidden)]
    pub async fn run<F: Future>(self, future: F) -> F::Output {
        match self.0 {
            Some(span) => future.instrument(*span).await,
            None => future.await,
        }
    }

    /// As [`run`](Self::run), for a handler.
    pub(crate) fn around(self, future: HandlerFuture) -> HandlerFuture {
        match self.0 {
            Some(span) => Box::pin(future.instrument(*span)),
            None => future,
        }
    }

    /// Puts the trace into the headers of a message.
    #[cfg_attr(not(feature = "otlp"), allow(unused_variables))]
    fn telling(self, headers: &mut Headers) -> Self {
        #[cfg(feature = "otlp")]
        if let Some(span) = &self.0 {
            context::tell(span, headers);
        }
        self
    }

    /// Takes the trace from the headers of a message.
    #[cfg_attr(not(feature = "otlp"), allow(unused_variables))]
    fn told_by(self, headers: impl FnOnce() -> Headers) -> Self {
        #[cfg(feature = "otlp")]
        if let Some(span) = &self.0 {
            context::told(span, &headers());
        }
        self
    }
}

/// Whether a message with this subject has a span: one of the system only within another span.
fn is_traced(subject: &str) -> bool {
    is_anybody_tracing() && (!subject.starts_with('_') || !tracing::Span::current().is_disabled())
}

fn is_anybody_tracing() -> bool {
    tracing::level_filters::LevelFilter::current() >= tracing::Level::TRACE
}

/// What W3C Trace Context says about headers.
#[cfg(feature = "otlp")]
mod context {
    use opentelemetry::Context;
    use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator};
    use opentelemetry_sdk::propagation::TraceContextPropagator;
    use tracing_opentelemetry::OpenTelemetrySpanExt;

    use crate::protocol::headers::Headers;

    pub(super) fn tell(span: &tracing::Span, headers: &mut Headers) {
        TraceContextPropagator::new().inject_context(&span.context(), &mut Into(headers));
    }

    pub(super) fn told(span: &tracing::Span, headers: &Headers) {
        if headers.get(super::TRACEPARENT).is_some() {
            let (propagator, nothing) = (TraceContextPropagator::new(), Context::new());
            let parent = propagator.extract_with_context(&nothing, &From(headers));
            // Where nobody exports spans, nobody asks for their parents.
            let _ignored = span.set_parent(parent);
        }
    }

    struct Into<'a>(&'a mut Headers);

    impl Injector for Into<'_> {
        fn set(&mut self, name: &str, value: String) {
            if !value.is_empty() {
                // A message without room for another header is a trace of its own.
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
