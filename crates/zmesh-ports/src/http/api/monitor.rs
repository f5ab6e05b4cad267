//! Handlers for what the [monitor](crate::http::monitor) knows: nodes, links, topics, history and rules.
//!
//! A topic, with its consumer groups, graphs and warnings, is visible to a caller that has any
//! right on it.

use hyper::{Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;
use zmesh_base::limit::CONSOLE_LINKS;
use zmesh_mesh::internals::*;

use crate::access::Verb;
use crate::http::entries::milliseconds;
use crate::http::mesh::Mesh;
use crate::http::monitor::history::{STEP, SeriesSubject};
use crate::http::monitor::rules::RULES;
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::http::response::{self, Body};
use crate::port::credentials::is_visible;

/// Returns the nodes of the mesh, and the warnings.
#[erased]
pub(super) async fn nodes(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    mesh.monitor.attend();
    mesh.monitor.survey_nodes().await;
    let now = mesh.node.clock().now();
    let rights = request.credentials.rights();
    let state = mesh.monitor.state();
    let fields = json!({
        "node": mesh.node.id(), "age_ms": milliseconds(now - state.roster.surveyed),
        "figures": state.roster.totals(),
        "warnings": state.warnings.to_json(now, |topic| is_visible(&rights, topic)),
    });
    Ok(response::written(&mesh.replies, |writer| {
        writer.object(&fields, "nodes", |writer| {
            writer.list(state.roster.nodes(), |writer, known| {
                let mut node = json!(known);
                if !rights.is_unrestricted() {
                    node["status"] = json!(known.status.clone().map(|it| it.seen_with(&rights)));
                }
                node["seen_ms_ago"] = known.seen.map(|seen| milliseconds(now - seen)).into();
                writer.json(&node);
            });
        });
    })?)
}

/// Returns the busiest links of the mesh, or all links of one node.
#[erased]
pub(super) async fn links(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let node = parameters.get("node")?;
    mesh.monitor.attend();
    mesh.monitor.survey_nodes().await;
    let state = mesh.monitor.state();
    let mut links = state.roster.links(node);
    let fields = json!({ "total": links.len() });
    links.truncate(CONSOLE_LINKS);
    Ok(response::written(&mesh.replies, |writer| {
        writer.object(&fields, "links", |writer| writer.list(&links, |out, it| out.json(it)));
    })?)
}

/// Returns the topics with their consumer groups.
#[erased]
pub(super) async fn topics(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    mesh.monitor.attend();
    mesh.monitor.survey_topics().await;
    let now = mesh.node.clock().now();
    let rights = request.credentials.rights();
    let state = mesh.monitor.state();
    let age = state.lags.confirmed.map(|it| milliseconds(now - it));
    let fields = json!({ "is_cut": state.lags.is_cut, "age_ms": age });
    let topics = state.lags.topics().filter(|it| is_visible(&rights, &it.topic));
    Ok(response::written(&mesh.replies, |writer| {
        writer.object(&fields, "topics", |writer| writer.list(topics, |out, it| out.json(it)));
    })?)
}

/// Returns the last hour of the mesh, a node, a topic or a consumer group.
pub(super) fn history(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let topic = parameters.get("topic")?;
    let subject = match (parameters.get("node")?, topic, parameters.get("group")?) {
        (None, None, None) => SeriesSubject::Mesh,
        (Some(node), None, None) => SeriesSubject::Node(node.to_owned()),
        (None, Some(topic), None) => SeriesSubject::Topic(topic.to_owned()),
        (None, Some(topic), Some(group)) => {
            SeriesSubject::Group { topic: topic.to_owned(), group: group.to_owned() }
        }
        _ => return Err(HttpProblem::invalid("specify a node, a topic, or a topic and a group")),
    };
    if let Some(topic) = topic.filter(|it| !is_visible(&request.credentials.rights(), it)) {
        request.credentials.require(Verb::Consume, topic.as_bytes())?;
    }
    mesh.monitor.attend();
    let state = mesh.monitor.state();
    let age = milliseconds(mesh.node.clock().now() - state.history.end());
    let fields = json!({ "step_ms": milliseconds(STEP), "age_ms": age });
    Ok(response::written(&mesh.replies, |writer| {
        writer.object(&fields, "series", |writer| match state.history.of(&subject) {
            Some(series) => writer.json(series),
            None => writer.text("{}"),
        });
    })?)
}

/// Returns the alert rules.
pub(super) fn rules() -> Response<Body> {
    response::json(StatusCode::OK, &json!({ "rules": RULES }))
}
