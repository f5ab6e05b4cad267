//! Shell: Stores the messages that streams capture.
//!
//! Each stream has a queue for each identity, and a task while that has messages. The task has one
//! append in flight, which keeps the order; what arrives meanwhile forms the next append.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use zmesh_base::erased;
use zmesh_mesh::internals::*;

use super::backend::{StreamLog, StreamTopic};
use super::catalog::{KnownStream, StreamCatalog};
use super::error::{ApiError, ApiResult, reject};
use super::outages::LogOutages;
use super::publication;
use super::requester::StreamRequester;
use super::stored::StreamMessage;
use super::workload::WorkTicket;
use crate::access::Identity;
use crate::error::Effect;
use crate::log::subjects::AppendOutcome;
use crate::memory::{Priority, Reservation};
use crate::nats::router::Router;

/// The size up to which messages are merged, counting this much more for each.
const APPEND_BYTES: usize = 256 << 10;
const RECORD_BYTES: usize = 32;

/// A topic, and who appends to it: a client, or else the node.
type AppendQueueKey = (Bytes, Option<Identity>);

pub(super) struct StreamAppender {
    pub(super) router: Arc<Router>,
    pub(super) catalog: Arc<StreamCatalog>,
    pub(super) outages: LogOutages,
    queues: Mutex<BTreeMap<AppendQueueKey, VecDeque<CapturedMessage>>>,
}

struct CapturedMessage {
    message: StreamMessage,
    /// The stream that has captured it.
    stream: Arc<KnownStream>,
    sender: CapturedFrom,
}

enum CapturedFrom {
    Client { requester: StreamRequester, _ticket: WorkTicket },
    Port { _memory: Reservation },
}

/// What became of a message, unless that is unknown.
type StoreResult = Option<ApiResult<AppendOutcome>>;

impl StreamAppender {
    pub(super) fn new(router: Arc<Router>, catalog: Arc<StreamCatalog>) -> Self {
        let outages = LogOutages::new(Arc::clone(&catalog));
        Self { router, catalog, outages, queues: Mutex::default() }
    }

    /// Stores a client's message, and acknowledges it.
    pub(super) fn append(
        self: &Arc<Self>,
        stream: Arc<KnownStream>,
        message: StreamMessage,
        requester: StreamRequester,
        ticket: WorkTicket,
    ) {
        let user = Arc::clone(&requester.user);
        let sender = CapturedFrom::Client { requester, _ticket: ticket };
        self.enqueue(
            &user.log,
            Some(user.identity.clone()),
            CapturedMessage { message, stream, sender },
        );
    }

    /// Stores a message of the port itself, if a stream captures it and there is memory.
    pub(super) fn capture(self: &Arc<Self>, message: StreamMessage) {
        let bytes = size_of::<CapturedMessage>() + message.bytes();
        if let Some((stream, log)) =
            self.catalog.capturing(&message.subject).zip(self.catalog.log())
            && let Ok(memory) = self.router.node.budget().try_reserve(bytes, Priority::Subscription)
        {
            self.enqueue(
                log,
                None,
                CapturedMessage { message, stream, sender: CapturedFrom::Port { _memory: memory } },
            );
        }
    }

    fn enqueue(
        self: &Arc<Self>,
        log: &StreamLog,
        identity: Option<Identity>,
        captured: CapturedMessage,
    ) {
        let mut queues = self.queues.lock();
        let topic = &captured.stream.topic;
        let queue = queues.entry((Bytes::clone(topic), identity)).or_insert_with_key(|key| {
            tokio::spawn(Arc::clone(self).drain(key.clone(), log.topic(topic.clone())));
            VecDeque::new()
        });
        queue.push_back(captured);
    }

    #[erased]
    async fn drain(self: Arc<Self>, key: AppendQueueKey, topic: StreamTopic) {
        while let Some(batch) = self.next_batch(&key) {
            let mut results = self.store_unless_down(&topic, &batch).await;
            // The stream may have been recreated or reconfigured at another port a moment ago.
            if results.iter().all(|it| matches!(it, Some(Err(error)) if !error.is_temporary()))
                && let Ok(current) = self.catalog.current(&topic).await
                && !Arc::ptr_eq(&current, &batch[0].stream)
                && batch.iter().all(|it| current.config.overlaps(&it.message.subject))
            {
                results = self.store(&topic, &current, &batch).await;
            }
            for (captured, result) in batch.into_iter().zip(results) {
                captured.acknowledge(result).await;
            }
        }
    }

    /// Takes at least one message, or else removes the queue.
    fn next_batch(&self, key: &AppendQueueKey) -> Option<Vec<CapturedMessage>> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(key)?;
        let Some(first) = queue.front() else {
            queues.remove(key);
            return None;
        };
        let mut bytes = 0;
        let merged = queue.iter().take_while(|it| {
            bytes += RECORD_BYTES + it.message.bytes();
            bytes <= APPEND_BYTES && Arc::ptr_eq(&it.stream, &first.stream)
        });
        let count = merged.count().max(1);
        Some(queue.drain(..count).collect())
    }

    async fn store_unless_down(
        &self,
        topic: &StreamTopic,
        batch: &[CapturedMessage],
    ) -> Vec<StoreResult> {
        let raft_groups = topic.raft_group..topic.raft_group + 1;
        let stored = self.store(topic, &batch[0].stream, batch);
        self.outages.unless_down(raft_groups, stored).await.unwrap_or_else(|problem| {
            let is_refused = problem.effect == Effect::None;
            if is_refused {
                self.router.with(|hub| hub.outboxes.totals.dropped += batch.len() as u64);
            }
            vec![is_refused.then(|| Err(problem.into())); batch.len()]
        })
    }

    async fn store(
        &self,
        topic: &StreamTopic,
        stream: &KnownStream,
        batch: &[CapturedMessage],
    ) -> Vec<StoreResult> {
        let now = self.router.node.wall().unix_ms();
        let mut records = Vec::new();
        let prepare = |it: &CapturedMessage| {
            reject(it.is_fast_batch(), 10205, "batch publish is disabled")?;
            publication::prepare(&stream.config, &it.message, now).map(|it| records.push(it))
        };
        let checks: Vec<_> = batch.iter().map(prepare).collect();
        let (mut outcomes, failure) = match topic.append(stream.id, records).await {
            Ok(outcomes) => (outcomes.into_iter(), None),
            Err(error) => {
                tracing::debug!(%error, stream = stream.config.name, "NATS: an append failed");
                (
                    Vec::new().into_iter(),
                    (error.effect() == Effect::None).then(|| Err(error.into())),
                )
            }
        };
        let result = |check| match check {
            Ok(()) => outcomes.next().map(Ok).or_else(|| failure.clone()),
            Err(error) => Some(Err(error)),
        };
        checks.into_iter().map(result).collect()
    }
}

impl CapturedMessage {
    fn is_fast_batch(&self) -> bool {
        match &self.sender {
            CapturedFrom::Client { requester, .. } => requester.reply.ends_with(b".$FI"),
            CapturedFrom::Port { .. } => false,
        }
    }

    /// Clients take an error to mean that nothing was stored, so an unknown outcome gets no reply.
    async fn acknowledge(self, result: StoreResult) {
        let (CapturedFrom::Client { requester, .. }, Some(result)) = (&self.sender, result) else {
            return;
        };
        let config = &self.stream.config;
        if result.as_ref().is_err_and(ApiError::is_missing) {
            requester.no_responders(&self.message.subject);
        } else if !config.no_ack && !requester.reply.is_empty() {
            requester.respond(b"", &publication::acknowledgement(&config.name, result)).await;
        }
    }
}
