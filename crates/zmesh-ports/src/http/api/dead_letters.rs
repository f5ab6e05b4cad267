//! Handlers for the dead letters of a consumer group: `GET` reads them, `POST` requeues them and
//! `DELETE` discards them.

use hyper::{Method, Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;

use super::decoding::Decoding;
use super::topics::fields;
use crate::error::{Effect, ErrorCode};
use crate::http::list::{ListBody, PageLimits};
use crate::http::mesh::Mesh;
use crate::http::output::Writer;
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::http::response::{self, Body};
use crate::log::groups::{DeadRecord, Group, GroupError, Outcome};

/// Reads, requeues or discards one dead letter.
#[erased]
pub(super) async fn one(
    mesh: &Mesh,
    request: &Request,
    group: Group,
    offset: &str,
) -> Result<Response<Body>, HttpProblem> {
    let offset = parse_offset(offset)?;
    let not_dead = || {
        let message = format!("record {offset} is not a dead letter");
        HttpProblem::new(ErrorCode::NotFound, Effect::None, message)
    };
    if request.is_read() {
        let dead = group.dead_record(offset).await?.ok_or_else(not_dead)?;
        let decoding = Decoding::of(request)?;
        return Ok(response::written(&mesh.replies, |writer| write(writer, &dead, decoding))?);
    }
    match settle(request, &group, &[offset]).await?[..] {
        [(_, Outcome::Done)] => Ok(response::empty(StatusCode::NO_CONTENT)),
        [(_, Outcome::Full)] => {
            let message = format!("record {offset} would exceed the pending limit");
            Err(HttpProblem::new(ErrorCode::GroupFull, Effect::None, message))
        }
        _ => Err(not_dead()),
    }
}

/// Lists dead letters, or requeues or discards several.
#[erased]
pub(super) async fn many(
    mesh: &Mesh,
    request: &Request,
    group: Group,
) -> Result<Response<Body>, HttpProblem> {
    if request.is_read() {
        return list(mesh, request, &group).await;
    }
    let parameters = request.query()?;
    let outcomes = match (parameters.get("offsets")?, parameters.flag("all")?) {
        (Some(offsets), false) => {
            let offsets = offsets.split(',').map(parse_offset).collect::<Result<Vec<_>, _>>()?;
            settle(request, &group, &offsets).await?
        }
        (None, true) if request.method == Method::DELETE => group.drop_all_dead().await?,
        (None, true) => group.requeue_all().await?,
        _ => {
            return Err(HttpProblem::invalid(
                "select dead letters with either \"offsets\" or \"all\"",
            ));
        }
    };
    Ok(response::written(&mesh.replies, |writer| {
        writer.object(&json!({}), "outcomes", |writer| {
            writer.list(&outcomes, |writer, (offset, outcome)| {
                writer.json(&json!({ "offset": offset, "outcome": outcome }));
            });
        });
    })?)
}

async fn list(
    mesh: &Mesh,
    request: &Request,
    group: &Group,
) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let mut next = parameters.parsed("from")?.unwrap_or(0);
    let limits = PageLimits::of(&parameters)?;
    let mut body = ListBody::new(&mesh.replies)?;
    if parameters.get("records")?.is_some() && !parameters.flag("records")? {
        let letters = group.dead_letters(next).limit(limits.items).await?;
        body.extend(&letters, |writer, it| {
            writer.json(&json!({ "offset": it.offset, "tries": it.tries }))
        })?;
        let next = letters.last().map_or(next, |last| last.offset + 1);
        return body.respond("records", &json!({ "next": next }));
    }
    let decoding = Decoding::of(request)?;
    let mut letters = group.dead_records(next, limits.items);
    while limits.allows(body.bytes())
        && let Some(page) = letters.next_page().await.map_err(|it| body.problem(it))?
    {
        body.extend(&page, |writer, dead| write(writer, dead, decoding))?;
        next = page.last().map_or(next, |last| last.offset + 1);
    }
    body.respond("records", &json!({ "next": next }))
}

async fn settle(
    request: &Request,
    group: &Group,
    offsets: &[u64],
) -> Result<Vec<(u64, Outcome)>, GroupError> {
    let outcomes = if request.method == Method::DELETE {
        group.drop_dead(offsets).await?
    } else {
        group.requeue(offsets).await?
    };
    Ok(offsets.iter().copied().zip(outcomes).collect())
}

fn write(writer: &mut Writer<'_>, dead: &DeadRecord, decoding: Decoding) {
    let removed = || json!({ "offset": dead.offset, "removed": true });
    let mut json = dead.stored.as_ref().map_or_else(removed, |it| fields(it, &dead.headers));
    json["tries"] = dead.tries.into();
    if let Some(failure) = &dead.failure {
        json["failure"] = json!(failure);
    }
    match &dead.stored {
        Some(stored) => writer.valued(json, &decoding.apply(stored.value())),
        None => writer.json(&json),
    }
}

fn parse_offset(text: &str) -> Result<u64, HttpProblem> {
    text.parse().map_err(|_| HttpProblem::invalid(format!("{text:?} is not an offset")))
}
