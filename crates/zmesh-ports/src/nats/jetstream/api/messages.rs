//! Shell: The requests that read and remove the messages of a stream. Reads are linearizable.

use std::sync::Arc;

use serde_json::{Value, json};
use zmesh_base::limit::NATS_DIRECT_GET_BYTES;
use zmesh_protocol::json::to_base64;

use super::super::backend::{FoundMessage, PAGE_BYTES, StreamTopic};
use super::super::catalog::KnownStream;
use super::super::error::{ApiError, ApiResult};
use super::super::search::MessageSearch;
use super::super::stored::{StreamMessage, status};
use super::super::stream_config::StreamConfig;
use super::super::{json, times};
use super::ApiCall;
use crate::access::Verb;
use crate::log::request;
use crate::log::subjects::{PurgeRange, RecordSearch, SubjectFilter};
use crate::log::table::FindRecords;

/// The errors of a direct get become statuses, which have no further code.
const NOT_FOUND: ApiError = ApiError::fixed(404, 0, "Message Not Found");
const BAD_SEARCH: ApiError = ApiError::fixed(408, 0, "Bad Request");

/// A mistyped field is refused, because a purge without it would remove everything.
#[derive(Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
struct StreamPurge {
    seq: u64,
    filter: String,
    keep: u64,
}

#[derive(Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
struct MessageRemoval {
    seq: u64,
    no_erase: bool,
}

