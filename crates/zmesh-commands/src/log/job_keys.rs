//! What the store keeps about jobs: the names of the keys, and their values.
//!
//! ```text
//! _result/TOPIC/TOKEN           the result
//! _result/TOPIC/TOKEN.refused   instead of it, why the store has refused it
//! _result/TOPIC/TOKEN.tries     an EndedJob
//! _job/TOPIC/cancelled/TOKEN    an EndedJob
//! _job/TOPIC/id/ID              the token of the last job whose producer has chosen that id
//! _held/TOPIC/TOKEN             a HeldJob
//! ```
//!
//! They are plain keys, so every copy of the store has them. Times are milliseconds since the Unix
//! epoch. Pure; decoding never panics.

use std::fmt;

use bytes::Bytes;
use zmesh_protocol::headers::Headers;

use super::consumers::fields::GroupText;
use super::jobs::{HELD_PREFIX, PRODUCER_PREFIX, RESULT_PREFIX, parse_token};
use super::record::{self, WithHeaders};
use crate::codec::{Key, Rest, Wire};

/// Holds the [`BatchName`] of the jobs that a job follows.
pub const BATCH_HEADER: &str = "zmesh-batch";
/// The store's memory is scarce, so it keeps a larger record of an ended job without its payload.
const KEPT_RECORD_BYTES_MAX: usize = 1_024;

/// What is known about a job that is done or cancelled, when its queue has discarded it.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[allow(missing_docs, reason = "described by `JobStatus`")]
pub struct EndedJob {
    /// It precedes the other fields in decimal, and is all that 0.4.0 has stored.
    #[wire(skip)]
    pub tries: u32,
    #[wire(with = Key)]
    pub id: String,
    /// Each time is 0 if it is not known.
    pub enqueued: u64,
    pub started: u64,
    pub ended: u64,
    #[wire(with = GroupText)]
    pub worker: String,
    /// The value of the [`BATCH_HEADER`], or empty.
    #[wire(with = Key)]
    pub batch: String,
    /// Encoded, or empty.
    #[wire(with = Rest)]
    record: Bytes,
}

/// A job that waits in the store until it is due and its batch has finished.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[allow(missing_docs, reason = "the names say it")]
pub struct HeldJob {
    pub enqueued: u64,
    pub due: u64,
    /// Encoded.
    #[wire(with = Rest)]
    pub record: Bytes,
}

/// Names the jobs of a batch, which have consecutive tokens.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct BatchName {
    /// Their queue.
    pub topic: String,
    /// The first token.
    pub first: u128,
    /// Their number.
    pub count: u32,
    /// The hash of their key, or 0.
    pub key_hash: u64,
    /// For how many milliseconds their results are kept once the job that follows them is done.
    pub keep_ms: u64,
}

impl EndedJob {
    /// Takes what is worth keeping of the job's record.
    #[must_use]
    pub fn with_record(self, record: WithHeaders) -> Self {
        let batch = record.headers.get(BATCH_HEADER).unwrap_or_default().to_owned();
        let is_small = record.bytes() <= KEPT_RECORD_BYTES_MAX;
        let record = is_small.then(|| record::encode(&[record]).ok()).flatten();
        Self { batch, record: record.unwrap_or_default(), ..self }
    }

    /// The job's record, unless that was too large.
    pub fn record(&self) -> Option<WithHeaders> {
        record::first(&self.record).ok()
    }

    /// The value of its key.
    pub fn encode(&self) -> Bytes {
        [format!("{} ", self.tries).as_bytes(), &self.to_bytes()].concat().into()
    }

    /// Reads as much as the value has.
    pub fn decode(value: &Bytes) -> Self {
        let mut parts = value.splitn(2, |byte| *byte == b' ');
        let tries = parts.next().and_then(|it| str::from_utf8(it).ok()?.parse().ok());
        let rest = parts.next().and_then(|it| Self::from_bytes(value.slice_ref(it)).ok());
        Self { tries: tries.unwrap_or(1), ..rest.unwrap_or_default() }
    }
}

impl BatchName {
    /// The batch that a job with these headers follows.
    pub fn of(headers: &Headers) -> Option<Self> {
        Self::parse(headers.get(BATCH_HEADER)?)
    }

    /// Reads the text that it is displayed as.
    pub fn parse(text: &str) -> Option<Self> {
        let [topic, first, count, key_hash, keep_ms] = Vec::from_iter(text.split(' '))[..] else {
            return None;
        };
        Some(Self {
            topic: topic.to_owned(),
            first: parse_token(first)?,
            count: count.parse().ok()?,
            key_hash: u64::from_str_radix(key_hash, 16).ok()?,
            keep_ms: keep_ms.parse().ok()?,
        })
    }

    /// The token of the job with this number, counted from 0.
    pub const fn token(&self, number: u32) -> u128 {
        self.first.wrapping_add(number as u128)
    }
}

impl fmt::Display for BatchName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { topic, first, count, key_hash, keep_ms } = self;
        write!(f, "{topic} {first:032x} {count} {key_hash:x} {keep_ms}")
    }
}

/// The key of a result.
pub fn result_key(topic: &str, token: u128) -> String {
    format!("{RESULT_PREFIX}{topic}/{token:032x}")
}

/// The key that stands in for a result that the store has refused, and has the reason.
pub fn refusal_key(result_key: &str) -> String {
    format!("{result_key}.refused")
}

/// The key of the [`EndedJob`] beside a result or a refusal.
pub fn ended_key(result_key: &str) -> String {
    format!("{result_key}.tries")
}

/// The key of the [`EndedJob`] of a cancellation.
pub fn cancelled_key(topic: &str, token: u128) -> String {
    format!("{PRODUCER_PREFIX}{topic}/cancelled/{token:032x}")
}

/// The key of an id that a producer has chosen.
pub fn id_key(topic: &str, id: &str) -> String {
    format!("{PRODUCER_PREFIX}{topic}/id/{id}")
}

/// The key of a [`HeldJob`].
pub fn held_key(topic: &str, token: u128) -> String {
    format!("{HELD_PREFIX}{topic}/{token:032x}")
}
