//! Handlers for feeds, and for the records that wait in the store's outbox.

use hyper::{Method, Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;

use crate::error::{Effect, ErrorCode};
use crate::http::list::{ListBody, PageLimits};
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::{Request, decode_text};
use crate::http::response::{self, Body};
use crate::kv::Feed;

/// Lists the feeds.
#[erased]
pub(super) async fn feeds(mesh: &Mesh) -> Result<Response<Body>, HttpProblem> {
    let feeds: Vec<_> = mesh.kv.feeds().await?.iter().map(Feed::to_json).collect();
    Ok(response::json(StatusCode::OK, &json!({ "feeds": feeds })))
}

/// Creates, returns or deletes a feed. All three are idempotent.
#[erased]
pub(super) async fn feed(
    mesh: &Mesh,
    request: &Request,
    name: &str,
) -> Result<Response<Body>, HttpProblem> {
    let name = decode_text(name)?;
    if request.is_read() {
        let feed = mesh.kv.feeds().await?.into_iter().find(|feed| feed.name == name);
        let missing =
            || HttpProblem::new(ErrorCode::NotFound, Effect::None, "there is no such feed");
        return Ok(response::json(StatusCode::OK, &feed.ok_or_else(missing)?.to_json()));
    }
    if request.method == Method::DELETE {
        mesh.kv.delete_feed(&name).await?;
        return Ok(response::empty(StatusCode::NO_CONTENT));
    }
    let parameters = request.query()?;
    let (Some(prefix), Some(topic)) = (parameters.bytes("prefix"), parameters.get("topic")?) else {
        return Err(HttpProblem::invalid("a feed needs ?prefix= and ?topic="));
    };
    let create = mesh.kv.create_feed(name, prefix, &mesh.log.topic(topic));
    if parameters.flag("current_keys")? { create.with_current_keys() } else { create }.await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Lists the topics for which something waits.
#[erased]
pub(super) async fn backlogs(mesh: &Mesh) -> Result<Response<Body>, HttpProblem> {
    let topics = mesh.kv.outbox().await?;
    let scheduled = mesh.kv.scheduled_counts().await?;
    Ok(response::json(StatusCode::OK, &json!({ "topics": topics, "scheduled": scheduled })))
}

/// Returns or discards the records that wait for a topic.
#[erased]
pub(super) async fn pending(
    mesh: &Mesh,
    request: &Request,
    topic: &str,
) -> Result<Response<Body>, HttpProblem> {
    let topic = decode_text(topic)?;
    let parameters = request.query()?;
    if request.is_read() {
        let mut records = mesh.kv.pending_records(&topic).limit(PageLimits::of(&parameters)?.items);
        let mut body = ListBody::new(&mesh.replies)?;
        while let Some(page) = records.next_page().await.map_err(|it| body.problem(it))? {
            body.extend(&page, |writer, record| writer.json(&record.to_json()))?;
        }
        return body.respond("records", &json!({}));
    }
    let discarded = match (parameters.parsed("through")?, parameters.flag("scheduled")?) {
        (Some(revision), false) => mesh.kv.discard_pending(&topic, revision).await?,
        (None, true) => mesh.kv.discard_scheduled(&topic).await?,
        _ => {
            return Err(HttpProblem::invalid(
                "give either ?through=, the last revision to discard, or ?scheduled",
            ));
        }
    };
    Ok(response::json(StatusCode::OK, &json!({ "discarded": discarded })))
}
