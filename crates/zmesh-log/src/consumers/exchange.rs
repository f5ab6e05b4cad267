//! Deliveries without a session: any caller takes records, and any other settles them by offset.
//!
//! Pure and deterministic.

use super::group::{ANYONE, DeliveryHistory, GroupState};
use super::selection::{DeliverableRow, GroupSelection};
use super::summary::ready_token;
use super::{BATCH_MAX, Bounds, Groups, PENDING_MAX, Settlement, Verdict};
use crate::log::AGE_MAX;
use crate::log::subjects::{AckMode, OffsetVerdict, RecordDemand, TakenRecord, TakenRecords};
use crate::log::table::ExchangeRecords;
use crate::replica::Logged;
use crate::subjects::{IndexRow, SubjectIndex};

impl Groups {
    /// Returns the records that were taken, and the offsets that were finished.
    pub(crate) fn exchange(
        &mut self,
        command: &ExchangeRecords,
        index: &SubjectIndex,
        bounds: Bounds,
        now: Logged,
    ) -> Option<(TakenRecords, Vec<u64>)> {
        let name = str::from_utf8(&command.group).ok()?;
        let is_paused = self.is_paused(name);
        let mut group = self.groups.get_mut(name).filter(|it| [0, it.id].contains(&command.id))?;
        let taken = group.exchange(command, index, bounds, now, is_paused);
        Some((taken, group.follow(&index.rows, bounds.next, now)))
    }

    /// The most records that an exchange adds to its consumer group. Up to [`PENDING_MAX`], and while
    /// it redelivers, it counts for nothing, so that consumers can empty a member that is full.
    pub(crate) fn exchange_growth(&self, command: &ExchangeRecords) -> Option<u64> {
        let group = self.groups.get(str::from_utf8(&command.group).ok()?)?;
        let room = u64::from(group.options.pending_max).saturating_sub(group.pending());
        let wanted = BATCH_MAX.min(command.demand?.records as usize);
        let wanted = wanted.saturating_sub(command.verdicts.len() + group.available.len()) as u64;
        let new = wanted.min(room).min(group.selection.as_ref()?.waiting);
        (new > 0 && group.pending() >= PENDING_MAX.into()).then_some(new)
    }

    /// The id and the number of exchanges of each consumer group for which one would find something.
    pub(crate) fn ready(&self) -> Vec<(u64, u64)> {
        let ready = self.groups.summary().ready.up_to(u64::MAX).filter_map(|name| {
            let group = self.groups.get(&**name)?;
            ready_token(group, self.paused.contains(&**name))?;
            Some((group.id, group.selection.as_ref()?.exchanges))
        });
        ready.collect()
    }

    /// A hash of [`ready`](Self::ready). The summary does not know of an operator's pauses.
    pub(crate) fn ready_version(&self) -> u64 {
        let paused = self.paused.iter().filter_map(|name| self.groups.get(name));
        let silenced = paused.filter_map(|it| ready_token(it, false).xor(ready_token(it, true)));
        silenced.fold(self.groups.summary().ready_sum, u64::wrapping_sub)
    }
}

impl GroupState {
    fn exchange(
        &mut self,
        command: &ExchangeRecords,
        index: &SubjectIndex,
        bounds: Bounds,
        now: Logged,
        is_paused: bool,
    ) -> TakenRecords {
        let wall = now.time - now.ahead;
        let mut taken = TakenRecords::default();
        self.set_time(now.time);
        self.ahead = Some(now.ahead);
        self.expire_replaced(wall);
        command.verdicts.iter().for_each(|(offset, verdict)| self.judge(*offset, *verdict, index));
        if let Some(demand) = command.demand.filter(|it| it.records > 0 && !is_paused) {
            self.hand_out(demand, index, bounds, &mut taken);
        }
        taken.has_more = !is_paused && self.has_any(bounds);
        taken.deliveries = self.deliveries;
        let it = self.selection_mut();
        it.active_at = now.time;
        it.is_bound = command.demand.is_some();
        for (time, is_now) in [
            (&mut it.asked_at, command.demand.is_some()),
            (&mut it.acked_at, !command.verdicts.is_empty()),
            (&mut it.delivered_at, !taken.records.is_empty()),
        ] {
            *time = if is_now { wall } else { *time };
        }
        it.exchanges = it.exchanges.wrapping_add(1);
        taken.exchanges = it.exchanges;
        let exhausted = std::mem::take(&mut it.exhausted);
        TakenRecords { exhausted, delivered_end: it.delivered_end, waiting: it.waiting, ..taken }
    }

