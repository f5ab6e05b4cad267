//! The records of a topic as jobs: where one is, what has become of it, and why a queue has stopped.
//!
//! Times are milliseconds since the Unix epoch. Pure; decoding never panics.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zmesh_base::limit::JOB_ATTEMPTS;
use zmesh_protocol::headers::Headers;

use super::batch::Batch;
use super::consumers::failure::JobFailure;
pub use super::consumers::failure::{StopReason, TRACEBACK_BYTES_MAX};
use super::consumers::fields::GroupText;
use super::consumers::{Backoff, GroupOptions, GroupPolicy};
use crate::codec::{Key, List, Name, Plain, Wire};

/// Holds a token in hexadecimal, a space, and the milliseconds for which the result is kept.
pub const RESULT_HEADER: &str = "zmesh-result";
/// Holds the id that the producer has chosen, or nothing. The log finds a job with it by its token.
pub const JOB_HEADER: &str = "zmesh-job";
/// How long a result can be kept, in milliseconds.
pub const KEEP_RANGE: std::ops::RangeInclusive<u64> = 1_000..=366 * 86_400_000;
/// The keys of results start with this, the name of the topic and a slash.
pub const RESULT_PREFIX: &str = "_result/";
/// The same for the jobs that wait in the store, for a time or a batch.
pub const HELD_PREFIX: &str = "_held/";
/// The same for what else a producer stores: its ids, and the jobs that it has cancelled.
pub const PRODUCER_PREFIX: &str = "_job/";
/// The most jobs that one query about a batch covers.
pub const BATCH_PAGE_JOBS: u32 = 4_096;
/// Sets the place of a token apart from the ids of scheduled records, which are lower.
const TOKEN_BIT: u64 = 1 << 61;
/// A result of up to this size may use the reserve of a full store.
pub const SMALL_RESULT_BYTES: usize = 256;
/// The consumer group of a queue's workers, unless they name another.
pub const WORKERS: &str = "workers";
/// The cursor that keeps the jobs of a new queue, until it has a consumer group of workers.
pub const RESERVATION: &str = "_workers";
/// The delay after the first attempt of a job. It doubles with each further one.
const BACKOFF_FIRST: Duration = Duration::from_secs(1);
/// All jobs run within three minutes after an outage.
const BACKOFF_MAX: Duration = Duration::from_secs(180);
/// Jobs that have failed together, as in a crash of their process, soon run at different times.
const JITTER: f64 = 1.0;

/// Where a job was put.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Wire)]
pub enum JobPlace {
    /// It was appended at this offset.
    #[wire(tag = 0)]
    Offset(u64),
    /// It was scheduled under this id, and may have been appended since.
    #[wire(tag = 1)]
    Scheduled(u64),
}

/// What a job is doing.
#[derive(
    Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, Wire,
)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum JobState {
    /// A worker has it.
    #[wire(tag = 0)]
    Running,
    /// It has failed or was postponed, and waits for the time of its next attempt.
    #[wire(tag = 1)]
    Retrying,
    /// It waits for a worker, or for the end of its delay.
    #[default]
    #[wire(tag = 2)]
    Waiting,
    /// It has failed for good, unless it is requeued.
    #[wire(tag = 3)]
    Dead,
    /// It was cancelled, and no further attempt starts.
    #[wire(tag = 4)]
    Cancelled,
    /// A worker has finished it.
    #[wire(tag = 5)]
    Done,
}

/// The last attempt of a job that has failed.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, Wire)]
#[wire(ensure = |it: &Self| it.traceback.len() <= TRACEBACK_BYTES_MAX)]
pub struct FailedAttempt {
    /// The error, its consumer and its time.
    #[serde(flatten)]
    pub failure: JobFailure,
    /// Empty unless the consumer has reported one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[wire(with = Key)]
    pub traceback: String,
}

/// What the log knows about a job. Of several consumer groups, the one that is furthest from done counts.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct JobReport {
    /// The state. A job whose record is gone counts as done.
    pub state: JobState,
    /// The id of the topic.
    pub topic_id: u64,
    /// The place by which it was found.
    pub place: JobPlace,
    /// The offset, unless the job is still scheduled.
    pub offset: Option<u64>,
    /// The hash of the record's key, by which an ordered consumer group knows it.
    pub key_hash: u64,
    /// The number of attempts so far.
    pub tries: u32,
    /// When it is due, or when it was started or cancelled.
    pub time: Option<u64>,
    /// The consumer group, or empty.
    #[wire(with = GroupText)]
    pub group: String,
    /// Whether the topic has several consumer groups.
    pub is_shared: bool,
    /// The consumer that runs it, or empty.
    #[wire(with = GroupText)]
    pub consumer: String,
    /// Its last failure, if that is known.
    pub attempt: Option<FailedAttempt>,
    /// For how many milliseconds its result is to be kept, or 0.
    pub keep_ms: u64,
    /// A batch with only its record, if that was requested and exists.
    pub record: Option<Batch>,
}

/// Some jobs of a topic.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct JobReports {
    /// The jobs. There may be none although more follow.
    pub reports: Vec<JobReport>,
    /// Where the next page starts, if there is one.
    pub next: Option<JobPlace>,
}

