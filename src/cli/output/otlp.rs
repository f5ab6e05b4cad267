//! Exports the spans of this process to a collector, in builds with the `otlp` feature.

#[cfg(feature = "otlp")]
mod exporter;
#[cfg(feature = "otlp")]
mod settings;

#[cfg(feature = "otlp")]
pub(crate) use exporter::Exporter;
#[cfg(not(feature = "otlp"))]
use zmesh::NodeId;

#[cfg(not(feature = "otlp"))]
use super::logging::Spans;

/// Placeholder for builds without the `otlp` feature.
#[cfg(not(feature = "otlp"))]
#[derive(Debug)]
pub(crate) enum Exporter {}

#[cfg(not(feature = "otlp"))]
impl Exporter {
    pub(crate) fn start(address: Option<&str>, _node: &NodeId) -> Result<Option<Self>, String> {
        address.map_or(Ok(None), |_| Err("this zmesh was built without the feature `otlp`".into()))
    }

    pub(crate) fn layer(&self) -> Spans {
        match *self {}
    }

    pub(crate) fn finish(&self) {
        match *self {}
    }
}
