//! The stream of ticks from a publisher to one node, which is kept until the node acknowledges it.
//!
//! ```text
//!  1 2 3 | 4 5 6 | 7 8
//!      floor    sent   last
//! ```
//!
//! The ticks up to the floor were acknowledged or evicted. Those up to `sent` are in transit, and the
//! others wait for the link. Each tick carries its number and the floor, and the node takes only the
//! next one. A request for an acknowledgement travels behind the ticks, so its reply shows whether
//! they have arrived. If not, sending resumes after the last one that has.
//!
//! Messages that will never be sent are reported by a *notice*: a tick with counts and no messages.
//! Evicted ticks leave one in their place, so the floor never passes a loss that is not reported.
//!
//! Pure. Invariant: `acknowledged`, `floor` and `sent` never exceed `last`, and `floor <= sent`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use zmesh_base::Incarnation;

use super::pool::{PoolCharge, SharedContent, TickPool};
use crate::publish::selection::Selection;
use crate::publish::wire::{PublishEnvelope, SentCounts, TARGETS_MAX, TickPosition};

/// A tick for one node.
#[derive(Debug)]
pub(in crate::publish) struct KeptTick {
    pub(super) targets: Vec<(u64, SentCounts)>,
    /// The messages of each target; empty if each gets all.
    selections: Vec<Selection>,
    /// `None` for a notice.
    pub(in crate::publish) shared: Option<Arc<SharedContent>>,
    /// The bytes of all earlier ticks of the stream.
    offset: usize,
    _charge: PoolCharge,
}

impl KeptTick {
    /// Its payload up to the tail of its content.
    pub(in crate::publish) fn head(&self, origin: Incarnation, position: TickPosition) -> Vec<u8> {
        let content = self.shared.as_ref().map(|it| &it.content);
        let from = content.and_then(|it| it.from.as_ref());
        let mut head = PublishEnvelope::head(origin, position, &self.targets, from);
        PublishEnvelope::put_selections(&mut head, &self.selections);
        head.extend_from_slice(content.map_or(&[], |it| &it.start));
        head.into()
    }

    /// The number of messages for the target at this position.
    fn messages(&self, target: usize) -> u64 {
        match self.selections.get(target) {
            Some(selection) => selection.len() as u64,
            None => self.shared.as_ref().map_or(0, |it| it.content.messages),
        }
    }

    /// The number of messages, for all subscriptions together.
    fn copies(&self) -> u64 {
        (0..self.targets.len()).map(|target| self.messages(target)).sum()
    }

    /// The counts of each subscription after its last message.
    fn last_counts(&self) -> impl Iterator<Item = (u64, SentCounts)> {
        self.targets.iter().enumerate().map(|(target, &(id, first))| {
            let further = self.messages(target).saturating_sub(1);
            (id, SentCounts { sent: first.sent + further, ..first })
        })
    }

    fn turn_into_notice(&mut self) {
        self.targets = self.last_counts().collect();
        self.selections = Vec::new();
        self.shared = None;
    }
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// The ticks after the floor.
    ticks: VecDeque<KeptTick>,
    floor: u64,
    sent: u64,
    /// The highest number that was ever sent.
    highest_sent: u64,
    acknowledged: u64,
    /// The bytes of all ticks so far, modulo the size of the type.
    end: usize,
    /// The subscriptions for which messages were dropped, with their counts at that time.
    unreported: BTreeMap<u64, SentCounts>,
}

/// The counts of the subscriptions after the ticks that one eviction has taken from an outbox.
pub(super) type EvictedCounts = BTreeMap<u64, SentCounts>;

impl Outbox {
    /// A stream whose first tick follows `number`.
    pub(super) fn after(number: u64) -> Self {
        Self {
            floor: number,
            sent: number,
            highest_sent: number,
            acknowledged: number,
            ..Self::default()
        }
    }

    pub(super) fn last(&self) -> u64 {
        self.floor + self.ticks.len() as u64
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// The position of the last tick that was sent.
    pub(super) fn sent(&self) -> TickPosition {
        TickPosition { number: self.sent, floor: self.floor }
    }

    pub(super) fn has_in_transit(&self) -> bool {
        self.floor < self.sent
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.sent < self.last()
    }

    pub(super) fn is_settled(&self) -> bool {
        self.acknowledged == self.last() && self.unreported.is_empty()
    }

    /// The size of the kept ticks, including what they share with other nodes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes_from(0)
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.bytes_from(self.in_transit())
    }

    fn bytes_from(&self, index: usize) -> usize {
        self.ticks.get(index).map_or(0, |tick| self.end.wrapping_sub(tick.offset))
    }

    fn in_transit(&self) -> usize {
        usize::try_from(self.sent - self.floor).unwrap_or(usize::MAX)
    }

    /// Appends a tick that has not been sent.
    pub(super) fn push(
        &mut self,
        pool: &mut TickPool,
        targets: Vec<(u64, SentCounts)>,
        selections: Vec<Selection>,
        shared: Option<Arc<SharedContent>>,
    ) {
        let own = own_bytes(&targets) + size_of_val(&selections[..]);
        let offset = self.end;
        self.end = offset.wrapping_add(own + shared.as_ref().map_or(0, |it| it.charge.bytes));
        self.ticks.push_back(KeptTick {
            targets,
            selections,
            shared,
            offset,
            _charge: pool.charge(own),
        });
    }

