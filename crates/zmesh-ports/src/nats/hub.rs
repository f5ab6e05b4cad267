//! Shell: Delivers messages to the clients of one port. It never waits, and never calls the mesh.

mod streams;

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::SmallSet;

use super::decoder::{self, Message, NatsInput, Operation, is_space};
use super::headers;
use super::inboxes::{self, Awaited, ReplyOrigins};
use super::outboxes::{Outboxes, Pause};
use super::subscriptions::{Audience, ClientId, InterestId, SubjectTable};
use super::trie::is_subject;
use crate::id::NodeId;
use crate::port::caller::Caller;
use crate::port::payload::for_client;
use crate::port::subject::unescape;
use crate::publish::{self, PatternId};
pub(super) use streams::{DrainHolds, RecipientState, StreamRecipients};

/// The state that the sessions of a port share.
#[derive(Debug)]
pub(super) struct SessionHub {
    pub(super) table: SubjectTable,
    pub(super) outboxes: Outboxes,
    pub(super) origins: ReplyOrigins,
    pub(super) awaited: Awaited,
    /// The interest of each pattern that the mesh may send messages for.
    pub(super) by_pattern: BTreeMap<PatternId, InterestId>,
    /// The interests of the current message. The buffer is reused.
    found: Vec<InterestId>,
}

/// The outcome of a message.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HubOutcome {
    /// The number of recipients.
    pub(super) count: usize,
    /// Whether the subject is an inbox whose owner is at this port.
    pub(super) is_owned: bool,
    /// Whether queue group members of this port match, but the mesh is to choose among them.
    pub(super) has_members: bool,
    pub(super) pause: Option<Pause>,
}

/// Who chooses the members of queue groups.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum QueueChooser {
    Hub,
    Mesh,
}

impl SessionHub {
    /// Creates a hub. `id` distinguishes its inboxes from those of all other ports.
    pub(super) fn new(caller: Caller, id: u64) -> Self {
        let (table, origins, by_pattern, found) = Default::default();
        let outboxes = Outboxes::new(caller);
        let awaited = Awaited::new(id);
        Self { table, outboxes, origins, awaited, by_pattern, found }
    }

    /// Delivers a message to the matching subscriptions.
    pub(super) fn publish(
        &mut self,
        message: &Message<'_>,
        audience: Audience,
        chooser: QueueChooser,
    ) -> HubOutcome {
        let Self { table, outboxes, awaited, found, .. } = self;
        let mut delivered = HubOutcome::default();
        if awaited.owns(message.subject) {
            delivered.count = awaited.complete(message).into();
            delivered.is_owned = true;
        }
        table.choose(message.subject, audience, found);
        delivered.pause = outboxes.with_message(message, awaited.owns(message.reply), |send| {
            for &id in found.iter() {
                let Some(interest) = table.interest(id) else { continue };
                let is_owner = inboxes::is_owner(&interest.pattern);
                let before = delivered.count;
                if chooser == QueueChooser::Mesh && interest.group.is_some() {
                    delivered.has_members = true;
                } else {
                    delivered.count += table.deliver(id, audience, &mut *send);
                }
                // A subscriber that may not receive the reply must not keep it from another port.
                delivered.is_owned |= is_owner && delivered.count > before;
            }
        });
        delivered
    }

    /// Delivers a message for which the mesh has chosen an interest. If that is a member who has
    /// left its queue group, another member takes its place.
    pub(super) fn deliver(&mut self, mut id: InterestId, message: &Message<'_>) -> HubOutcome {
        let Self { table, outboxes, awaited, found, .. } = self;
        let left = table.interest(id).filter(|it| it.is_retired && it.group.is_some());
        if let Some(left) = left {
            table.choose(message.subject, Audience::All, found);
            let is_peer =
                |id: &InterestId| table.interest(*id).is_some_and(|it| it.group == left.group);
            id = found.iter().copied().find(is_peer).unwrap_or(id);
        }
        let mut delivered = HubOutcome::default();
        delivered.pause = outboxes.with_message(message, awaited.owns(message.reply), |send| {
            delivered.count = table.deliver(id, Audience::All, send);
        });
        delivered
    }

    /// Delivers a message from a mailbox.
    pub(super) fn receive_mail(&mut self, received: &publish::Message) -> Option<HubOutcome> {
        let Ok(NatsInput::Complete(Operation::Publish(message), _)) =
            decoder::decode(&received.payload, usize::MAX)
        else {
            return None;
        };
        if !inboxes::is_inbox(message.subject) {
            return None;
        }
        self.origins.remember(message.reply, &received.from);
        Some(self.publish(&message, Audience::All, QueueChooser::Hub))
    }

    /// Disconnects the subscribers of patterns that have missed messages, which is how NATS reports
    /// a loss. Returns their number. A queue group's member stays, or it would lose more jobs.
    pub(super) fn report_loss(&mut self, patterns: &[PatternId]) -> usize {
        let interests =
            patterns.iter().filter_map(|it| self.table.interest(*self.by_pattern.get(it)?));
        let clients =
            interests.filter(|it| !it.is_retired && it.group.is_none()).flat_map(|it| it.clients());
        let clients = SmallSet::from_iter(clients);
        clients.iter().for_each(|client| self.outboxes.hang_up(*client));
        clients.len()
    }

    /// Delivers a message for one of the port's patterns.
    pub(super) fn receive(&mut self, received: &publish::Message) -> Option<HubOutcome> {
        let id = *self.by_pattern.get(&received.pattern)?;
        let payload = for_client(self.outboxes.caller(), received.format, received.payload.clone());
        let Ok(payload) = payload else {
            self.outboxes.totals.dropped += 1;
            return None;
        };
        let reply = headers::reply(&received.headers);
        let headers = headers::block(&received.headers);
        self.origins.remember(&reply, &received.from);
        let decoded = decoded(received.subject());
        let subject = decoded.as_deref().unwrap_or_else(|| received.subject().as_bytes());
        let message = Message { subject, reply: &reply, headers: &headers, payload: &payload };
        Some(self.deliver(id, &message))
    }

    /// The queue group of a pattern whose member has left it.
    pub(super) fn group_left(&self, pattern: PatternId) -> Option<String> {
        let interest = self.table.interest(*self.by_pattern.get(&pattern)?)?;
        let group = interest.group.as_ref().filter(|_| interest.is_retired)?;
        Some(String::from_utf8_lossy(group).into_owned())
    }

    /// Whether somebody is known to wait for messages to a reply subject. A monitor does not wait
    /// for those to an inbox.
    pub(super) fn is_awaited(&mut self, reply: &[u8], own: &NodeId) -> bool {
        let Self { table, origins, awaited, found, .. } = self;
        table.choose(reply, Audience::All, found);
        let mut interests = found.iter().filter_map(|id| table.interest(*id));
        interests.any(|it| !inboxes::is_inbox(reply) || inboxes::is_owner(&it.pattern))
            || awaited.is_open(reply)
            || origins.get(reply).is_some_and(|origin| origin != own)
    }

    /// Ends the subscriptions of a client, and fails the calls that wait for it.
    pub(super) fn dismiss(&mut self, client: ClientId) {
        self.outboxes.get(client).into_iter().for_each(|it| it.is_dismissed = true);
        self.table.unsubscribe_all(client, |_| true);
        self.awaited.abandon(Some(client));
    }
}

/// Returns the NATS subject of a mesh subject, if it differs. One that NATS forbids stays encoded.
pub(super) fn decoded(subject: &str) -> Option<Bytes> {
    let name = subject.contains('%').then(|| unescape(subject));
    name.filter(|name| is_subject(name) && !name.iter().any(is_space))
}
