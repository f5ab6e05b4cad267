//! Ordering by key: which records of a consumer group may be delivered next.
//!
//! The records of one key must be processed one at a time. A key that is stuck must neither delay the
//! other keys nor take memory for each of its records.
//!
//! Each key with unfinished records has a [`Subqueue`]. Only its head can be delivered, and the next
//! record becomes the head when that one is done. A subqueue queues a bounded number of offsets. Of the
//! records beyond them it keeps only the range, and finds them again by a [scan](ScannedKeys) of
//! the topic. So the consumer group can read past any number of records of a blocked key.
//!
//! For example, the offsets 0 to 1999 have the key `a`, and 2000 has `b`. Once they are read, 0 and
//! 2000 can be delivered. The subqueue of `a` then changes like this:
//!
//! ```text
//! after             head  queue        overflow
//! reading           0     1..=1024     1025..=1999
//! 0 is done         1     2..=1024     1025..=1999
//! 1021 is done      1022  1023, 1024   1025..=1999  the queue is low: `a` is in `hungry`
//! a scan from 1025  1022  1023..=1999
//! ```
//!
//! The state never reads the log. Keys arrive in commands: with the append if the consumer group has
//! read all earlier records, and otherwise from the leader, which proposes what it has scanned.
//!
//! Pure and deterministic. Invariants: a subqueue's head, queue and overflow are in offset order; a subqueue
//! without a head has an overflow and an empty queue; `heads`, `hungry` and `behind` agree with the
//! subqueues.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use super::keys::{NO_KEY, SCAN_RECORDS_MAX, ScannedKeys};
use crate::codec::{Malformed, Reader, Writer};
use crate::position::KeyBacklog;

/// The number of ready records at or below which the consumer group reads further.
const READY_LOW: usize = 2_048;
/// The number of ready records at which it stops. The records of one scan always fit.
const READY_MAX: usize = READY_LOW + SCAN_RECORDS_MAX;
/// The number of offsets that the subqueues share, and the limits on the share of one.
const QUEUED_SHARED: usize = 65_536;
const QUEUE_MIN: usize = 8;
const QUEUE_MAX: usize = 1_024;
/// The queue length at or below which a subqueue's overflow is scanned, so that it does not run empty.
const QUEUE_LOW: usize = 2;

/// The records that an ordered consumer group has read and not finished.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct KeyOrder {
    /// By key hash. Keys with equal hashes are ordered as one key.
    subqueues: BTreeMap<u64, Subqueue>,
    /// The records that can be delivered and never were: heads, and records without a key.
    ready: BTreeSet<u64>,
    /// The dead letters that a mirror has copied or that compaction may have removed, until a scan
    /// has looked for them. Where [keys take turns](super::key_turns), any delivered records.
    unknown: BTreeSet<u64>,
    /// The key hash of each head, by offset.
    heads: BTreeMap<u64, u64>,
    /// The subqueues that need a scan, each as the start of its overflow and its key hash.
    hungry: BTreeSet<(u64, u64)>,
    /// The number of records in all queues and overflows.
    behind: u64,
}

/// The unfinished records of one key.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Subqueue {
    /// The oldest: ready, in flight, awaiting redelivery or a dead letter.
    head: Option<u64>,
    queue: VecDeque<u64>,
    overflow: Option<Overflow>,
}

/// The records of a key from offset `from` up to and including `last`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Overflow {
    from: u64,
    last: u64,
    /// Their number, including any that retention or compaction has since removed.
    count: u64,
}

impl KeyOrder {
    /// The number of keys and records that take memory, apart from the queues of the keys.
    pub(super) fn tracked(&self) -> usize {
        self.subqueues.len() + self.ready.len()
    }

    /// Starts at a copied position. Nothing new is read until a scan has found the dead letters.
    pub(super) fn placed(
        dead: impl Iterator<Item = u64>,
        ready: Vec<u64>,
        keys: &[KeyBacklog],
    ) -> Self {
        let ready = ready.into_iter().collect();
        let mut order = Self { unknown: dead.collect(), ready, ..Self::default() };
        for KeyBacklog { hash, dead, offsets, count } in keys {
            let overflow = |last| Overflow { from: offsets.start, last, count: *count };
            let overflow = offsets.clone().next_back().map(overflow);
            order.change(*hash, |subqueue| (subqueue.head, subqueue.overflow) = (*dead, overflow));
        }
        order
    }

