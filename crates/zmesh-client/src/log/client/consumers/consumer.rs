//! Shell: A consumer, which fetches records, sends heartbeats and leaves its consumer group
//! gracefully.
//!
//! [Fetching](super::fetching) runs in the background, so that cancelling a call loses no record.
//!
//! Invariant: every fetched record is either returned to the caller or released to the consumer
//! group.

use std::future::poll_fn;
#[cfg(feature = "stream")]
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use zmesh_base::{Effect, erased, watch};
use zmesh_commands::log::consumers::{BATCH_MAX, GroupOptions};
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::{Item, Phase};

use super::delivery::Delivery;
use super::error::{GroupError, node_stopped};
use super::fetching;
use super::group::Group;
use super::joined::{DemandGuard, JoinedConsumer, QueuePriority, join};

/// Options for joining a consumer group, created by [`Group::consumer`].
#[derive(Clone, Debug)]
#[must_use = "the consumer does not join until `join` is called"]
pub struct ConsumerBuilder {
    group: Group,
    name: String,
    prefetch: u32,
    /// See [`QueuePriority`].
    pub(super) worker: Option<Arc<Notify>>,
}

/// A consumer in a consumer group, created by [`Group::consumer`]. It sends heartbeats until it is
/// dropped.
///
/// Dropping it leaves the consumer group in the background, like [`leave`](Self::leave). So does a
/// [drain](zmesh_mesh::Mesh::drain) of its node.
///
/// # Examples
///
/// ```no_run
/// # async fn example(group: zmesh::log::groups::Group) -> Result<(), zmesh::log::groups::GroupError> {
/// let mut consumer = group.consumer("w1").join().await?;
/// for _ in 0..10 {
///     let delivery = consumer.next().await?;
///     println!("{:?}, try {}", delivery.record.value, delivery.tries);
///     delivery.ack().await?;
/// }
/// consumer.leave().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Consumer {
    pub(super) consumer: Arc<JoinedConsumer>,
    /// Set while the stream or a worker waits for a record.
    waits: Option<DemandGuard>,
    /// An error that [`fetch`](Self::fetch) found behind its records, for the next call.
    error: Option<GroupError>,
    /// The stream has yielded a terminal error.
    #[cfg(feature = "stream")]
    has_ended: bool,
}

impl Group {
    /// Prepares to join under `name`, which consists of letters, digits, `.`, `_` and `-`. Joining
    /// creates a missing consumer group with default options, and replaces any consumer of the same
    /// name.
    pub fn consumer(&self, name: impl Into<String>) -> ConsumerBuilder {
        ConsumerBuilder::new(self.clone(), name.into())
    }
}

impl ConsumerBuilder {
    pub(crate) fn new(group: Group, name: String) -> Self {
        Self { group, name, prefetch: 0, worker: None }
    }

    /// Sets the number of records to prefetch [default: 0; at most 1,024]. Prefetching improves
    /// throughput for small records. However, prefetched records are reserved for this consumer
    /// while others may be idle, and their [ack timeout](GroupOptions::ack_timeout) is already
    /// running; they are released when it expires.
    pub fn prefetch(mut self, records: u32) -> Self {
        self.prefetch = records.min(u32::try_from(BATCH_MAX).unwrap_or(u32::MAX));
        self
    }

    /// Joins the consumer group.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; with [`Effect::Unknown`](zmesh_base::Effect::Unknown) an orphaned consumer
    /// may remain in the consumer group until its session times out.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the join: an orphaned consumer may remain in the
    /// consumer group until its session times out.
    #[erased]
    pub async fn join(self) -> Result<Consumer, GroupError> {
        let Self { group, name, prefetch, worker } = self;
        let node = group.topic().log().node.clone();
        if node.has_reached(Phase::Leaving) {
            return Err(node_stopped(Effect::None));
        }
        // Consumer ids are valid in one cluster only; another cluster requires a new join.
        let group = group.pinned().await?;
        let (member, options) = join(&group, &name).await?;
        let (out, buffer) = mpsc::channel(BATCH_MAX);
        let (leaves, left) = watch::channel(None);
        let consumer = Arc::new(JoinedConsumer {
            node: node.clone(),
            buffer: Mutex::new(buffer),
            wanted: AtomicU32::new(0),
            changed: Notify::new(),
            lost: Notify::new(),
            priority: worker.map(|worker| QueuePriority { is_empty: false.into(), worker }),
            stop: Mutex::default(),
            stop_changed: Notify::new(),
            closed: Notify::new(),
            member: AtomicU64::new(member),
            options: Mutex::new(options),
            failure: Mutex::default(),
            release: Mutex::default(),
            left,
        });
        node.take_part(&consumer);
        if node.has_reached(Phase::Leaving) {
            consumer.close();
        }
        let task = fetching::start(Arc::clone(&consumer), group, name, prefetch, out);
        node.spawn_task(async move { drop(leaves.send_replace(Some(task.await))) });
        Ok(Consumer {
            consumer,
            waits: None,
            error: None,
            #[cfg(feature = "stream")]
            has_ended: false,
        })
    }
}

