//! Topics of the log: which there are, their records, and what is appended.

use bytes::Bytes;
use hyper::{Method, Response, StatusCode};
use serde_json::{Value, json};

use super::events::{self, Out, last_event_id};
use super::idempotency;
use crate::error::{Effect, ErrorCode};
use crate::gateway::mesh::Mesh;
use crate::gateway::problem::Problem;
use crate::gateway::request::{Form, Request, text_of};
use crate::gateway::response::{self, BYTES, Body};
use crate::log::{
    Bookmark, Error, PAGE_ROWS_MAX, ReadLimits, Record, Start, Tail, Topic, TopicView, WithHeaders,
};
use crate::protocol::headers::Headers;
use crate::protocol::json::Coding;

/// Records on a page, unless the client says how many.
const PAGE: u32 = 1_000;
/// Bytes that a stream has read ahead, twice.
const AHEAD_BYTES: u32 = 256 << 10;

/// A record as it is sent in JSON.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Given {
    key: Option<String>,
    #[serde(default)]
    key_encoding: Coding,
    value: String,
    #[serde(default)]
    encoding: Coding,
    #[serde(default)]
    headers: Headers,
}

/// One record, or several that are appended together.
#[derive(serde::Deserialize)]
#[serde(untagged)]
enum Batch {
    Many(Vec<Given>),
    One(Given),
}

/// Where to begin to read.
#[derive(Clone, Copy, Debug)]
enum Place {
    Bookmark(Bookmark),
    Start(Start),
}

/// The topics.
pub(super) async fn list(mesh: &Mesh, request: &Request) -> Result<Response<Body>, Problem> {
    if !request.is_read() {
        return Err(Problem::method("GET, HEAD"));
    }
    let parameters = request.parameters(&["prefix", "after", "limit"])?;
    let prefix = parameters.get("prefix")?.unwrap_or_default();
    let after = parameters.get("after")?.unwrap_or_default();
    let limit = parameters.parsed("limit")?.unwrap_or(PAGE_ROWS_MAX).clamp(1, PAGE_ROWS_MAX);
    let topics = mesh.log.topics(prefix, after, limit).await?;
    // Names of topics have no characters with a meaning in addresses.
    let next = topics.last().filter(|_| topics.len() == usize::from(limit));
    let next =
        next.map(|(last, _)| format!("/v1/topics?prefix={prefix}&after={last}&limit={limit}"));
    let topics: Vec<_> = topics.iter().map(|(name, found)| view(name, found)).collect();
    Ok(response::json(StatusCode::OK, &json!({ "topics": topics, "next": next })))
}