    /// The unfinished records without a key, and those of each key. `alive` are the delivered
    /// records that are not dead letters.
    pub(super) fn backlogs(
        &self,
        alive: impl Iterator<Item = u64>,
        is_dead: impl Fn(u64) -> bool,
    ) -> (Vec<u64>, Vec<KeyBacklog>) {
        let open =
            alive.chain(self.ready.iter().copied()).filter(|it| !self.heads.contains_key(it));
        let backlog = |(hash, subqueue): (&u64, &Subqueue)| {
            let dead = subqueue.head.filter(|head| is_dead(*head));
            let head = subqueue.head.filter(|_| dead.is_none());
            let ends = subqueue.overflow.into_iter().flat_map(|it| [it.from, it.last]);
            let mut known = head.into_iter().chain(subqueue.queue.iter().copied()).chain(ends);
            let first = known.next();
            let offsets = first.map_or(0..0, |first| first..known.next_back().unwrap_or(first) + 1);
            KeyBacklog {
                hash: *hash,
                dead,
                offsets,
                count: subqueue.behind() + u64::from(head.is_some()),
            }
        };
        (open.collect(), self.subqueues.iter().map(backlog).collect())
    }

    /// Takes in the keys of a range, for a consumer group that has read up to `next`, and advances
    /// `next`. Returns the number of records that turned out to be removed from the topic.
    pub(super) fn learn(&mut self, keys: &ScannedKeys, next: &mut u64) -> u64 {
        let (old, new) = keys.records.split_at(keys.records.partition_point(|it| it.0 < *next));
        let mut removed = 0;
        if keys.from < *next {
            self.identify(keys, old);
            removed = self.refill(keys, old);
        }
        if keys.from <= *next && self.unknown.is_empty() {
            let admitted = new.iter().take_while(|(offset, key)| self.admit(*offset, *key)).count();
            let end =
                new.get(admitted).map_or_else(|| keys.until.max(*next), |(offset, _)| *offset);
            // The offsets up to `end` that the scan did not list are no longer in the topic.
            removed += end - *next - admitted as u64;
            *next = end;
        }
        removed
    }

    /// Takes the oldest ready record.
    pub(super) fn take_ready(&mut self) -> Option<u64> {
        self.ready.pop_first()
    }

    pub(super) fn next_ready(&self) -> Option<u64> {
        self.ready.first().copied()
    }

    /// The first key from this one on that has a head, with that head.
    pub(super) fn head_from(&self, key: u64) -> Option<(u64, u64)> {
        self.subqueues.range(key..).find_map(|(key, subqueue)| Some((*key, subqueue.head?)))
    }

    /// Takes a head that is ready, without making the next record of its key wait for it.
    pub(super) fn release_head(&mut self, offset: u64) {
        self.ready.remove(&offset);
        self.finish(offset);
    }

    /// Asks for a scan of these delivered records.
    pub(super) fn find(&mut self, offsets: impl Iterator<Item = u64>) {
        self.unknown.extend(offsets);
    }

    /// Whether the records that are ready are exactly the heads, as where keys take turns.
    pub(super) fn has_only_ready_heads(&self) -> bool {
        self.heads.keys().eq(&self.ready)
    }

    pub(super) fn has_unknown(&self) -> bool {
        !self.unknown.is_empty()
    }

    /// Takes the records that a scan of this range has looked for.
    pub(super) fn take_unknown(&mut self, range: Range<u64>) -> Vec<u64> {
        let offsets = Vec::from_iter(self.unknown.range(range).copied());
        offsets.iter().for_each(|offset| _ = self.unknown.remove(offset));
        offsets
    }

    /// Whether a record with this key was read, and waits for its first delivery.
    pub(super) fn queues(&self, offset: u64, key: u64) -> bool {
        self.ready.contains(&offset)
            || self.subqueues.get(&key).is_some_and(|it| {
                it.queue.binary_search(&offset).is_ok()
                    || it.overflow.is_some_and(|it| (it.from..=it.last).contains(&offset))
            })
    }

    /// Records that a delivered record is done, which makes the next one of its key ready.
    pub(super) fn finish(&mut self, offset: u64) {
        self.unknown.remove(&offset);
        if let Some(&key) = self.heads.get(&offset) {
            self.change(key, |subqueue| subqueue.head = None);
        }
    }

    /// Forgets a head that compaction has removed. Most records behind it are then gone too, so its
    /// queue joins the overflow, where a scan finds the remaining ones.
    pub(super) fn skip(&mut self, offset: u64) {
        self.unknown.remove(&offset);
        let Some(&key) = self.heads.get(&offset) else { return };
        self.change(key, |subqueue| {
            if let (Some(&from), Some(&back)) = (subqueue.queue.front(), subqueue.queue.back()) {
                let last = subqueue.overflow.map_or(back, |overflow| overflow.last);
                subqueue.overflow = Some(Overflow { from, last, count: subqueue.behind() });
            }
            subqueue.head = None;
            subqueue.queue = VecDeque::new();
        });
    }

