//! Exports the spans of this process to a collector, in builds with the `otlp` feature.

#[cfg(feature = "otlp")]
mod exporter;

#[cfg(feature = "otlp")]
pub(super) use exporter::Exporter;
#[cfg(not(feature = "otlp"))]
use zmesh::NodeId;

#[cfg(not(feature = "otlp"))]
use super::failure::{Exit, Failure};
#[cfg(not(feature = "otlp"))]
use super::logging::Spans;

/// Placeholder for builds without the `otlp` feature.
#[cfg(not(feature = "otlp"))]
#[derive(Debug)]
pub(super) enum Exporter {}

#[cfg(not(feature = "otlp"))]
impl Exporter {
    pub(super) fn start(_address: &str, _node: &NodeId) -> Result<Self, Failure> {
        Err(Failure::new(Exit::Usage, "this zmesh was built without OTLP")
            .next("build it with the feature `otlp`, or remove node.otlp (--otlp)"))
    }

    pub(super) fn layer(&self) -> Spans {
        match *self {}
    }

    pub(super) fn finish(&self) {
        match *self {}
    }
}
