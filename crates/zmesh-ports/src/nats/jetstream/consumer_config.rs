//! The configuration of a consumer, and the definition of its consumer group.
//!
//! The definition's note has the configuration as JSON. Native clients can change the options
//! without it, so those take precedence.
//!
//! Pure.

mod rules;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::json::{self, ApiMetadata, is_default};
use super::names;
use super::times::{self, ApiTime};
use crate::log::AGE_MAX;
use crate::log::groups::{
    Backoff, GroupOptions, GroupPolicy, PENDING_MAX, TIMEOUT_MAX, TIMEOUT_MIN,
};
use crate::log::subjects::{AckMode, GroupDefinition, GroupStart, GroupTerms, SubjectFilter};
use crate::nats::inboxes::is_inbox;
pub(super) use rules::{ConsumerAction, ConsumerRequest};

/// The keys of the metadata that select what JetStream lacks.
const DEAD_LETTERS: &str = "zmesh.dead_letters";
const ORDERED_BY_SUBJECT: &str = "zmesh.ordered_by_subject";
/// The default limit of waiting pull requests.
const WAITING_MAX: i64 = 512;
/// How much longer than its threshold a pull consumer lasts, for a request that is on its way.
const PULL_GRACE: Duration = Duration::from_millis(250);

/// The fields have JetStream's names. Durations are nanoseconds, and a limit of -1 is none.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct ConsumerConfig {
    #[serde(skip_serializing_if = "is_default")]
    durable_name: String,
    pub(super) name: String,
    #[serde(skip_serializing_if = "is_default")]
    description: String,
    deliver_policy: DeliverPolicy,
    #[serde(skip_serializing_if = "is_default")]
    opt_start_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    opt_start_time: Option<ApiTime>,
    ack_policy: AckPolicy,
    #[serde(skip_serializing_if = "is_default")]
    ack_wait: i64,
    pub(super) max_deliver: i64,
    #[serde(skip_serializing_if = "is_default")]
    backoff: Vec<i64>,
    #[serde(skip_serializing_if = "is_default")]
    filter_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    filter_subjects: Vec<String>,
    replay_policy: ReplayPolicy,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) rate_limit_bps: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) max_waiting: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_ack_pending: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) flow_control: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) headers_only: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) max_batch: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) max_expires: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) max_bytes: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) deliver_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) deliver_group: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) idle_heartbeat: i64,
    #[serde(skip_serializing_if = "is_default")]
    inactive_threshold: i64,
    num_replicas: i64,
    #[serde(skip_serializing_if = "is_default")]
    mem_storage: bool,
    metadata: ApiMetadata,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) pause_until: Option<ApiTime>,
    #[serde(flatten, skip_serializing)]
    unknown: Map<String, Value>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum DeliverPolicy {
    #[default]
    #[serde(alias = "undefined")]
    All,
    ByStartSequence,
    ByStartTime,
    Last,
    LastPerSubject,
    New,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum AckPolicy {
    All,
    Explicit,
    FlowControl,
    #[default]
    None,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum ReplayPolicy {
    #[default]
    Instant,
    Original,
}

impl ConsumerConfig {
    /// Returns the configuration of a consumer group.
    pub(super) fn of(group: &str, definition: &GroupDefinition) -> Self {
        let GroupDefinition { options, terms, .. } = definition;
        let name = names::from_native(group.as_bytes());
        let noted = json::parse(&terms.note).ok().filter(|_| !terms.note.is_empty());
        let mut config = noted.unwrap_or_else(|| Self::native(&name, definition));
        let noted = config.options();
        if noted.ack_timeout != options.ack_timeout {
            config.ack_wait = times::nanos(options.ack_timeout);
        }
        if noted.tries_max != options.tries_max {
            config.max_deliver = options.tries_max.into();
        }
        if noted.pending_max != options.pending_max {
            config.max_ack_pending = options.pending_max.into();
        }
        Self { name, ..config }
    }

    /// Returns the configuration as clients see it.
    pub(super) fn shown(mut self) -> Self {
        json::add_versions(&mut self.metadata, self.pause_until.is_some().into());
        self
    }

    /// Returns the definition. What only native clients can set stays as in `old`.
    pub(super) fn definition(&self, old: Option<&GroupDefinition>) -> GroupDefinition {
        let mut options = self.options();
        let terms = self.terms();
        if let Some(old) = old {
            options.session_timeout = old.options.session_timeout;
            options.member_pending_max = old.options.member_pending_max;
        }
        let backoff = old.map_or_else(|| Backoff::new(Duration::ZERO), |it| it.policy.backoff);
        let policy = GroupPolicy::default()
            .backoff(backoff)
            .ordered_by_key(self.selects(ORDERED_BY_SUBJECT));
        GroupDefinition { options, policy, terms }
    }

    pub(super) fn start(&self) -> GroupStart {
        match self.deliver_policy {
            DeliverPolicy::All | DeliverPolicy::ByStartSequence => {
                GroupStart::Offset(self.opt_start_seq.saturating_sub(1))
            }
            DeliverPolicy::ByStartTime => {
                GroupStart::Time(self.opt_start_time.map_or(0, ApiTime::unix_ms))
            }
            DeliverPolicy::Last => GroupStart::Last,
            DeliverPolicy::LastPerSubject => GroupStart::LastOfEach,
            DeliverPolicy::New => GroupStart::End,
        }
    }

    pub(super) fn is_push(&self) -> bool {
        !self.deliver_subject.is_empty()
    }

    /// Whether it is an ordered push consumer, as for watching a bucket. One client owns it, and
    /// replaces it after a gap or without heartbeats.
    pub(super) fn is_watcher(&self) -> bool {
        let is_private = self.durable_name.is_empty()
            && self.deliver_group.is_empty()
            && (self.max_deliver == 1 || is_inbox(self.deliver_subject.as_bytes()));
        is_private && self.flow_control && self.ack_policy == AckPolicy::None
    }

    pub(super) fn filters(&self) -> &[String] {
        if self.filter_subject.is_empty() {
            &self.filter_subjects
        } else {
            std::slice::from_ref(&self.filter_subject)
        }
    }

    /// A consumer group without a note appears as a durable pull consumer.
    fn native(name: &str, definition: &GroupDefinition) -> Self {
        let GroupDefinition { options, policy, terms } = definition;
        let selected =
            [(DEAD_LETTERS, !terms.forgets_dead), (ORDERED_BY_SUBJECT, policy.ordered_by_key)];
        let selected = selected.into_iter().filter(|(_, is_selected)| *is_selected);
        let filters = terms.filter.patterns().iter().map(|it| String::from_utf8_lossy(it).into());
        let mut filter_subjects: Vec<String> = filters.collect();
        let is_single = filter_subjects.len() == 1;
        Self {
            durable_name: name.to_owned(),
            ack_policy: AckPolicy::Explicit,
            ack_wait: times::nanos(options.ack_timeout),
            max_deliver: -1,
            max_ack_pending: -1,
            filter_subject: filter_subjects.pop_if(|_| is_single).unwrap_or_default(),
            filter_subjects,
            max_waiting: WAITING_MAX,
            metadata: selected.map(|(key, _)| (key.to_owned(), "true".to_owned())).collect(),
            ..Self::default()
        }
    }

    fn options(&self) -> GroupOptions {
        let limit = |it: i64| u32::try_from(it).ok().filter(|it| *it > 0).unwrap_or(u32::MAX);
        let defaults = GroupOptions::default();
        let ack_timeout = times::duration(self.ack_wait).unwrap_or(defaults.ack_timeout);
        GroupOptions {
            ack_timeout: ack_timeout.clamp(TIMEOUT_MIN, TIMEOUT_MAX),
            tries_max: limit(self.max_deliver),
            pending_max: limit(self.max_ack_pending),
            dead_max: PENDING_MAX,
            ..defaults
        }
    }

    fn terms(&self) -> GroupTerms {
        let ack_timeouts = if self.backoff.is_empty() {
            let is_unusual = |it: &Duration| !(TIMEOUT_MIN..=TIMEOUT_MAX).contains(it);
            Vec::from_iter(times::duration(self.ack_wait).filter(is_unusual))
        } else {
            self.backoff.iter().filter_map(|it| times::duration(*it.max(&1))).collect()
        };
        let grace = if self.is_push() { Duration::ZERO } else { PULL_GRACE };
        GroupTerms {
            filter: SubjectFilter::new(self.filters()),
            acks: match self.ack_policy {
                AckPolicy::All | AckPolicy::FlowControl => AckMode::Cumulative,
                AckPolicy::Explicit => AckMode::Each,
                AckPolicy::None => AckMode::None,
            },
            ack_timeouts: ack_timeouts.into_iter().map(|it| it.min(AGE_MAX)).collect(),
            forgets_dead: !self.selects(DEAD_LETTERS),
            idle_timeout: times::duration(self.inactive_threshold).map(|it| it + grace),
            paused_until: self.pause_until.map_or(0, ApiTime::unix_ms),
            pushes_to: self.deliver_subject.clone().into(),
            note: json::encode(self),
        }
    }

    fn selects(&self, key: &str) -> bool {
        self.metadata.get(key).is_some_and(|it| it == "true")
    }
}