/// The jobs of a batch that are not done.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct BatchJobs {
    /// The id of the topic.
    pub topic_id: u64,
    /// Each with the distance of its token from the first that was asked for.
    #[wire(with = List<(Plain, Plain)>)]
    pub jobs: Vec<(u32, JobState)>,
}

/// The state of one unfinished or cancelled job, as a copy keeps it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, Wire)]
#[serde(deny_unknown_fields)]
pub struct JobNote {
    /// The offset of its record, or with `is_scheduled` the id.
    pub offset: u64,
    /// Whether it was cancelled while it was scheduled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_scheduled: bool,
    /// Never running. Done only in order to withdraw a cancellation.
    pub state: JobState,
    /// The number of attempts so far.
    pub tries: u32,
    /// When a retry is due, or when the job was cancelled.
    pub time: u64,
    /// Until when a cancellation is remembered.
    pub until: u64,
    /// Its last failure, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt: Option<FailedAttempt>,
}

/// A page of the notes of a consumer group, or of a topic's cancellations.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct JobNotes {
    /// The consumer group was created at this offset, after records that it never got; or 0.
    pub start: u64,
    /// The lowest offset that the consumer group has not read.
    pub unread: u64,
    /// The notes, in order.
    pub notes: Vec<JobNote>,
    /// Where the next page starts, if there is one.
    pub next: Option<JobPlace>,
}

/// The numbers of a queue's jobs. With several consumer groups, a job counts in each that runs,
/// retries or has buried it.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Wire)]
#[non_exhaustive]
pub struct QueueSummary {
    /// The name of the queue, which is that of its topic.
    #[wire(with = Name)]
    pub queue: String,
    /// The jobs that wait for a worker.
    pub waiting: u64,
    /// The jobs that wait for the end of the delay with which they were enqueued.
    pub delayed: u64,
    /// The jobs that workers have.
    pub running: u64,
    /// The jobs that have failed or were postponed, and wait for their next attempt.
    pub retrying: u64,
    /// The dead letters.
    pub dead: u64,
    /// The consumers of all consumer groups.
    pub workers: u64,
    /// Whether a consumer group is paused.
    pub is_paused: bool,
    /// What keeps the queue from working.
    pub stops: Vec<QueueStop>,
}

/// Something that keeps a queue from accepting, running or discarding jobs.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Wire)]
#[non_exhaustive]
pub struct QueueStop {
    /// The cause.
    pub reason: StopReason,
    /// The consumer group that it concerns, or empty.
    #[wire(with = GroupText)]
    pub group: String,
    /// The worker that has reported it, or empty.
    #[wire(with = GroupText)]
    pub worker: String,
}

/// Unprocessed jobs that a command would discard.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct DiscardedJobs {
    /// The consumer group that has yet to process them, or empty if none will.
    #[wire(with = GroupText)]
    pub group: String,
    /// The jobs that wait, run or are retried.
    pub jobs: u64,
    /// The dead letters.
    pub dead: u64,
    /// The scheduled records.
    pub scheduled: u64,
    /// Whether the numbers are only upper bounds.
    pub is_bound: bool,
}

impl JobPlace {
    /// The place by which the log finds a job that has the [`JOB_HEADER`]. It stands for its offset
    /// as the id of a scheduled record does. Consecutive tokens have consecutive places.
    #[expect(clippy::cast_possible_truncation, reason = "the low bits of a token are random")]
    pub const fn of_token(token: u128) -> Self {
        Self::Scheduled(token as u64 % TOKEN_BIT + TOKEN_BIT)
    }

    /// The offset or the id.
    pub const fn number(self) -> u64 {
        let (Self::Offset(number) | Self::Scheduled(number)) = self;
        number
    }

    /// The place that follows it.
    pub const fn next(self) -> Self {
        match self {
            Self::Offset(offset) => Self::Offset(offset.saturating_add(1)),
            Self::Scheduled(id) => Self::Scheduled(id.saturating_add(1)),
        }
    }
}

impl Default for JobPlace {
    fn default() -> Self {
        Self::Offset(0)
    }
}

impl JobState {
    /// All states, in the order in which a job passes through them.
    pub const ALL: [Self; 6] =
        [Self::Waiting, Self::Running, Self::Retrying, Self::Done, Self::Dead, Self::Cancelled];

    /// The name in JSON and on the command line, such as `waiting`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Cancelled => "cancelled",
            Self::Dead => "dead",
            Self::Done => "done",
            Self::Retrying => "retrying",
            Self::Running => "running",
            Self::Waiting => "waiting",
        }
    }

    /// Whether the job is done, dead or cancelled.
    pub const fn is_over(self) -> bool {
        matches!(self, Self::Cancelled | Self::Dead | Self::Done)
    }
}

