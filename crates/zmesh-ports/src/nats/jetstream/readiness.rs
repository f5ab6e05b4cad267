//! Shell: Tells the idle dispatchers of a port when their consumers have news.
//!
//! A replica checks each long poll after every batch of commands. So all consumers of a stream share
//! one, which lists those that have something to take. It runs while any of them waits.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::sleep;
use zmesh_base::future::boxed;

use super::backend::{self, POLL_TIMEOUT, StreamTopic};
use super::catalog::{KnownStream, StreamCatalog};
use crate::log::subjects::ReadyGroups;
use crate::log::table::ListReady;
use crate::log::{GROUPS_MAX, ValidName};

/// The pause after a long poll has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The most exchanges in flight to one Raft group. One record can wake thousands of dispatchers, and
/// an exchange that times out in a queue may still take records.
const EXCHANGES_MAX: usize = 256;

pub(super) struct ConsumerReadiness {
    catalog: Arc<StreamCatalog>,
    /// By topic. Each has a task, which removes it.
    streams: Mutex<BTreeMap<Bytes, AwaitedStream>>,
    /// By Raft group.
    turns: Vec<Semaphore>,
}

/// What a dispatcher knows of its consumer group.
#[derive(Clone, Copy, Default)]
pub(super) struct SeenConsumer {
    pub(super) id: u64,
    pub(super) revision: Option<u64>,
    pub(super) exchanges: u64,
}

#[derive(Default)]
struct AwaitedStream {
    ready: ReadyGroups,
    /// By the id of the consumer group. Dropping a sender wakes its dispatcher.
    waiters: BTreeMap<u64, Vec<(SeenConsumer, oneshot::Sender<u64>)>>,
}

impl ConsumerReadiness {
    pub(super) fn new(catalog: Arc<StreamCatalog>) -> Self {
        let turns = (0..GROUPS_MAX).map(|_| Semaphore::new(EXCHANGES_MAX)).collect();
        Self { catalog, streams: Mutex::default(), turns }
    }

    /// Waits until an exchange may be sent.
    pub(super) async fn turn(&self, topic: &StreamTopic) -> Option<SemaphorePermit<'_>> {
        self.turns.get(topic.raft_group)?.acquire().await.ok()
    }

    /// The channel gets the consumer's number of exchanges when another may find something. It closes
    /// when the consumer has been changed or deleted, or the log has failed.
    pub(super) fn news(
        self: &Arc<Self>,
        topic: &ValidName,
        seen: SeenConsumer,
    ) -> oneshot::Receiver<u64> {
        let (sender, receiver) = oneshot::channel();
        let mut streams = self.streams.lock();
        let is_current = seen.is_current(self.catalog.get(topic).as_deref());
        let Some(log) = self.catalog.log().filter(|_| is_current) else { return receiver };
        let AwaitedStream { ready, waiters } =
            streams.entry(Bytes::clone(topic)).or_insert_with(|| {
                tokio::spawn(boxed(Arc::clone(self).follow(log.topic(topic.clone()))));
                AwaitedStream::default()
            });
        let listed = ready.groups.binary_search_by_key(&seen.id, |(id, _)| *id);
        let exchanges = listed.ok().map(|at| ready.groups[at].1);
        if let Some(exchanges) = exchanges.filter(|it| *it >= seen.exchanges) {
            let _is_received = sender.send(exchanges);
        } else {
            let others = waiters.entry(seen.id).or_default();
            others.retain(|(_, sender)| !sender.is_closed());
            others.push((seen, sender));
        }
        receiver
    }

    async fn follow(self: Arc<Self>, topic: StreamTopic) {
        let client = topic.client.with_timeout(POLL_TIMEOUT);
        let name = topic.name;
        let mut changes = self.catalog.changes();
        let mut known = 0;
        let mut checked = None;
        changes.mark_changed();
        loop {
            let mut poll = pin!(backend::wait(&client, ListReady { topic: name.clone(), known }));
            let polled = loop {
                tokio::select! {
                    polled = &mut poll => break polled,
                    Ok(()) = changes.changed() => checked = self.wake_changed(&name, checked),
                }
            };
            if polled.is_err() {
                sleep(RETRY_PAUSE).await;
            }
            let mut streams = self.streams.lock();
            let Some(stream) = streams.get_mut(&*name) else { return };
            if !polled.is_ok_and(|ready| stream.wake_ready(ready)) {
                streams.remove(&*name);
                return;
            }
            known = stream.ready.version;
        }
    }

    /// Returns the version of the stream, which needs no second check.
    fn wake_changed(&self, topic: &Bytes, checked: Option<u64>) -> Option<u64> {
        let mut streams = self.streams.lock();
        let stream = self.catalog.get(topic);
        if stream.as_ref().is_none_or(|it| Some(it.version) != checked) {
            streams.get_mut(topic)?.waiters.retain(|_, waiters| {
                waiters.retain(|(seen, _)| seen.is_current(stream.as_deref()));
                !waiters.is_empty()
            });
        }
        stream.map(|it| it.version)
    }
}

impl SeenConsumer {
    /// Whether the stream has the consumer with the same definition.
    pub(super) fn is_current(&self, stream: Option<&KnownStream>) -> bool {
        self.revision.is_some() && self.revision == stream.and_then(|it| it.revision_of(self.id))
    }
}

impl AwaitedStream {
    /// Returns whether anybody still waits. A list from before a dispatcher's exchange is no news to it.
    fn wake_ready(&mut self, ready: ReadyGroups) -> bool {
        for (id, exchanges) in &ready.groups {
            if let Some(waiters) = self.waiters.get_mut(id) {
                let woken = waiters.extract_if(.., |(seen, _)| seen.exchanges <= *exchanges);
                woken.for_each(|(_, sender)| _ = sender.send(*exchanges));
            }
        }
        self.ready = ready;
        while let Some(first) = self.waiters.first_entry()
            && first.get().iter().all(|(_, sender)| sender.is_closed())
        {
            first.remove();
        }
        !self.waiters.is_empty()
    }
}
