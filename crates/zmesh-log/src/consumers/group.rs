//! The state of one consumer group: record assignments and pending redeliveries.
//!
//! Pure and deterministic. Timers are in [`timing`](super::timing), failures in
//! [`dead_letters`](super::dead_letters), and ordering by key in [`order`](super::order).
//!
//! Invariant: every offset from the start position up to `next` is either done or in exactly one of
//! `in_flight`, `available`, `delayed`, `dead` and `order`, so completed records use no memory.
//! [`GroupOptions::pending_max`] limits the records in flight, and the memory account the others;
//! see [`GroupState::has_room`] for the exceptions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use zmesh_commands::internals::*;

use super::applied_policy::AppliedPolicy;
use super::attempts::QueueNotes;
use super::cancellations::Cancellations;
use super::clock::{GroupClock, GroupTimer};
use super::failure::JobFailure;
use super::fields::GroupText;
use super::key_usage::KeyTurns;
use super::offset_map::OffsetMap;
use super::options::{BATCH_MAX, Bounds, GroupOptions, MEMBERS_MAX, PENDING_MAX};
use super::order::KeyOrder;
use super::policy::{GroupPolicy, PolicyStatus};
use super::refusal::Refusal;
use super::response::{Counts, Delivered, GroupStatus, MemberStatus, Outcome, Settlement, Verdict};
use super::selection::GroupSelection;
use super::wheel::Wheel;
use crate::codec::Wire;
use crate::subjects::IndexRows;

/// The error of a delivery whose consumer has left or was replaced.
const LEFT: &str = "the consumer left or was restarted";

/// The id under which the outbox acknowledges. No consumer has it.
pub(super) const RELAY: u64 = u64::MAX;
/// The holder of the records that were taken without a session.
pub(super) const ANYONE: u64 = 0;
/// The most records that one fetch delivers or passes because they are cancelled.
const FETCH_VISITS: usize = 16 * BATCH_MAX;

/// A topic's consumer groups by name. Each is copy-on-write between clones.
pub(super) type GroupMap = BTreeMap<String, Arc<GroupState>>;

/// The state of a consumer group.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct GroupState {
    /// The log index of the command that created the consumer group. It serves as a unique id.
    pub(super) id: u64,
    pub(super) options: GroupOptions,
    pub(super) policy: GroupPolicy,
    /// The lowest offset that was never delivered or, with `order`, never read.
    pub(super) next: u64,
    /// The last delivery number, counted from 1. Each redelivery gets a new number.
    pub(super) deliveries: u64,
    pub(super) in_flight: BTreeMap<u64, InFlightRecord>,
    pub(super) available: OffsetMap<DeliveryHistory>,
    pub(super) delayed: OffsetMap<Delayed>,
    pub(super) dead: OffsetMap<DeliveryHistory>,
    /// The consumers by id, which is the log index of their join command.
    pub(super) members: BTreeMap<u64, GroupMember>,
    /// Present if the records are ordered by key, or if their keys take turns.
    pub(super) order: Option<KeyOrder>,
    /// Present once it has had a limit by key.
    pub(super) key_turns: Option<Box<KeyTurns>>,
    pub(super) job_policy: Option<Box<AppliedPolicy>>,
    /// Present once the consumer group has been used on the replicated clock.
    pub(super) clock: Option<GroupClock>,
    /// Without the clock, runs while any record is in flight or delayed.
    pub(super) delivery_wheel: Wheel,
    /// Without the clock, runs while there are consumers.
    pub(super) member_wheel: Wheel,
    pub(super) counts: Counts,
    /// In a mirror's copy that no consumer has joined: the records from `next` on that the source
    /// had finished.
    pub(super) repeats: u64,
    pub(super) revocations: Revocations,
    /// Present once it takes [notes](super::job_notes): how far log time is ahead of the wall clocks.
    pub(super) ahead: Option<u64>,
    pub(super) failures: OffsetMap<Arc<JobFailure>>,
    /// Present once it has been used at feature level 7.
    pub(super) notes: Option<Box<QueueNotes>>,
    /// Set if the topic has a subject index.
    pub(super) selection: Option<Box<GroupSelection>>,
}

