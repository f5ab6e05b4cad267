//! Shell: Further mailboxes, by which the ports that share some work find and reach each other.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;
use zmesh_mesh::internals::*;

use super::Router;
use crate::memory::{Priority, Reservation};
use crate::nats::hub::SessionHub;
use crate::publish::{self, PatternId};

/// The memory of a message once it is decoded: this much, and a multiple of its size.
const MAIL_BYTES: usize = 128;
const MAIL_FACTOR: usize = 4;

/// A message, and its memory.
pub(in crate::nats) type PortMail = (Bytes, Reservation);

pub(in crate::nats) struct MailboxAddress {
    subject: String,
    /// Empty if each port gets every message of the others.
    group: String,
}

/// This port's end of a mailbox.
pub(in crate::nats) struct PortMailbox {
    router: Arc<Router>,
    address: MailboxAddress,
    patterns: Vec<PatternId>,
    sender: mpsc::UnboundedSender<PortMail>,
    pub(in crate::nats) received: mpsc::UnboundedReceiver<PortMail>,
}

impl MailboxAddress {
    /// In a queue, the members take turns. They include those of the sender.
    pub(in crate::nats) fn new(name: &str, is_queue: bool) -> Self {
        let group = if is_queue { name } else { "" }.to_owned();
        Self { subject: format!("%port.nats.{name}"), group }
    }

    /// Whether another port is a member.
    pub(in crate::nats) fn is_shared(&self, router: &Router) -> bool {
        router.bridge.has_member_elsewhere(&self.subject, &self.group)
    }
}

impl PortMailbox {
    pub(in crate::nats) fn new(router: Arc<Router>, address: MailboxAddress) -> Self {
        let (sender, received) = mpsc::unbounded_channel();
        Self { router, address, patterns: Vec::new(), sender, received }
    }

    /// Sets the number of members at this port, as far as the node's limit of subscriptions allows.
    /// What is in transit for a former member still arrives.
    pub(in crate::nats) fn set_members(&mut self, members: usize) {
        let router = &self.router;
        let MailboxAddress { subject, group } = &self.address;
        let group = self.is_queue().then_some(group.as_str());
        let members = if self.is_queue() { members } else { members.min(1) };
        let mut state = router.state.lock();
        for pattern in self.patterns.drain(members.min(self.patterns.len())..) {
            state.revision = router.bridge.withdraw(pattern);
            state.withdrawn.push((None, pattern));
            router.withdrawn.notify_one();
        }
        while self.patterns.len() < members
            && let Ok((pattern, _)) = router.bridge.add(subject, group)
        {
            router.mailboxes.lock().insert(pattern, self.sender.clone());
            self.patterns.push(pattern);
        }
    }

    /// Sends a message at most once. Returns whether it has a recipient.
    pub(in crate::nats) async fn send(&self, payload: Bytes) -> bool {
        self.router.bridge.send_to(&self.address.subject, payload).await.is_ok_and(|it| it > 0)
    }

    pub(in crate::nats) fn is_queue(&self) -> bool {
        !self.address.group.is_empty()
    }

    pub(in crate::nats) fn is_shared(&self) -> bool {
        self.address.is_shared(&self.router)
    }
}

impl Drop for PortMailbox {
    fn drop(&mut self) {
        self.set_members(0);
    }
}

impl Router {
    /// Passes a message to its [`PortMailbox`]. Returns whether it has one.
    pub(super) fn sort_mail(&self, hub: &mut SessionHub, message: &publish::Message) -> bool {
        let Some(sender) = self.mailboxes.lock().get(&message.pattern).cloned() else {
            return false;
        };
        let bytes = MAIL_BYTES + MAIL_FACTOR * message.payload.len();
        let memory = self.node.budget().try_reserve(bytes, Priority::Subscription);
        let is_sent = memory.is_ok_and(|it| sender.send((message.payload.clone(), it)).is_ok());
        hub.outboxes.totals.dropped += u64::from(!is_sent);
        true
    }
}
