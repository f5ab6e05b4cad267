//! Handlers for the monitoring routes of `nats-server`, which autoscalers and exporters read.

use std::sync::Arc;

use hyper::{Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;

use crate::error::{Effect, ErrorCode};
use crate::http::health;
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::http::response::{self, Body};
use crate::port::nats_reports::{NatsReports, ReportDepth, StreamsReport, StreamsRequest};
use crate::port::problem::Problem;
use crate::port::traffic::Traffic;

/// The account of a `nats-server` that has no others.
const ACCOUNT: &str = "$G";

/// Reports readiness, or liveness if the probe asks only about the server.
#[erased]
pub(super) async fn health(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    let overview = mesh.overview().await;
    let health = if is_set(request, "js-enabled-only")? || is_set(request, "js-server-only")? {
        health::live(&overview.status)
    } else {
        health::ready(&overview, None)
    };
    Ok(match health.failure() {
        None => response::json(StatusCode::OK, &json!({ "status": "ok" })),
        Some(error) => {
            let body = json!({ "status": "unavailable", "error": error });
            response::json(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    })
}

/// Returns the settings and the counters of the node's NATS port.
pub(super) fn server(mesh: &Mesh) -> Result<Response<Body>, HttpProblem> {
    Ok(response::json(StatusCode::OK, &port(mesh)?.server()))
}

/// Returns the streams and consumers of the whole cluster.
#[erased]
pub(super) async fn streams(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    // There is one account, whatever a configuration from `nats-server` calls it.
    let name = parameters.get("acc")?.filter(|name| !name.is_empty());
    let mut depth = name.map_or(ReportDepth::Server, |_| ReportDepth::Account);
    for (parameter, level) in [
        ("accounts", ReportDepth::Account),
        ("streams", ReportDepth::Streams),
        ("consumers", ReportDepth::Consumers),
    ] {
        depth = if is_set(request, parameter)? { level } else { depth };
    }
    let has_configs = is_set(request, "config")?;
    let wanted = StreamsRequest { depth, has_configs, has_raft_groups: is_set(request, "raft")? };
    let report = port(mesh)?.streams(request.credentials.identity(), wanted).await;
    let StreamsReport { mut server, mut account, streams } = report.map_err(Problem::busy)?;
    server["config"] = json!({ "max_memory": -1, "max_storage": -1 });
    if depth == ReportDepth::Server || account.is_null() {
        return Ok(response::json(StatusCode::OK, &server));
    }
    account["name"] = name.unwrap_or(ACCOUNT).into();
    account["id"] = name.unwrap_or(ACCOUNT).into();
    Ok(response::written(&mesh.replies, |writer| {
        writer.object(&server, "account_details", |writer| {
            writer.list([&account], |writer, account| {
                writer.object(account, "stream_detail", |writer| {
                    writer.list(&streams, |writer, stream| writer.text(stream));
                });
            });
        });
    })?)
}

fn port(mesh: &Mesh) -> Result<Arc<dyn NatsReports>, HttpProblem> {
    mesh.tcp.lock().iter().find_map(Traffic::nats).ok_or_else(|| {
        HttpProblem::new(ErrorCode::Refused, Effect::None, "this node has no NATS port".to_owned())
            .status(StatusCode::NOT_FOUND)
            .next("ask a node that has one, or set ports.nats (--nats)")
    })
}

/// Reads a flag in the spellings that `nats-server` accepts.
fn is_set(request: &Request, name: &str) -> Result<bool, HttpProblem> {
    let parameters = request.query()?;
    match parameters.get(name)?.map(str::to_ascii_lowercase).as_deref() {
        Some("1" | "t" | "true") => Ok(true),
        Some("0" | "f" | "false") => Ok(false),
        Some(_) | None => parameters.flag(name),
    }
}