/// The delivery history of a record.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub(super) struct DeliveryHistory {
    /// The number of attempts, excluding deliveries that were released unprocessed.
    pub(super) tries: u32,
    /// The number of the last delivery. The consumer that received it may still acknowledge the
    /// record.
    pub(super) delivery: u64,
    /// Whether only the last attempt remains, and the one before ended without a verdict. The
    /// record may have crashed or hung its consumer, or only have been prefetched with one that did.
    /// A consumer holds one suspect at a time, so that they do not all become dead letters.
    #[wire(skip)]
    pub(super) is_suspect: bool,
}

/// A record assigned to a consumer.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
#[wire(order(tried, member, time))]
pub(super) struct InFlightRecord {
    pub(super) member: u64,
    pub(super) tried: DeliveryHistory,
    /// The time of the ack timeout.
    pub(super) time: u64,
    /// When it was delivered, in milliseconds since the Unix epoch; 0 if that was not noted.
    #[wire(skip)]
    pub(super) since: u64,
}

/// A record waiting for a delayed redelivery.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub(super) struct Delayed {
    pub(super) tried: DeliveryHistory,
    /// The time of the delay.
    pub(super) time: u64,
}

/// The state of one consumer.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub(super) struct GroupMember {
    #[wire(with = GroupText)]
    pub(super) name: String,
    /// The time of the session timeout.
    pub(super) time: u64,
    /// The number of records assigned to the consumer.
    #[wire(skip)]
    pub(super) in_flight: u32,
}

/// What one consumer group keeps to count its [revocations](super::revocations).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Revocations {
    /// The unfinished records that were delivered more than once.
    pub(super) contested: BTreeSet<u64>,
    /// How many such records were acknowledged without a transaction.
    pub(super) acked: u64,
}

impl GroupState {
    /// Creates an empty consumer group that starts at offset `start`.
    pub(super) fn new(id: u64, options: GroupOptions, policy: GroupPolicy, start: u64) -> Self {
        Self {
            id,
            options,
            policy,
            next: start,
            deliveries: 0,
            in_flight: BTreeMap::new(),
            available: OffsetMap::default(),
            delayed: OffsetMap::default(),
            dead: OffsetMap::default(),
            members: BTreeMap::new(),
            order: policy.ordered_by_key.then(KeyOrder::default),
            key_turns: None,
            job_policy: None,
            clock: None,
            delivery_wheel: Wheel::default(),
            member_wheel: Wheel::default(),
            counts: Counts::default(),
            repeats: 0,
            revocations: Revocations::default(),
            ahead: None,
            failures: OffsetMap::default(),
            notes: None,
            selection: None,
        }
    }

    /// Adds a consumer with id `index`, replacing any consumer of the same name. The records of
    /// that one are available immediately, so that a restarted worker resumes where it stopped.
    /// From feature level 7, those that have failed before wait for the backoff, because they may
    /// be what crashes it.
    pub(super) fn join(&mut self, index: u64, name: &str) -> Result<(), Refusal> {
        if !self.remove_named(name, LEFT) && self.members.len() >= MEMBERS_MAX {
            return Err(Refusal::TooManyMembers);
        }
        let time = self.start_timer(GroupTimer::Session(index), self.options.session_timeout);
        let member = GroupMember { name: name.to_owned(), time, in_flight: 0 };
        self.members.insert(index, member);
        self.repeats = 0;
        self.stop_idle_wheels();
        Ok(())
    }

    /// Removes the consumer that a [successor](Self::join) replaces, and returns whether there was one.
    pub(super) fn remove_named(&mut self, name: &str, error: &str) -> bool {
        let earlier = self.members.iter().find(|(_, member)| member.name == name);
        let Some((&earlier, _)) = earlier else { return false };
        let delay = |group: &Self, tried: DeliveryHistory| {
            let is_repeated = group.notes.is_some() && tried.tries > 1;
            if is_repeated { group.backoff(tried) } else { Duration::ZERO }
        };
        self.remove_member(earlier, delay, error);
        self.stop_idle_wheels();
        true
    }

    /// Removes a consumer, if present, and makes its records available.
    pub(super) fn leave(&mut self, member: u64) {
        self.remove_member(member, |_, _| Duration::ZERO, LEFT);
        self.stop_idle_wheels();
    }

