//! Handlers for scheduled records: scheduling, listing and cancelling them.

use std::time::{Duration, SystemTime};

use hyper::{Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;
use zmesh_base::timestamp::parse_due;

use super::decoding::Decoding;
use super::idempotency;
use crate::error::{Effect, ErrorCode};
use crate::http::list::{ListBody, PageLimits};
use crate::http::mesh::Mesh;
use crate::http::output::Writer;
use crate::http::problem::HttpProblem;
use crate::http::request::{Request, decode_text};
use crate::http::response::{self, Body};
use crate::log::{ScheduledRecord, Topic, WithHeaders};

/// When the records of an append are due.
#[derive(Clone, Copy, Debug)]
pub(super) enum When {
    After(Duration),
    At(SystemTime),
}

impl When {
    /// Reads the parameters of an append. Returns `None` if it is not scheduled.
    pub(super) fn of(request: &Request) -> Result<Option<Self>, HttpProblem> {
        let parameters = request.query()?;
        let delay = match parameters.get("deliver_after")? {
            // Other durations must not be 0, but a computed delay may be.
            Some("0" | "0s" | "0ms") => Some(Duration::ZERO),
            Some(_) | None => parameters.duration("deliver_after")?,
        };
        // An unescaped `+` of a zone offset arrives as a space.
        let time = parameters.get("deliver_at")?.map(|text| {
            parse_due(text).or_else(|error| parse_due(&text.replace(' ', "+")).map_err(|_| error))
        });
        let time =
            time.transpose().map_err(|it| HttpProblem::invalid(format!("\"deliver_at\": {it}")))?;
        match (time, delay, parameters.get("at")?) {
            (None, None, _) => Ok(None),
            (Some(time), None, None) => Ok(Some(Self::At(time))),
            (None, Some(delay), None) => Ok(Some(Self::After(delay))),
            _ => Err(HttpProblem::invalid(
                "\"at\", \"deliver_at\" and \"deliver_after\" exclude each other",
            )),
        }
    }
}

/// Schedules the records of an append.
pub(super) async fn add(
    request: &Request,
    topic: &Topic,
    records: Vec<WithHeaders>,
    when: When,
) -> Result<Response<Body>, HttpProblem> {
    let mut scheduling = match when {
        When::After(delay) => topic.append_batch(records).deliver_after(delay),
        When::At(time) => topic.append_batch(records).deliver_at(time),
    };
    if let Some(key) = idempotency::key(request)? {
        scheduling = scheduling.once(key);
    }
    let scheduled = scheduling.await?;
    let body = json!({ "id": scheduled.id, "count": scheduled.count, "due": scheduled.due_ms() });
    Ok(response::json(StatusCode::ACCEPTED, &body))
}

/// Lists the pending records of a topic.
#[erased]
pub(super) async fn list(
    mesh: &Mesh,
    request: &Request,
    name: &str,
) -> Result<Response<Body>, HttpProblem> {
    let topic = mesh.log.topic(decode_text(name)?);
    let parameters = request.query()?;
    let after = parameters.parsed("after")?.unwrap_or(0);
    let records = parameters.flag("records")?;
    let limits = PageLimits::of(&parameters)?;
    let pending = if records {
        topic.scheduled_with_records(after, None)
    } else {
        topic.scheduled(after, None)
    };
    let mut pending = pending.limit(limits.items);
    let mut body = ListBody::new(&mesh.replies)?;
    let mut last = None;
    let decoding = Decoding::of(request)?;
    while limits.allows(body.bytes())
        && let Some(page) = pending.next_page().await.map_err(|it| body.problem(it))?
    {
        last = page.last().map(|last| last.id);
        body.extend(page, |writer, found| write(writer, found, decoding))?;
    }
    let next = last.map(|after| {
        let query = format!("after={after}{}&records={records}", limits.query() + decoding.query());
        request.link(&format!("/v1/topics/{}/scheduled?{query}", topic.name()))
    });
    body.respond("scheduled", &json!({ "next": next }))
}

fn write(writer: &mut Writer<'_>, mut found: ScheduledRecord, decoding: Decoding) {
    match found.record.as_mut().map(|it| std::mem::take(&mut it.record.value)) {
        Some(value) => writer.valued(found.to_json(), &decoding.apply(&value)),
        None => writer.json(&found.to_json()),
    }
}

/// Cancels a pending record.
#[erased]
pub(super) async fn cancel(
    mesh: &Mesh,
    name: &str,
    id: &str,
) -> Result<Response<Body>, HttpProblem> {
    let topic = mesh.log.topic(decode_text(name)?);
    let id: u64 = id
        .parse()
        .map_err(|_| HttpProblem::invalid(format!("the id must be a number, not {id:?}")))?;
    if topic.cancel_scheduled(id).await? {
        return Ok(response::json(StatusCode::OK, &json!({ "id": id, "cancelled": true })));
    }
    let message =
        format!("record {id} is not pending: it was appended or cancelled, or never existed");
    Err(HttpProblem::new(ErrorCode::NotFound, Effect::None, message))
}
