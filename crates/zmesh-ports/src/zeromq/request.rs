//! The frames of requests, replies and publications.
//!
//! Pure.

use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::limit::ZEROMQ_WAIT;
use zmesh_protocol::subject::Subject;

use super::multipart;
use crate::error::{Effect, ErrorCode};
use crate::log::Start;
use crate::port::problem::Problem;

/// The first frame of a reply.
pub(super) const OK: Bytes = Bytes::from_static(b"OK");
pub(super) const ERROR: Bytes = Bytes::from_static(b"ERROR");

/// The subjects that the port serves itself, each with the frames that follow it.
const SUBJECTS: [(&str, &str); 10] = [
    ("zmesh.kv.add", "KEY NUMBER"),
    ("zmesh.kv.create", "KEY VALUE [TTL]"),
    ("zmesh.kv.delete", "KEY"),
    ("zmesh.kv.get", "KEY"),
    ("zmesh.kv.list", "PREFIX [AFTER]"),
    ("zmesh.kv.set", "KEY VALUE [TTL]"),
    ("zmesh.kv.swap", "KEY EXPECTED VALUE"),
    ("zmesh.log.append", "TOPIC VALUE..."),
    ("zmesh.log.read", "TOPIC FROM [WAIT]"),
    ("zmesh.publish", "SUBJECT [PAYLOAD]"),
];
/// The name and the frames of a request for any other subject.
const CALL: (&str, &str) = ("call", "[PAYLOAD [TIMEOUT]]");

/// What a request asks for.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum Request<'a> {
    Add { key: Bytes, number: i64 },
    Append { topic: &'a str, values: &'a [Bytes] },
    Call { subject: &'a str, payload: Bytes, timeout: Option<Duration> },
    Delete { key: Bytes },
    Get { key: Bytes },
    List { prefix: Bytes, after: Option<&'a Bytes> },
    Publish { subject: &'a str, payload: Bytes },
    Read { topic: &'a str, from: Start, wait: Option<Duration> },
    Set { key: Bytes, value: Bytes, ttl: Option<Duration>, if_absent: bool },
    Swap { key: Bytes, expected: Bytes, value: Bytes },
}

impl<'a> Request<'a> {
    /// Parses the frames after the [envelope](envelope_frames).
    pub(super) fn parse(body: &'a [Bytes]) -> Result<Self, Problem> {
        let (first, rest) = body.split_first().ok_or_else(|| Problem::invalid("no subject"))?;
        let (name, usage) = describe(body);
        Ok(match (name, rest) {
            ("call", [] | [_] | [_, _]) => Self::Call {
                subject: subject(first)?,
                payload: rest.first().cloned().unwrap_or_default(),
                timeout: rest.get(1).map(|it| wait(it)).transpose()?,
            },
            ("zmesh.kv.add", [key, number]) => {
                Self::Add { key: key.clone(), number: parsed(number, "an integer")? }
            }
            ("zmesh.kv.create" | "zmesh.kv.set", [key, value, ttl @ ..]) if ttl.len() <= 1 => {
                let ttl = ttl.first().map(|it| duration(it)).transpose()?;
                let if_absent = name == "zmesh.kv.create";
                Self::Set { key: key.clone(), value: value.clone(), ttl, if_absent }
            }
            ("zmesh.kv.delete", [key]) => Self::Delete { key: key.clone() },
            ("zmesh.kv.get", [key]) => Self::Get { key: key.clone() },
            ("zmesh.kv.list", [prefix] | [prefix, _]) => {
                Self::List { prefix: prefix.clone(), after: rest.get(1) }
            }
            ("zmesh.kv.swap", [key, expected, value]) => {
                Self::Swap { key: key.clone(), expected: expected.clone(), value: value.clone() }
            }
            ("zmesh.log.append", [topic, values @ ..]) if !values.is_empty() => {
                Self::Append { topic: text(topic, "a topic")?, values }
            }
            ("zmesh.log.read", [topic, from] | [topic, from, _]) => Self::Read {
                topic: text(topic, "a topic")?,
                from: start(from)?,
                wait: rest.get(2).map(|it| wait(it)).transpose()?,
            },
            ("zmesh.publish", [_] | [_, _]) => {
                publication(rest).map(|(subject, payload)| Self::Publish { subject, payload })?
            }
            _ => {
                let subject = subject(first)?;
                let frames = body.len();
                let message = format!("the frames must be {subject} {usage}; there are {frames}");
                return Err(Problem::invalid(message));
            }
        })
    }

    /// Returns whether the request never has an effect.
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::Get { .. } | Self::List { .. } | Self::Read { .. })
    }
}

/// Returns the name of a request in metrics, and the frames that follow its subject.
pub(super) fn describe(body: &[Bytes]) -> (&'static str, &'static str) {
    let own = body.first().and_then(|first| SUBJECTS.iter().find(|(subject, _)| first == subject));
    own.copied().unwrap_or(CALL)
}

/// Returns how many frames of a request are its envelope, which the reply repeats: routing frames
/// and an empty delimiter. A DEALER may send none. So an empty frame is no delimiter if it is the
/// last frame, or follows one of the port's own subjects.
pub(super) fn envelope_frames(frames: &[Bytes]) -> usize {
    if describe(frames) != CALL {
        return 0;
    }
    multipart::envelope_frames(frames)
}

/// Returns the subject and the payload of a message to publish.
pub(super) fn publication(frames: &[Bytes]) -> Result<(&str, Bytes), Problem> {
    match frames {
        [first] => Ok((subject(first)?, Bytes::new())),
        [first, payload] => Ok((subject(first)?, payload.clone())),
        _ => Err(Problem::invalid(format!(
            "the frames must be SUBJECT [PAYLOAD]; there are {}",
            frames.len()
        ))),
    }
}

/// Returns the frames that report an error.
pub(super) fn error_frames(Problem { code, effect, message }: &Problem) -> [Bytes; 2] {
    let fields = serde_json::json!({ "code": code, "effect": effect, "message": message });
    [ERROR, fields.to_string().into()]
}

pub(super) fn subject(frame: &[u8]) -> Result<&str, Problem> {
    let reason = match Subject::check(frame) {
        Ok(()) if !frame.starts_with(b"_") => return text(frame, "a subject"),
        Ok(()) => "it is reserved for the system".to_owned(),
        Err(error) => error.to_string(),
    };
    let message = format!("{} is not a subject: {reason}", quoted(frame));
    Err(Problem::new(ErrorCode::InvalidSubject, Effect::None, message))
}

fn start(frame: &[u8]) -> Result<Start, Problem> {
    match frame {
        b"end" => Ok(Start::End),
        b"first" => Ok(Start::First),
        _ => parsed(frame, "an offset, first or end").map(Start::Offset),
    }
}

fn wait(frame: &[u8]) -> Result<Duration, Problem> {
    let wait = Some(duration(frame)?).filter(|wait| *wait <= ZEROMQ_WAIT);
    wait.ok_or_else(|| unexpected(frame, &format!("a duration of at most {ZEROMQ_WAIT:?}")))
}

fn duration(frame: &[u8]) -> Result<Duration, Problem> {
    parsed::<humantime::Duration>(frame, "a duration such as 5s").map(Into::into)
}

fn parsed<T: FromStr>(frame: &[u8], what: &str) -> Result<T, Problem> {
    text(frame, what)?.parse().map_err(|_| unexpected(frame, what))
}

/// Returns a frame that is short text, as all names and numbers are.
fn text<'a>(frame: &'a [u8], what: &str) -> Result<&'a str, Problem> {
    let text = std::str::from_utf8(frame).ok().filter(|text| text.len() <= 255);
    text.ok_or_else(|| unexpected(frame, what))
}