impl ApiCall<'_> {
    pub(super) async fn purge_stream(&self, name: &str) -> ApiResult<Value> {
        let StreamPurge { seq, filter, keep } = json::parse(&self.request.payload)?;
        ApiError::BAD_REQUEST.when(seq > 0 && keep > 0)?;
        let topic = self.user().log.stream(name)?;
        let config = StreamConfig::of(&topic.name, &topic.status().await?.options);
        ApiError::SEALED.when(config.sealed)?;
        ApiError::fixed(500, 10110, "stream purge not permitted").when(config.deny_purge)?;
        let range = seq.checked_sub(1).map_or(PurgeRange::Keep(keep), PurgeRange::Before);
        let filter = SubjectFilter::new(Some(filter).filter(|it| !it.is_empty()));
        let purged = self.native(&topic).purge(filter, range).await?;
        Ok(json!({ "success": true, "purged": purged }))
    }

    pub(super) async fn delete_message(&self, name: &str) -> ApiResult<Value> {
        ApiError::BAD_REQUEST.when(self.is_empty())?;
        let MessageRemoval { seq, no_erase } = json::parse(&self.request.payload)?;
        let topic = self.user().log.stream(name)?;
        let status = topic.status().await?;
        let config = StreamConfig::of(&topic.name, &status.options);
        let failed = |description| ApiError::fixed(500, 10057, description);
        ApiError::SEALED.when(config.sealed)?;
        failed("message delete not permitted").when(config.deny_delete)?;
        failed("stream store EOF").when(seq > status.next)?;
        let offset = seq.checked_sub(1).ok_or_else(|| failed("no message found"))?;
        let range = if no_erase { PurgeRange::At(offset) } else { PurgeRange::Erase(offset) };
        let removed = self.native(&topic).purge(SubjectFilter::default(), range).await?;
        failed("no message found").when(removed == 0)?;
        Ok(json!({ "success": true }))
    }

    pub(super) async fn get_message(&self, name: &str) -> ApiResult<Value> {
        let search: MessageSearch = json::parse(&self.request.payload)?;
        let is_batch =
            search.batch().is_some() || search.bytes_max().is_some() || search.is_multi_last();
        ApiError::BAD_REQUEST.when(is_batch || search.is_empty() || search.is_contradictory())?;
        let (topic, stream) = self.readable(name, |_| true).await?;
        let _turn = self.reads.turn_of_request().await?;
        let Some(FoundMessage { offset, time, message }) =
            self.find(&topic, &stream, &search).await?
        else {
            return Err(ApiError::fixed(404, 10037, "no message found"));
        };
        let encode = |bytes: &[u8]| (!bytes.is_empty()).then(|| to_base64(bytes));
        Ok(json!({ "message": {
            "subject": String::from_utf8_lossy(&message.subject),
            "seq": offset + 1,
            "hdrs": encode(&message.headers).filter(|_| !search.no_hdr),
            "data": encode(&message.payload),
            "time": times::format(time),
        }}))
    }

    pub(super) async fn fail_direct_get(&self, error: &ApiError) {
        if *error == ApiError::NO_STREAM {
            self.requester.no_responders(&self.request.subject);
        } else {
            self.requester.respond(&status(error.code, &error.description, &[]), b"").await;
        }
    }

    /// Replies with the message itself.
    pub(super) async fn direct_get(&self, name: &str, subject: &str) -> ApiResult<()> {
        let (topic, stream) = self.readable(name, |it| it.allow_direct).await?;
        let mut search: MessageSearch = json::parse(&self.request.payload)
            .map_err(|_| ApiError::fixed(408, 0, "Malformed Request"))?;
        if !subject.is_empty() {
            BAD_SEARCH.when(!search.is_empty())?;
            subject.clone_into(&mut search.last_by_subj);
        }
        ApiError::fixed(408, 0, "Empty Request").when(search.is_empty())?;
        BAD_SEARCH.when(search.is_contradictory())?;
        if search.is_multi_last() {
            return Err(ApiError::unsupported("direct gets of several subjects (multi_last)"));
        }
        let _turn = self.reads.turn_of_request().await?;
        if let Some(count) = search.batch() {
            BAD_SEARCH.when(!search.last_by_subj.is_empty())?;
            return Box::pin(self.send_batch(&topic, &stream, &search, count)).await;
        }
        let found = self.find(&topic, &stream, &search).await?.ok_or(NOT_FOUND)?;
        self.send(&search, &with_origin(name, found)).await;
        Ok(())
    }

    async fn send_batch(
        &self,
        topic: &StreamTopic,
        stream: &KnownStream,
        search: &MessageSearch,
        mut count: u32,
    ) -> ApiResult<()> {
        let mut room = search.bytes_max().unwrap_or(usize::MAX).min(NATS_DIRECT_GET_BYTES);
        let mut last = 0;
        let mut pending = 1;
        while count > 0 && room > 0 && pending > 0 {
            let query = FindRecords {
                topic: topic.name.clone(),
                filter: search.filter(),
                search: if last == 0 { search.search() } else { RecordSearch::From(last) },
                records_max: count,
                bytes_max: PAGE_BYTES,
                counts: true,
            };
            let page = request::query(&topic.client, query).await?;
            pending = if page.batches.is_empty() { 0 } else { page.total };
            for found in stream.reader(&self.appender.router).decode(&page.batches)? {
                if count == 0 || room == 0 {
                    break;
                }
                count -= 1;
                pending = pending.saturating_sub(1);
                room = room.saturating_sub(found.message.bytes());
                let previous = std::mem::replace(&mut last, found.offset + 1);
                let mut message = with_origin(&stream.config.name, found);
                message.add_header("Nats-Num-Pending", pending);
                message.add_header("Nats-Last-Sequence", previous);
                self.send(search, &message).await;
            }
        }
        NOT_FOUND.when(last == 0)?;
        let end =
            status(204, "EOB", &[("Nats-Num-Pending", &pending), ("Nats-Last-Sequence", &last)]);
        self.requester.respond(&end, b"").await;
        Ok(())
    }

    async fn send(&self, search: &MessageSearch, message: &StreamMessage) {
        self.requester
            .respond(if search.no_hdr { b"" } else { &message.headers }, &message.payload)
            .await;
    }

    /// Returns a stream whose configuration `allows` a read. Only a refusal needs a current catalog.
    async fn readable(
        &self,
        name: &str,
        allows: fn(&StreamConfig) -> bool,
    ) -> ApiResult<(StreamTopic, Arc<KnownStream>)> {
        let topic = self.user().log.stream(name)?;
        let catalog = &self.appender.catalog;
        self.user().require(Verb::Consume, &*topic.name)?;
        let stream = match catalog.get(&topic.name).filter(|it| allows(&it.config)) {
            Some(stream) => stream,
            None => Box::pin(catalog.current(&topic)).await?,
        };
        ApiError::NO_STREAM.when(!allows(&stream.config))?;
        Ok((topic, stream))
    }

    async fn find(
        &self,
        topic: &StreamTopic,
        stream: &KnownStream,
        search: &MessageSearch,
    ) -> ApiResult<Option<FoundMessage>> {
        let found = topic
            .find(stream.reader(&self.appender.router), search.filter(), search.search())
            .await?;
        Ok(found.filter(|it| search.accepts(it.offset)))
    }
}

/// Adds the headers that say where a message is stored.
fn with_origin(stream: &str, found: FoundMessage) -> StreamMessage {
    let FoundMessage { offset, time, mut message } = found;
    message.add_header("Nats-Stream", stream);
    message.add_header("Nats-Subject", String::from_utf8_lossy(&message.subject.clone()));
    message.add_header("Nats-Sequence", offset + 1);
    message.add_header("Nats-Time-Stamp", times::format(time));
    message
}
