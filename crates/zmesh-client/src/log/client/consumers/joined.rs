//! Shell: The state of one consumer, which its handle, its tasks and a drain of its node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use zmesh_base::{Effect, Time, watch};
use zmesh_commands::log::consumers::GroupOptions;
use zmesh_commands::log::consumers::table::JoinGroup;
use zmesh_commands::log::jobs::StopReason;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::pending_count::Counted;
use zmesh_mesh::lifecycle::{Draining, Item, Participant, Stage};

use super::delivery::Delivery;
use super::error::{GroupError, node_stopped};
use super::group::Group;

/// A consumer that has joined.
#[derive(Debug)]
pub(super) struct JoinedConsumer {
    pub(super) node: Mesh,
    /// The fetched records that the application has not received, and retryable errors.
    pub(super) buffer: Mutex<mpsc::Receiver<Result<Delivery, GroupError>>>,
    /// The number of records that the application is waiting for.
    pub(super) wanted: AtomicU32,
    /// Notified when more records may be needed.
    pub(super) changed: Notify,
    /// Notified when the consumer group no longer knows this consumer.
    pub(super) lost: Notify,
    /// Present if its worker has other consumers, which wait for this one's turn to end.
    pub(super) priority: Option<QueuePriority>,
    /// What keeps it from taking records, and notified when that changes.
    pub(super) stop: Mutex<Option<StopReason>>,
    pub(super) stop_changed: Notify,
    /// Notified when the consumer has to leave.
    pub(super) closed: Notify,
    /// The consumer id, which changes on every rejoin.
    pub(super) member: AtomicU64,
    /// The options of the consumer group, as of the last heartbeat.
    pub(super) options: Mutex<GroupOptions>,
    /// The terminal error that ended fetching.
    pub(super) failure: Mutex<Option<GroupError>>,
    /// Makes a stop of the node wait, from the drop of the handle until the consumer has left.
    pub(super) release: Mutex<Option<Counted>>,
    /// The result of leaving. The channel closes if the node stops first.
    pub(super) left: watch::Receiver<Option<Result<(), GroupError>>>,
}

/// Tells a worker whether the consumer group of a consumer has records.
#[derive(Debug)]
pub(super) struct QueuePriority {
    pub(super) is_empty: AtomicBool,
    /// Notified when that changes.
    pub(super) worker: Arc<Notify>,
}

impl JoinedConsumer {
    /// Has the consumer group show that this keeps the consumer from taking records, or no longer does.
    pub(super) fn set_stopped(&self, reason: StopReason, is_stopped: bool) {
        let mut stop = self.stop.lock();
        if (*stop == Some(reason)) != is_stopped {
            *stop = is_stopped.then_some(reason);
            self.stop_changed.notify_one();
        }
    }

    pub(super) fn set_empty(&self, is_empty: bool) {
        if let Some(priority) = &self.priority
            && priority.is_empty.swap(is_empty, Ordering::Relaxed) != is_empty
        {
            priority.worker.notify_one();
        }
    }

    pub(super) fn member(&self) -> u64 {
        self.member.load(Ordering::Relaxed)
    }

    pub(super) fn options(&self) -> GroupOptions {
        *self.options.lock()
    }

    /// Requests `records` records until the returned guard is dropped.
    pub(super) fn want(self: &Arc<Self>, records: u32) -> DemandGuard {
        self.wanted.store(records, Ordering::Relaxed);
        self.changed.notify_one();
        DemandGuard(Arc::clone(self))
    }

    /// Passes a delivery to the application if it belongs to the current consumer id and has not
    /// expired. Otherwise another consumer may already hold the record or have processed it.
    ///
    /// The buffer must be locked, so that a drain that closes it also counts this delivery.
    pub(super) fn hand_out(&self, delivery: Delivery, now: Time) -> Option<Delivery> {
        let is_current = delivery.member() == self.member() && now < delivery.expires();
        is_current.then(|| delivery.seen(self.node.hold(Item::Delivery)))
    }

    /// Stops fetching, releases the buffered records, and makes the consumer leave.
    pub(super) fn close(&self) {
        let mut buffer = self.buffer.lock();
        buffer.close();
        while buffer.try_recv().is_ok() {}
        self.closed.notify_one();
    }

    /// Waits until the consumer has left.
    pub(super) fn left(&self) -> impl Future<Output = Result<(), GroupError>> + use<> {
        let mut left = self.left.clone();
        async move {
            let left = left.wait_for(Option::is_some).await.ok().and_then(|left| left.clone());
            left.ok_or(node_stopped(Effect::Unknown))?
        }
    }

    /// Why no more records arrive. The failure is reported once.
    pub(super) fn why_ended(&self) -> GroupError {
        match &mut *self.failure.lock() {
            Some(failure) => std::mem::replace(failure, GroupError::Left),
            None => node_stopped(Effect::None),
        }
    }
}

impl Participant for JoinedConsumer {
    fn drain(self: Arc<Self>, stage: Stage) -> Draining {
        Box::pin(async move {
            match stage {
                Stage::Intake | Stage::Output => {}
                Stage::Work => self.close(),
                // If this fails, the session times out. No record depends on it.
                Stage::Claims => drop(self.left().await),
            }
        })
    }
}

/// Held while a caller waits for records.
#[derive(Debug)]
pub(super) struct DemandGuard(Arc<JoinedConsumer>);

impl Drop for DemandGuard {
    fn drop(&mut self) {
        self.0.wanted.store(0, Ordering::Relaxed);
    }
}

pub(super) async fn join(group: &Group, name: &str) -> Result<(u64, GroupOptions), GroupError> {
    group.command(JoinGroup { group: group.name().to_owned(), name: name.to_owned() }).await
}