fn unexpected(frame: &[u8], what: &str) -> Problem {
    Problem::invalid(format!("expected {what}, not {}", quoted(frame)))
}

/// Returns the start of a frame, for an error message.
pub(super) fn quoted(frame: &[u8]) -> String {
    format!("\"{}\"", frame[..frame.len().min(64)].escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frames(text: &'static str) -> Vec<Bytes> {
        text.split('|').map(Bytes::from).collect()
    }

    #[test]
    fn an_empty_payload_or_value_is_not_a_delimiter() {
        for (message, envelope) in [
            ("a.b", 0),
            ("a.b|", 0),
            ("|a.b|", 1),
            ("1|2||a.b||5s", 3),
            ("zmesh.kv.set|key||5s", 0),
            ("|zmesh.kv.set|key||5s", 1),
        ] {
            assert_eq!(envelope_frames(&frames(message)), envelope, "{message}");
        }
    }

    #[test]
    fn a_wrong_request_is_told_what_is_expected() {
        for (message, expected) in [
            ("zmesh.kv.set|key", "must be zmesh.kv.set KEY VALUE [TTL]; there are 2"),
            ("a.b|1|2|3", "must be a.b [PAYLOAD [TIMEOUT]]"),
            ("a.b|1|soon", "expected a duration such as 5s, not \"soon\""),
            ("a.b|1|1h", "at most 300s"),
            ("_kv.command|1", "reserved for the system"),
            ("zmesh.publish|a b", "\"a b\" is not a subject"),
        ] {
            let problem = Request::parse(&frames(message)).unwrap_err();
            assert!(problem.message.contains(expected), "{problem}");
        }
    }
}