    /// [Skips](Self::skip) the ready records in a range, and returns their number.
    pub(super) fn skip_ready(&mut self, gap: Range<u64>) -> u64 {
        let gone = Vec::from_iter(self.ready.range(gap).copied());
        for offset in &gone {
            self.ready.remove(offset);
            self.skip(*offset);
        }
        gone.len() as u64
    }

    /// Asks for a scan of those dead letters that block a key.
    pub(super) fn verify(&mut self, dead: impl Iterator<Item = u64>) {
        self.unknown.extend(dead.filter(|offset| self.heads.contains_key(offset)));
    }

    /// The dead letters that this scan has looked for and not found.
    pub(super) fn missing(&self, keys: &ScannedKeys) -> Vec<u64> {
        let is_missing =
            |offset: &u64| keys.records.binary_search_by_key(offset, |it| it.0).is_err();
        self.unknown.range(keys.from..keys.until).copied().filter(is_missing).collect()
    }

    /// Forgets the records below `first`. Returns how many of them were never delivered.
    pub(super) fn trim(&mut self, first: u64) -> u64 {
        let mut removed = 0;
        while self.ready.first().is_some_and(|offset| *offset < first) {
            self.ready.pop_first();
            removed += 1;
        }
        while self.unknown.first().is_some_and(|offset| *offset < first) {
            self.unknown.pop_first();
        }
        let heads = self.heads.range(..first).map(|(_, key)| *key);
        let starved = self.hungry.range(..(first, 0)).map(|(_, key)| *key);
        for key in Vec::from_iter(heads.chain(starved)) {
            self.change(key, |subqueue| {
                subqueue.head = subqueue.head.filter(|head| *head >= first);
                let gone = subqueue.queue.partition_point(|offset| *offset < first);
                subqueue.queue.drain(..gone);
                removed += gone as u64 + subqueue.skip_to(first);
            });
        }
        removed
    }

    /// The offsets from which scans are needed, if the topic ends at `end`.
    pub(super) fn scans(&self, next: u64, end: u64) -> impl Iterator<Item = u64> + use<> {
        let reads_on = next < end && self.ready.len() <= READY_LOW;
        let ahead = self.unknown.first().copied().or_else(|| reads_on.then_some(next));
        self.hungry.first().map(|(from, _)| *from).into_iter().chain(ahead)
    }

