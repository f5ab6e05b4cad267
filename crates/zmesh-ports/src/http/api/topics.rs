//! Handlers for topics: listing them, and reading, tailing and appending records.

use std::future::pending;
use std::pin::pin;

use hyper::{Method, Response, StatusCode};
use serde_json::{Value, json};
use zmesh_base::erased;
use zmesh_protocol::headers::Headers;

use super::decoding::Decoding;
use super::events::{self, EventSender, event, last_event_id};
use super::idempotency;
use super::scheduled::{self, When};
use crate::error::{Effect, ErrorCode};
use crate::http::input;
use crate::http::list::{ListBody, PageLimits};
use crate::http::mesh::Mesh;
use crate::http::output::Writer;
use crate::http::problem::HttpProblem;
use crate::http::request::{Form, Request, decode_text};
use crate::http::response::{self, BYTES, Body};
use crate::log::{
    Bookmark, Error, QueueOptions, ReadLimits, Start, Stored, Tail, Topic, TopicView,
};
use crate::replica::until_caller_leaves;

/// The number of records that a stream reads ahead.
const READ_AHEAD_RECORDS: u32 = 1_000;
/// The read-ahead size of a stream, in bytes. A stream buffers up to twice this amount.
const READ_AHEAD_BYTES: u32 = 256 << 10;

/// The position to start reading from.
#[derive(Clone, Copy, Debug)]
enum ReadFrom {
    Bookmark(Bookmark),
    Start(Start),
}

/// Lists topics.
#[erased]
pub(super) async fn list(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let prefix = parameters.get("prefix")?.unwrap_or_default();
    let after = parameters.get("after")?.unwrap_or_default();
    let limits = PageLimits::of(&parameters)?;
    let mut topics = mesh.log.topics(prefix, after, None).limit(limits.items);
    let mut body = ListBody::new(&mesh.replies)?;
    let mut last = None;
    while let Some(mut page) = topics.next_page().await.map_err(|it| body.problem(it))? {
        body.extend(&page, |writer, (name, found)| writer.json(&view(name, found)))?;
        last = page.pop();
    }
    // Topic names contain no characters that are special in URLs.
    let next = last.filter(|_| limits.items == Some(body.count())).map(|(last, _)| {
        let limit = limits.query();
        request.link(&format!("/v1/topics?prefix={prefix}&after={last}{limit}"))
    });
    body.respond("topics", &json!({ "next": next }))
}

/// Describes one topic.
#[erased]
pub(super) async fn one(mesh: &Mesh, name: &str) -> Result<Response<Body>, HttpProblem> {
    let topic = mesh.log.topic(decode_text(name)?);
    let mut found = view(topic.name(), &topic.view().await?);
    found["queue"] = json!(topic.queue_status().await?);
    found["scheduled"] = topic.scheduled_count().await?.into();
    let cursors = topic.cursors("", None).await?;
    let cursors =
        cursors.into_iter().map(|(name, offset)| json!({ "name": name, "offset": offset }));
    found["cursors"] = cursors.collect();
    let groups = topic.groups().await?;
    let groups = groups.iter().map(|group| {
        json!({
            "name": group.name, "lag": group.lag, "in_flight": group.in_flight,
            "dead": group.dead, "members": group.members,
        })
    });
    found["groups"] = groups.collect();
    Ok(response::json(StatusCode::OK, &found))
}

/// Returns a topic's state as a job queue, after making it one or a plain topic.
#[erased]
pub(super) async fn queue(
    mesh: &Mesh,
    request: &Request,
    name: &str,
) -> Result<Response<Body>, HttpProblem> {
    let topic = mesh.log.topic(decode_text(name)?);
    let plain = QueueOptions::default();
    let status = if request.is_read() {
        topic.queue_status().await?
    } else if request.method == Method::DELETE {
        topic.existing().configure_queue(plain).await?
    } else {
        let parameters = request.query()?;
        let given = |name| parameters.get(name)?.map(|_| parameters.flag(name)).transpose();
        let until_consumed = given("until_consumed")?;
        let rejects_when_full = given("rejects_when_full")?;
        let mut options = zmesh_node::__private::queue_options_to_change(&topic).await?;
        options.until_consumed = until_consumed.unwrap_or(options.until_consumed);
        options.rejects_when_full = rejects_when_full.unwrap_or(options.rejects_when_full);
        topic.configure_queue(options).await?
    };
    Ok(response::json(StatusCode::OK, &status))
}

