//! Shell: The [dispatchers](super::dispatcher) of a port. One starts with its first input, or when a
//! client subscribes to the deliver subject of a push consumer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use zmesh_base::future::boxed;
use zmesh_base::{SmallMap, SmallSet};
use zmesh_mesh::internals::*;

use super::appender::StreamAppender;
use super::backend::PAGE_BYTES;
use super::dispatcher::{ConsumerDispatcher, DispatcherInput};
use super::readiness::ConsumerReadiness;
use super::reads::StreamReads;
use crate::access::Identity;
use crate::log::ValidName;
use crate::nats::hub::StreamRecipients;
use crate::nats::subscriptions::{Audience, ClientId};

/// The most and the least time between two searches for the subscribers of push consumers.
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(1);
const SEARCH_INTERVAL_MIN: Duration = Duration::from_millis(2);
/// The pause after a search is so many times as long, so that searching takes a small share of the time.
const SEARCH_PAUSE_FACTOR: u32 = 8;
/// What each bound consumer adds to the time between two restarts, which wake all dispatchers.
const RESTART_INTERVAL_STEP: Duration = Duration::from_millis(2);
/// How long a dispatcher may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The queues of one consumer's dispatchers. The tickets of their inputs bound them.
type DispatcherQueues = SmallMap<Identity, mpsc::UnboundedSender<DispatcherInput>>;

pub(super) struct ConsumerDispatchers {
    appender: Arc<StreamAppender>,
    /// By topic and consumer group.
    running: Mutex<BTreeMap<(Bytes, Bytes), DispatcherQueues>>,
    reads: Arc<StreamReads>,
    readiness: Arc<ConsumerReadiness>,
}

impl ConsumerDispatchers {
    pub(super) fn new(appender: Arc<StreamAppender>) -> Self {
        let reads = Arc::new(StreamReads::new(appender.router.node.budget(), PAGE_BYTES as usize));
        let readiness = Arc::new(ConsumerReadiness::new(Arc::clone(&appender.catalog)));
        Self { appender, running: Mutex::default(), reads, readiness }
    }

    pub(super) fn send(
        self: &Arc<Self>,
        topic: &ValidName,
        group: &ValidName,
        identity: &Identity,
        input: DispatcherInput,
    ) {
        let Some(log) = self.appender.catalog.log() else { return };
        let key = || (Bytes::clone(topic), Bytes::clone(group));
        let mut running = self.running.lock();
        let queue =
            running.entry(key()).or_default().entry(identity.clone()).or_insert_with(|| {
                let (queue, inputs) = mpsc::unbounded_channel();
                let appender = Arc::clone(&self.appender);
                let topic = log.on_behalf_of(identity).topic(topic.clone());
                let dispatcher = ConsumerDispatcher::new(
                    appender,
                    Arc::clone(&self.reads),
                    Arc::clone(&self.readiness),
                    topic,
                    group.clone(),
                    identity.clone(),
                    inputs,
                );
                tokio::spawn(boxed(Arc::clone(self).run(key(), identity.clone(), dispatcher)));
                queue
            });
        let _port_has_stopped = queue.send(input);
    }

    /// Returns the number of pull requests that wait for a consumer at this port. By then, the
    /// messages that were being taken have been delivered.
    pub(super) async fn waiting(&self, topic: &Bytes, group: &[u8]) -> usize {
        let key = (topic.clone(), Bytes::copy_from_slice(group));
        let queues = self.running.lock().get(&key).cloned().unwrap_or_default();
        let mut waiting = 0;
        for queue in queues.values() {
            let (count, counted) = oneshot::channel();
            let _has_ended = queue.send(DispatcherInput::Count(count));
            waiting +=
                timeout(ANSWER_TIMEOUT, counted).await.ok().and_then(Result::ok).unwrap_or(0);
        }
        waiting
    }

    /// Ends the pull requests of a client.
    pub(super) async fn dismiss(&self, client: ClientId) {
        let (done, mut all_done) = mpsc::channel(1);
        for queue in self.running.lock().values().flat_map(|it| it.values()) {
            let _has_ended = queue.send(DispatcherInput::Dismiss(client, done.clone()));
        }
        drop(done);
        let _late = timeout(ANSWER_TIMEOUT, all_done.recv()).await;
    }

    /// Connects push consumers with their subscribers, until the port stops. A dispatcher is woken
    /// when they change, and restarted now and then in case it has failed.
    pub(super) async fn bind_subscribers(self: &Arc<Self>) {
        let StreamAppender { router, catalog, .. } = &*self.appender;
        let mut changes = catalog.changes();
        let clock = router.node.clock();
        let mut known = BTreeMap::<_, Vec<Identity>>::new();
        let mut next_restart = clock.now();
        loop {
            let streams = catalog.select(|it| !it.pushed.is_empty());
            let began = clock.now();
            let mut earlier = std::mem::take(&mut known);
            let restarts = next_restart <= began;
            if restarts {
                let steps =
                    RESTART_INTERVAL_STEP * u32::try_from(earlier.len()).unwrap_or(u32::MAX);
                next_restart = began + SEARCH_INTERVAL_MAX.max(steps);
            }
            for stream in &streams {
                for pushed in &stream.pushed {
                    let to = StreamRecipients {
                        subject: &pushed.pushes_to,
                        audience: Audience::All,
                        topic: Some(&stream.topic),
                    };
                    let key = (Bytes::clone(&stream.topic), pushed.id);
                    let before = earlier.remove(&key).unwrap_or_default();
                    let bound = router.with(|hub| hub.bound_identities(to, None));
                    let wakes = restarts || bound != before;
                    for identity in
                        SmallSet::from_iter(bound.iter().chain(&before).filter(|_| wakes))
                    {
                        let Ok(group) = Bytes::from(pushed.name.clone()).try_into() else { break };
                        self.send(&stream.topic, &group, identity, DispatcherInput::Subscribers);
                    }
                    known.extend((!bound.is_empty()).then_some((key, bound)));
                }
            }
            let pause = clock.instant(began).elapsed() * SEARCH_PAUSE_FACTOR;
            sleep(pause.clamp(SEARCH_INTERVAL_MIN, SEARCH_INTERVAL_MAX)).await;
            tokio::select! {
                _ = changes.changed() => {}
                _ = timeout(SEARCH_INTERVAL_MAX, router.resubscribed.notified()), if !streams.is_empty() => {}
            }
        }
    }

    async fn run(
        self: Arc<Self>,
        key: (Bytes, Bytes),
        identity: Identity,
        mut dispatcher: ConsumerDispatcher,
    ) {
        loop {
            dispatcher.run().await;
            // Inputs are sent under this lock, so none is lost.
            let mut running = self.running.lock();
            if dispatcher.inputs.is_empty() {
                let mut others = running.remove(&key).unwrap_or_default();
                others.remove(&identity);
                return running.extend((!others.is_empty()).then_some((key, others)));
            }
        }
    }
}
