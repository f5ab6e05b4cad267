//! A job queue. One operation enqueues a job, and ends when a worker's acknowledgement of it is
//! confirmed.
//!
//! Both systems get the same client: producers pipeline their jobs, 16 workers take jobs of which
//! up to 1,024 are requested ahead, and acknowledgements are pipelined. A job takes no time. A
//! worker of zmesh does not report the confirmation of its own acknowledgements, so with both
//! systems it passes the job to the producer, which acknowledges it.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use zmesh::Node;
use zmesh::log::groups::{Delivery, GroupOptions, GroupPolicy, Worker};
use zmesh::log::{Log, Record, Start, Topic};
use zmesh_testkit::processes::DEADLINE;

use super::cases::{VALUE, key_name};
use super::connection::Endpoint;
use super::nats;

const WORKERS: usize = 16;
const BATCH: usize = 512;
/// The limit on unacknowledged jobs. It exceeds the jobs in flight, so it throttles neither system.
const PENDING: u32 = 4_096;

/// A producer of a queue whose workers are running.
#[derive(Clone)]
pub(crate) struct Slot {
    queue: Queue,
    pending: Arc<Pending>,
}

#[derive(Clone)]
enum Queue {
    Jetstream(nats::Slot),
    Zmesh { topic: Topic, _worker: Arc<Worker> },
}

/// The last job id, and the producers that wait for their jobs. A job starts with its id.
#[derive(Default)]
struct Pending(Mutex<(u64, HashMap<u64, oneshot::Sender<Handled>>)>);

/// A job that a worker has handled, and that is not acknowledged yet.
#[expect(clippy::large_enum_variant, reason = "a box would add to what is measured")]
enum Handled {
    /// The connection for acknowledgements, and the reply subject.
    Jetstream(nats::Slot, String),
    Zmesh(Delivery),
}

impl Slot {
    pub(crate) async fn zmesh(node: &Node, is_ordered: bool) -> Self {
        let [topic, consumed] =
            [(); 2].map(|()| Log::new(node).with_timeout(DEADLINE).topic("jobs"));
        let group = consumed.group("workers");
        let pending = Arc::<Pending>::default();
        let policy = GroupPolicy::default().ordered_by_key(is_ordered);
        let options = GroupOptions { member_pending_max: PENDING, ..GroupOptions::default() };
        group.create_with(Start::End, options, policy).await.unwrap();
        let shared = Arc::clone(&pending);
        let worker =
            group.worker("w").concurrency(WORKERS).prefetch_max(2 * BATCH).start(move |job| {
                shared.complete(id_of(&job.record.value), Handled::Zmesh(job.into_delivery()));
                async { Ok(()) }
            });
        let _worker = Arc::new(worker.await.unwrap());
        Self { queue: Queue::Zmesh { topic, _worker }, pending }
    }

    pub(crate) async fn jetstream(server: &Endpoint) -> Self {
        let (out, messages) = mpsc::unbounded_channel();
        let messages = Arc::new(tokio::sync::Mutex::new(messages));
        let acks = nats::Slot::connect(server).await.unwrap();
        let pending = Arc::<Pending>::default();
        acks.create_consumer(PENDING).await;
        nats::await_consumer(server).await;
        tokio::spawn(nats::pull(server.clone(), BATCH, out));
        for _ in 0..WORKERS {
            let messages = messages.clone();
            let acks = acks.clone();
            let pending = pending.clone();
            tokio::spawn(async move {
                loop {
                    let Some((reply, value)) = messages.lock().await.recv().await else { return };
                    pending.complete(id_of(&value), Handled::Jetstream(acks.clone(), reply));
                }
            });
        }
        Self { queue: Queue::Jetstream(nats::Slot::connect(server).await.unwrap()), pending }
    }

    pub(crate) async fn run(&self, key: u64) {
        let (value, handled) = self.pending.add();
        match &self.queue {
            Queue::Jetstream(slot) => slot.append(nats::STREAM, &value).await,
            Queue::Zmesh { topic, .. } => {
                topic.append(Record::with_key(key_name(key), value)).await.unwrap();
            }
        }
        handled.await.unwrap().acknowledge().await;
    }
}

impl Pending {
    /// Returns a new job, and the channel on which a worker returns it.
    fn add(&self) -> (Vec<u8>, oneshot::Receiver<Handled>) {
        let (done, handled) = oneshot::channel();
        let mut value = VALUE.to_vec();
        let (id, waiting) = &mut *self.0.lock();
        *id += 1;
        waiting.insert(*id, done);
        value[..8].copy_from_slice(&id.to_le_bytes());
        (value, handled)
    }

    /// Returns a job to its producer. A redelivered job counts once.
    fn complete(&self, id: u64, handled: Handled) {
        let producer = self.0.lock().1.remove(&id);
        match producer {
            Some(producer) => drop(producer.send(handled)),
            None => drop(tokio::spawn(handled.acknowledge())),
        }
    }
}

impl Handled {
    async fn acknowledge(self) {
        match self {
            Self::Jetstream(acks, reply) => drop(acks.request(&reply, b"+ACK").await.unwrap()),
            Self::Zmesh(delivery) => delivery.ack().await.unwrap(),
        }
    }
}

fn id_of(job: &[u8]) -> u64 {
    u64::from_le_bytes(*job.first_chunk().unwrap())
}
