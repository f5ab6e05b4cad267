//! The configuration of a stream: its defaults and rules, and the options of its topic.
//!
//! The topic's note has the configuration as JSON. Native clients can change the options without
//! it, so those take precedence.
//!
//! Pure.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::error::{ApiError, ApiResult, reject};
use super::json::{self, ApiMetadata, DESCRIPTION_BYTES_MAX, is_default};
use super::names;
use super::times::{self, MILLISECOND, SECOND};
use crate::log::subjects::filter::{any_overlap, overlap};
use crate::log::subjects::{SubjectOptions, SubjectRetention};

const DUPLICATE_WINDOW: i64 = 120 * SECOND;
const AGE_MIN: i64 = 100 * MILLISECOND;

/// The fields have JetStream's names. Durations are nanoseconds, and a limit of -1 is none.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct StreamConfig {
    pub(super) name: String,
    #[serde(skip_serializing_if = "is_default")]
    description: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) subjects: Vec<String>,
    pub(super) retention: StreamRetention,
    max_consumers: i64,
    max_msgs: i64,
    max_bytes: i64,
    max_age: i64,
    pub(super) max_msgs_per_subject: i64,
    pub(super) max_msg_size: i64,
    discard: StreamDiscard,
    pub(super) storage: StreamStorage,
    pub(super) num_replicas: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) no_ack: bool,
    duplicate_window: i64,
    compression: StreamCompression,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) first_seq: u64,
    pub(super) allow_direct: bool,
    pub(super) mirror_direct: bool,
    #[serde(skip_serializing_if = "is_default")]
    discard_new_per_subject: bool,
    pub(super) sealed: bool,
    pub(super) deny_delete: bool,
    pub(super) deny_purge: bool,
    pub(super) allow_rollup_hdrs: bool,
    pub(super) consumer_limits: StreamConsumerLimits,
    pub(super) allow_msg_ttl: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) subject_delete_marker_ttl: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) allow_msg_schedules: bool,
    #[serde(skip_serializing_if = "is_default")]
    persist_mode: StreamPersistence,
    metadata: ApiMetadata,
    #[serde(flatten, skip_serializing)]
    unknown: Map<String, Value>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StreamRetention {
    Interest,
    #[default]
    Limits,
    Workqueue,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum StreamDiscard {
    New,
    #[default]
    Old,
}

/// It only decides how bytes are counted: the log keeps every stream on disk.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StreamStorage {
    #[default]
    File,
    Memory,
}

/// It changes nothing.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum StreamCompression {
    #[default]
    None,
    S2,
}

/// It changes nothing: an acknowledged message is always durable.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum StreamPersistence {
    Async,
    #[default]
    #[serde(alias = "")]
    Default,
}

/// The defaults and the upper limits for a stream's consumers.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct StreamConsumerLimits {
    #[serde(skip_serializing_if = "is_default")]
    pub(super) inactive_threshold: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) max_ack_pending: i64,
}

impl StreamConfig {
    /// Parses and checks a request for the stream with this name, and fills in the defaults.
    pub(super) fn parse(name: &str, request: &[u8]) -> ApiResult<Self> {
        if request.is_empty() {
            return Err(ApiError::invalid_json("EOF"));
        }
        let mut config: Self = json::parse(request)?;
        let is_pedantic = config.unknown.remove("pedantic") == Some(true.into());
        json::check_unknown(&std::mem::take(&mut config.unknown))?;
        ApiError::NAME_MISMATCH.when(config.name != name)?;
        reject(name.contains(['/', '\\']), 10128, "Stream name can not contain path separators")?;
        config.fill_defaults(is_pedantic)?;
        config.check_identity()?;
        config.check_limits()?;
        config.enable_prerequisites(is_pedantic)?;
        config.check_subjects()?;
        Ok(config)
    }