    /// Whether [`learn`](Self::learn) would accept a new record.
    pub(super) fn has_capacity(&self) -> bool {
        self.ready.len() < READY_MAX && self.unknown.is_empty()
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The number of records that were read and never delivered.
    pub(super) fn undelivered(&self) -> u64 {
        self.ready.len() as u64 + self.behind
    }

    /// The lowest offset that was read and never delivered, or a lower bound on it.
    pub(super) fn low_water_mark(&self) -> Option<u64> {
        let waiting = self.subqueues.values().filter_map(|subqueue| {
            subqueue
                .queue
                .front()
                .copied()
                .or_else(|| subqueue.overflow.map(|overflow| overflow.from))
        });
        waiting.chain(self.ready.first().copied()).min()
    }

    /// The lowest offset that is not finished, or a lower bound on it.
    pub(super) fn oldest(&self) -> Option<u64> {
        let firsts = [self.ready.first(), self.heads.keys().next()].into_iter().flatten().copied();
        firsts.chain(self.hungry.first().map(|(from, _)| *from)).min()
    }

    /// Whether a record that was delivered once is to be delivered again, as after a restore.
    pub(super) fn may_hold(&self, offset: u64) -> bool {
        self.ready.contains(&offset) || self.heads.contains_key(&offset)
    }

    /// Ranges that have all undelivered records within `span`, and the nearest on either side.
    pub(super) fn undelivered_around(&self, span: &Range<u64>) -> Vec<Range<u64>> {
        let before = self.ready.range(..span.start).next_back();
        let ready =
            self.ready.range(span.clone()).chain(before).chain(self.ready.range(span.end..).next());
        let mut ranges = Vec::from_iter(ready.map(|offset| *offset..offset + 1));
        for Subqueue { queue, overflow, .. } in self.subqueues.values() {
            let [start, end] =
                [span.start, span.end].map(|at| queue.partition_point(|it| *it < at));
            let queued = queue.range(start.saturating_sub(1)..queue.len().min(end + 1));
            ranges.extend(queued.map(|offset| *offset..offset + 1));
            ranges.extend(overflow.map(|it| it.from..it.last + 1));
        }
        ranges
    }

    /// The number of keys that these dead letters block, and of the records behind them.
    pub(super) fn blocked(&self, dead: impl Iterator<Item = u64>) -> (u64, u64) {
        let subqueues = dead.filter_map(|offset| self.subqueues.get(self.heads.get(&offset)?));
        subqueues.fold((0, 0), |(keys, records), subqueue| (keys + 1, records + subqueue.behind()))
    }

    /// Makes the copied dead letters in the range the heads of their subqueues.
    fn identify(&mut self, keys: &ScannedKeys, records: &[(u64, u64)]) {
        for offset in self.take_unknown(keys.from..keys.until) {
            let found = records.binary_search_by_key(&offset, |(offset, _)| *offset);
            let key = found.map_or(NO_KEY, |position| records[position].1);
            // A wrong position may name another key, and no snapshot with two heads can be read.
            if key != NO_KEY
                && !self.subqueues.contains_key(&key)
                && !self.heads.contains_key(&offset)
            {
                self.change(key, |subqueue| subqueue.head = Some(offset));
            }
        }
    }

    /// Moves records into the queues from the overflows that start in the range.
    fn refill(&mut self, keys: &ScannedKeys, records: &[(u64, u64)]) -> u64 {
        let starts = self
            .subqueues
            .iter()
            .filter_map(|(key, subqueue)| Some((*key, subqueue.overflow?.from)));
        let starts = starts.filter(|(_, from)| (keys.from..keys.until).contains(from));
        let mut found: BTreeMap<u64, (u64, Vec<u64>)> =
            starts.map(|(key, from)| (key, (from, Vec::new()))).collect();
        for (offset, key) in records {
            if let Some((_, offsets)) = found.get_mut(key).filter(|(from, _)| offset >= from) {
                offsets.push(*offset);
            }
        }
        let capacity = self.queue_capacity();
        let mut removed = 0;
        for (key, (_, offsets)) in found {
            self.change(key, |subqueue| {
                let fitting = capacity.saturating_sub(subqueue.queue.len()).min(offsets.len());
                subqueue.queue.extend(&offsets[..fitting]);
                if let Some(overflow) = &mut subqueue.overflow {
                    overflow.count = overflow.count.saturating_sub(fitting as u64);
                }
                let unqueued = offsets.get(fitting).copied().unwrap_or(keys.until);
                removed += subqueue.skip_to(unqueued);
            });
        }
        removed
    }

    /// Adds the newest record, unless there is no capacity.
    fn admit(&mut self, offset: u64, key: u64) -> bool {
        if !self.has_capacity() {
            return false;
        }
        if key == NO_KEY {
            self.ready.insert(offset);
            return true;
        }
        let capacity = self.queue_capacity();
        self.change(key, |subqueue| match &mut subqueue.overflow {
            Some(overflow) => (overflow.last, overflow.count) = (offset, overflow.count + 1),
            None if subqueue.queue.len() < capacity => subqueue.queue.push_back(offset),
            None => subqueue.overflow = Some(Overflow { from: offset, last: offset, count: 1 }),
        });
        true
    }

    fn queue_capacity(&self) -> usize {
        (QUEUED_SHARED / self.subqueues.len().max(1)).clamp(QUEUE_MIN, QUEUE_MAX)
    }

    /// Changes a subqueue, gives it a head if it can have one, and updates the derived fields.
    fn change(&mut self, key: u64, change: impl FnOnce(&mut Subqueue)) {
        let subqueue = self.subqueues.entry(key).or_default();
        let head = subqueue.head;
        let hunger = subqueue.hunger();
        let behind = subqueue.behind();
        change(subqueue);
        if subqueue.head.is_none() {
            subqueue.head = subqueue.queue.pop_front();
            subqueue.head.map(|head| self.ready.insert(head));
            // A queue that was long once must not keep its memory.
            if subqueue.queue.capacity() > 4 * subqueue.queue.len().max(QUEUE_MIN) {
                subqueue.queue.shrink_to_fit();
            }
        }
        if head != subqueue.head {
            head.map(|head| self.heads.remove(&head));
            subqueue.head.map(|head| self.heads.insert(head, key));
        }
        if hunger != subqueue.hunger() {
            hunger.map(|from| self.hungry.remove(&(from, key)));
            subqueue.hunger().map(|from| self.hungry.insert((from, key)));
        }
        self.behind = self.behind - behind + subqueue.behind();
        debug_assert!(subqueue.head.is_some() || subqueue.queue.is_empty(), "a queue has a head");
        debug_assert!(
            subqueue.hunger().is_none_or(|from| self.hungry.contains(&(from, key))),
            "a low queue with an overflow awaits a scan"
        );
        if subqueue.head.is_none() && subqueue.overflow.is_none() {
            self.subqueues.remove(&key);
        }
        debug_assert!(self.heads.len() <= self.subqueues.len(), "a key has at most one head");
        debug_assert!(self.hungry.len() <= self.subqueues.len(), "a key awaits at most one scan");
        debug_assert!(!self.subqueues.is_empty() || self.behind == 0, "records wait in subqueues");
    }

    /// Encodes the state for a [snapshot](super::snapshot).
    pub(super) fn put(&self, out: &mut BytesMut) {
        put_offsets(out, self.ready.iter());
        put_offsets(out, self.unknown.iter());
        out.put_list(&Vec::from_iter(&self.subqueues), |out, (key, subqueue)| {
            out.put_u64_le(**key);
            put_offsets(out, subqueue.head.iter().chain(&subqueue.queue));
            out.put_u8(u8::from(subqueue.overflow.is_some()));
            if let Some(Overflow { from, last, count }) = subqueue.overflow {
                [from, last, count].into_iter().for_each(|number| out.put_u64_le(number));
            }
        });
    }

    /// Decodes the state of a consumer group that has read up to `next`, and holds the offsets
    /// `delivered`, which are sorted.
    pub(super) fn read(input: &mut Bytes, next: u64, delivered: &[u64]) -> Result<Self, Malformed> {
        let require = |holds: bool| holds.then_some(()).ok_or(Malformed);
        let is_delivered = |offset: &u64| delivered.binary_search(offset).is_ok();
        let ready = read_offsets(input, next)?;
        let unknown = read_offsets(input, next)?;
        require(!ready.iter().any(is_delivered) && unknown.iter().all(is_delivered))?;
        let mut order = Self::placed(unknown.into_iter(), ready, &[]);
        let mut last = NO_KEY;
        for _ in 0..input.u32()? {
            let key = input.u64()?;
            require(std::mem::replace(&mut last, key) < key)?;
            let mut queue = VecDeque::from(read_offsets(input, next)?);
            let mut overflow = None;
            if input.flag()? {
                let from = input.u64()?;
                let last = input.u64()?;
                let count = input.u64()?;
                require(queue.back() < Some(&from) && from <= last && last < next)?;
                require(count <= next && order.behind < u64::MAX / 4)?;
                overflow = Some(Overflow { from, last, count });
            }
            let head = queue.pop_front();
            require(!queue.iter().any(|it| is_delivered(it) || order.ready.contains(it)))?;
            require(head.is_some() || overflow.is_some())?;
            require(head.is_none_or(|it| {
                !order.heads.contains_key(&it) && (is_delivered(&it) || order.ready.contains(&it))
            }))?;
            order.change(key, |subqueue| *subqueue = Subqueue { head, queue, overflow });
        }
        Ok(order)
    }
}

impl Subqueue {
    /// The start of the overflow, if it is time to scan it.
    fn hunger(&self) -> Option<u64> {
        self.overflow.filter(|_| self.queue.len() <= QUEUE_LOW).map(|overflow| overflow.from)
    }

    /// The number of records behind the head.
    fn behind(&self) -> u64 {
        self.queue.len() as u64 + self.overflow.map_or(0, |overflow| overflow.count)
    }

    /// Makes the overflow start no lower than `offset`. If that ends it, returns the number of its
    /// records that were never found.
    fn skip_to(&mut self, offset: u64) -> u64 {
        if let Some(overflow) = &mut self.overflow {
            overflow.from = overflow.from.max(offset);
        }
        self.overflow.take_if(|it| it.from > it.last).map_or(0, |overflow| overflow.count)
    }
}

fn put_offsets<'a>(out: &mut BytesMut, offsets: impl Iterator<Item = &'a u64>) {
    out.put_list(&Vec::from_iter(offsets), |out, offset| out.put_u64_le(**offset));
}

/// Reads offsets that must be ascending and below `next`.
fn read_offsets(input: &mut Bytes, next: u64) -> Result<Vec<u64>, Malformed> {
    let offsets = input.list(Reader::u64)?;
    let is_valid = offsets.iter().chain([&next]).is_sorted_by(|one, other| one < other);
    is_valid.then_some(offsets).ok_or(Malformed)
}
