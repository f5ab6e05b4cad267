//! How a draining node leaves its queue groups without losing a message.
//!
//! Other subscriptions stay until the node stops: handlers may still need them, and no other node
//! would get their messages instead.
//!
//! Pure.

use super::{LocalSubscription, Stage, Subscriber};

impl Subscriber {
    /// Withdraws all queue group members, and returns the revision that publishers must confirm;
    /// `None` if there are no members. Idempotent.
    pub(in crate::publish) fn leave_groups(&mut self) -> Option<u64> {
        let mut ids = Vec::new();
        for subscription in self.subscriptions.values_mut() {
            if subscription.stage == Stage::Open && !subscription.options.group.is_empty() {
                subscription.stage = Stage::Leaving;
                ids.extend(&subscription.ids);
            }
        }
        ids.into_iter().for_each(|id| self.withdraw(id));
        let revision = *self.left_groups.get_or_insert_with(|| self.journal.revision());
        self.members().next().map(|_| revision)
    }

    /// Whether a drain has begun.
    pub(in crate::publish) fn has_left_groups(&self) -> bool {
        self.left_groups.is_some()
    }

    /// Whether a drain has withdrawn a subscription.
    pub(in crate::publish) fn is_withdrawn(&self, subscription: u64) -> bool {
        self.subscriptions.get(&subscription).is_some_and(|it| it.stage != Stage::Open)
    }

    /// The number of publishers that have had messages for a member, and may still send more.
    pub(in crate::publish) fn still_sending(&self) -> usize {
        let revision = self.left_groups.unwrap_or(0);
        let leaving = || self.members().filter(|member| member.stage == Stage::Leaving);
        let unaware = self.publishers.values().filter(|publisher| publisher.known < revision);
        unaware.filter(|it| leaving().any(|member| member.inbox.has_heard(it.incarnation))).count()
    }

    /// Whether every message that was sent to a member has arrived or is reported as lost.
    pub(in crate::publish) fn has_all_arrived(&self) -> bool {
        self.members().all(|member| member.inbox.incomplete().next().is_none())
    }

    /// Lets each member end when its queue is empty.
    pub(in crate::publish) fn close_members(&mut self) {
        for (id, member) in &mut self.subscriptions {
            if member.stage == Stage::Leaving {
                member.stage = Stage::Closed;
                self.woken.push(*id);
            }
        }
    }

    /// Whether the application has finished with everything that the members have received.
    pub(in crate::publish) fn is_all_processed(&self) -> bool {
        self.members().all(|member| member.inbox.is_empty() && !member.is_processing)
    }

    /// The number of messages for members that the application has not finished with.
    pub(in crate::publish) fn unprocessed(&self) -> usize {
        self.members()
            .map(|member| member.inbox.unread().saturating_add(member.is_processing.into()))
            .fold(self.abandoned, usize::saturating_add)
    }

    fn members(&self) -> impl Iterator<Item = &LocalSubscription> {
        self.subscriptions.values().filter(|subscription| subscription.stage != Stage::Open)
    }
}
