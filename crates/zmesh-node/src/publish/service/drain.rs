//! Shell: The part of pub/sub in a node's lifecycle.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use zmesh_base::{NodeId, SmallMap};
use zmesh_mesh::lifecycle::{Draining, LastTick, Participant, Stage};

use super::{CONFIRM_TIMEOUT, Service};
use crate::publish::error::names;
use crate::publish::publisher::FlushOf;
use crate::publish::subscriber::Subscriber;
use crate::publish::wire::{BURST, PublishEnvelope, TickPosition};
use zmesh_mesh::Mesh;

/// How long to wait for messages in transit from publishers that confirm without final counts.
const TRANSIT_GRACE: Duration = Duration::from_millis(50);

impl Participant for Service {
    fn drain(self: Arc<Self>, stage: Stage) -> Draining {
        Box::pin(async move {
            match stage {
                Stage::Intake => self.leave_groups().await,
                Stage::Work => self.until(Subscriber::is_all_processed).await,
                Stage::Output => self.flushed().await,
                Stage::Claims => {}
            }
        })
    }

    fn unfinished(&self, stage: Stage) -> usize {
        match stage {
            Stage::Intake => self.subscribing.lock().table.still_sending(),
            Stage::Work => self.subscribing.lock().table.unprocessed(),
            Stage::Output => self.pending.load(Ordering::SeqCst),
            Stage::Claims => 0,
        }
    }

    fn send_batch(&self) {
        self.sealed(&mut self.publishing.lock());
    }

    fn interrupted(&self, nodes: &[NodeId]) {
        let table = &mut self.subscribing.lock().table;
        nodes.iter().for_each(|node| table.joined(Some(node)));
        self.work.notify_one();
    }

    fn lost(&self, node: &NodeId, was_silent: bool) {
        self.publishing.lock().table.lost(self.clock.now(), node, was_silent);
    }

    fn settle(self: Arc<Self>, node: Mesh, limit: Duration) -> Option<Draining> {
        if !self.sealed(&mut self.publishing.lock()).has_unacknowledged(&self.own) {
            return None;
        }
        Some(Box::pin(async move {
            let missing = self.acknowledged(&node, FlushOf::Recent, limit).await;
            if !missing.is_empty() {
                tracing::warn!(
                    nodes = names(&missing),
                    "stopping without an acknowledgement: these subscribers may lack published messages"
                );
            }
        }))
    }

    fn last_ticks(&self) -> Vec<LastTick> {
        let mut publishing = self.publishing.lock();
        let links = Arc::clone(&publishing.links);
        let mut counts = SmallMap::from_iter(self.sealed(&mut publishing).final_counts());
        if self.has_task.load(Ordering::Acquire) {
            // The same tick tells the publishers that the subscriptions have ended.
            let table = &self.subscribing.lock().table;
            for node in
                links.announced.keys().filter(|it| !links.is_idle(it) || table.registers_with(it))
            {
                counts.entry(node).or_default();
            }
        }
        counts.remove(&self.own);
        let head = |counts: &[_]| {
            PublishEnvelope::head(self.incarnation, TickPosition::default(), counts, None).freeze()
        };
        counts.into_iter().map(|(node, counts)| (node.clone(), BURST, head(&counts))).collect()
    }
}

impl Service {
    /// Leaves the queue groups, and waits for the messages in transit.
    async fn leave_groups(&self) {
        let Some(revision) = self.subscribing.lock().table.leave_groups() else { return };
        self.work.notify_one();
        self.confirmed(revision, CONFIRM_TIMEOUT).await;
        self.until(|table| table.still_sending() == 0).await;
        tokio::time::sleep(TRANSIT_GRACE).await;
        self.until(Subscriber::has_all_arrived).await;
        let mut subscribing = self.subscribing.lock();
        subscribing.table.close_members();
        let woken = subscribing.table.take_woken();
        self.release(subscribing, &woken);
    }

    async fn until(&self, holds: impl Fn(&Subscriber) -> bool) {
        self.wait_for(|table| (!holds(table)).then_some(Duration::MAX)).await;
    }

    async fn flushed(&self) {
        loop {
            let mut progressed = std::pin::pin!(self.progressed.notified());
            // Register before checking, so that no notification is missed.
            progressed.as_mut().enable();
            if self.pending.load(Ordering::SeqCst) == 0 {
                break;
            }
            progressed.await;
        }
        let later = || self.clock.now() + CONFIRM_TIMEOUT;
        let is_catching_up = || self.sealed(&mut self.publishing.lock()).is_catching_up();
        self.retry(|| if is_catching_up() { Err(later()) } else { Ok(()) }).await;
    }

    /// Makes a drain wait for a publication until the guard is dropped.
    pub(in crate::publish) fn pending(&self) -> PendingPublish<'_> {
        self.pending.fetch_add(1, Ordering::SeqCst);
        PendingPublish(self)
    }
}

/// A publication that has begun and is waiting.
pub(in crate::publish) struct PendingPublish<'a>(&'a Service);

impl Drop for PendingPublish<'_> {
    fn drop(&mut self) {
        if self.0.pending.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.progressed.notify_waiters();
        }
    }
}
