//! The state of one consumer group: record assignments and pending redeliveries.
//!
//! Pure and deterministic. Time enters as ticks of two [timer wheels](Wheel), which are replicated
//! commands like any other.
//!
//! Invariant: every offset from the start position up to `next` is either done or in exactly one of
//! `in_flight`, `available`, `delayed` and `dead`, so completed records use no memory.
//! [`GroupOptions::pending_max`] limits the sum of the records in `in_flight`, `available` and
//! `delayed` and the dead letters in excess of [`GroupOptions::dead_max`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::options::{BATCH_MAX, Bounds, GroupOptions, MEMBERS_MAX};
use super::refusal::Refusal;
use super::response::{
    Counts, DeadLetter, Delivered, GroupStatus, MemberStatus, Outcome, Settlement, Verdict,
};
use super::wheel::{Wheel, WheelKind};

/// A topic's consumer groups by name. Each is copy-on-write between clones.
pub(super) type GroupMap = BTreeMap<String, Arc<State>>;

/// The state of a consumer group.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct State {
    /// The log index of the command that created the consumer group. It serves as a unique id.
    pub(super) id: u64,
    pub(super) options: GroupOptions,
    /// The lowest offset that was never delivered.
    pub(super) next: u64,
    /// The last delivery number, counted from 1. Each redelivery gets a new number.
    pub(super) deliveries: u64,
    pub(super) in_flight: BTreeMap<u64, InFlight>,
    pub(super) available: BTreeMap<u64, Tried>,
    pub(super) delayed: BTreeMap<u64, Delayed>,
    pub(super) dead: BTreeMap<u64, Tried>,
    /// The consumers by id, which is the log index of their join command.
    pub(super) members: BTreeMap<u64, Member>,
    /// Runs while any record is in flight or delayed.
    pub(super) delivery_wheel: Wheel,
    /// Runs while there are consumers.
    pub(super) member_wheel: Wheel,
    pub(super) counts: Counts,
}

/// The delivery history of a record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Tried {
    /// The number of attempts, excluding deliveries that were released unprocessed.
    pub(super) tries: u32,
    /// The number of the last delivery. The consumer that received it may still acknowledge the
    /// record.
    pub(super) delivery: u64,
}

/// A record assigned to a consumer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct InFlight {
    pub(super) member: u64,
    pub(super) tried: Tried,
    /// The wheel round of the delivery or of its last extension.
    pub(super) round: u64,
}

/// A record waiting for a delayed redelivery.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Delayed {
    pub(super) tried: Tried,
    /// The first wheel round in which the record is available again.
    pub(super) round: u64,
}

/// The state of one consumer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Member {
    pub(super) name: String,
    /// The wheel round of the consumer's last activity.
    pub(super) round: u64,
    /// The number of records assigned to the consumer.
    pub(super) in_flight: u32,
}

impl State {
    /// Creates an empty consumer group that starts at offset `start`.
    pub(super) fn new(id: u64, options: GroupOptions, start: u64) -> Self {
        Self {
            id,
            options,
            next: start,
            deliveries: 0,
            in_flight: BTreeMap::new(),
            available: BTreeMap::new(),
            delayed: BTreeMap::new(),
            dead: BTreeMap::new(),
            members: BTreeMap::new(),
            delivery_wheel: Wheel::default(),
            member_wheel: Wheel::default(),
            counts: Counts::default(),
        }
    }

    /// Adds a consumer with id `index`, replacing any consumer of the same name.
    pub(super) fn join(&mut self, index: u64, name: &str) -> Result<(), Refusal> {
        let earlier = self.members.iter().find(|(_, member)| member.name == name);
        let earlier = earlier.map(|(id, _)| *id);
        if earlier.is_none() && self.members.len() >= MEMBERS_MAX {
            return Err(Refusal::TooManyMembers);
        }
        if let Some(earlier) = earlier {
            self.remove_member(earlier);
        }
        let round = self.member_wheel.start();
        let member = Member { name: name.to_owned(), round, in_flight: 0 };
        self.members.insert(index, member);
        self.stop_idle_wheels();
        Ok(())
    }

