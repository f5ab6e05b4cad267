//! Shell: Publishes events under `$JS.EVENT.ADVISORY`, at most once. Streams can capture them.

use std::sync::Arc;

use serde_json::{Value, json};
use zmesh_mesh::internals::*;

use super::acks::AckedDelivery;
use super::appender::StreamAppender;
use super::stored::StreamMessage;
use super::{json, times};
use crate::log::groups::DeadLetter;
use crate::nats::subscriptions::Audience;

pub(super) struct StreamAdvisory {
    /// The words of the subject that name the event.
    event: String,
    schema: &'static str,
    fields: Value,
}

impl StreamAdvisory {
    /// A stream was `CREATED`, `UPDATED` or `DELETED`, which the body calls `action`.
    pub(super) fn of_stream(event: &str, action: &str) -> Self {
        Self {
            event: format!("STREAM.{event}"),
            schema: "stream_action",
            fields: json!({ "action": action }),
        }
    }

    /// The same for a consumer.
    pub(super) fn of_consumer(event: &str, action: &str) -> Self {
        Self {
            event: format!("CONSUMER.{event}"),
            schema: "consumer_action",
            fields: json!({ "action": action }),
        }
    }

    pub(super) fn exhausted(letter: &DeadLetter) -> Self {
        let fields = json!({ "stream_seq": letter.offset + 1, "deliveries": letter.tries });
        Self { event: "CONSUMER.MAX_DELIVERIES".to_owned(), schema: "max_deliver", fields }
    }

    pub(super) fn terminated(delivery: &AckedDelivery, reason: &[u8]) -> Self {
        let fields = json!({
            "stream_seq": delivery.offset + 1,
            "consumer_seq": delivery.number,
            "deliveries": delivery.tries,
            "reason": (!reason.is_empty()).then(|| String::from_utf8_lossy(reason)),
        });
        Self { event: "CONSUMER.MSG_TERMINATED".to_owned(), schema: "terminated", fields }
    }

    pub(super) async fn publish(
        self,
        appender: &Arc<StreamAppender>,
        stream: &str,
        consumer: Option<&str>,
    ) {
        let Self { event, schema, mut fields } = self;
        let router = &appender.router;
        fields["type"] = format!("io.nats.jetstream.advisory.v1.{schema}").into();
        fields["id"] = format!("{:016X}", router.node.unique_id()).into();
        fields["timestamp"] = times::format(router.node.wall().unix_ms()).into();
        fields["stream"] = stream.into();
        fields["consumer"] = consumer.into();
        let words =
            Vec::from_iter(["$JS.EVENT.ADVISORY", &event, stream].into_iter().chain(consumer));
        let payload = json::encode(&json::without_nulls(fields));
        let message =
            StreamMessage { subject: words.join(".").into(), headers: Vec::new(), payload };
        let _undeliverable = router
            .publish(&message.with_reply(b""), Audience::All, router.reach(&message.subject))
            .await;
        appender.capture(message);
    }
}