    /// Records activity from a consumer.
    pub(super) fn keep_alive(&mut self, member: u64) -> Result<(), Refusal> {
        let before = self.members.get(&member).ok_or(Refusal::NotMember)?.time;
        self.cancel_timer(GroupTimer::Session(member), before);
        // The consumer learns of a lower timeout only with its next heartbeat.
        let left = self.clock.as_ref().map_or(0, |clock| before.saturating_sub(clock.now + 1));
        let timeout = self.options.session_timeout.max(Duration::from_millis(left));
        let time = self.start_timer(GroupTimer::Session(member), timeout);
        self.members.entry(member).and_modify(|member| member.time = time);
        Ok(())
    }

    /// Assigns records to a consumer, in the order of their [turns](super::turns).
    pub(super) fn fetch(
        &mut self,
        member: u64,
        max: u32,
        bounds: Bounds,
        rows: Option<&IndexRows>,
        counts_revocations: bool,
        cancellations: &Cancellations,
    ) -> Result<Vec<Delivered>, Refusal> {
        self.trim(bounds.first);
        self.keep_alive(member)?;
        rows.into_iter().for_each(|rows| self.read_keys(rows, bounds.next));
        let limit = usize::try_from(max.min(self.capacity_of(member))).unwrap_or(BATCH_MAX);
        let mut delivered = Vec::new();
        let mut search = self.start_search();
        for _ in 0..FETCH_VISITS {
            if delivered.len() == limit.min(BATCH_MAX) || !self.may_start() {
                break;
            }
            let Some((offset, is_again)) = self.take_next(member, &mut search, bounds, rows) else {
                break;
            };
            if is_again && counts_revocations && self.policy.ordered_by_key {
                self.revocations.contested.insert(offset);
            }
            if cancellations.contains(offset) {
                self.drop_cancelled(offset);
            } else {
                delivered.push(self.deliver(member, offset));
                self.count_start(offset);
            }
        }
        self.end_turns();
        self.stop_idle_wheels();
        Ok(delivered)
    }

    /// Whether a fetch by this consumer would return any records.
    pub(super) fn is_ready(&self, member: u64, bounds: Bounds) -> Result<bool, Refusal> {
        if !self.members.contains_key(&member) {
            return Err(Refusal::NotMember);
        }
        if self.capacity_of(member) == 0 || !self.may_start() {
            return Ok(false);
        }
        if self.key_turns.is_some() {
            return Ok(self.next_turn(member).is_some());
        }
        Ok(self.next_available(member, bounds.first).is_some() || self.has_new(bounds))
    }

    /// Settles deliveries. A consumer that has left may still acknowledge a record that has not
    /// been redelivered since. With `backs_off`, the backoff replaces the verdict's delay.
    pub(super) fn settle(
        &mut self,
        member: u64,
        verdict: Verdict,
        backs_off: bool,
        deliveries: &[Settlement],
        bounds: Bounds,
    ) -> Vec<Outcome> {
        self.trim(bounds.first);
        // Settlements from a consumer that has left are still processed.
        let _ignored = self.keep_alive(member);
        let outcomes = deliveries.iter().map(|it| {
            let contested = self.revocations.contested.len();
            let outcome = self.settle_one(verdict, backs_off, *it);
            self.revocations.acked +=
                u64::from(member != RELAY && self.revocations.contested.len() < contested);
            outcome
        });
        let outcomes = outcomes.collect();
        self.stop_idle_wheels();
        outcomes
    }

    /// Drops the state of records that the topic no longer retains.
    pub(super) fn trim(&mut self, first: u64) {
        let mut skipped = first.saturating_sub(self.next);
        self.next = self.next.max(first);
        while let Some((&offset, _)) = self.in_flight.first_key_value().filter(|it| *it.0 < first) {
            self.take_in_flight(offset);
            skipped += 1;
        }
        while let Some(offset) = self.delayed.first().filter(|offset| *offset < first) {
            self.take_delayed(offset);
            skipped += 1;
        }
        if let Some(turns) = &mut self.key_turns {
            self.available
                .range(..first)
                .for_each(|(at, tried)| turns.set_due(*at, tried.delivery, false));
            turns.keys.cut(first);
        }
        self.job_policy.iter_mut().for_each(|applied| _ = applied.deaths.cut(first));
        skipped += self.available.cut(first) + self.dead.cut(first);
        skipped += self.order.as_mut().map_or(0, |order| order.trim(first));
        // A subject index has reported each of its records.
        self.add_skipped(if self.selection.is_some() { 0 } else { skipped });
        self.failures.cut(first);
        self.notes.iter_mut().for_each(|notes| notes.trim(first));
        while self.revocations.contested.first().is_some_and(|offset| *offset < first) {
            self.revocations.contested.pop_first();
        }
        self.stop_idle_wheels();
    }

