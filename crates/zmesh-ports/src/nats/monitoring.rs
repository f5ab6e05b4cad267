//! Shell: What the port reports on the monitoring routes of the HTTP gateway.

use std::pin::Pin;
use std::sync::Arc;

use serde_json::{Value, json};
use zmesh_mesh::internals::*;

use super::info::{ClientTransport, VERSION};
use super::jetstream::format_time;
use super::shared::Shared;
use crate::access::Identity;
use crate::port::nats_reports::{NatsReports, StreamsReport, StreamsRequest};

pub(super) struct NatsMonitor {
    port: Arc<Shared>,
    mesh: String,
    connections_max: usize,
    /// In milliseconds since the Unix epoch.
    started: u64,
}

impl NatsMonitor {
    pub(super) fn new(port: Arc<Shared>, connections_max: usize) -> Self {
        let started = port.router.node.wall().unix_ms();
        Self { mesh: port.router.node.status().cluster, port, connections_max, started }
    }
}

impl NatsReports for NatsMonitor {
    fn server(&self) -> Value {
        let Shared { router, info, ping_interval, .. } = &*self.port;
        let (traffic, needs_token, totals, subscriptions) = router.with(|hub| {
            let caller = hub.outboxes.caller();
            (caller.traffic().clone(), caller.needs_token(), hub.outboxes.totals, hub.table.count())
        });
        json!({
            "server_id": info.server_id, "server_name": info.server_name, "version": VERSION,
            "zmesh": env!("CARGO_PKG_VERSION"), "proto": 1,
            "host": info.address.ip(), "port": info.address.port(),
            "auth_required": needs_token, "tls_required": info.needs_tls,
            "connect_urls": self.port.urls(ClientTransport::Tcp),
            "ws_connect_urls": self.port.urls(ClientTransport::WebSocket),
            "cluster": { "name": self.mesh },
            "max_connections": self.connections_max, "max_payload": info.payload_max,
            "ping_interval": u64::try_from(ping_interval.as_nanos()).unwrap_or(u64::MAX),
            "start": format_time(self.started), "now": format_time(router.node.wall().unix_ms()),
            "connections": traffic.connections(), "total_connections": traffic.opened(),
            "subscriptions": subscriptions, "slow_consumers": totals.slow_consumers,
            "in_msgs": totals.received, "in_bytes": totals.received_bytes,
            "out_msgs": totals.sent, "out_bytes": totals.sent_bytes,
        })
    }

    fn streams<'a>(
        &'a self,
        identity: &'a Identity,
        request: StreamsRequest,
    ) -> Pin<Box<dyn Future<Output = Result<StreamsReport, String>> + Send + 'a>> {
        Box::pin(async move {
            let mut report = self.port.jetstream.report(identity, request).await?;
            report.server["server_id"] = self.port.info.server_id.as_str().into();
            Ok(report)
        })
    }
}
