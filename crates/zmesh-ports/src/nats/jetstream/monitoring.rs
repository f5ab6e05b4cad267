//! Shell: The streams and consumers as `/jsz` reports them.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use zmesh_base::erased;

use super::account::{AccountUsage, StreamPages};
use super::backend::StreamTopic;
use super::catalog::StreamCatalog;
use super::descriptions::StreamDescriber;
use super::error::ApiResult;
use super::{json, names, times};
use crate::access::{Identity, Rights, Verb};
use crate::log::subjects::SubjectStatus;
use crate::nats::info::API_LEVEL;
use crate::port::nats_reports::{ReportDepth, StreamsReport, StreamsRequest};

/// How many streams are described concurrently.
const CONCURRENT_STREAMS: usize = 32;

pub(super) struct StreamMonitor {
    catalog: Arc<StreamCatalog>,
    describer: Arc<StreamDescriber>,
    /// Reports take turns, because one can be as large as the descriptions of all consumers.
    turn: Mutex<()>,
}

impl StreamMonitor {
    pub(super) fn new(catalog: Arc<StreamCatalog>, describer: Arc<StreamDescriber>) -> Self {
        Self { catalog, describer, turn: Mutex::default() }
    }

    #[erased]
    pub(super) async fn report(
        &self,
        identity: &Identity,
        rights: &Rights,
        request: StreamsRequest,
    ) -> ApiResult<StreamsReport> {
        let now = times::format(self.describer.now());
        let Some(log) = self.catalog.log() else {
            let server = json!({ "now": now, "disabled": true });
            return Ok(StreamsReport { server, ..StreamsReport::default() });
        };
        let _turn = self.turn.lock().await;
        let log = log.on_behalf_of(identity);
        let mut usage = AccountUsage::default();
        let mut streams = Vec::new();
        let mut details = JoinSet::new();
        let mut pages = StreamPages::new(&log);
        while let Some(page) = pages.next().await? {
            for (topic, status) in page {
                usage.add(&topic, &status);
                if request.depth >= ReportDepth::Streams {
                    let mut request = request;
                    if !rights.allows(Verb::Consume, &*topic.name) {
                        request.depth = ReportDepth::Streams;
                    }
                    details.spawn(detail(Arc::clone(&self.describer), topic, status, request));
                }
                if details.len() >= CONCURRENT_STREAMS
                    && let Some(Ok(done)) = details.join_next().await
                {
                    streams.extend(done?);
                }
            }
        }
        for done in details.join_all().await {
            streams.extend(done?);
        }
        streams.sort_unstable();
        let AccountUsage { consumers, messages, memory, storage, .. } = usage;
        // Without a `cluster_size`, KEDA does not search for a leader. Every node has its numbers.
        let first = self.describer.replication.describe(0, &log.clients[0]).await;
        let server = json!({
            "now": now, "memory": memory, "storage": storage, "accounts": 1,
            "streams": usage.streams, "consumers": consumers, "messages": messages,
            "bytes": memory + storage, "api": { "level": API_LEVEL },
            "meta_cluster": { "name": first["name"], "leader": first["leader"] },
        });
        let account = json!({
            "memory": memory, "storage": storage,
            "reserved_memory": u64::MAX, "reserved_storage": u64::MAX,
        });
        let streams = streams.into_iter().map(|(_, text)| text).collect();
        Ok(StreamsReport { server: json::without_nulls(server), account, streams })
    }
}

/// Returns the name and the JSON of a stream, unless it was deleted meanwhile.
async fn detail(
    describer: Arc<StreamDescriber>,
    topic: StreamTopic,
    status: SubjectStatus,
    request: StreamsRequest,
) -> ApiResult<Option<(String, Bytes)>> {
    let shown = |mut description: Value| {
        if !request.has_configs {
            description["config"] = Value::Null;
        }
        json::without_nulls(description)
    };
    let name = names::from_native(&topic.name);
    let mut stream = describer.stream(&topic, &status).await;
    stream["name"] = name.as_str().into();
    if request.has_raft_groups {
        stream["stream_raft_group"] = stream["cluster"]["raft_group"].clone();
    }
    let mut groups = Vec::new();
    if request.depth >= ReportDepth::Consumers && status.groups > 0 {
        match topic.visit_groups(|group| groups.push(group)).await {
            Err(error) if error.is_missing() => return Ok(None),
            visited => visited?,
        }
    }
    let mut consumers = Vec::new();
    for group in groups {
        consumers.push(shown(describer.consumer(&topic, &group).await));
    }
    stream["consumer_detail"] = (!consumers.is_empty()).then_some(consumers).into();
    Ok(Some((name, json::encode(&shown(stream)))))
}