    /// The status reported to clients.
    pub(super) fn status(&self, name: &str, bounds: Bounds) -> GroupStatus {
        GroupStatus {
            name: name.to_owned(),
            options: self.options,
            floor: self.low_water_mark(bounds.next),
            next: self.unread(bounds.next),
            lag: self.pending().saturating_add(self.new_records(bounds)),
            in_flight: self.in_flight.len() as u64,
            available: self.available.len() as u64,
            delayed: self.delayed.len() as u64,
            dead: self.dead.len() as u64,
            members: self.members.len() as u64,
            counts: self.counts,
        }
    }

    /// The number of records that were never delivered.
    pub(super) fn new_records(&self, bounds: Bounds) -> u64 {
        let queued = self.order.as_ref().map_or(0, KeyOrder::undelivered);
        let unread = queued + bounds.next.saturating_sub(self.next);
        self.selection.as_ref().map_or(unread, |it| it.waiting)
    }

    pub(super) fn policy_status(&self) -> PolicyStatus {
        let blocked = self.order.as_ref().map(|order| order.blocked(self.dead.keys().copied()));
        let (keys, records) = blocked.unwrap_or_default();
        PolicyStatus::new(self.policy, keys, records, self.repeats)
    }

    /// Lists consumers, starting at id `from`.
    pub(super) fn members(&self, from: u64, max: usize) -> Vec<MemberStatus> {
        let members = self.members.range(from..).take(max);
        let status = |(id, member): (&u64, &GroupMember)| MemberStatus {
            id: *id,
            name: member.name.clone(),
            in_flight: member.in_flight,
        };
        members.map(status).collect()
    }

    /// The low-water mark: the lowest offset that is neither done nor a dead letter.
    pub(super) fn low_water_mark(&self, end: u64) -> u64 {
        let first = [
            self.in_flight.keys().next(),
            self.available.keys().next(),
            self.delayed.keys().next(),
            self.selection.as_ref().and_then(|it| it.backlog.first()),
        ];
        let undelivered = self.order.as_ref().and_then(KeyOrder::low_water_mark);
        first
            .into_iter()
            .flatten()
            .copied()
            .chain(undelivered)
            .min()
            .unwrap_or_else(|| self.unread(end))
    }

    /// The number of unfinished records, counting only those dead letters that exceed `dead_max`.
    pub(super) fn pending(&self) -> u64 {
        let alive = self.in_flight.len() + self.available.len() + self.delayed.len();
        alive as u64 + (self.dead.len() as u64).saturating_sub(u64::from(self.options.dead_max))
    }

    /// Whether the records that wait for a redelivery, and dead letters, leave the window to others.
    ///
    /// A window of one record is how a consumer group processes all records in order. JetStream's
    /// consumers, which have no sessions, count as those of nats-server do.
    pub(super) fn parks_records(&self) -> bool {
        self.notes.is_some()
            && self.options.pending_max > 1
            && (self.selection.is_none() || !self.members.is_empty())
    }

    /// Whether a further record may be taken from the topic. A copy gets the position of an ordered
    /// or filtered consumer group in one piece, which limits the records that it parks.
    pub(super) fn has_room(&self) -> bool {
        if !self.parks_records() {
            return self.pending() < u64::from(self.options.pending_max);
        }
        self.order.is_none() && self.selection.is_none() || self.pending() < PENDING_MAX.into()
    }

    pub(super) fn has_new(&self, bounds: Bounds) -> bool {
        self.has_unread(bounds) && self.has_room()
    }

    /// Whether a record waits for its first delivery, and not for an earlier one of its key.
    pub(super) fn has_unread(&self, bounds: Bounds) -> bool {
        match (&self.order, &self.selection) {
            (None, None) => self.next.max(bounds.first) < bounds.next,
            (None, Some(selection)) => selection.waiting > 0,
            (Some(order), None) => order.has_ready(),
            // A fetch reads the keys from the index itself.
            (Some(order), Some(_)) => {
                order.has_ready() || order.scans(self.next, bounds.next).next().is_some()
            }
        }
    }

