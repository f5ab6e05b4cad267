//! Turns a message for a stream into an append, and the outcome into an acknowledgement.
//!
//! What depends only on the stream's configuration is checked here. What depends on its messages
//! becomes the terms of the append, which the log decides.
//!
//! Pure.

use std::time::Duration;

use bytes::Bytes;

use super::error::{ApiError, ApiResult, reject};
use super::json::{self, is_default};
use super::schedule::{self, MessageSchedule};
use super::stored::StreamMessage;
use super::stream_config::StreamConfig;
use super::{names, times};
use crate::log::WithHeaders;
use crate::log::subjects::{
    AppendOutcome, AppendTerms, DUE_HEADER, ID_HEADER, MARKER_HEADER, RecordCause, Rollup,
    TTL_HEADER,
};

const MARKER: &str = "Nats-Marker-Reason";
const ROLLUP: &str = "Nats-Rollup";
const TTL: &str = "Nats-TTL";

const NO_SCHEDULES: ApiError = ApiError::fixed(400, 10188, "message schedules is disabled");
const NO_TTL: ApiError = ApiError::fixed(400, 10166, "per-message TTL is disabled");
const INVALID_SCHEDULER: ApiError =
    ApiError::fixed(400, 10212, "message schedules invalid scheduler");

pub(super) type PreparedRecord = (WithHeaders, AppendTerms);

#[derive(serde::Serialize)]
struct PublishAck<'a> {
    #[serde(skip_serializing_if = "is_default")]
    error: Option<ApiError>,
    stream: &'a str,
    seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    duplicate: bool,
}

/// Checks a client's message. `now` is in Unix milliseconds.
pub(super) fn prepare(
    stream: &StreamConfig,
    message: &StreamMessage,
    now: u64,
) -> ApiResult<PreparedRecord> {
    ApiError::SEALED.when(stream.sealed)?;
    let bytes = message.headers.len() + message.payload.len();
    ApiError::TOO_LARGE.when(usize::try_from(stream.max_msg_size).is_ok_and(|it| bytes > it))?;
    if message.headers.is_empty() {
        return Ok((message.to_record(0, &[])?, AppendTerms::default()));
    }
    check_headers(stream, message)?;
    let mut terms = conditions(message)?;
    let mut completed = None;
    let due =
        message.header(schedule::PATTERN).map(|_| first_due(stream, message, now)).transpose()?;
    if due.is_some() && message.header(ROLLUP).is_none() {
        // A subject has one schedule.
        completed.insert(message.clone()).add_header(ROLLUP, "sub");
    }
    let message = completed.as_ref().unwrap_or(message);
    ApiError::fixed(500, 10111, "rollup not permitted")
        .when(!stream.allow_rollup_hdrs && message.header(ROLLUP).is_some())?;
    terms.rollup = rollup(message)?;
    Ok((record(stream, message, due)?, terms))
}

/// Prepares a message that the port produces itself.
pub(super) fn caused(
    stream: &StreamConfig,
    message: &StreamMessage,
    cause: RecordCause,
) -> ApiResult<PreparedRecord> {
    let mut terms = AppendTerms::default();
    terms.rollup = rollup(message)?.filter(|it| stream.allow_rollup_hdrs && *it == Rollup::Subject);
    terms.cause = Some(cause);
    Ok((record(stream, message, None)?, terms))
}

/// Returns the message that tells consumers that the last one of a subject has expired.
pub(super) fn marker(stream: &StreamConfig, subject: Bytes) -> StreamMessage {
    let mut marker = StreamMessage { subject, ..StreamMessage::default() };
    marker.add_header(MARKER, "MaxAge");
    if let Some(ttl) = times::duration(stream.subject_delete_marker_ttl) {
        marker.add_header(TTL, times::format_duration(ttl));
    }
    marker.add_header(ROLLUP, "sub");
    marker
}

/// Encodes the reply to a publisher.
pub(super) fn acknowledgement(stream: &str, outcome: ApiResult<AppendOutcome>) -> Bytes {
    let duplicate = matches!(outcome, Ok(AppendOutcome::Duplicate(_)));
    let (seq, error) = outcome.and_then(sequence).map_or_else(|it| (0, Some(it)), |it| (it, None));
    json::encode(&PublishAck { error, stream, seq, duplicate })
}

fn sequence(outcome: AppendOutcome) -> ApiResult<u64> {
    let not_stored = |description| ApiError::fixed(503, 10077, description);
    Err(match outcome {
        AppendOutcome::Duplicate(offset) | AppendOutcome::Stored(offset) => return Ok(offset + 1),
        AppendOutcome::NotCancellable => INVALID_SCHEDULER,
        AppendOutcome::SubjectFull => not_stored("maximum messages per subject exceeded"),
        AppendOutcome::TooManyBytes => not_stored("maximum bytes exceeded"),
        AppendOutcome::TooManyRecords => not_stored("maximum messages exceeded"),
        AppendOutcome::WrongLastId(id) => ApiError::new(
            400,
            10070,
            format!("wrong last msg ID: {}", String::from_utf8_lossy(&id)),
        ),
        AppendOutcome::WrongOffset(last) | AppendOutcome::WrongSubjectEnd(last) => {
            ApiError::new(400, 10071, format!("wrong last sequence: {last}"))
        }
        AppendOutcome::Needless | _ => not_stored("message not stored"),
    })
}

