//! Patterns that join and leave queue groups one by one, as those of a bridge do.
//!
//! Pure.

use super::Subscriber;

impl Subscriber {
    /// Like [`add`](Self::add), with a queue group in place of the subscription's.
    pub(in crate::publish) fn add_in_group(
        &mut self,
        subscription: u64,
        pattern: &str,
        group: Option<&str>,
    ) -> Option<u64> {
        let id = self.add(subscription, pattern)?;
        self.patterns.get_mut(&id)?.group = group.map(Into::into);
        Some(id)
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