    /// Takes the next record that was never delivered, if one may be.
    pub(super) fn take_new(&mut self, bounds: Bounds, rows: Option<&IndexRows>) -> Option<u64> {
        if !self.has_new(bounds) {
            return None;
        }
        if let Some(rows) = rows {
            return self.next_waiting(rows).inspect(|offset| self.take_waiting(*offset));
        }
        if let Some(order) = &mut self.order {
            return order.take_ready();
        }
        self.next += 1;
        Some(self.next - 1)
    }

    /// How many more records may be assigned to a consumer.
    fn capacity_of(&self, member: u64) -> u32 {
        let in_flight = self.members.get(&member).map_or(u32::MAX, |member| member.in_flight);
        let capacity = self.options.member_pending_max.saturating_sub(in_flight);
        if !self.parks_records() {
            return capacity;
        }
        let all = u32::try_from(self.in_flight.len()).unwrap_or(u32::MAX);
        capacity.min(self.options.pending_max.saturating_sub(all))
    }

    /// Assigns a record that is available or new.
    pub(super) fn deliver(&mut self, member: u64, offset: u64) -> Delivered {
        let DeliveryHistory { tries, is_suspect, delivery } =
            self.take_available(offset).unwrap_or_default();
        self.deliveries += 1;
        if tries > 0 {
            self.counts.redelivered += 1;
            if let Some(selection) = &mut self.selection {
                selection.first_deliveries.entry(offset).or_insert(delivery);
            }
        }
        let tried = DeliveryHistory { tries: tries + 1, delivery: self.deliveries, is_suspect };
        self.assign(member, offset, tried);
        Delivered { offset, delivery: tried.delivery, tries: tried.tries }
    }

    pub(super) fn assign(&mut self, member: u64, offset: u64, tried: DeliveryHistory) {
        let time = self.start_timer(GroupTimer::Ack(offset), self.ack_timeout(tried));
        let since = self.wall().unwrap_or(0);
        self.in_flight.insert(offset, InFlightRecord { member, tried, time, since });
        self.key_turns.iter_mut().for_each(|turns| turns.started(offset));
        if let Some(member) = self.members.get_mut(&member) {
            member.in_flight += 1;
        }
    }

    pub(super) fn ack_timeout(&self, tried: DeliveryHistory) -> Duration {
        let timeouts = self.selection.as_ref().map_or(&[][..], |it| &it.terms.ack_timeouts);
        let timeout =
            timeouts.get(tried.tries.saturating_sub(1) as usize).or_else(|| timeouts.last());
        timeout.copied().unwrap_or(self.options.ack_timeout)
    }

    pub(super) fn settle_one(
        &mut self,
        verdict: Verdict,
        backs_off: bool,
        settled: Settlement,
    ) -> Outcome {
        let Settlement { offset, delivery } = settled;
        let Some(&record) = self.in_flight.get(&offset) else {
            return self.settle_late(verdict, settled);
        };
        let mut tried = record.tried;
        if tried.delivery != delivery {
            return Outcome::Stale;
        }
        if verdict == Verdict::Extend {
            self.cancel_timer(GroupTimer::Ack(offset), record.time);
            let time = self.start_timer(GroupTimer::Ack(offset), self.ack_timeout(tried));
            self.in_flight.insert(offset, InFlightRecord { time, ..record });
            return Outcome::Done;
        }
        self.take_in_flight(offset);
        match verdict {
            Verdict::Ack => self.count_acked(offset),
            Verdict::Again { .. } if backs_off => self.put_back(offset, tried, self.backoff(tried)),
            Verdict::Again { after } => self.put_back(offset, tried, after),
            Verdict::Bury => self.bury(offset, tried),
            Verdict::Extend => {}
            Verdict::Release => {
                tried.tries -= 1;
                self.make_available(offset, tried);
            }
        }
        if matches!(verdict, Verdict::Again { .. } | Verdict::Bury) {
            self.note_failure(
                offset,
                record.member,
                "the consumer rejected it without a reason",
                "",
            );
        }
        Outcome::Done
    }

