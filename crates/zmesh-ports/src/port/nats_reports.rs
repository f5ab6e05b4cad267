//! What the HTTP gateway asks of the node's NATS port, for the monitoring routes of `nats-server`.
//!
//! Pure. A build can have either port without the other.

use std::pin::Pin;

use bytes::Bytes;
use serde_json::Value;

use crate::access::Identity;

/// A NATS port, as the gateway sees it.
pub(crate) trait NatsReports: Send + Sync {
    /// Returns the response of `/varz`.
    fn server(&self) -> Value;

    /// Describes the streams that a client may know of. The error says why the log is unavailable.
    fn streams<'a>(
        &'a self,
        identity: &'a Identity,
        request: StreamsRequest,
    ) -> Pin<Box<dyn Future<Output = Result<StreamsReport, String>> + Send + 'a>>;
}

/// The parameters of `/jsz`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamsRequest {
    pub(crate) depth: ReportDepth,
    pub(crate) has_configs: bool,
    pub(crate) has_raft_groups: bool,
}

/// The finest part that a report describes.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum ReportDepth {
    Server,
    Account,
    Streams,
    Consumers,
}

/// The parts of the response of `/jsz`.
#[derive(Debug, Default)]
pub(crate) struct StreamsReport {
    pub(crate) server: Value,
    /// `Null` if the mesh has no log.
    pub(crate) account: Value,
    /// The JSON of each stream, sorted by name.
    pub(crate) streams: Vec<Bytes>,
}
