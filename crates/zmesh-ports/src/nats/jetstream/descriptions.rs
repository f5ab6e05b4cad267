//! Shell: Describes streams and consumers, for the API and for monitoring.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use zmesh_mesh::internals::*;

use super::backend::StreamTopic;
use super::consumer_config::ConsumerConfig;
use super::dispatchers::ConsumerDispatchers;
use super::replication::ReplicationCache;
use super::stream_config::StreamConfig;
use super::{names, relay, times};
use crate::access::Identity;
use crate::log::subjects::{FilteredGroup, SubjectStatus};
use crate::nats::hub::StreamRecipients;
use crate::nats::router::Router;
use crate::nats::subscriptions::Audience;

/// Adds what this port knows to the state in the log.
pub(super) struct StreamDescriber {
    pub(super) router: Arc<Router>,
    pub(super) dispatchers: Arc<ConsumerDispatchers>,
    pub(super) replication: ReplicationCache,
}

impl StreamDescriber {
    pub(super) async fn stream(&self, topic: &StreamTopic, status: &SubjectStatus) -> Value {
        let cluster = self.replication.describe(topic.raft_group, &topic.client).await;
        let unless_zero = |count: u64| (count > 0).then_some(count);
        json!({
            "config": StreamConfig::of(&topic.name, &status.options).shown(),
            "created": times::format(status.created),
            "state": {
                "messages": status.records,
                "bytes": status.bytes,
                "first_seq": if status.next == 0 { 0 } else { status.first + 1 },
                "first_ts": times::format(status.first_time),
                "last_seq": status.next,
                "last_ts": times::format(status.last_time),
                "num_subjects": unless_zero(status.subjects),
                "num_deleted": unless_zero(deleted_count(status)),
                "consumer_count": status.groups,
            },
            "cluster": cluster,
            "ts": times::format(self.now()),
        })
    }

    /// The description follows the messages that it counts as delivered. Watchers of buckets rely on that.
    pub(super) async fn consumer(&self, topic: &StreamTopic, group: &FilteredGroup) -> Value {
        let waiting = self.dispatchers.waiting(&topic.name, group.name.as_bytes()).await;
        let mut description = self.unused_consumer(topic, group).await;
        description["num_waiting"] = waiting.into();
        description
    }

    /// Describes a consumer for which no pull request waits.
    pub(super) async fn unused_consumer(
        &self,
        topic: &StreamTopic,
        group: &FilteredGroup,
    ) -> Value {
        let cluster = self.replication.describe(topic.raft_group, &topic.client).await;
        let config = ConsumerConfig::of(&group.name, &group.definition).shown();
        let remaining = self.pause_remaining(group);
        let position = |deliveries: u64, end: u64, time: u64| {
            let time = (time > 0).then(|| times::format(time));
            json!({ "consumer_seq": deliveries, "stream_seq": end, "last_active": time })
        };
        json!({
            "stream_name": names::from_native(&topic.name),
            "name": config.name,
            "created": times::format(group.created),
            "config": config,
            "delivered": position(group.deliveries, group.delivered_end, group.delivered_at),
            "ack_floor": position(group.finished_deliveries, group.finished_end, group.acked_at),
            "num_ack_pending": group.unfinished,
            "num_redelivered": group.redelivered,
            "num_waiting": 0,
            "num_pending": group.waiting,
            "push_bound": self.is_bound(topic, group, &config).then_some(true),
            "paused": (group.is_paused || remaining.is_some()).then_some(true),
            "pause_remaining": remaining,
            "cluster": cluster,
            "ts": times::format(self.now()),
        })
    }

    /// Whether any port pushes the messages of a consumer.
    pub(super) fn is_bound(
        &self,
        topic: &StreamTopic,
        group: &FilteredGroup,
        config: &ConsumerConfig,
    ) -> bool {
        !self.bound(topic, config).is_empty()
            || relay::address(topic, group, config).is_some_and(|it| it.is_shared(&self.router))
    }

    /// Those to whom this port pushes the messages of a consumer.
    pub(super) fn bound(&self, topic: &StreamTopic, config: &ConsumerConfig) -> Vec<Identity> {
        let to = StreamRecipients {
            subject: config.deliver_subject.as_bytes(),
            audience: Audience::All,
            topic: Some(&topic.name),
        };
        self.router.with(|hub| hub.bound_identities(to, Some(config.deliver_group.as_bytes())))
    }

    /// In nanoseconds.
    pub(super) fn pause_remaining(&self, group: &FilteredGroup) -> Option<i64> {
        let millis = group.definition.terms.paused_until.saturating_sub(self.now());
        (millis > 0).then(|| times::nanos(Duration::from_millis(millis)))
    }

    pub(super) fn now(&self) -> u64 {
        self.router.node.wall().unix_ms()
    }
}

pub(super) fn deleted_count(status: &SubjectStatus) -> u64 {
    status.next.saturating_sub(status.first + status.records)
}