    /// Settles an expired delivery, provided that the record has not been reassigned.
    fn settle_late(&mut self, verdict: Verdict, settled: Settlement) -> Outcome {
        let Settlement { offset, delivery } = settled;
        let available = self.available.get(&offset);
        let delayed = self.delayed.get(&offset).map(|delayed| &delayed.tried);
        let tried = available.or(delayed).or_else(|| self.dead.get(&offset));
        let is_last = tried.is_some_and(|tried| tried.delivery == delivery);
        if verdict != Verdict::Ack || !is_last {
            return Outcome::Stale;
        }
        self.withdraw(offset);
        self.count_acked(offset);
        Outcome::Done
    }

    /// Removes a record that was delivered, whatever its state.
    pub(super) fn withdraw(&mut self, offset: u64) -> Option<DeliveryHistory> {
        self.forget_attempt(offset);
        self.take_in_flight(offset)
            .or_else(|| self.take_available(offset))
            .or_else(|| self.take_delayed(offset))
            .or_else(|| self.take_dead(offset))
    }

    pub(super) fn count_acked(&mut self, offset: u64) {
        self.counts.acked += 1;
        self.finish(offset);
    }

    /// Frees the key of a record that is done.
    pub(super) fn finish(&mut self, offset: u64) {
        self.selection.iter_mut().for_each(|selection| selection.finished.push(offset));
        self.release_key(offset);
    }

    /// Like [`finish`](Self::finish), but the topic's retention does not count the record as processed.
    pub(super) fn release_key(&mut self, offset: u64) {
        self.advance_finished(offset);
        self.forget_attempt(offset);
        self.key_turns.iter_mut().for_each(|turns| _ = turns.keys.remove(&offset));
        if let Some(order) = &mut self.order {
            order.finish(offset);
            self.revocations.contested.remove(&offset);
        }
    }

    /// Removes a consumer, and redelivers its records after `delay`.
    pub(super) fn remove_member(
        &mut self,
        member: u64,
        delay: fn(&Self, DeliveryHistory) -> Duration,
        reason: &str,
    ) {
        let Some(removed) = self.members.get(&member) else { return };
        self.cancel_timer(GroupTimer::Session(member), removed.time);
        let assigned = self.in_flight.iter().filter(|(_, record)| record.member == member);
        let assigned: Vec<_> = assigned.map(|(offset, record)| (*offset, record.tried)).collect();
        for (offset, tried) in assigned {
            self.take_in_flight(offset);
            self.abandon(offset, tried, delay(self, tried));
            self.note_failure(offset, member, reason, "");
        }
        self.members.remove(&member);
        self.notes.iter_mut().for_each(|notes| notes.stops.retain(|(id, _)| *id != member));
        if let Some((selection, clock)) = self.selection.as_mut().zip(self.clock.as_ref()) {
            selection.active_at = clock.now;
        }
    }

    /// Takes a record from its consumer.
    pub(super) fn take_in_flight(&mut self, offset: u64) -> Option<DeliveryHistory> {
        let record = self.in_flight.remove(&offset)?;
        self.key_turns.iter_mut().for_each(|turns| turns.ended(offset));
        self.cancel_timer(GroupTimer::Ack(offset), record.time);
        if let Some(member) = self.members.get_mut(&record.member) {
            member.in_flight -= 1;
        }
        Some(record.tried)
    }

    /// Has a record wait for its redelivery.
    pub(super) fn make_available(&mut self, offset: u64, tried: DeliveryHistory) {
        self.available.insert(offset, tried);
        self.key_turns.iter_mut().for_each(|turns| turns.set_due(offset, tried.delivery, true));
    }

    pub(super) fn take_available(&mut self, offset: u64) -> Option<DeliveryHistory> {
        let tried = self.available.remove(&offset)?;
        self.key_turns.iter_mut().for_each(|turns| turns.set_due(offset, tried.delivery, false));
        Some(tried)
    }

    /// The offsets that were delivered and are not done, sorted.
    pub(super) fn delivered(&self) -> Vec<u64> {
        let Self { in_flight, available, delayed, dead, .. } = self;
        let offsets = in_flight.keys().chain(available.keys()).chain(delayed.keys());
        let mut offsets = Vec::from_iter(offsets.chain(dead.keys()).copied());
        offsets.sort_unstable();
        offsets
    }

    /// Ends the delay of a record.
    pub(super) fn take_delayed(&mut self, offset: u64) -> Option<DeliveryHistory> {
        let record = self.delayed.remove(&offset)?;
        self.cancel_timer(GroupTimer::Delay(offset), record.time);
        Some(record.tried)
    }
}