impl Consumer {
    /// Waits for the next record.
    ///
    /// # Errors
    ///
    /// [`GroupError`]. After a [retryable](GroupError::is_retryable) error, call this again. After
    /// any other error the consumer has left and must join again to continue. Examples are
    /// [`Refusal::NoGroup`](zmesh_commands::log::consumers::Refusal::NoGroup)
    /// (the consumer group was deleted), [`GroupError::TopicRemade`] (the
    /// topic was deleted and recreated) and
    /// [`OtherCluster`](crate::replica::ClientError::OtherCluster) (the cluster was replaced). With
    /// [`Stopped`](crate::replica::ClientError::Stopped), the node is draining or has stopped.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing: the next call returns the record.
    pub async fn next(&mut self) -> Result<Delivery, GroupError> {
        self.waits = None;
        let _waits = self.consumer.want(1);
        poll_fn(|cx| self.poll_receive(cx)).await
    }

    /// Waits for at least one record, then returns as many as are available, up to `max` (at most
    /// 1,024).
    ///
    /// # Errors
    ///
    /// As [`next`](Self::next).
    ///
    /// # Cancel safety
    ///
    /// As [`next`](Self::next).
    pub async fn fetch(&mut self, max: usize) -> Result<Vec<Delivery>, GroupError> {
        let max = max.clamp(1, BATCH_MAX);
        self.waits = None;
        let _waits = self.consumer.want(u32::try_from(max).unwrap_or(1));
        poll_fn(|cx| self.poll_fetch(cx, max)).await
    }

    /// The options of the consumer group, as of the last heartbeat.
    pub fn options(&self) -> GroupOptions {
        self.consumer.options()
    }

    /// Asks the consumer group for this many records, possibly none, until some are received.
    pub(super) fn want(&mut self, records: usize) {
        self.waits = None;
        self.waits = Some(self.consumer.want(u32::try_from(records.min(BATCH_MAX)).unwrap_or(1)));
    }

    /// Polls for the records that have arrived, up to `max`.
    pub(super) fn poll_fetch(
        &mut self,
        cx: &mut Context<'_>,
        max: usize,
    ) -> Poll<Result<Vec<Delivery>, GroupError>> {
        let mut fetched = vec![ready!(self.poll_receive(cx))?];
        let mut buffer = self.consumer.buffer.lock();
        let now = self.consumer.node.clock().now();
        fetched.reserve(buffer.len().min(max));
        while fetched.len() < max && self.error.is_none() {
            match buffer.try_recv() {
                Ok(Ok(delivery)) => fetched.extend(self.consumer.hand_out(delivery, now)),
                Ok(Err(error)) => self.error = Some(error),
                Err(_empty) => break,
            }
        }
        Poll::Ready(Ok(fetched))
    }

    /// Leaves the consumer group gracefully. Stops fetching and releases the records that the
    /// application has not received, without counting an attempt. Then waits up to the [ack
    /// timeout](GroupOptions::ack_timeout) for the remaining deliveries to be settled or dropped.
    ///
    /// # Errors
    ///
    /// [`GroupError`]: the consumer group was not notified, and removes the consumer after the session timeout.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not stop the consumer from leaving.
    pub async fn leave(self) -> Result<(), GroupError> {
        let left = self.consumer.left();
        drop(self);
        left.await
    }

    /// Polls for the next valid delivery. Deliveries that expired in the buffer are released.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<Delivery, GroupError>> {
        let consumer = &self.consumer;
        let mut buffer = consumer.buffer.lock();
        if consumer.node.has_reached(Phase::Leaving) {
            return Poll::Ready(Err(node_stopped(Effect::None)));
        }
        self.error.take().map_or(Ok(()), Err)?;
        loop {
            let delivery = ready!(buffer.poll_recv(cx)).ok_or_else(|| consumer.why_ended())??;
            // A buffer slot is free.
            consumer.changed.notify_one();
            if let Some(delivery) = consumer.hand_out(delivery, consumer.node.clock().now()) {
                consumer.wanted.store(0, Ordering::Relaxed);
                return Poll::Ready(Ok(delivery));
            }
        }
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        *self.consumer.release.lock() = Some(self.consumer.node.hold(Item::Release));
        self.consumer.close();
    }
}

#[cfg(feature = "stream")]
impl futures_core::Stream for Consumer {
    type Item = Result<Delivery, GroupError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let Self { consumer, waits, .. } = &mut *self;
        waits.get_or_insert_with(|| consumer.want(1));
        let next = ready!(self.poll_receive(cx));
        self.waits = None;
        self.has_ended = next.as_ref().is_err_and(|error| !error.is_retryable());
        Poll::Ready(Some(next))
    }
}
