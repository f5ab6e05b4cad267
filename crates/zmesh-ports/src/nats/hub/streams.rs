//! Shell: Delivers the messages of streams. Such a message is routed by one subject and shows
//! another, and only the clients that may consume its topic get it.

use tokio::sync::watch;

use super::SessionHub;
use crate::access::{Identity, Verb};
use crate::nats::decoder::Message;
use crate::nats::inboxes::is_owner;
use crate::nats::outboxes::{NodeOutbox, Outboxes};
use crate::nats::subscriptions::{Audience, ClientId};

/// The subscribers of a reply subject or a deliver subject at this port.
#[derive(Clone, Copy, Debug)]
pub(in crate::nats) struct StreamRecipients<'a> {
    pub(in crate::nats) subject: &'a [u8],
    pub(in crate::nats) audience: Audience,
    /// The topic that they must be allowed to consume.
    pub(in crate::nats) topic: Option<&'a [u8]>,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(in crate::nats) enum RecipientState {
    Absent,
    /// All have yet to take their earlier messages.
    Congested,
    Ready,
}

/// Delays the drain of the clients for which messages are being taken, until those are delivered or
/// released. Otherwise a successor at another port could get later messages first.
#[derive(Default)]
pub(in crate::nats) struct DrainHolds(Vec<watch::Receiver<()>>);

impl SessionHub {
    /// Delivers a message, and returns whether anybody has got it.
    pub(in crate::nats) fn deliver_stored(
        &mut self,
        to: StreamRecipients<'_>,
        message: &Message<'_>,
    ) -> bool {
        let Self { table, outboxes, found, .. } = self;
        table.choose_among(to.subject, |client| to.outbox(outboxes, client).is_some(), found);
        // A stopping port waits for no acknowledgement, because any other port can take it.
        let subject = if to.topic.is_none() { to.subject } else { b"" };
        let counted = Message { subject, ..Message::default() };
        let mut count = 0;
        outboxes.with_frames(
            message,
            &counted,
            |it| to.allows(it),
            |send| {
                count = found.iter().map(|id| table.deliver(*id, to.audience, &mut *send)).sum();
            },
        );
        count > 0
    }

    /// Waits until the present [`DrainHolds`] of a client are dropped.
    pub(in crate::nats) fn drained(
        &mut self,
        client: ClientId,
    ) -> impl Future<Output = ()> + use<> {
        let holds = self.outboxes.get(client).map(|it| std::mem::take(&mut it.drain_holds));
        async move { holds.unwrap_or_default().closed().await }
    }

    /// Also adds the recipients to `holds`, so that none can leave in between.
    pub(in crate::nats) fn state_of(
        &mut self,
        to: StreamRecipients<'_>,
        holds: &mut DrainHolds,
    ) -> RecipientState {
        let Self { table, outboxes, found, .. } = self;
        let clients = table.matching(to.subject, found).flat_map(|it| it.clients());
        let state = |it: &NodeOutbox| {
            holds.0.push(it.drain_holds.subscribe());
            if it.is_full() { RecipientState::Congested } else { RecipientState::Ready }
        };
        clients
            .filter_map(|it| to.outbox(outboxes, it))
            .map(state)
            .max()
            .unwrap_or(RecipientState::Absent)
    }

    /// Returns a client of this identity that subscribes to an inbox, and not as a monitor.
    pub(in crate::nats) fn inbox_owner(
        &mut self,
        inbox: &[u8],
        identity: &Identity,
    ) -> Option<ClientId> {
        let Self { table, outboxes, found, .. } = self;
        let owned = table.matching(inbox, found).filter(|it| is_owner(&it.pattern));
        owned.flat_map(|it| it.clients()).find(|client| {
            outboxes.peek(*client).is_some_and(|it| it.identity.as_ref() == Some(identity))
        })
    }

    /// Returns the identity of each subscriber of exactly this subject: a monitor does not start a
    /// push consumer. `group` selects one queue group or, if it is empty, the plain subscribers.
    pub(in crate::nats) fn bound_identities(
        &mut self,
        to: StreamRecipients<'_>,
        group: Option<&[u8]>,
    ) -> Vec<Identity> {
        let Self { table, outboxes, found, .. } = self;
        let bound = table.matching(to.subject, found).filter(|it| {
            *it.pattern == *to.subject
                && group.is_none_or(|group| group == it.group.as_deref().unwrap_or_default())
        });
        bound
            .flat_map(|it| it.clients())
            .filter_map(|it| to.outbox(outboxes, it)?.identity.clone())
            .collect()
    }
}

impl StreamRecipients<'_> {
    fn outbox<'a>(&self, outboxes: &'a Outboxes, client: ClientId) -> Option<&'a NodeOutbox> {
        outboxes
            .peek(client)
            .filter(|it| !it.is_dismissed && self.audience.has(client) && self.allows(it))
    }

    fn allows(&self, outbox: &NodeOutbox) -> bool {
        outbox
            .permit
            .as_ref()
            .zip(self.topic)
            .is_none_or(|(it, topic)| it.rights.allows(Verb::Consume, topic))
    }
}
