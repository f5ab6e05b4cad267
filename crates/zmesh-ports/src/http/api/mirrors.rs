//! Handlers for the mirrors whose target is this cluster.

use hyper::{Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;

use crate::access::Verb;
use crate::error::{Effect, ErrorCode};
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::http::response::{self, Body};
use crate::mirror::{self, MirrorError, Report};

/// Lists the present and promoted mirrors.
#[erased]
pub(super) async fn list(mesh: &Mesh) -> Result<Response<Body>, HttpProblem> {
    let reports = mirror::reports(&mesh.node).await?;
    let mirrors = Vec::from_iter(reports.iter().map(Report::to_json));
    Ok(response::json(StatusCode::OK, &json!({ "mirrors": mirrors })))
}

/// Promotes all mirrors. Repeating it completes an interrupted promotion.
#[erased]
pub(super) async fn promote(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    // A missing right must not stop the promotion halfway.
    request.credentials.rights().check_unrestricted(Verb::Manage, "all mirrors")?;
    let promotion = mirror::promote_all(&mesh.node).await.map_err(unfinished)?;
    if promotion.mirrors.is_empty() {
        return Err(HttpProblem::new(
            ErrorCode::NotFound,
            Effect::None,
            "this cluster has no mirror",
        ));
    }
    Ok(response::json(StatusCode::OK, &promotion.to_json()))
}

fn unfinished(error: MirrorError) -> HttpProblem {
    if matches!(error, MirrorError::Incomplete) {
        return HttpProblem::new(ErrorCode::Refused, Effect::None, error.to_string())
            .next("wait for the copy, or run `zmesh mirror promote --all --force`");
    }
    let code = if let MirrorError::Kv(cause) = &error {
        cause.code()
    } else if let MirrorError::Log(cause) = &error {
        cause.code()
    } else if let MirrorError::Policy(cause) = &error {
        cause.code()
    } else {
        ErrorCode::Refused
    };
    HttpProblem::new(code, Effect::Unknown, error.to_string())
        .next("the mirrors may have stopped; send this request again")
}