/// Reads, tails or appends to a topic.
#[erased]
pub(super) async fn records(
    mesh: &Mesh,
    request: &Request,
    name: &str,
) -> Result<Response<Body>, HttpProblem> {
    let topic = mesh.log.topic(decode_text(name)?);
    match request.method {
        Method::GET | Method::HEAD if request.form() == Form::Events => {
            tail(mesh, request, topic).await
        }
        Method::GET | Method::HEAD => read(mesh, request, &topic).await,
        Method::POST => append(request, &topic).await,
        _ => Err(HttpProblem::method("GET, HEAD, POST")),
    }
}

/// Reads one record.
#[erased]
pub(super) async fn record(
    mesh: &Mesh,
    request: &Request,
    name: &str,
    offset: &str,
) -> Result<Response<Body>, HttpProblem> {
    let offset: u64 = offset.parse().map_err(|_| {
        HttpProblem::invalid(format!("the offset must be a number, not {offset:?}"))
    })?;
    let topic = mesh.log.topic(decode_text(name)?);
    let limits = ReadLimits { records: 1, ..ReadLimits::default() };
    let (page, headers) = topic.read_with_headers(offset, limits).await?;
    let found = page.records.first().zip(headers.first());
    let Some((found, headers)) = found.filter(|(found, _)| found.offset == offset) else {
        let message = format!("no record at offset {offset}; the end offset is {}", page.end);
        return Err(HttpProblem::new(ErrorCode::NotFound, Effect::None, message));
    };
    let value = Decoding::of(request)?.apply(found.value());
    Ok(match request.form() {
        Form::Bytes => response::buffered(StatusCode::OK, BYTES, value),
        Form::Events | Form::Json => {
            response::written(&mesh.replies, |it| it.valued(fields(found, headers), &value))?
        }
    })
}

async fn append(request: &Request, topic: &Topic) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let records = input::records(request, request.forwarded_headers()?)?;
    if let Some(when) = When::of(request)? {
        return scheduled::add(request, topic, records, when).await;
    }
    let appended = match (idempotency::key(request)?, parameters.parsed("at")?) {
        (Some(key), at) => topic.append_once(key, at, &records).await?,
        (None, Some(at)) => topic.append_at(at, &records).await?,
        // This future is dropped when the client leaves, which must also end the batch's retries.
        (None, None) => {
            until_caller_leaves(pending::<()>(), pin!(topic.append_batch(records))).await?
        }
    };
    let next = appended.first + appended.count;
    let appended = json!({ "first": appended.first, "count": appended.count, "end": next });
    Ok(response::json(StatusCode::CREATED, &appended))
}

/// Converts a record to JSON, except for its value, which the [`Writer`] adds.
pub(super) fn fields(found: &Stored, headers: &Headers) -> Value {
    let mut found = found.clone();
    found.record.value.clear();
    found.to_json_with(headers)
}

async fn read(
    mesh: &Mesh,
    request: &Request,
    topic: &Topic,
) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let limits = PageLimits::of(&parameters)?;
    // The first page resolves the position, and finds the end of the topic.
    let records = limits.items.and_then(|limit| limit.try_into().ok()).unwrap_or(u32::MAX);
    let first = ReadLimits { records, ..ReadLimits::PAGE };
    let (page, headers) = match parse_position(parameters.get("from")?.unwrap_or("first"))? {
        ReadFrom::Bookmark(bookmark) => topic.read_at_with_headers(&bookmark, first).await?,
        ReadFrom::Start(start) => {
            let from = match start {
                Start::Offset(offset) => offset,
                Start::End => topic.view().await?.next,
                Start::First => topic.view().await?.first,
            };
            topic.read_with_headers(from, first).await?
        }
    };
    let decoding = Decoding::of(request)?;
    let record = |writer: &mut Writer<'_>, (found, headers): (Stored, Headers)| {
        writer.valued(fields(&found, &headers), &decoding.apply(found.value()));
    };
    let mut next = page.records.last().map(|last| last.offset + 1);
    let mut body = ListBody::new(&mesh.replies)?;
    body.extend(page.records.into_iter().zip(headers), record)?;
    let left = limits.items.map(|limit| limit - body.count());
    let mut rest = topic.read_range(next.unwrap_or(page.end)..page.end).limit(left);
    while limits.allows(body.bytes())
        && let Some(records) = rest.next_page().await.map_err(|it| body.problem(it))?
    {
        next = records.last().map(|(last, _)| last.offset + 1);
        body.extend(records, record)?;
    }
    let next = next.and_then(|next| topic.bookmark(next)).map(|next| {
        let limit = limits.query() + decoding.query();
        request.link(&format!("/v1/topics/{}/records?from={next}{limit}", topic.name()))
    });
    body.respond("records", &json!({ "first": page.first, "end": page.end, "next": next }))
}