    /// Returns the configuration of a topic.
    pub(super) fn of(topic: &[u8], options: &SubjectOptions) -> Self {
        let noted = json::parse(&options.note).ok().filter(|_| !options.note.is_empty());
        let noted = noted.unwrap_or_else(|| Self {
            max_msg_size: -1,
            num_replicas: 1,
            allow_direct: true,
            ..Self::default()
        });
        let limit = |it: Option<u64>| it.and_then(|it| it.try_into().ok()).unwrap_or(-1);
        Self {
            name: names::from_native(topic),
            subjects: options
                .captures
                .iter()
                .map(|it| String::from_utf8_lossy(it).into())
                .collect(),
            retention: match options.retention {
                SubjectRetention::Interest => StreamRetention::Interest,
                SubjectRetention::Limits => StreamRetention::Limits,
                SubjectRetention::WorkQueue => StreamRetention::Workqueue,
            },
            // A limit beyond the option's range can never be reached.
            max_consumers: match options.groups {
                None if noted.max_consumers > u32::MAX.into() => noted.max_consumers,
                groups => limit(groups.map(u64::from)),
            },
            max_msgs: limit(options.records),
            max_bytes: limit(options.bytes),
            max_age: times::reconcile(noted.max_age, options.age),
            max_msgs_per_subject: limit(options.subject_records),
            discard: if options.rejects_when_full {
                StreamDiscard::New
            } else {
                StreamDiscard::Old
            },
            duplicate_window: times::reconcile(noted.duplicate_window, Some(options.id_window)),
            discard_new_per_subject: options.rejects_when_subject_full,
            sealed: options.is_sealed,
            allow_rollup_hdrs: options.allows_rollups,
            ..noted
        }
    }

    /// Checks that this configuration may replace another, and applies what sealing implies.
    pub(super) fn replacing(mut self, old: &Self) -> ApiResult<Self> {
        let is_queue = |it: &Self| it.retention == StreamRetention::Workqueue;
        for (is_attempted, change) in [
            (self.storage != old.storage, "change storage type"),
            (is_queue(&self) != is_queue(old), "change retention policy to/from workqueue"),
            (old.sealed && !self.sealed, "unseal a sealed stream"),
            (old.deny_delete && !self.deny_delete, "cancel deny message deletes"),
            (old.deny_purge && !self.deny_purge, "cancel deny purge"),
            (self.persist_mode != old.persist_mode, "change persist mode"),
        ] {
            forbid(is_attempted, &format!("stream configuration update can not {change}"))?;
        }
        forbid(old.allow_msg_ttl && !self.allow_msg_ttl, "message TTL status can not be disabled")?;
        forbid(
            old.allow_msg_schedules && !self.allow_msg_schedules,
            "message schedules can not be disabled",
        )?;
        if self.sealed {
            self.max_age = 0;
            self.discard = StreamDiscard::New;
            self.deny_delete = true;
            self.deny_purge = true;
            self.allow_rollup_hdrs = false;
        }
        Ok(self)
    }

    /// Returns the configuration as clients see it.
    pub(super) fn shown(mut self) -> Self {
        let is_recent = self.allow_msg_schedules || self.persist_mode == StreamPersistence::Async;
        json::add_versions(
            &mut self.metadata,
            if is_recent { 2 } else { self.allow_msg_ttl.into() },
        );
        self
    }

