//! Patterns that join and leave queue groups one by one, as those of a bridge do.
//!
//! Pure.

use super::Subscriber;

impl Subscriber {
    /// Takes the patterns of a subscription that have missed messages since the last call.
    pub(in crate::publish) fn take_missed(&mut self, subscription: u64) -> Vec<u64> {
        self.subscriptions
            .get_mut(&subscription)
            .map(|it| it.inbox.take_missed())
            .unwrap_or_default()
    }

    /// Withdraws a pattern, whose messages are queued until it is [removed](Self::remove). Returns
    /// the revision that publishers must confirm.
    pub(in crate::publish) fn retire(&mut self, id: u64) -> u64 {
        if let Some(registered) = self.patterns.get_mut(&id) {
            registered.is_retired = true;
            self.withdraw(id);
        }
        self.journal.revision()
    }

    /// Whether messages for a retired pattern of this subscription are known to be in transit.
    pub(in crate::publish) fn awaits_retired(&self, subscription: u64) -> bool {
        let is_retired = |id| self.patterns.get(&id).is_some_and(|it| it.is_retired);
        let subscription = self.subscriptions.get(&subscription);
        subscription.is_some_and(|it| it.inbox.incomplete().any(|feed| is_retired(feed.id)))
    }
}
