//! Shell: Answers the requests that manage and read streams and consumers.
//!
//! Every answer comes from a leader. A change names the definition that it has checked, and starts
//! over if that was replaced meanwhile.

mod consumers;
mod messages;
mod streams;

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;

use serde_json::{Value, json};
use zmesh_base::erased;

use super::appender::StreamAppender;
use super::backend::StreamTopic;
use super::descriptions::StreamDescriber;
use super::error::{ApiError, ApiResult};
use super::json;
use super::reads::StreamReads;
use super::requester::{StreamRequester, StreamUser};
use super::route::{ApiOperation, ApiPath, ApiRoute};
use super::stored::StreamMessage;
use super::workload::WorkTicket;
use crate::log;
use crate::nats::info::API_LEVEL;

/// How often a change is tried while others get ahead of it.
const ATTEMPTS_MAX: usize = 8;
/// The most names, and the most descriptions, in a page.
const NAMES_MAX: usize = 1_024;
const INFOS_MAX: usize = 256;

/// One request.
pub(super) struct ApiCall<'a> {
    pub(super) appender: &'a Arc<StreamAppender>,
    pub(super) describer: &'a StreamDescriber,
    pub(super) reads: &'a StreamReads,
    pub(super) calls: &'a StreamReads,
    pub(super) requester: &'a StreamRequester,
    pub(super) request: &'a StreamMessage,
}

#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct ApiListing {
    offset: usize,
    subject: String,
}

impl ApiCall<'_> {
    /// Answers once it is the request's turn. Its steps are boxed, so that it waits with little memory.
    pub(super) async fn answer(&self, turn: impl Future<Output = WorkTicket>) {
        let mut ticket = None;
        let work = pin!(async {
            ticket.insert(turn.await).end_turn();
            let _running = self.calls.turn().await?;
            match ApiRoute::parse(&self.request.subject) {
                Some(ApiRoute::Call(operation, path)) => self.run(operation, path).await.map(Some),
                Some(ApiRoute::DirectGet { stream, subject }) => {
                    Box::pin(self.direct_get(stream, subject)).await.map(|()| None)
                }
                Some(ApiRoute::Unsupported(feature)) => Err(ApiError::unsupported(feature)),
                Some(ApiRoute::Ack(_) | ApiRoute::FlowControl(_) | ApiRoute::Pull(_)) | None => {
                    Ok(None)
                }
            }
        });
        // An outage also ends the wait for its turn.
        let result = self.appender.outages.unless_down(self.raft_groups(), work).await;
        if let Some(result) = result.unwrap_or_else(|problem| Err(problem.into())).transpose() {
            Box::pin(self.respond(result)).await;
        }
    }

    /// The Raft group of the request's stream or, without a name, all.
    fn raft_groups(&self) -> Range<usize> {
        let Some(ApiRoute::Call(_, ApiPath { stream, .. }) | ApiRoute::DirectGet { stream, .. }) =
            ApiRoute::parse(&self.request.subject)
        else {
            return 0..0;
        };
        let log = &self.user().log;
        log.stream(stream).map_or(0..log.clients.len(), |it| it.raft_group..it.raft_group + 1)
    }

    async fn respond(&self, result: ApiResult<Value>) {
        let route = ApiRoute::parse(&self.request.subject);
        if let (Some(ApiRoute::DirectGet { .. }), Err(error)) = (&route, &result) {
            return self.fail_direct_get(error).await;
        }
        let mut response = result.unwrap_or_else(|error| json!({ "error": error }));
        if let Some(ApiRoute::Call(operation, _)) = route {
            response["type"] = operation.response_type().into();
        }
        self.requester.respond(b"", &json::encode(&json::without_nulls(response))).await;
    }

    #[erased]
    async fn run(&self, operation: ApiOperation, path: ApiPath<'_>) -> ApiResult<Value> {
        let level = self.request.header("Nats-Required-Api-Level");
        ApiError::fixed(412, 10185, "JetStream minimum api level required")
            .when(level.is_some_and(|it| it.parse().unwrap_or(u32::MAX) > API_LEVEL))?;
        for _ in 0..ATTEMPTS_MAX {
            let result = self.attempt(operation, path).await;
            if result != Err(ApiError::CONTENDED) {
                return result;
            }
        }
        Err(ApiError::CONTENDED)
    }

    #[erased]
    async fn attempt(&self, operation: ApiOperation, path: ApiPath<'_>) -> ApiResult<Value> {
        match operation {
            ApiOperation::AccountInfo => self.account_info().await,
            ApiOperation::ConsumerCreate => self.define_consumer(path, false).await,
            ApiOperation::ConsumerDelete => self.delete_consumer(path).await,
            ApiOperation::ConsumerInfo => self.consumer_info(path).await,
            ApiOperation::ConsumerList => self.list_consumers(path.stream).await,
            ApiOperation::ConsumerNames => self.consumer_names(path.stream).await,
            ApiOperation::ConsumerPause => self.pause_consumer(path).await,
            ApiOperation::DurableCreate => self.define_consumer(path, true).await,
            ApiOperation::MessageDelete => self.delete_message(path.stream).await,
            ApiOperation::MessageGet => self.get_message(path.stream).await,
            ApiOperation::StreamCreate => self.create_stream(path.stream).await,
            ApiOperation::StreamDelete => self.delete_stream(path.stream).await,
            ApiOperation::StreamInfo => self.stream_info(path.stream).await,
            ApiOperation::StreamList => self.list_streams().await,
            ApiOperation::StreamNames => self.stream_names().await,
            ApiOperation::StreamPurge => self.purge_stream(path.stream).await,
            ApiOperation::StreamUpdate => self.update_stream(path.stream).await,
        }
    }

    /// Lets this port act on a change before the client hears of it.
    async fn learn_change(&self, topic: &StreamTopic) {
        let _the_long_poll_follows = self.appender.catalog.refresh(topic.raft_group).await;
    }

    /// Whether the request has no fields.
    fn is_empty(&self) -> bool {
        json::parse::<serde_json::Map<String, Value>>(&self.request.payload)
            .is_ok_and(|it| it.is_empty())
    }

    fn expect_empty(&self) -> ApiResult<()> {
        ApiError::fixed(400, 10038, "expected an empty request payload").when(!self.is_empty())
    }

    fn native(&self, topic: &StreamTopic) -> log::Topic {
        self.user().log.log.topic(String::from_utf8_lossy(&topic.name))
    }

    fn user(&self) -> &StreamUser {
        &self.requester.user
    }
}

impl ApiListing {
    fn page(&self, field: &str, items: Vec<Value>, total: usize, limit: usize) -> Value {
        let mut page = json!({ "total": total, "offset": self.offset.min(total), "limit": limit });
        page[field] = items.into_iter().map(json::without_nulls).collect();
        page
    }
}