async fn tail(mesh: &Mesh, request: &Request, topic: Topic) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let from = last_event_id(request).or(parameters.get("from")?).unwrap_or("end");
    let (tail, id) = match start_position(&topic, from).await? {
        Some(begin) => (topic.tail_at(&begin), begin.to_string()),
        None => (topic.tail(Start::First), "0".to_owned()),
    };
    let tail =
        tail.with_limits(ReadLimits { bytes: READ_AHEAD_BYTES, records: READ_AHEAD_RECORDS });
    let memory = mesh.replies.reserve(2 * READ_AHEAD_BYTES as usize)?;
    events::respond(mesh, &mesh.tails, request, async move |out| {
        follow(tail, id, out).await;
        drop(memory);
    })
}

/// Resolves a stream's start position. Returns `None` if the topic does not exist yet.
pub(super) async fn start_position(
    topic: &Topic,
    from: &str,
) -> Result<Option<Bookmark>, HttpProblem> {
    // Read once, so that an invalid position fails immediately with an HTTP status.
    let limits = ReadLimits { records: 1, bytes: 1 };
    Ok(match parse_position(from)? {
        ReadFrom::Bookmark(bookmark) => {
            topic.read_at(&bookmark, limits).await?;
            Some(bookmark)
        }
        ReadFrom::Start(start) => match topic.view().await {
            Ok(view) => {
                let from = match start {
                    Start::End => view.next,
                    Start::First => view.first,
                    Start::Offset(offset) => offset,
                };
                topic.read(from, limits).await?;
                topic.bookmark(from)
            }
            // The topic may be created later, and then all its records are new.
            Err(error) if error.code() == ErrorCode::TopicUnknown => None,
            Err(error) => return Err(error.into()),
        },
    })
}

async fn follow(mut tail: Tail, mut id: String, out: EventSender) {
    // A client that disconnects before the first record resumes from this id.
    while out.heartbeat(&id).await {
        // Available records are sent without heartbeats in between.
        while let Some(next) = out.wait(tail.next()).await {
            match next {
                Ok(record) => {
                    if let Some(next) = tail.bookmark() {
                        id = next.to_string();
                    }
                    let fields = fields(&record, tail.headers());
                    let data = |writer: &mut Writer<'_>| writer.valued(fields, record.value());
                    if !out.send(|writer| event(writer, Some(&id), data)).await {
                        return;
                    }
                }
                // Keep the stream open after a transient error. A proxy needs heartbeats for that.
                Err(Error::Client(error)) if error.is_retryable() => {
                    out.back_off().await;
                    break;
                }
                Err(error) => return out.fail(&HttpProblem::from(error).of_read()).await,
            }
        }
    }
}

fn parse_position(text: &str) -> Result<ReadFrom, HttpProblem> {
    match text.trim() {
        "first" => return Ok(ReadFrom::Start(Start::First)),
        "end" => return Ok(ReadFrom::Start(Start::End)),
        _ => {}
    }
    let offset = text.trim().parse().map(|offset| ReadFrom::Start(Start::Offset(offset)));
    offset.or_else(|_| text.trim().parse().map(ReadFrom::Bookmark)).map_err(|_| {
        HttpProblem::invalid(format!(
            "the position must be an offset, first, end or an event id, not {text:?}"
        ))
    })
}

fn view(name: &str, found: &TopicView) -> Value {
    json!({
        "topic": name, "first": found.first, "end": found.next, "bytes": found.bytes,
        "timestamp": found.timestamp,
    })
}