    /// Removes a consumer, if present, and makes its records available.
    pub(super) fn leave(&mut self, member: u64) {
        self.remove_member(member);
        self.stop_idle_wheels();
    }

    /// Records activity from a consumer.
    pub(super) fn keep_alive(&mut self, member: u64) -> Result<(), Refusal> {
        let round = self.member_wheel.round();
        let member = self.members.get_mut(&member).ok_or(Refusal::NotMember)?;
        member.round = round;
        Ok(())
    }

    /// Assigns records to a consumer: redeliveries first, then new records.
    pub(super) fn fetch(
        &mut self,
        member: u64,
        max: u32,
        bounds: Bounds,
    ) -> Result<Vec<Delivered>, Refusal> {
        self.trim(bounds.first);
        self.keep_alive(member)?;
        let limit = usize::try_from(max.min(self.capacity_of(member))).unwrap_or(BATCH_MAX);
        let mut delivered = Vec::new();
        while delivered.len() < limit.min(BATCH_MAX) {
            let (offset, tries) = match self.available.pop_first() {
                Some((offset, tried)) => (offset, tried.tries),
                None if self.has_new(bounds) => {
                    self.next += 1;
                    (self.next - 1, 0)
                }
                None => break,
            };
            delivered.push(self.deliver(member, offset, tries));
        }
        self.stop_idle_wheels();
        Ok(delivered)
    }

    /// Whether a fetch by this consumer would return any records.
    pub(super) fn is_ready(&self, member: u64, bounds: Bounds) -> Result<bool, Refusal> {
        if !self.members.contains_key(&member) {
            return Err(Refusal::NotMember);
        }
        let is_available = self.available.range(bounds.first..).next().is_some();
        Ok(self.capacity_of(member) > 0 && (is_available || self.has_new(bounds)))
    }

    /// Settles deliveries. A consumer that has left may still acknowledge a record that has not
    /// been redelivered since.
    pub(super) fn settle(
        &mut self,
        member: u64,
        verdict: Verdict,
        deliveries: &[Settlement],
        bounds: Bounds,
    ) -> Vec<Outcome> {
        self.trim(bounds.first);
        // Settlements from a consumer that has left are still processed.
        let _ignored = self.keep_alive(member);
        let outcomes = deliveries.iter().map(|delivery| self.settle_one(verdict, *delivery));
        let outcomes = outcomes.collect();
        self.stop_idle_wheels();
        outcomes
    }

    /// Makes dead letters available again, with their attempt counts reset.
    pub(super) fn requeue(&mut self, offsets: &[u64], bounds: Bounds) -> Vec<Outcome> {
        self.trim(bounds.first);
        offsets.iter().map(|offset| self.requeue_one(*offset)).collect()
    }

    /// Discards dead letters.
    pub(super) fn drop_dead(&mut self, offsets: &[u64]) -> Vec<Outcome> {
        let drop_one = |offset| match self.dead.remove(offset) {
            Some(_) => {
                self.counts.dropped += 1;
                Outcome::Done
            }
            None => Outcome::Stale,
        };
        offsets.iter().map(drop_one).collect()
    }

    /// Ends a round of a wheel. The tick is ignored unless `round` is the current round.
    pub(super) fn tick(&mut self, kind: WheelKind, round: u64, bounds: Bounds) {
        self.trim(bounds.first);
        match kind {
            WheelKind::Deliveries if self.delivery_wheel.turn(round) => self.expire_deliveries(),
            WheelKind::Members if self.member_wheel.turn(round) => self.expire_members(),
            WheelKind::Deliveries | WheelKind::Members => {}
        }
        self.stop_idle_wheels();
    }

    /// Drops the state of records that the topic no longer retains.
    pub(super) fn trim(&mut self, first: u64) {
        let mut skipped = first.saturating_sub(self.next);
        self.next = self.next.max(first);
        let kept = self.in_flight.split_off(&first);
        let gone = std::mem::replace(&mut self.in_flight, kept);
        for record in gone.values() {
            self.decrement_in_flight(record.member);
        }
        skipped += gone.len() as u64;
        skipped += cut(&mut self.available, first);
        skipped += cut(&mut self.delayed, first);
        skipped += cut(&mut self.dead, first);
        self.counts.skipped += skipped;
        self.stop_idle_wheels();
    }

