//! Handlers for topics: listing them, and reading, tailing and appending records.

use std::future::pending;
use std::pin::pin;

use hyper::{Method, Response, StatusCode};
use serde_json::{Value, json};
use zmesh_base::erased;

use super::events::{self, EventSender, event, last_event_id};
use super::idempotency;
use super::scheduled::{self, When};
use crate::error::{Effect, ErrorCode};
use crate::http::input;
use crate::http::mesh::Mesh;
use crate::http::output::Writer;
use crate::http::problem::HttpProblem;
use crate::http::request::{Form, Request, decode_text};
use crate::http::response::{self, BYTES, Body};
use crate::log::{
    Bookmark, Error, PAGE_ROWS_MAX, QueueOptions, ReadLimits, Start, Stored, Tail, Topic, TopicView,
};
use crate::protocol::headers::Headers;
use crate::replica::until_caller_leaves;

/// The default number of records per page.
const PAGE_SIZE: u32 = 1_000;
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
    let limit = parameters.parsed("limit")?.unwrap_or(PAGE_ROWS_MAX).clamp(1, PAGE_ROWS_MAX);
    let topics = mesh.log.topics(prefix, after, limit).await?;
    // Topic names contain no characters that are special in URLs.
    let next = topics.last().filter(|_| topics.len() == usize::from(limit));
    let next =
        next.map(|(last, _)| format!("/v1/topics?prefix={prefix}&after={last}&limit={limit}"));
    let next = next.map(|path| request.link(&path));
    let topics: Vec<_> = topics.iter().map(|(name, found)| view(name, found)).collect();
    Ok(response::json(StatusCode::OK, &json!({ "topics": topics, "next": next })))
}

/// Describes one topic.
#[erased]
pub(super) async fn one(mesh: &Mesh, name: &str) -> Result<Response<Body>, HttpProblem> {
    let topic = mesh.log.topic(decode_text(name)?);
    let mut found = view(topic.name(), &topic.view().await?);
    found["queue"] = json!(topic.queue_status().await?);
    found["scheduled"] = topic.scheduled_count().await?.into();
    let cursors = topic.cursors("", PAGE_ROWS_MAX).await?;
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
        let is_on = |name| parameters.get(name)?.map_or(Ok(true), |_| parameters.flag(name));
        let options = plain.until_consumed(is_on("until_consumed")?);
        let options = options.rejects_when_full(is_on("rejects_when_full")?);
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
    Ok(match request.form() {
        Form::Bytes => response::buffered(StatusCode::OK, BYTES, found.value().clone()),
        Form::Events | Form::Json => {
            response::written(&mesh.replies, |it| it.valued(fields(found, headers), found.value()))?
        }
    })
}

async fn append(request: &Request, topic: &Topic) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    // Forward trace headers only if all members support record headers. Otherwise they would cause
    // the record to be rejected.
    let headers = if topic.takes_headers().await? {
        request.forwarded_headers()?
    } else {
        request.message_headers()?
    };
    let records = input::records(request, headers)?;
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
    let limit = parameters.parsed("limit")?.unwrap_or(PAGE_SIZE);
    if limit == 0 {
        return Err(HttpProblem::invalid("\"limit\" must not be 0"));
    }
    let limits = ReadLimits { records: limit, ..ReadLimits::default() };
    let (mut page, headers) = match parse_position(parameters.get("from")?.unwrap_or("first"))? {
        ReadFrom::Bookmark(bookmark) => topic.read_at_with_headers(&bookmark, limits).await?,
        ReadFrom::Start(start) => {
            let from = match start {
                Start::Offset(offset) => offset,
                Start::End => topic.view().await?.next,
                Start::First => topic.view().await?.first,
            };
            topic.read_with_headers(from, limits).await?
        }
    };
    // A read returns whole batches, so it can exceed the limit.
    page.records.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    let next = page.records.last().map(|last| last.offset + 1);
    let next = next.and_then(|next| topic.bookmark(next));
    let next =
        next.map(|next| format!("/v1/topics/{}/records?from={next}&limit={limit}", topic.name()));
    let next = next.map(|path| request.link(&path));
    let record = |writer: &mut Writer<'_>, (found, headers): (&Stored, _)| {
        writer.valued(fields(found, headers), found.value());
    };
    let rest = json!({ "first": page.first, "end": page.end, "next": next });
    Ok(response::written(&mesh.replies, |writer| {
        writer.object(&rest, "records", |it| it.list(page.records.iter().zip(&headers), record));
    })?)
}

async fn tail(mesh: &Mesh, request: &Request, topic: Topic) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let from = last_event_id(request).or(parameters.get("from")?).unwrap_or("end");
    let (tail, id) = match start_position(&topic, from).await? {
        Some(begin) => (topic.tail_at(&begin), begin.to_string()),
        None => (topic.tail(Start::First), "0".to_owned()),
    };
    let tail = tail.with_limits(ReadLimits { bytes: READ_AHEAD_BYTES, records: PAGE_SIZE });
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
