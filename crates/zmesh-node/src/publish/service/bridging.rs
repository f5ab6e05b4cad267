//! Shell: What a [`Bridge`](crate::publish::Bridge) needs from the service, beyond a subscription.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::Participant;

use super::{CONFIRM_TIMEOUT, Publishing, Service};
use crate::publish::error::SubscribeError;
use crate::publish::message::{Loss, Message};
use crate::publish::publisher::Publisher;

impl Service {
    /// Adds a pattern that may have a queue group of its own, and returns its id.
    pub(in crate::publish) fn add_in_group(
        &self,
        subscription: u64,
        pattern: &str,
        group: Option<&str>,
    ) -> Result<u64, SubscribeError> {
        let added = self.subscribing.lock().table.add(subscription, pattern, "", group);
        self.work.notify_one();
        added.ok_or(SubscribeError::TooMany)
    }

    /// Withdraws a pattern but continues to receive for it. Returns the revision of the change.
    pub(in crate::publish) fn withdraw(&self, id: u64) -> u64 {
        // The open batch would go on choosing the pattern.
        self.send_batch();
        let revision = self.subscribing.lock().table.retire(id);
        self.work.notify_one();
        revision
    }

    /// Waits until the publishers have confirmed a revision, and the messages that they announced
    /// for the subscription's withdrawn patterns have arrived or are lost.
    pub(in crate::publish) async fn settled(
        self: &Arc<Self>,
        node: &Mesh,
        subscription: u64,
        revision: u64,
    ) {
        self.register(node, revision, CONFIRM_TIMEOUT).await;
        // An arrival notifies nobody, and is rarely later than the confirmation.
        let poll = Duration::from_millis(5);
        self.wait_for(|table| table.awaits_retired(subscription).then_some(poll)).await;
    }

    /// Whether a message may have recipients, other than the local patterns that `is_skipped`.
    pub(in crate::publish) fn has_recipients(
        &self,
        node: &Mesh,
        subject: &str,
        is_skipped: impl Fn(u64) -> bool,
    ) -> bool {
        let publishing = self.current(node);
        publishing.is_announcing
            || publishing.table.has_recipients(|| self.clock.now(), &self.own, subject, is_skipped)
    }

    /// Looks at the subscriptions that this node serves.
    pub(in crate::publish) fn inspect<T>(
        &self,
        node: &Mesh,
        see: impl FnOnce(&Publisher) -> T,
    ) -> T {
        see(&self.current(node).table)
    }

    fn current(&self, node: &Mesh) -> MutexGuard<'_, Publishing> {
        let mut publishing = self.publishing.lock();
        // A refresh would end the open batch.
        if publishing.links.revision != Some(node.peers_revision()) {
            self.refresh(node, self.clock.now(), &mut publishing);
        }
        publishing
    }

    pub(in crate::publish) fn take_missed(&self, id: u64) -> Vec<u64> {
        self.subscribing.lock().table.take_missed(id)
    }

    /// The next message or loss of a subscription, if one is queued.
    pub(in crate::publish) fn take(&self, id: u64) -> Option<Result<Message, Loss>> {
        let (subscribing, taken) = self.take_next(id);
        self.release(subscribing, &[]);
        taken
    }
}