    /// The timers needed: each running wheel with its current round and round length.
    pub(super) fn wheels(&self) -> impl Iterator<Item = (WheelKind, u64, Duration)> {
        let kinds = [
            (WheelKind::Deliveries, self.delivery_wheel, self.options.ack_timeout),
            (WheelKind::Members, self.member_wheel, self.options.session_timeout),
        ];
        let turning = kinds.into_iter().filter(|(_, wheel, _)| wheel.is_turning());
        turning.map(|(kind, wheel, timeout)| (kind, wheel.round(), kind.step(timeout)))
    }

    /// The status reported to clients.
    pub(super) fn status(&self, name: &str, bounds: Bounds) -> GroupStatus {
        let pending = self.pending();
        GroupStatus {
            name: name.to_owned(),
            options: self.options,
            floor: self.low_water_mark(),
            next: self.next,
            lag: pending + bounds.next.saturating_sub(self.next),
            in_flight: self.in_flight.len() as u64,
            available: self.available.len() as u64,
            delayed: self.delayed.len() as u64,
            dead: self.dead.len() as u64,
            members: self.members.len() as u64,
            counts: self.counts,
        }
    }

    /// Lists consumers, starting at id `from`.
    pub(super) fn members(&self, from: u64, max: usize) -> Vec<MemberStatus> {
        let members = self.members.range(from..).take(max);
        let status = |(id, member): (&u64, &Member)| MemberStatus {
            id: *id,
            name: member.name.clone(),
            in_flight: member.in_flight,
        };
        members.map(status).collect()
    }

    /// Lists dead letters, starting at offset `from`.
    pub(super) fn dead_letters(&self, from: u64, max: usize) -> Vec<DeadLetter> {
        let dead = self.dead.range(from..).take(max);
        dead.map(|(offset, tried)| DeadLetter { offset: *offset, tries: tried.tries }).collect()
    }

    /// The low-water mark: the lowest offset that is neither done nor a dead letter.
    fn low_water_mark(&self) -> u64 {
        let first = [
            self.in_flight.keys().next(),
            self.available.keys().next(),
            self.delayed.keys().next(),
        ];
        first.into_iter().flatten().copied().min().unwrap_or(self.next)
    }

    /// The number of unfinished records, counting only those dead letters that exceed `dead_max`.
    pub(super) fn pending(&self) -> u64 {
        let alive = self.in_flight.len() + self.available.len() + self.delayed.len();
        alive as u64 + (self.dead.len() as u64).saturating_sub(u64::from(self.options.dead_max))
    }

    fn has_new(&self, bounds: Bounds) -> bool {
        let is_there = self.next.max(bounds.first) < bounds.next;
        is_there && self.pending() < u64::from(self.options.pending_max)
    }

    /// How many more records may be assigned to a consumer.
    fn capacity_of(&self, member: u64) -> u32 {
        let in_flight = self.members.get(&member).map_or(u32::MAX, |member| member.in_flight);
        self.options.member_pending_max.saturating_sub(in_flight)
    }

    fn deliver(&mut self, member: u64, offset: u64, tries: u32) -> Delivered {
        self.deliveries += 1;
        if tries > 0 {
            self.counts.redelivered += 1;
        }
        let tried = Tried { tries: tries + 1, delivery: self.deliveries };
        let round = self.delivery_wheel.start();
        self.in_flight.insert(offset, InFlight { member, tried, round });
        if let Some(member) = self.members.get_mut(&member) {
            member.in_flight += 1;
        }
        Delivered { offset, delivery: tried.delivery, tries: tried.tries }
    }

