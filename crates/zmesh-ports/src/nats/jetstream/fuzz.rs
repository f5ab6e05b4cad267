//! The part of the fuzz target that parses JetStream's requests.
//!
//! Pure.

use super::consumer_config::{ConsumerConfig, ConsumerRequest};
use super::pull::PullRequest;
use super::route::{ApiPath, ApiRoute};
use super::search::MessageSearch;
use super::stored::StreamMessage;
use super::stream_config::StreamConfig;
use super::{acks, json, names, publication};
use crate::log::groups::{GroupOptions, PENDING_MAX};
use crate::nats::decoder::Message;
use crate::time::Time;

const STREAM: &[u8] =
    br#"{"name":"s","subjects":["s.>"],"allow_msg_ttl":true,"allow_msg_schedules":true}"#;

/// Parses a message as every kind of request. Panics if something changes on its way through the log.
pub(in crate::nats) fn fuzz(message: &Message<'_>) {
    let payload = message.payload;
    let mut path = ApiPath { stream: "s", consumer: "c", rest: "" };
    if let Some(ApiRoute::Call(_, named)) = ApiRoute::parse(message.subject) {
        path = named;
    }
    let _verdict = acks::verdict(payload);
    let _deadline = PullRequest::parse(payload, Time::default()).map(|it| it.deadline());
    let _search = json::parse::<MessageSearch>(payload).map(|it| it.search());
    if let Ok(config) = StreamConfig::parse(path.stream, payload) {
        let topic = names::to_native(&config.name).expect("the name was checked");
        let restored = StreamConfig::of(&topic, &config.initial_options());
        assert_eq!((restored.name, restored.subjects), (config.name, config.subjects));
    }
    let stream = StreamConfig::parse("s", STREAM).expect("the configuration is valid");
    if let Ok(config) =
        ConsumerRequest::parse(path, false, payload).and_then(|it| it.resolve(&stream, 1))
    {
        let group = names::to_native(&config.name).expect("the name was checked");
        let definition = config.definition(None);
        // With a subject index, any number of records may be pending.
        let pending_max = definition.options.pending_max.min(PENDING_MAX);
        assert_eq!(GroupOptions { pending_max, ..definition.options }.check(), Ok(()));
        assert_eq!(ConsumerConfig::of(&String::from_utf8_lossy(&group), &definition), config);
    }
    let message = StreamMessage::copy_of(message);
    if let Ok((record, _)) = publication::prepare(&stream, &message, 1) {
        assert_eq!(StreamMessage::of_record(record, &message.subject).1.payload, payload);
    }
}