impl std::str::FromStr for JobState {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|it| it.name().eq_ignore_ascii_case(text.trim()));
        let names = || Self::ALL.map(Self::name).join(", ");
        found.ok_or_else(|| format!("{text:?} is no state of a job: use one of {}", names()))
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl QueueSummary {
    /// Creates the summary of an empty queue.
    pub fn new(queue: String) -> Self {
        Self { queue, ..Self::default() }
    }

    /// The JSON form used by `zmesh job list --json` and the HTTP API. Each stop has its `message`.
    pub fn to_json(&self) -> serde_json::Value {
        let mut json = serde_json::json!(self);
        for (at, stop) in self.stops.iter().enumerate() {
            json["stops"][at]["message"] = stop.to_string().into();
        }
        json
    }
}

impl QueueStop {
    /// Creates a stop.
    pub fn new(reason: StopReason, group: &str, worker: &str) -> Self {
        Self { reason, group: group.to_owned(), worker: worker.to_owned() }
    }
}

impl StopReason {
    /// The name in JSON and in metrics, such as `stuck`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Memory => "memory",
            Self::Stuck => "stuck",
            Self::Unclaimed => "unclaimed",
            Self::Window => "window",
        }
    }
}

impl fmt::Display for QueueStop {
    /// Says what has happened, and what to do about it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { group, worker, .. } = self;
        match self.reason {
            StopReason::Full => f.write_str(
                "it is full, and rejects new jobs; add workers, or raise its limit with \
                 `zmesh log configure`",
            ),
            StopReason::Memory => f.write_str(
                "the members have no memory for more unfinished jobs; requeue or cancel dead jobs, \
                 or raise --memory-max",
            ),
            StopReason::Stuck => write!(
                f,
                "a handler of worker {worker} has not ended at its time limit; restart that process"
            ),
            StopReason::Unclaimed => f.write_str(
                "it keeps jobs that precede the start of every consumer group, and so discards \
                 nothing; run them with `zmesh log groups move QUEUE GROUP --to first`, or discard \
                 them with `zmesh log trim`",
            ),
            StopReason::Window => write!(
                f,
                "retrying and dead jobs fill the limit of consumer group {group}; requeue or cancel \
                 them, or raise --pending-max with `zmesh log groups configure`"
            ),
        }
    }
}

impl fmt::Display for DiscardedJobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = [
            (self.jobs, "unprocessed job"),
            (self.dead, "dead letter"),
            (self.scheduled, "scheduled record"),
        ];
        let counted =
            |(count, noun)| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let parts = Vec::from_iter(kinds.into_iter().filter(|it| it.0 > 0).map(counted));
        write!(f, "{}{}", if self.is_bound { "up to " } else { "" }, parts.join(" and "))?;
        if self.group.is_empty() { Ok(()) } else { write!(f, " of consumer group {}", self.group) }
    }
}

/// How often, and after which delays, the workers of a queue run a failed job again by default.
pub fn worker_defaults() -> (GroupOptions, GroupPolicy) {
    let options = GroupOptions { tries_max: JOB_ATTEMPTS, ..GroupOptions::default() };
    let backoff = Backoff::new(BACKOFF_FIRST).maximum(BACKOFF_MAX).jitter(JITTER);
    (options, GroupPolicy::default().backoff(backoff))
}

/// The token of a job, and the milliseconds for which its result is kept: 0 if it has none.
pub fn token_and_keep(headers: &Headers) -> Option<(u128, u64)> {
    let (token, keep) = headers.get(RESULT_HEADER)?.split_once(' ')?;
    Some((parse_token(token)?, keep.parse().ok().filter(|it| *it == 0 || KEEP_RANGE.contains(it))?))
}

/// The same, if the producer wants a result.
pub fn wanted_result(headers: &Headers) -> Option<(u128, u64)> {
    token_and_keep(headers).filter(|(_, keep)| *keep > 0)
}

/// The value of the [`RESULT_HEADER`].
pub fn result_header(token: u128, keep_ms: u64) -> String {
    format!("{token:032x} {keep_ms}")
}

/// A token that begins with a time, so that the results of a queue are in the order of their jobs.
pub const fn token_at(unix_ms: u64, random: u128) -> u128 {
    (unix_ms as u128) << 84 | random >> 44
}

/// The 64-bit FNV-1a hash, which is part of the replicated state and so must never change. It is at
/// least 1, because 0 stands for a record without a key.
pub fn key_hash(key: &[u8]) -> u64 {
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01B3);
    key.iter().fold(0xCBF2_9CE4_8422_2325, mix).max(1)
}

/// Parses the 32 hexadecimal digits of a token.
pub fn parse_token(text: &str) -> Option<u128> {
    u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32)
}

/// The prefix and the topic of a key that belongs to a job, or of a prefix that selects such keys.
pub fn owner_of_key(key: &[u8]) -> Option<(&'static str, &[u8])> {
    [RESULT_PREFIX, HELD_PREFIX, PRODUCER_PREFIX].into_iter().find_map(|prefix| {
        let rest = key.strip_prefix(prefix.as_bytes())?;
        Some((prefix, &rest[..rest.iter().position(|byte| *byte == b'/')?]))
    })
}

/// The end of a traceback, where its error is.
pub fn shortened_traceback(traceback: &str) -> &str {
    let start = traceback.len().saturating_sub(TRACEBACK_BYTES_MAX);
    (start..=traceback.len()).find_map(|start| traceback.get(start..)).unwrap_or("")
}
