//! The lines of a dump as JSON, and the checksum in the last one.
//!
//! Pure.

use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zmesh_commands::log::ancestry::TopicAncestor;
use zmesh_commands::log::consumers::JobPolicy;
use zmesh_commands::log::groups::JobFailure;
use zmesh_commands::log::jobs::JobNote;
use zmesh_protocol::headers::Headers;

use super::{Counts, Header};
use crate::kv::command::ValueWriter;
use crate::kv::command::schedules::{ScheduleProgress, Timing};
use crate::kv::layout::{self, Row};
use crate::log::subjects::details::GroupHistory;
use crate::log::{Compaction, Record};

/// The maximum size of a string after JSON escaping. A larger string is written as base64, which is
/// more compact, because other readers of version 1 accept lines of only up to 16 MiB.
const TEXT_BYTES_MAX: usize = 12 << 20;

/// One line of a dump.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "lowercase")]
pub(super) enum Line {
    Zmesh(Header),
    Policy(Box<zmesh_node::access::Definition>),
    /// The policy with its ledger, instead of a `Policy` line.
    Access(Box<zmesh_protocol::access::ledger::StoredPolicy>),
    Key(Pair),
    Collection(CollectionLine),
    Field {
        name: Blob,
        value: Blob,
    },
    Item {
        value: Blob,
    },
    Member {
        name: Blob,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        score: Option<Score>,
    },
    Entry {
        id: StreamId,
        fields: Vec<Blob>,
    },
    Ids {
        last: StreamId,
        max_deleted: StreamId,
        added: u64,
    },
    Group {
        name: Blob,
        last_delivered: StreamId,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        entries_read: Option<i64>,
    },
    Consumer {
        group: Blob,
        name: Blob,
        seen_at: u64,
        active_at: u64,
    },
    Pending {
        group: Blob,
        id: StreamId,
        consumer: Blob,
        delivered_at: u64,
        deliveries: u64,
    },
    Topic(TopicLine),
    Detail(DetailLine),
    Record(RecordLine),
    /// A record of a topic with a subject index.
    Indexed {
        offset: u64,
        time: u64,
        record: RecordLine,
    },
    Scheduled {
        id: u64,
        due: u64,
        record: RecordLine,
    },
    #[serde(rename = "consumer_group")]
    ConsumerGroup(Box<GroupLine>),
    Jobs(JobsLine),
    Cursor(CursorLine),
    Queue(QueueLine),
    Outbox(PendingLine),
    Feed(FeedLine),
    Periodic(Box<PeriodicLine>),
    End(End),
}

/// Some unfinished jobs of a consumer group, or without one the cancelled jobs of a topic.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct JobsLine {
    pub(super) topic: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) group: String,
    pub(super) start: u64,
    pub(super) notes: Vec<JobNote>,
}

/// Where the records of a topic are, and whose they are.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TopicPlace {
    pub(super) first: u64,
    /// The topic itself, and then those from which it was restored.
    pub(super) ancestry: Vec<TopicAncestor>,
}

impl TopicPlace {
    /// The offset of the topic's next record.
    pub(super) fn next(&self) -> u64 {
        self.ancestry.first().map_or(self.first, |own| own.end)
    }
}

/// A consumer group. If its topic has no `place`, its offsets count the dump's records from 0.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GroupLine {
    pub(super) topic: String,
    pub(super) name: String,
    pub(super) ack_timeout_ms: u64,
    pub(super) session_timeout_ms: u64,
    pub(super) tries_max: u32,
    pub(super) pending_max: u32,
    pub(super) member_pending_max: u32,
    pub(super) dead_max: u32,
    pub(super) backoff_initial_ms: u64,
    pub(super) backoff_factor: f64,
    pub(super) backoff_maximum_ms: u64,
    pub(super) backoff_jitter: f64,
    pub(super) ordered_by_key: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) paused: bool,
    pub(super) next: u64,
    pub(super) open: Vec<u64>,
    /// Offsets, each with its number of attempts.
    pub(super) dead: Vec<(u64, u32)>,
    pub(super) keys: Vec<BacklogLine>,
    pub(super) processed: Vec<Range<u64>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) failures: Vec<(u64, JobFailure)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) terms: Option<TermsLine>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) history: Option<GroupHistory>,
    /// From version 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) job_policy: Option<JobPolicy>,
    /// The dead letters whose hook has yet to be enqueued.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) deaths: Vec<u64>,
}