fn check_headers(stream: &StreamConfig, message: &StreamMessage) -> ApiResult<()> {
    reject(message.header("Nats-Batch-Id").is_some(), 10174, "atomic publish is disabled")?;
    reject(message.header("Nats-Incr").is_some(), 10168, "message counters is disabled")?;
    let expected = message.header("Nats-Expected-Stream");
    reject(expected.is_some_and(|it| it != stream.name), 10060, "expected stream does not match")?;
    NO_TTL.when(!stream.allow_msg_ttl && message.header(TTL).is_some())?;
    match (message.header(schedule::NEXT), message.header(schedule::SCHEDULER)) {
        (None, None) => Ok(()),
        (Some("purge"), Some(subject)) if is_other_subject(subject, message) => {
            NO_SCHEDULES.when(!stream.allow_msg_schedules)
        }
        _ => Err(INVALID_SCHEDULER),
    }
}

fn conditions(message: &StreamMessage) -> ApiResult<AppendTerms> {
    // A condition that is no number never holds.
    let number = |name| message.header(name).map(|it| it.parse().unwrap_or(u64::MAX));
    let text = |name| message.header(name).map(|it| Bytes::from(it.to_owned()));
    let mut terms = AppendTerms::default();
    terms.offset = number("Nats-Expected-Last-Sequence");
    terms.subject_end = number("Nats-Expected-Last-Subject-Sequence");
    terms.end_of = text("Nats-Expected-Last-Subject-Sequence-Subject");
    terms.cancels = text(schedule::SCHEDULER);
    terms.last_id = text("Nats-Expected-Last-Msg-Id");
    reject(
        terms.end_of.is_some() && terms.subject_end.is_none(),
        10193,
        "missing sequence for expected last sequence per subject",
    )?;
    Ok(terms)
}

/// Checks a schedule, and returns when it is first due.
fn first_due(stream: &StreamConfig, message: &StreamMessage, now: u64) -> ApiResult<u64> {
    NO_SCHEDULES.when(!stream.allow_msg_schedules)?;
    let due = MessageSchedule::of(message)?.first(now)?;
    if let Some(ttl) = message.header(schedule::TTL) {
        reject(parse_ttl(ttl).is_none(), 10191, "message schedules invalid per-message TTL")?;
        NO_TTL.when(!stream.allow_msg_ttl)?;
    }
    let is_valid = |subject: &str| is_other_subject(subject, message) && stream.overlaps(subject);
    let target = message.header(schedule::TARGET);
    let source = message.header(schedule::SOURCE);
    reject(!target.is_some_and(is_valid), 10190, "message schedules target is invalid")?;
    reject(
        source == target || !source.is_none_or(is_valid),
        10203,
        "message schedules source is invalid",
    )?;
    let mut rollups = [ROLLUP, schedule::ROLLUP].into_iter().filter_map(|it| message.header(it));
    reject(rollups.any(|it| it != "sub"), 10192, "message schedules invalid rollup")?;
    Ok(due)
}

fn is_other_subject(subject: &str, message: &StreamMessage) -> bool {
    names::is_filter(subject) && !names::has_wildcard(subject) && subject != message.subject
}

fn rollup(message: &StreamMessage) -> ApiResult<Option<Rollup>> {
    match message.header(ROLLUP).map(str::to_ascii_lowercase).as_deref() {
        None => Ok(None),
        Some("all") => Ok(Some(Rollup::Topic)),
        Some("sub") => Ok(Some(Rollup::Subject)),
        Some(other) => Err(ApiError::new(500, 10111, format!("rollup value invalid: {other:?}"))),
    }
}

fn record(
    stream: &StreamConfig,
    message: &StreamMessage,
    due: Option<u64>,
) -> ApiResult<WithHeaders> {
    let ttl = match message.header(TTL).map(parse_ttl) {
        None => None,
        Some(None) => return Err(ApiError::fixed(400, 10165, "invalid per-message TTL")),
        Some(Some(Duration::MAX)) => Some("never".to_owned()),
        Some(Some(ttl)) => {
            // A message must outlast an earlier marker of its subject, or its own expiry gets none.
            let least = times::duration(stream.subject_delete_marker_ttl)
                .filter(|_| stream.max_msgs_per_subject != 1);
            Some(times::millis(ttl.max(least.unwrap_or_default())).to_string())
        }
    };
    let is_marker =
        message.header(MARKER).is_some() || message.header("KV-Operation") == Some("PURGE");
    let reserved = [
        due.map(|it| (DUE_HEADER, it.to_string())),
        message.header("Nats-Msg-Id").map(|it| (ID_HEADER, it.to_owned())),
        is_marker.then(|| (MARKER_HEADER, "true".to_owned())),
        ttl.map(|it| (TTL_HEADER, it)),
    ];
    message.to_record(
        stream.header_bytes(message.headers.len()),
        &Vec::from_iter(reserved.into_iter().flatten()),
    )
}

/// Parses seconds, a duration of at least a second, or `never`, which is [`Duration::MAX`].
fn parse_ttl(text: &str) -> Option<Duration> {
    if text.eq_ignore_ascii_case("never") {
        return Some(Duration::MAX);
    }
    let seconds = text
        .parse::<u32>()
        .ok()
        .map(u64::from)
        .or_else(|| Some(times::parse_duration(text)?.as_secs()));
    seconds.filter(|it| *it > 0).map(Duration::from_secs)
}