    /// The next tick to send, which the caller reports with [`advance`](Self::advance).
    pub(super) fn next_unsent(&self) -> Option<(TickPosition, &KeptTick)> {
        let tick = self.ticks.get(self.in_transit())?;
        Some((TickPosition { number: self.sent + 1, floor: self.floor }, tick))
    }

    /// Records that the next tick was sent. Returns its copies, unless it was repeated.
    pub(super) fn advance(&mut self) -> u64 {
        let copies = self.ticks[self.in_transit()].copies();
        self.sent += 1;
        let is_new = self.sent > self.highest_sent;
        self.highest_sent = self.highest_sent.max(self.sent);
        if is_new { copies } else { 0 }
    }

    /// Forgets the ticks that were sent, because they cannot be repeated.
    pub(super) fn forget_sent(&mut self) {
        self.ticks.drain(..self.in_transit());
        self.floor = self.sent;
    }

    /// Records that the node has all ticks up to `number`, or knows that they are lost.
    pub(super) fn acknowledge(&mut self, number: u64) {
        self.acknowledged = self.acknowledged.max(number.min(self.highest_sent));
        while self.floor < self.acknowledged {
            self.ticks.pop_front();
            self.floor += 1;
        }
        self.sent = self.sent.max(self.floor);
    }

    /// Sends all kept ticks again.
    pub(super) fn go_back(&mut self) {
        self.sent = self.floor;
    }

    /// Drops the oldest tick. Returns its copies if it was never sent. The caller finishes with
    /// [`leave_notices`](Self::leave_notices).
    pub(super) fn evict(&mut self, counts: &mut EvictedCounts) -> u64 {
        let Some(tick) = self.ticks.pop_front() else { return 0 };
        counts.extend(tick.last_counts());
        self.floor += 1;
        if self.floor > self.highest_sent { tick.copies() } else { 0 }
    }

    /// Puts notices in place of the last evicted ticks. Those had at least as many targets, so their
    /// numbers suffice.
    pub(super) fn leave_notices(&mut self, pool: &mut TickPool, counts: EvictedCounts) {
        for targets in Vec::from_iter(counts).chunks(TARGETS_MAX).map(<[_]>::to_vec) {
            let own = own_bytes(&targets);
            let offset = self.ticks.front().map_or(self.end, |it| it.offset).wrapping_sub(own);
            self.ticks.push_front(KeptTick {
                targets,
                selections: Vec::new(),
                shared: None,
                offset,
                _charge: pool.charge(own),
            });
            self.floor -= 1;
        }
        self.sent = self.sent.max(self.floor);
        self.highest_sent = self.highest_sent.max(self.floor);
    }

    /// Drops all ticks, because the node needs none. Returns the copies that were never sent.
    pub(super) fn clear(&mut self) -> u64 {
        let numbered = (self.floor + 1..).zip(&self.ticks);
        let unsent = numbered.filter(|(number, _)| *number > self.highest_sent);
        let copies = unsent.map(|(_, tick)| tick.copies()).sum();
        *self = Self::after(self.last());
        copies
    }

    /// Records that a subscription lacks a message which no tick contains.
    pub(super) fn note_drop(&mut self, id: u64, counts: SentCounts) {
        self.unreported.insert(id, counts);
    }

    /// Appends the notices that are due. `current` returns the counts of a subscription that still exists.
    pub(super) fn push_notices(
        &mut self,
        pool: &mut TickPool,
        current: impl Fn(u64) -> Option<SentCounts>,
    ) {
        let unreported = std::mem::take(&mut self.unreported).into_iter();
        let targets =
            Vec::from_iter(unreported.map(|(id, then)| (id, current(id).unwrap_or(then))));
        targets
            .chunks(TARGETS_MAX)
            .for_each(|targets| self.push(pool, targets.to_vec(), Vec::new(), None));
    }

    /// Replaces by notices the ticks whose size `is_refused`, given their targets and content.
    pub(super) fn drop_refused(&mut self, is_refused: impl Fn(&KeptTick) -> bool) {
        self.ticks.iter_mut().filter(|tick| is_refused(tick)).for_each(KeptTick::turn_into_notice);
    }

    /// Removes the other subscriptions from all ticks.
    pub(super) fn retain_subscriptions(&mut self, is_kept: impl Fn(u64) -> bool) {
        for tick in &mut self.ticks {
            let kept = tick.targets.iter().filter(|(id, _)| is_kept(*id)).count();
            // With selections, some of its messages may be only for a subscription that is removed.
            if kept == 0 || kept < tick.selections.len() {
                tick.turn_into_notice();
            }
            tick.targets.retain(|(id, _)| is_kept(*id));
        }
    }
}

/// The memory of a tick besides its content.
fn own_bytes(targets: &Vec<(u64, SentCounts)>) -> usize {
    size_of::<KeptTick>() + targets.capacity() * size_of::<(u64, SentCounts)>()
}