    /// Sets all options that the configuration determines.
    pub(super) fn apply(&self, mut options: SubjectOptions) -> SubjectOptions {
        options.retention = match self.retention {
            StreamRetention::Interest => SubjectRetention::Interest,
            StreamRetention::Limits => SubjectRetention::Limits,
            StreamRetention::Workqueue => SubjectRetention::WorkQueue,
        };
        options.age = times::duration(self.max_age);
        options.bytes = self.max_bytes.try_into().ok();
        options.records = self.max_msgs.try_into().ok();
        options.subject_records = self.max_msgs_per_subject.try_into().ok();
        options.groups = self.max_consumers.try_into().ok();
        options.rejects_when_full = self.discard == StreamDiscard::New;
        options.rejects_when_subject_full = self.discard_new_per_subject;
        options.is_sealed = self.sealed;
        options.allows_rollups = self.allow_rollup_hdrs;
        options.marks_expiry = self.subject_delete_marker_ttl > 0;
        options.id_window = times::duration(self.duplicate_window).unwrap_or_default();
        options.captures = self.subjects.iter().cloned().map(Bytes::from).collect();
        options.note = json::encode(&Self { subjects: Vec::new(), ..self.clone() });
        options
    }

    /// Returns the options of a new topic. Its records count as much as in `nats-server`.
    pub(super) fn initial_options(&self) -> SubjectOptions {
        let mut options = self.apply(SubjectOptions::default());
        options.record_overhead = match self.storage {
            StreamStorage::File => 30,
            StreamStorage::Memory => 16,
        };
        if let Some(literal) = self.subjects.iter().find(|it| !names::has_wildcard(it)) {
            options.default_subject = literal.clone().into();
        }
        options
    }

    /// What a header block of this size counts.
    pub(super) fn header_bytes(&self, block_bytes: usize) -> usize {
        block_bytes + if block_bytes > 0 && self.storage == StreamStorage::File { 4 } else { 0 }
    }

    /// Whether the stream captures some subject of a pattern.
    pub(super) fn overlaps(&self, pattern: impl AsRef<[u8]>) -> bool {
        self.subjects.iter().any(|it| overlap(it.as_bytes(), pattern.as_ref()))
    }

    fn fill_defaults(&mut self, is_pedantic: bool) -> ApiResult<()> {
        for (name, limit) in [
            ("max_msgs", &mut self.max_msgs),
            ("max_msgs_per_subject", &mut self.max_msgs_per_subject),
            ("max_bytes", &mut self.max_bytes),
            ("max_msg_size", &mut self.max_msg_size),
            ("max_consumers", &mut self.max_consumers),
        ] {
            if is_pedantic && *limit < -1 {
                return Err(ApiError::pedantic(format_args!("{name} must be set to -1")));
            }
            *limit = if *limit > 0 { *limit } else { -1 };
        }
        if self.duplicate_window == 0 {
            let is_capped = (1..DUPLICATE_WINDOW).contains(&self.max_age);
            ApiError::pedantic("duplicate window cannot be bigger than max age")
                .when(is_pedantic && is_capped)?;
            self.duplicate_window = if is_capped { self.max_age } else { DUPLICATE_WINDOW };
        }
        if self.num_replicas == 0 {
            self.num_replicas = 1;
        }
        if self.subjects.is_empty() {
            self.subjects.push(self.name.clone());
        }
        json::remove_versions(&mut self.metadata);
        Ok(())
    }

    fn check_identity(&self) -> ApiResult<()> {
        forbid(
            !names::is_valid(&self.name),
            r"stream name is required and can not contain '.', '*', '>', '\', '/'",
        )?;
        forbid(
            names::to_native(&self.name).is_none(),
            "stream name is too long, maximum allowed is 255",
        )?;
        forbid(
            self.description.len() > DESCRIPTION_BYTES_MAX,
            "stream description is too long, maximum allowed is 4096",
        )?;
        forbid(
            json::is_oversized(&self.metadata),
            "stream metadata exceeds maximum size of 131072 bytes",
        )?;
        forbid(i64::try_from(self.first_seq).is_err(), "first sequence is too large")?;
        forbid(self.num_replicas > 5, "maximum replicas is 5")?;
        reject(self.num_replicas < 0, 10133, "replicas count cannot be negative")
    }

