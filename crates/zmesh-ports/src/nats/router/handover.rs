//! Shell: Keeps the queue groups of a stopping port served while their members move to other ports.
//!
//! A member leaves immediately if its group has one elsewhere. For the last member the port stands in:
//! the interest stays announced, and its messages wait until the client has reconnected. So no
//! request finds "no responders" in between.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Router;
use crate::nats::info::ClientTransport;
use crate::nats::subscriptions::{ClientId, InterestId, SubjectInterest};
use crate::port::subject::escape_pattern;

/// How long a disconnected client has to join its groups again. Clients try the next server immediately.
pub(in crate::nats) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which that is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A client's subscription in a queue group.
#[derive(Clone)]
pub(in crate::nats) struct QueueMembership {
    id: InterestId,
    pattern: String,
    group: String,
}

impl Router {
    /// Takes a client out of those queue groups that have a member at another node. From now on,
    /// replies go to all ports, because this one may be gone before they arrive.
    pub(in crate::nats) fn begin_handover(&self, client: ClientId) {
        self.bridge.close_mailbox();
        for membership in self.memberships(client).iter().filter(|it| self.is_shared(it)) {
            self.with(|hub| hub.table.unsubscribe_all(client, |it| membership.is(it)));
        }
    }

    /// Takes a client out of all queue groups. Returns those for which the port now stands in,
    /// until they are [handed over](Self::hand_over).
    pub(in crate::nats) fn hold_groups(&self, client: ClientId) -> Vec<QueueMembership> {
        let mut held = self.memberships(client);
        let label = ClientTransport::Tcp.label();
        let can_move = || self.node.peers().iter().any(|it| it.labels.contains_key(label));
        held.retain(|it| !self.is_shared(it) && can_move());
        for QueueMembership { id, .. } in &held {
            self.stands_in.store(true, Ordering::Relaxed);
            let state = &mut *self.state.lock();
            state.held.extend(state.announced.remove_entry(id));
        }
        self.with(|hub| hub.table.unsubscribe_all(client, |it| it.group.is_some()));
        held
    }

    /// Waits until the groups have members elsewhere, and passes on what has arrived for the client.
    pub(in crate::nats) async fn hand_over(&self, held: &[QueueMembership]) {
        let _late =
            timeout(RECONNECT_TIMEOUT, until(|| held.iter().all(|it| self.is_shared(it)))).await;
        self.release(held);
        self.settle().await;
        self.pass_on_queued().await;
    }

    /// Stops standing in for these groups.
    pub(in crate::nats) fn release(&self, held: &[QueueMembership]) {
        for QueueMembership { id, .. } in held {
            let state = &mut *self.state.lock();
            if let Some(announced) = state.held.remove(id) {
                state.announced.insert(*id, announced);
                state.hub.table.retired.push(*id);
            }
        }
        self.with(|_withdraws| {});
    }

    /// Waits while the port stands in for an interest, so that a declined call finds its successor.
    pub(in crate::nats) async fn handed_over(&self, id: InterestId) {
        until(|| !self.state.lock().held.contains_key(&id)).await;
    }

    fn memberships(&self, client: ClientId) -> Vec<QueueMembership> {
        self.with(|hub| {
            let membership = |id| QueueMembership::of(id, hub.table.interest(id)?);
            hub.table.interests_of(client).filter_map(membership).collect()
        })
    }

    fn is_shared(&self, membership: &QueueMembership) -> bool {
        self.bridge.has_member_elsewhere(&membership.pattern, &membership.group)
    }
}

impl QueueMembership {
    fn of(id: InterestId, interest: &SubjectInterest) -> Option<Self> {
        let group = String::from_utf8_lossy(interest.group.as_ref()?).into_owned();
        Some(Self { id, pattern: escape_pattern(&interest.pattern).to_string(), group })
    }

    fn is(&self, interest: &SubjectInterest) -> bool {
        Self::of(self.id, interest)
            .is_some_and(|it| it.pattern == self.pattern && it.group == self.group)
    }
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(CHECK_INTERVAL).await;
    }
}
