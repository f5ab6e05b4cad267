//! The defaults and rules for creating and updating a consumer. Their order decides which error a
//! request with several mistakes gets, and is that of `nats-server`.
//!
//! Pure.

use serde::Deserialize;

use super::super::error::{ApiError, ApiResult, reject};
use super::super::json::{self, DESCRIPTION_BYTES_MAX};
use super::super::names;
use super::super::route::ApiPath;
use super::super::stream_config::{StreamConfig, StreamConsumerLimits, StreamRetention};
use super::super::times::{MILLISECOND, SECOND};
use super::{
    AckPolicy, ConsumerConfig, DEAD_LETTERS, DeliverPolicy, ORDERED_BY_SUBJECT, ReplayPolicy,
    WAITING_MAX,
};
use crate::log::subjects::filter::{PATTERNS_MAX, matches};

const ACK_WAIT: i64 = 30 * SECOND;
const ACK_PENDING_MAX: i64 = 1_000;
const EPHEMERAL_THRESHOLD: i64 = 5 * SECOND;

/// A request to create or update a consumer.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(in crate::nats::jetstream) struct ConsumerRequest {
    stream_name: String,
    config: ConsumerConfig,
    pub(in crate::nats::jetstream) action: ConsumerAction,
    pedantic: bool,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(rename_all = "snake_case")]
pub(in crate::nats::jetstream) enum ConsumerAction {
    Create,
    #[default]
    #[serde(rename = "")]
    Either,
    Update,
}

impl ConsumerRequest {
    /// Parses a request, and checks that it agrees with its subject.
    pub(in crate::nats::jetstream) fn parse(
        path: ApiPath<'_>,
        must_be_durable: bool,
        text: &[u8],
    ) -> ApiResult<Self> {
        if text.is_empty() {
            return Err(ApiError::invalid_json("EOF"));
        }
        let mut request: Self = json::parse(text)?;
        let config = &mut request.config;
        json::check_unknown(&std::mem::take(&mut config.unknown))?;
        ApiError::NAME_MISMATCH.when(request.stream_name != path.stream)?;
        let is_named = !path.consumer.is_empty();
        let is_durable = !config.durable_name.is_empty();
        if is_named {
            path.consumer.clone_into(&mut config.name);
        }
        reject(
            config.name.contains(['/', '\\']),
            10127,
            "Consumer name can not contain path separators",
        )?;
        reject(
            must_be_durable && !is_durable,
            10018,
            "consumer expected to be durable but a durable name was not set",
        )?;
        if is_durable {
            reject(
                !is_named,
                10020,
                "consumer expected to be ephemeral but a durable name was set in request",
            )?;
            reject(
                config.durable_name != config.name,
                10017,
                "consumer name in subject does not match durable name in request",
            )?;
        }
        if !path.rest.is_empty() {
            reject(
                !config.filter_subjects.is_empty(),
                10137,
                "consumer with multiple subject filters cannot use subject based API",
            )?;
            reject(
                config.filter_subject != path.rest,
                10131,
                "Consumer create request did not match filtered subject from create subject",
            )?;
        }
        Ok(request)
    }

    /// Whether it succeeds if an equal consumer exists. For `nats-server`, the default threshold of
    /// an ephemeral consumer is a difference.
    pub(in crate::nats::jetstream) fn is_repeatable(&self, stream: &StreamConfig) -> bool {
        self.action != ConsumerAction::Create
            || !self.config.durable_name.is_empty()
            || self.config.inactive_threshold > 0
            || stream.consumer_limits.inactive_threshold > 0
    }