/// What a subject index adds to a consumer group.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TermsLine {
    pub(super) filter: Vec<Blob>,
    pub(super) acks: String,
    pub(super) ack_timeouts_ms: Vec<u64>,
    pub(super) forgets_dead: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) idle_timeout_ms: Option<u64>,
    pub(super) paused_until: u64,
    pub(super) pushes_to: Blob,
    pub(super) note: Blob,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PeriodicLine {
    pub(super) topic: String,
    pub(super) name: String,
    pub(super) timing: Timing,
    pub(super) skip_overlap: bool,
    pub(super) record: RecordLine,
    pub(super) progress: ScheduleProgress,
}

/// A cursor. Its offset counts the dump's records of the topic from 0.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CursorLine {
    pub(super) topic: String,
    pub(super) name: String,
    pub(super) offset: u64,
}

/// The queue options of a topic, and the consumer groups that a poll must not recreate.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct QueueLine {
    pub(super) topic: String,
    pub(super) until_consumed: bool,
    pub(super) rejects_when_full: bool,
    /// The size limits of a queue. In the `topic` line, they would drop records before the topic
    /// becomes a queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) records: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) deleted_groups: Vec<String>,
}

/// The unfinished records of one key in an ordered consumer group.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BacklogLine {
    /// In hexadecimal.
    pub(super) hash: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) dead: Option<u64>,
    pub(super) offsets: Range<u64>,
    pub(super) count: u64,
}

/// The records of one transaction or change that wait for a topic.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PendingLine {
    pub(super) topic: String,
    /// Whether they wait for a missing topic instead of creating it.
    pub(super) existing: bool,
    /// The id of the topic, if the dump has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) topic_id: Option<u64>,
    /// The id of the store in hexadecimal. With the next two fields, it identifies the entry.
    pub(super) store: String,
    pub(super) revision: u64,
    pub(super) ordinal: u64,
    /// When they are due, if a transaction has scheduled them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) due: Option<u64>,
    pub(super) records: Vec<RecordLine>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FeedLine {
    pub(super) name: String,
    pub(super) topic: String,
    pub(super) prefix: Blob,
    pub(super) record_bytes_max: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) copying: Option<Blob>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Pair {
    pub(super) key: Blob,
    pub(super) value: Blob,
    /// Only from version 6, where a string without one is native.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) writer: Option<ValueWriter>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) expires_at: Option<u64>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CollectionLine {
    pub(super) key: Blob,
    pub(super) r#type: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) expires_at: Option<u64>,
}

/// The score of a member. JSON has no number for the infinities.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(untagged)]
pub(super) enum Score {
    Finite(f64),
    Infinite(Infinity),
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) enum Infinity {
    #[serde(rename = "-inf")]
    Negative,
    #[serde(rename = "inf")]
    Positive,
}

/// The id of a stream entry, written as `TIME-SEQUENCE`. The time is in the high half.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct StreamId(pub(super) u128);

impl From<f64> for Score {
    fn from(score: f64) -> Self {
        match (score.is_finite(), score < 0.0) {
            (true, _) => Self::Finite(score),
            (false, true) => Self::Infinite(Infinity::Negative),
            (false, false) => Self::Infinite(Infinity::Positive),
        }
    }
}

impl From<Score> for f64 {
    fn from(score: Score) -> Self {
        match score {
            Score::Finite(score) => score,
            Score::Infinite(Infinity::Negative) => Self::NEG_INFINITY,
            Score::Infinite(Infinity::Positive) => Self::INFINITY,
        }
    }
}

impl From<StreamId> for String {
    fn from(StreamId(id): StreamId) -> Self {
        format!("{}-{}", id >> 64, id & u128::from(u64::MAX))
    }
}

impl TryFrom<String> for StreamId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let number = |text: &str| text.parse::<u64>().ok().map(u128::from);
        let halves = text.split_once('-').and_then(|(one, other)| number(one).zip(number(other)));
        let (time, sequence) = halves.ok_or("a stream id must be TIME-SEQUENCE")?;
        Ok(Self(time << 64 | sequence))
    }
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TopicLine {
    pub(super) name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) age_seconds: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) records: Option<u64>,
    pub(super) record_bytes_max: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) compaction: Option<CompactionLine>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) subjects: Option<Box<SubjectsLine>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) place: Option<TopicPlace>,
}

/// The state of a subject index that cannot be derived from the topic's records.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "lowercase")]
pub(super) enum DetailLine {
    Head {
        created: u64,
        last_time: u64,
        last_id: Blob,
    },
    /// Each hash in hexadecimal, with an offset and a time.
    Ids(Vec<(String, u64, u64)>),
    /// Times, each with an offset.
    Dues(Vec<(u64, u64)>),
    Expired(Vec<Blob>),
    Purge {
        filter: Vec<Blob>,
        offsets: Range<u64>,
    },
}