    fn settle_one(&mut self, verdict: Verdict, settled: Settlement) -> Outcome {
        let Settlement { offset, delivery } = settled;
        let Some(record) = self.in_flight.get_mut(&offset) else {
            return self.settle_late(verdict, settled);
        };
        if record.tried.delivery != delivery {
            return Outcome::Stale;
        }
        if verdict == Verdict::Extend {
            record.round = self.delivery_wheel.round();
            return Outcome::Done;
        }
        let InFlight { member, mut tried, .. } = *record;
        self.in_flight.remove(&offset);
        self.decrement_in_flight(member);
        match verdict {
            Verdict::Ack => self.counts.acked += 1,
            Verdict::Again { after } => self.put_back(offset, tried, after),
            Verdict::Bury => self.bury(offset, tried),
            Verdict::Extend => {}
            Verdict::Release => {
                tried.tries -= 1;
                self.available.insert(offset, tried);
            }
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
        self.available.remove(&offset);
        self.delayed.remove(&offset);
        self.dead.remove(&offset);
        self.counts.acked += 1;
        Outcome::Done
    }

    fn requeue_one(&mut self, offset: u64) -> Outcome {
        let Some(tried) = self.dead.remove(&offset) else { return Outcome::Stale };
        if self.pending() >= u64::from(self.options.pending_max) {
            self.dead.insert(offset, tried);
            return Outcome::Full;
        }
        self.available.insert(offset, Tried { tries: 0, ..tried });
        Outcome::Done
    }

    /// Schedules a failed delivery for retry, or makes it a dead letter if its attempts are used
    /// up.
    fn put_back(&mut self, offset: u64, tried: Tried, after: Duration) {
        if tried.tries >= self.options.tries_max {
            self.bury(offset, tried);
        } else if after.is_zero() {
            self.available.insert(offset, tried);
        } else {
            let round = self.delivery_wheel.round_after(after, self.options.ack_timeout);
            self.delayed.insert(offset, Delayed { tried, round });
        }
    }

    fn bury(&mut self, offset: u64, tried: Tried) {
        self.dead.insert(offset, tried);
        self.counts.buried += 1;
    }

    fn remove_member(&mut self, member: u64) {
        if self.members.remove(&member).is_none() {
            return;
        }
        let assigned = self.in_flight.iter().filter(|(_, record)| record.member == member);
        let assigned: Vec<_> = assigned.map(|(offset, record)| (*offset, record.tried)).collect();
        for (offset, tried) in assigned {
            self.in_flight.remove(&offset);
            self.put_back(offset, tried, Duration::ZERO);
        }
    }

    /// Decrements a consumer's in-flight count.
    fn decrement_in_flight(&mut self, member: u64) {
        if let Some(member) = self.members.get_mut(&member) {
            member.in_flight -= 1;
        }
    }

    fn expire_deliveries(&mut self) {
        let wheel = self.delivery_wheel;
        let late = self
            .in_flight
            .iter()
            .filter(|(_, record)| WheelKind::Deliveries.has_expired(record.round, wheel));
        let late: Vec<_> = late.map(|(offset, record)| (*offset, *record)).collect();
        self.counts.expired += late.len() as u64;
        for (offset, record) in late {
            self.in_flight.remove(&offset);
            self.decrement_in_flight(record.member);
            self.put_back(offset, record.tried, Duration::ZERO);
        }
        let due = self.delayed.iter().filter(|(_, delayed)| delayed.round <= wheel.round());
        let due: Vec<_> = due.map(|(offset, delayed)| (*offset, delayed.tried)).collect();
        for (offset, tried) in due {
            self.delayed.remove(&offset);
            self.available.insert(offset, tried);
        }
    }

    fn expire_members(&mut self) {
        let wheel = self.member_wheel;
        let silent = self
            .members
            .iter()
            .filter(|(_, member)| WheelKind::Members.has_expired(member.round, wheel));
        let silent: Vec<_> = silent.map(|(id, _)| *id).collect();
        for member in silent {
            self.counts.lost += 1;
            self.remove_member(member);
        }
    }

    /// Stops the wheels that have nothing to time.
    fn stop_idle_wheels(&mut self) {
        if self.in_flight.is_empty() && self.delayed.is_empty() {
            self.delivery_wheel.stop();
        }
        if self.members.is_empty() {
            self.member_wheel.stop();
        }
    }
}

/// Removes the entries below `first` and returns their number.
fn cut<T>(records: &mut BTreeMap<u64, T>, first: u64) -> u64 {
    let kept = records.split_off(&first);
    std::mem::replace(records, kept).len() as u64
}