    /// Returns the checked configuration with its defaults. `unique` names a consumer without a name.
    pub(in crate::nats::jetstream) fn resolve(
        self,
        stream: &StreamConfig,
        unique: u64,
    ) -> ApiResult<ConsumerConfig> {
        let mut config = self.config;
        if config.name.is_empty() {
            config.name = format!("{unique:016X}");
        }
        config.adjust(stream.consumer_limits, self.pedantic)?;
        config.fill_defaults();
        config.check_basics(stream)?;
        if config.is_push() {
            config.check_push(stream)?
        } else {
            config.check_pull(stream)?
        }
        config.check_limits(stream.consumer_limits)?;
        config.check_filters()?;
        config.check_start()?;
        reject(
            config.flow_control && config.idle_heartbeat == 0,
            10108,
            "consumer with flow control also needs heartbeats",
        )?;
        config.check_features()?;
        Ok(config)
    }
}

impl ConsumerConfig {
    /// Checks the rules that only a new consumer must meet.
    pub(in crate::nats::jetstream) fn check_new(&self, stream: &StreamConfig) -> ApiResult<()> {
        if stream.retention == StreamRetention::Workqueue {
            reject(
                self.ack_policy != AckPolicy::Explicit,
                10098,
                "workqueue stream requires explicit ack",
            )?;
            reject(
                self.deliver_policy != DeliverPolicy::All,
                10101,
                "consumer must be deliver all on workqueue stream",
            )?;
        }
        Ok(())
    }

    /// Checks that this configuration may replace another.
    pub(in crate::nats::jetstream) fn check_update(&self, old: &Self) -> ApiResult<()> {
        let is_ordered = |it: &Self| it.selects(ORDERED_BY_SUBJECT);
        let fixed = [
            (self.deliver_policy != old.deliver_policy, "deliver policy"),
            (self.mem_storage != old.mem_storage, "storage type"),
            (self.opt_start_seq != old.opt_start_seq, "start sequence"),
            (self.opt_start_time != old.opt_start_time, "start time"),
            (self.ack_policy != old.ack_policy, "ack policy"),
            (self.idle_heartbeat != old.idle_heartbeat, "heart beats"),
            (self.flow_control != old.flow_control, "flow control"),
            (self.is_push() == old.is_push() && self.max_waiting != old.max_waiting, "max waiting"),
            (is_ordered(self) != is_ordered(old), ORDERED_BY_SUBJECT),
        ];
        let description = match fixed.iter().find(|(has_changed, _)| *has_changed) {
            Some((_, field)) => &format!("{field} can not be updated"),
            None if self.is_push() == old.is_push() => return Ok(()),
            None if self.is_push() => "can not update pull consumer to push based",
            None => "can not update push consumer to pull based",
        };
        Err(ApiError::new(500, 10012, description))
    }

    /// Checks the limits that a stream sets for its consumers.
    pub(in crate::nats::jetstream) fn check_limits(
        &self,
        limits: StreamConsumerLimits,
    ) -> ApiResult<()> {
        for (value, limit, err_code, name) in [
            (self.max_ack_pending, limits.max_ack_pending, 10121, "max ack pending"),
            (self.inactive_threshold, limits.inactive_threshold, 10153, "inactive threshold"),
        ] {
            if (1..value).contains(&limit) {
                return Err(ApiError::new(
                    400,
                    err_code,
                    format!("consumer {name} exceeds system limit of {limit}"),
                ));
            }
        }
        Ok(())
    }

    /// Makes the changes that a pedantic client wants refused.
    fn adjust(&mut self, limits: StreamConsumerLimits, is_pedantic: bool) -> ApiResult<()> {
        let set = |field: &mut i64, value: i64, name: &str, rule: &str| {
            if std::mem::replace(field, value) != value && is_pedantic {
                return Err(ApiError::pedantic(format_args!("{name} {rule}")));
            }
            Ok(())
        };
        for (name, field, least) in [
            ("max_deliver", &mut self.max_deliver, -1),
            ("max_waiting", &mut self.max_waiting, 0),
            ("max_ack_pending", &mut self.max_ack_pending, -1),
            ("max_batch", &mut self.max_batch, 0),
            ("max_expires", &mut self.max_expires, 0),
            ("max_bytes", &mut self.max_bytes, 0),
            ("idle_heartbeat", &mut self.idle_heartbeat, 0),
            ("inactive_threshold", &mut self.inactive_threshold, 0),
        ] {
            if *field < least {
                set(
                    field,
                    least,
                    name,
                    if least == 0 { "must not be negative" } else { "must be set to -1" },
                )?;
            }
        }
        if let Some(first) = self.backoff.first() {
            set(&mut self.ack_wait, *first, "first backoff value", "has to equal batch AckWait")?;
        }
        for (name, field, limit) in [
            ("max_ack_pending", &mut self.max_ack_pending, limits.max_ack_pending),
            ("inactive_threshold", &mut self.inactive_threshold, limits.inactive_threshold),
        ] {
            if *field == 0 {
                set(field, limit, name, "must be set if it's configured in stream limits")?;
            }
        }
        Ok(())
    }