    pub(super) fn has_any(&self, bounds: Bounds) -> bool {
        !self.available.is_empty() || self.has_new(bounds) || self.next_replaced().is_some()
    }

    fn hand_out(
        &mut self,
        mut demand: RecordDemand,
        index: &SubjectIndex,
        bounds: Bounds,
        taken: &mut TakenRecords,
    ) {
        self.read_keys(&index.rows, bounds.next);
        while taken.records.len() < BATCH_MAX.min(demand.records as usize) {
            let again = self.available.keys().next().copied();
            let next =
                again.or_else(|| self.has_new(bounds).then(|| self.next_waiting(&index.rows))?);
            let is_first = |row: &DeliverableRow| next.is_none_or(|offset| row.offset < offset);
            let replaced = self.next_replaced().filter(|row| again.is_none() && is_first(row));
            let Some(row) = replaced.or_else(|| index.rows.get(next?).map(DeliverableRow::from))
            else {
                break;
            };
            let bytes = (row.bytes + u64::from(demand.record_overhead))
                .saturating_sub(index.head.options.record_overhead.into());
            taken.is_cut = bytes > demand.bytes && !demand.takes_one;
            if taken.is_cut {
                break;
            }
            demand.bytes = demand.bytes.saturating_sub(bytes);
            demand.takes_one = false;
            if replaced.is_some() {
                self.take_replaced(row.offset);
            } else if again.is_none() {
                self.take_waiting(row.offset);
            }
            self.revocations.contested.extend(again.filter(|_| self.order.is_some()));
            let super::Delivered { offset, delivery, tries } = self.deliver(ANYONE, row.offset);
            let waiting = self.selection_mut().undelivered();
            taken.records.push(TakenRecord { offset, time: row.time, delivery, tries, waiting });
            if self.selection_mut().terms.acks == AckMode::None {
                self.acknowledge(offset);
            }
        }
    }

    fn judge(&mut self, offset: u64, verdict: OffsetVerdict, index: &SubjectIndex) {
        let is_open = self.last_delivery(offset).is_some();
        let GroupSelection { terms, delivered_end, finished, .. } = self.selection_mut();
        let is_own = |row: IndexRow| terms.filter.matches(index.rows.name(row.subject));
        let was_finished =
            !is_open && offset < *delivered_end && index.rows.get(offset).is_some_and(is_own);
        let verdict = match verdict {
            OffsetVerdict::GiveUp if !terms.forgets_dead => Verdict::Bury,
            OffsetVerdict::Ack | OffsetVerdict::GiveUp => {
                // The last attempt may succeed after the record was given up.
                finished.extend(was_finished.then_some(offset));
                if terms.acks == AckMode::Cumulative {
                    // A released record has reached nobody.
                    let received = self.available.range(..offset).filter(|it| it.1.tries > 0);
                    let earlier = (self.in_flight.range(..offset).map(|it| *it.0))
                        .chain(received.map(|it| *it.0))
                        .chain(self.delayed.range(..offset).map(|it| *it.0));
                    Vec::from_iter(earlier).into_iter().for_each(|it| self.acknowledge(it));
                }
                return self.acknowledge(offset);
            }
            OffsetVerdict::Extend => Verdict::Extend,
            OffsetVerdict::Release if was_finished && terms.acks != AckMode::Each => {
                return self.take_back(offset);
            }
            OffsetVerdict::Release => Verdict::Release,
            OffsetVerdict::Retry(after) => Verdict::Again { after: after.min(AGE_MAX) },
        };
        let Some(delivery) = self.last_delivery(offset) else { return };
        // A verdict still counts after the ack timeout.
        if verdict != Verdict::Release && self.available.get(&offset).is_some_and(|it| it.tries > 0)
        {
            self.available
                .remove(&offset)
                .into_iter()
                .for_each(|it| self.assign(ANYONE, offset, it));
        }
        self.settle_one(verdict, false, Settlement { offset, delivery });
    }

    /// Offers a record again that was finished without an ack of its own, but has reached nobody.
    fn take_back(&mut self, offset: u64) {
        if self.order.is_none() && offset < self.next && self.deliveries > 0 {
            let tried = DeliveryHistory { delivery: self.deliveries, ..DeliveryHistory::default() };
            self.available.insert(offset, tried);
        }
    }

    fn acknowledge(&mut self, offset: u64) {
        if self.withdraw(offset).is_some() {
            self.revocations.acked += u64::from(self.revocations.contested.contains(&offset));
            self.count_acked(offset);
        }
    }
}