/// What is known about one topic.
pub(super) async fn one(
    mesh: &Mesh,
    request: &Request,
    name: &str,
) -> Result<Response<Body>, Problem> {
    if !request.is_read() {
        return Err(Problem::method("GET, HEAD"));
    }
    request.parameters(&[])?;
    let topic = mesh.log.topic(text_of(name)?);
    let mut found = view(topic.name(), &topic.view().await?);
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

/// The records of a topic: read, followed or appended.
pub(super) async fn records(
    mesh: &Mesh,
    request: &Request,
    name: &str,
) -> Result<Response<Body>, Problem> {
    let topic = mesh.log.topic(text_of(name)?);
    match request.method {
        Method::GET | Method::HEAD if request.form() == Form::Events => {
            tail(mesh, request, topic).await
        }
        Method::GET | Method::HEAD => read(request, &topic).await,
        Method::POST => append(request, &topic).await,
        _ => Err(Problem::method("GET, HEAD, POST")),
    }
}

/// One record.
pub(super) async fn record(
    mesh: &Mesh,
    request: &Request,
    name: &str,
    offset: &str,
) -> Result<Response<Body>, Problem> {
    if !request.is_read() {
        return Err(Problem::method("GET, HEAD"));
    }
    request.parameters(&[])?;
    let offset: u64 = offset
        .parse()
        .map_err(|_| Problem::invalid(format!("an offset is a number, not {offset:?}")))?;
    let topic = mesh.log.topic(text_of(name)?);
    let limits = ReadLimits { records: 1, ..ReadLimits::default() };
    let (page, headers) = topic.read_with_headers(offset, limits).await?;
    let found = page.records.first().zip(headers.first());
    let Some((found, headers)) = found.filter(|(found, _)| found.offset == offset) else {
        let message = format!("there is no record at {offset}; the topic ends before {}", page.end);
        return Err(Problem::new(ErrorCode::NotFound, Effect::None, message));
    };
    Ok(match request.form() {
        Form::Bytes => response::whole(StatusCode::OK, BYTES, found.value().clone()),
        Form::Events | Form::Json => response::json(StatusCode::OK, &found.to_json_with(headers)),
    })
}

async fn append(request: &Request, topic: &Topic) -> Result<Response<Body>, Problem> {
    let parameters = request.parameters(&["key", "at"])?;
    let key = parameters.bytes("key");
    // A trace is no reason to refuse a record.
    let headers = match topic.takes_headers().await? {
        true => request.passed_headers()?,
        false => request.own_headers()?,
    };
    let record = |given| record_of(given, &headers);
    let records = if request.is_json() {
        if key.is_some() {
            return Err(Problem::invalid("the key of a record in JSON stands in the record"));
        }
        match request.json()? {
            Batch::Many(records) => records.into_iter().map(record).collect::<Result<_, _>>()?,
            Batch::One(one) => vec![record(one)?],
        }
    } else {
        vec![Record { key, value: request.body.clone() }.with_headers(headers)]
    };
    let appended = match (idempotency::key(request)?, parameters.parsed("at")?) {
        (Some(key), at) => topic.append_once(key, at, &records).await?,
        (None, Some(at)) => topic.append_at(at, &records).await?,
        (None, None) => topic.append_batch(records).await?,
    };
    let next = appended.first + appended.count;
    let appended = json!({ "first": appended.first, "count": appended.count, "end": next });
    Ok(response::json(StatusCode::CREATED, &appended))
}

/// A record with its headers, and those of the whole request that it does not have itself.
fn record_of(given: Given, headers: &Headers) -> Result<WithHeaders, Problem> {
    let bytes = |coding: Coding, text: String| {
        coding.decode(&text).map(Bytes::from).map_err(Problem::invalid)
    };
    let key = given.key.map(|key| bytes(given.key_encoding, key)).transpose()?;
    let value = bytes(given.encoding, given.value)?;
    let all = headers.iter().chain(given.headers.iter());
    let all = Headers::from_pairs(all).map_err(|error| Problem::invalid(error.to_string()))?;
    Ok(Record { key, value }.with_headers(all))
}

async fn read(request: &Request, topic: &Topic) -> Result<Response<Body>, Problem> {
    let parameters = request.parameters(&["from", "limit"])?;
    let limit = parameters.parsed("limit")?.unwrap_or(PAGE);
    if limit == 0 {
        return Err(Problem::invalid("\"limit\" must not be 0"));
    }
    let limits = ReadLimits { records: limit, ..ReadLimits::default() };
    let (mut page, headers) = match place(parameters.get("from")?.unwrap_or("first"))? {
        Place::Bookmark(bookmark) => topic.read_at_with_headers(&bookmark, limits).await?,
        Place::Start(start) => {
            let from = match start {
                Start::Offset(offset) => offset,
                Start::End => topic.view().await?.next,
                Start::First => topic.view().await?.first,
            };
            topic.read_with_headers(from, limits).await?
        }
    };
    // Records that were appended together come together.
    page.records.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    let next = page.records.last().map(|last| last.offset + 1);
    let next = next.and_then(|next| topic.bookmark(next));
    let next =
        next.map(|next| format!("/v1/topics/{}/records?from={next}&limit={limit}", topic.name()));
    let records = page.records.iter().zip(&headers);
    let records: Vec<_> = records.map(|(found, headers)| found.to_json_with(headers)).collect();
    let page = json!({ "records": records, "first": page.first, "end": page.end, "next": next });
    Ok(response::json(StatusCode::OK, &page))
}

async fn tail(mesh: &Mesh, request: &Request, topic: Topic) -> Result<Response<Body>, Problem> {
    let parameters = request.parameters(&["from"])?;
    let from = last_event_id(request).or(parameters.get("from")?).unwrap_or("end");
    let (tail, id) = match beginning(&topic, from).await? {
        Some(begin) => (topic.tail_at(&begin), begin.to_string()),
        None => (topic.tail(Start::First), "0".to_owned()),
    };
    let tail = tail.with_limits(ReadLimits { bytes: AHEAD_BYTES, ..ReadLimits::default() });
    events::answer(mesh, &mesh.tails, request, |out| follow(tail, id, out))
}

/// Where a stream begins; none if there is no such topic yet.
pub(super) async fn beginning(topic: &Topic, from: &str) -> Result<Option<Bookmark>, Problem> {
    // What is wrong with the place is said at once, with a status.
    let limits = ReadLimits { records: 1, bytes: 1 };
    Ok(match place(from)? {
        Place::Bookmark(bookmark) => {
            topic.read_at(&bookmark, limits).await?;
            Some(bookmark)
        }
        Place::Start(start) => match topic.view().await {
            Ok(view) => {
                let from = match start {
                    Start::End => view.next,
                    Start::First => view.first,
                    Start::Offset(offset) => offset,
                };
                topic.read(from, limits).await?;
                topic.bookmark(from)
            }
            // It may come later, and then all of it is new.
            Err(error) if error.code() == ErrorCode::TopicUnknown => None,
            Err(error) => return Err(error.into()),
        },
    })
}

async fn follow(mut tail: Tail, mut id: String, out: Out) {
    // A client that is cut off before the first record goes on from here.
    while out.pulse(&id).await {
        // Records that are there follow each other without signs of life in between.
        while let Some(next) = out.wait(tail.next()).await {
            match next {
                Ok(record) => {
                    if let Some(next) = tail.bookmark() {
                        id = next.to_string();
                    }
                    if !out.send(Some(&id), &record.to_json_with(tail.headers())).await {
                        return;
                    }
                }
                // Whoever waits does not give up.
                Err(Error::Client(error)) if error.is_retryable() => out.rest().await,
                Err(error) => return out.fail(&Problem::from(error).of_read()).await,
            }
        }
    }
}

fn place(text: &str) -> Result<Place, Problem> {
    match text.trim() {
        "first" => return Ok(Place::Start(Start::First)),
        "end" => return Ok(Place::Start(Start::End)),
        _ => {}
    }
    let offset = text.trim().parse().map(|offset| Place::Start(Start::Offset(offset)));
    offset.or_else(|_| text.trim().parse().map(Place::Bookmark)).map_err(|_| {
        Problem::invalid(format!(
            "a place in a topic is an offset, first, end, or the id of an event, not {text:?}"
        ))
    })
}

fn view(name: &str, found: &TopicView) -> Value {
    json!({
        "topic": name, "first": found.first, "end": found.next, "bytes": found.bytes,
        "timestamp": found.timestamp,
    })
}