    fn fill_defaults(&mut self) {
        let has_acks = self.ack_policy != AckPolicy::None;
        let is_pull = !self.is_push();
        for (field, applies, default) in [
            (&mut self.max_deliver, true, -1),
            (&mut self.max_waiting, is_pull, WAITING_MAX),
            (&mut self.ack_wait, has_acks, ACK_WAIT),
            (&mut self.max_ack_pending, has_acks, ACK_PENDING_MAX),
            (&mut self.inactive_threshold, self.durable_name.is_empty(), EPHEMERAL_THRESHOLD),
        ] {
            if applies && *field == 0 {
                *field = default;
            }
        }
        self.pause_until.take_if(|it| it.unix_ms() == 0);
        json::remove_versions(&mut self.metadata);
    }

    fn check_basics(&self, stream: &StreamConfig) -> ApiResult<()> {
        ApiError::invalid_config(r"consumer name can not contain '.', '*', '>', '\', '/'")
            .when(!names::is_valid(&self.name))?;
        reject(
            names::to_native(&self.name).is_none(),
            10102,
            "consumer name is too long, maximum allowed is 255",
        )?;
        reject(
            self.num_replicas > stream.num_replicas,
            10126,
            "consumer config replica count exceeds parent stream",
        )?;
        reject(self.num_replicas < 0, 10133, "replicas count cannot be negative")?;
        reject(
            self.backoff.iter().any(|it| *it < 0),
            10184,
            "consumer backoff needs to be positive",
        )?;
        reject(self.ack_wait < 0, 10183, "consumer ack wait needs to be positive")?;
        reject(
            usize::try_from(self.max_deliver).is_ok_and(|it| it < self.backoff.len()),
            10116,
            "max deliver is required to be > length of backoff values",
        )?;
        reject(
            self.description.len() > DESCRIPTION_BYTES_MAX,
            10107,
            "consumer description is too long, maximum allowed is 4096",
        )
    }

    fn check_push(&self, stream: &StreamConfig) -> ApiResult<()> {
        let subject = &self.deliver_subject;
        reject(names::has_wildcard(subject), 10079, "consumer deliver subject has wildcards")?;
        reject(!names::is_filter(subject), 10112, "invalid push consumer deliver subject")?;
        reject(stream.overlaps(subject), 10081, "consumer deliver subject forms a cycle")?;
        reject(self.max_waiting != 0, 10080, "consumer in push mode can not set max waiting")?;
        reject(
            self.max_ack_pending > 0 && self.ack_policy == AckPolicy::None,
            10082,
            "consumer requires ack policy for max ack pending",
        )?;
        reject(
            (1..100 * MILLISECOND).contains(&self.idle_heartbeat),
            10083,
            "consumer idle heartbeat needs to be >= 100ms",
        )
    }