/// The subject index of a topic. No offset of such a topic is renumbered.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SubjectsLine {
    pub(super) first: u64,
    pub(super) next: u64,
    pub(super) retention: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) age_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) records: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) subject_records: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) groups: Option<u32>,
    pub(super) rejects_when_full: bool,
    pub(super) rejects_when_subject_full: bool,
    pub(super) sealed: bool,
    pub(super) allows_rollups: bool,
    pub(super) marks_expiry: bool,
    pub(super) id_window_ms: u64,
    pub(super) record_overhead: u32,
    pub(super) default_subject: Blob,
    pub(super) captures: Vec<Blob>,
    pub(super) note: Blob,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CompactionLine {
    after_seconds: u64,
    tombstones_for_seconds: u64,
    dirty_percent: u8,
}

impl From<Compaction> for CompactionLine {
    fn from(compaction: Compaction) -> Self {
        let Compaction { after, tombstones_for, dirty_percent } = compaction;
        let [after_seconds, tombstones_for_seconds] =
            [after, tombstones_for].map(|time| time.as_secs());
        Self { after_seconds, tombstones_for_seconds, dirty_percent }
    }
}

impl From<CompactionLine> for Compaction {
    fn from(line: CompactionLine) -> Self {
        let CompactionLine { after_seconds, tombstones_for_seconds, dirty_percent } = line;
        let [after, tombstones_for] =
            [after_seconds, tombstones_for_seconds].map(Duration::from_secs);
        Self { after, tombstones_for, dirty_percent }
    }
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RecordLine {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<Blob>,
    pub(super) value: Blob,
    #[serde(default, skip_serializing_if = "Headers::is_empty")]
    pub(super) headers: Headers,
    /// In a topic with a `place`: the offset, unless it follows that of the last record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) offset: Option<u64>,
    /// In such a topic: the timestamp, unless it is that of the last record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) time: Option<u64>,
}

impl RecordLine {
    pub(super) fn of(record: &Record, headers: &Headers) -> Self {
        let key = record.key.as_deref().map(Blob::of);
        Self {
            key,
            value: Blob::of(&record.value),
            headers: headers.clone(),
            offset: None,
            time: None,
        }
    }
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct End {
    pub(super) counts: Counts,
    /// CRC32C of everything before `,"crc32c"`, 8 hex digits.
    pub(super) crc32c: String,
}

/// Bytes, as a string if they are UTF-8, otherwise as base64.
#[derive(Debug, Deserialize, Serialize)]
#[serde(untagged)]
pub(super) enum Blob {
    Text(String),
    Binary { base64: String },
}

impl Blob {
    pub(super) fn of(bytes: &[u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) if escaped_bytes(bytes) <= TEXT_BYTES_MAX => Self::Text(text.to_owned()),
            Ok(_) | Err(_) => Self::Binary { base64: STANDARD.encode(bytes) },
        }
    }

    pub(super) fn bytes(self) -> Result<Bytes, String> {
        match self {
            Self::Text(text) => Ok(text.into()),
            Self::Binary { base64 } => {
                STANDARD.decode(base64).map(Bytes::from).map_err(|error| error.to_string())
            }
        }
    }
}

/// Returns the size of `text` after JSON escaping.
fn escaped_bytes(text: &[u8]) -> usize {
    let escaped = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        0..b' ' => 6,
        b' '.. => 1,
    };
    text.iter().map(escaped).sum()
}

/// Counts the lines of a dump.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LineTally {
    pub(super) counts: Counts,
    /// The `key` lines that are only a part of another key.
    inner_rows: u64,
}

impl LineTally {
    /// Counts a `key` line. A collection that is written as rows counts through its header.
    pub(super) fn add_key(&mut self, key: &[u8], value: &[u8]) {
        let is_key = match Row::of(key) {
            Row::String { .. } => true,
            Row::Header { .. } => layout::Header::decode(value).is_ok_and(|it| it.is_collection()),
            Row::Element { .. } | Row::Other | Row::Trim { .. } => false,
        };
        *(if is_key { &mut self.counts.keys } else { &mut self.inner_rows }) += 1;
    }

    /// The counts in the last line, where every `key` line counts.
    pub(super) fn of_lines(&self) -> Counts {
        Counts { keys: self.counts.keys + self.inner_rows, ..self.counts }
    }
}

/// Computes the last line's checksum from `before`, the checksum of the preceding lines.
pub(super) fn checksum(before: u32, counts: Counts) -> serde_json::Result<u32> {
    let sum = crc32c::crc32c_append(before, br#"{"end":{"counts":"#);
    Ok(crc32c::crc32c_append(sum, &serde_json::to_vec(&counts)?))
}