    fn check_limits(&self) -> ApiResult<()> {
        let age = self.max_age;
        let window = self.duplicate_window;
        forbid(age < 0, "max age can not be negative")?;
        forbid((1..AGE_MIN).contains(&age), "max age needs to be >= 100ms")?;
        forbid(window < 0, "duplicates window can not be negative")?;
        forbid(age > 0 && window > age, "duplicates window can not be larger then max age")?;
        forbid(window < AGE_MIN, "duplicates window needs to be >= 100ms")?;
        forbid(self.deny_purge && self.allow_rollup_hdrs, "roll-ups require the purge permission")?;
        let rejects = self.discard == StreamDiscard::New;
        if self.discard_new_per_subject {
            forbid(!rejects, "discard new per subject requires discard new policy to be set")?;
            forbid(
                self.max_msgs_per_subject < 0,
                "discard new per subject requires max msgs per subject > 0",
            )?;
        }
        let marker_ttl = self.subject_delete_marker_ttl;
        forbid(marker_ttl < 0, "subject delete marker TTL must not be negative")?;
        forbid(
            (1..SECOND).contains(&marker_ttl),
            "subject delete marker TTL must be at least 1 second",
        )?;
        forbid(self.allow_msg_schedules && rejects, "message scheduling cannot use discard new")
    }

    /// Markers and schedules replace earlier messages, and markers expire.
    fn enable_prerequisites(&mut self, is_pedantic: bool) -> ApiResult<()> {
        let has_markers = self.subject_delete_marker_ttl > 0;
        if has_markers && !self.allow_msg_ttl {
            forbid(
                is_pedantic,
                "subject delete marker cannot be set if message TTLs are disabled",
            )?;
            self.allow_msg_ttl = true;
        }
        if (has_markers || self.allow_msg_schedules) && !self.allow_rollup_hdrs {
            let feature = if has_markers { "subject delete marker" } else { "message scheduling" };
            forbid(is_pedantic, &format!("{feature} cannot be set if roll-ups are disabled"))?;
            self.allow_rollup_hdrs = true;
            self.deny_purge = false;
        }
        Ok(())
    }

    fn check_subjects(&self) -> ApiResult<()> {
        for subject in &self.subjects {
            let overlaps = |other: &str| overlap(subject.as_bytes(), other.as_bytes());
            forbid(!names::is_filter(subject), "invalid subject")?;
            if !self.no_ack {
                forbid(subject == ">", "capturing all subjects requires no-ack to be true")?;
                forbid(
                    ["$JS.>", "$JSC.>", "$NRG.>"].into_iter().any(overlaps)
                        && !subject.starts_with("$JS.EVENT."),
                    "subjects that overlap with jetstream api require no-ack to be true",
                )?;
                forbid(
                    overlaps("$SYS.>") && !subject.starts_with("$SYS.ACCOUNT."),
                    "subjects that overlap with system api require no-ack to be true",
                )?;
            }
        }
        let patterns = Vec::from_iter(self.subjects.iter().map(|it| Bytes::from(it.clone())));
        let Some(pair) = overlapping(&patterns) else { return Ok(()) };
        let [one, other] = pair.map(|it| String::from_utf8_lossy(it));
        Err(ApiError::invalid_config(format!("subject {one:?} overlaps with {other:?}")))
    }
}

/// Finds two patterns that overlap, without comparing all pairs.
fn overlapping(patterns: &[Bytes]) -> Option<[&Bytes; 2]> {
    let (mut left, right) = patterns.split_at(patterns.len() / 2);
    left.first()?;
    if !any_overlap(left, right) {
        return overlapping(left).or_else(|| overlapping(right));
    }
    while left.len() > 1 {
        let (first, second) = left.split_at(left.len() / 2);
        left = if any_overlap(first, right) { first } else { second };
    }
    Some([&left[0], right.iter().find(|it| overlap(&left[0], it))?])
}

fn forbid(is_violated: bool, description: &str) -> ApiResult<()> {
    if is_violated { Err(ApiError::invalid_config(description)) } else { Ok(()) }
}