    fn check_pull(&self, stream: &StreamConfig) -> ApiResult<()> {
        reject(
            self.ack_policy == AckPolicy::None && stream.retention == StreamRetention::Workqueue,
            10084,
            "consumer in pull mode requires explicit ack policy on workqueue stream",
        )?;
        reject(
            self.rate_limit_bps > 0,
            10086,
            "consumer in pull mode can not have rate limit set",
        )?;
        reject(
            self.idle_heartbeat > 0,
            10088,
            "consumer idle heartbeat requires a push based consumer",
        )?;
        reject(self.flow_control, 10089, "consumer flow control requires a push based consumer")?;
        reject(
            (1..MILLISECOND).contains(&self.max_expires),
            10115,
            "consumer max request expires needs to be >= 1ms",
        )
    }

    fn check_filters(&self) -> ApiResult<()> {
        let filters = self.filters();
        reject(
            !self.filter_subject.is_empty() && !self.filter_subjects.is_empty(),
            10136,
            "consumer cannot have both FilterSubject and FilterSubjects specified",
        )?;
        reject(
            filters.iter().any(String::is_empty),
            10139,
            "consumer filter in FilterSubjects cannot be empty",
        )?;
        ApiError::invalid_config("invalid subject").when(!filters.iter().all(names::is_filter))?;
        ApiError::unsupported(format_args!("more than {PATTERNS_MAX} filters"))
            .when(filters.len() > PATTERNS_MAX)?;
        let covers = |wide: &str, narrow: &str| {
            matches(wide.as_bytes(), narrow.as_bytes())
                && (wide.ends_with('>') || !narrow.ends_with(".>"))
        };
        let is_redundant = |one: &String| filters.iter().filter(|it| covers(it, one)).count() > 1;
        reject(filters.iter().any(is_redundant), 10138, "consumer subject filters cannot overlap")
    }

    fn check_start(&self) -> ApiResult<()> {
        let (policy, needed) = match self.deliver_policy {
            DeliverPolicy::All => ("all", ""),
            DeliverPolicy::ByStartSequence => ("by start sequence", "start sequence"),
            DeliverPolicy::ByStartTime => ("by start time", "start time"),
            DeliverPolicy::Last => ("last", ""),
            DeliverPolicy::LastPerSubject => ("last per subject", "filter subject"),
            DeliverPolicy::New => ("new", ""),
        };
        let fields = [
            ("start sequence", self.opt_start_seq > 0),
            ("start time", self.opt_start_time.is_some()),
            ("filter subject", needed == "filter subject" && !self.filters().is_empty()),
        ];
        let mistake = match fields.iter().find(|(field, is_set)| *is_set && *field != needed) {
            _ if fields.contains(&(needed, false)) => format!("{needed} is not set"),
            Some((field, _)) => format!("{field} is also set"),
            None => return Ok(()),
        };
        let description =
            format!("consumer delivery policy is deliver {policy}, but optional {mistake}");
        Err(ApiError::new(400, 10094, description))
    }

    /// A mistyped key must not pass for a guarantee.
    fn check_features(&self) -> ApiResult<()> {
        reject(
            json::is_oversized(&self.metadata),
            10135,
            "consumer metadata exceeds maximum size of 128KB",
        )?;
        for (key, value) in self.metadata.iter().filter(|(key, _)| key.starts_with("zmesh.")) {
            if !matches!(
                (key.as_str(), value.as_str()),
                (DEAD_LETTERS | ORDERED_BY_SUBJECT, "false" | "true")
            ) {
                return Err(ApiError::unsupported(format_args!("the metadata {key:?}: {value:?}")));
            }
            if self.selects(key) && self.ack_policy != AckPolicy::Explicit {
                return Err(ApiError::unsupported(format_args!("{key} without explicit acks")));
            }
        }
        let starts_sparse = self.deliver_policy == DeliverPolicy::LastPerSubject;
        ApiError::unsupported(format_args!("{ORDERED_BY_SUBJECT} with last_per_subject"))
            .when(starts_sparse && self.selects(ORDERED_BY_SUBJECT))?;
        ApiError::unsupported("the ack_policy flow_control")
            .when(self.ack_policy == AckPolicy::FlowControl)?;
        ApiError::unsupported("the replay_policy original")
            .when(self.replay_policy == ReplayPolicy::Original)
    }
}
