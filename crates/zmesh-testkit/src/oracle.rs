//! The oracle: records the results that clients receive, and checks that they are consistent.
//!
//! Direct contradictions are detected immediately. Linearizability and the presence of all
//! acknowledged writes are checked at the end.
//!
//! A rebuilt cluster has a separate history, and must not return data that only another cluster
//! acknowledged. An operation in flight during the rebuild may have been applied by either cluster,
//! so its response is not checked against the new cluster's history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use zmesh::{NodeId, kv};

use crate::appender::Appender;
use crate::checker::{Action, Operation, Verdict, check};
use crate::final_state::FinalState;
use crate::lists::{self, Transaction};
use crate::schema::{COUNTER, FENCED, LAST, READER, WATCHES, number, register_of};
use crate::trace::Trace;

/// A handle to the oracle. Clones share state.
#[derive(Clone)]
pub struct Oracle {
    /// The trace of the run.
    pub trace: Trace,
    /// By how much an operation may exceed its timeout, to allow for a busy machine.
    slack: Duration,
    state: Arc<Mutex<State>>,
    /// The cluster to which this handle attributes results.
    cluster: usize,
}

#[derive(Default)]
struct State {
    failure: Option<String>,
    /// The history of each cluster. The last is the current one.
    clusters: Vec<ClusterHistory>,
    /// The number of the last request or tick received, by subject, sender and receiver.
    received: BTreeMap<(&'static str, NodeId, NodeId), u64>,
    counts: Counts,
    /// Whether a leader synced every write although it was configured not to.
    has_synced_leader: bool,
    /// Whether a disk has been full, for which a leader drops the history.
    has_had_full_disk: bool,
}

/// The results observed from one cluster.
#[derive(Default)]
struct ClusterHistory {
    /// A logical timestamp that precedes the cluster's first operation.
    began: u64,
    /// The initial value of the counter.
    sum: i64,
    registers: Vec<Operation>,
    transactions: Vec<Transaction>,
    /// The value of a key at a revision, as reported by any write, read or watch.
    facts: BTreeMap<(Bytes, u64), Option<Bytes>>,
    /// Every write acknowledged at the quorum level.
    written: BTreeSet<(Bytes, u64)>,
    /// The events of each watch.
    seen: BTreeMap<usize, Vec<(Bytes, u64)>>,
    /// Up to this revision, a watch may have missed events because the history was dropped.
    dropped: u64,
    /// The last fencing token that each watch saw.
    tokens: BTreeMap<usize, u64>,
    /// The results of increments, and the number of increments with an unknown outcome.
    sums: BTreeSet<i64>,
    sums_lost: u64,
    /// The record at each offset as reported by any client, and the offset of each record.
    records: BTreeMap<u64, Bytes>,
    offsets: BTreeMap<Bytes, u64>,
    appended: BTreeSet<u64>,
    refused: BTreeSet<Bytes>,
    /// The next offset of each reader.
    positions: BTreeMap<usize, u64>,
    delivered: BTreeSet<u64>,
    settled: BTreeSet<u64>,
    /// The records that the recreated topic must contain, and those its reader has found.
    kept: BTreeSet<Bytes>,
    found: BTreeSet<Bytes>,
}

/// The event counters of a run.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Counts {
    /// Successful operations.
    pub answered: u64,
    /// Successful store operations. Appends are counted separately, because the log may have a
    /// different leader.
    pub stored: u64,
    /// Successful appends.
    pub appended: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Operations that had no effect.
    pub refused: u64,
    /// Answered echo requests.
    pub echoes: u64,
    /// Requests and ticks that were received.
    pub received: u64,
    /// Changes that watches delivered.
    pub events: u64,
    /// Records read from the topic.
    pub records: u64,
    /// Records delivered to the consumer group.
    pub deliveries: u64,
    /// Acquired locks.
    pub locks: u64,
    /// Multi-list transactions.
    pub transactions: u64,
    /// Records read from the recreated topic.
    pub found: u64,
    /// The largest amount by which an operation exceeded its timeout.
    pub overtime: Duration,
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// It took effect.
    Done,
    /// It had no effect.
    NoEffect,
    /// It may have taken effect.
    Unknown,
}

impl Outcome {
    /// Whether the operation is known to have taken effect.
    pub fn is_done(self) -> bool {
        self == Self::Done
    }
}

impl Oracle {
    /// Creates an oracle that lets operations exceed their timeout by `slack`.
    pub fn new(trace: Trace, slack: Duration) -> Self {
        let state = State { clusters: vec![ClusterHistory::default()], ..State::default() };
        Self { trace, slack, state: Arc::new(Mutex::new(state)), cluster: 0 }
    }

    /// Starts the history of a new cluster, which replaces all earlier ones.
    pub fn begin_cluster(&self) {
        let history = ClusterHistory { began: self.trace.stamp(), ..ClusterHistory::default() };
        self.state.lock().clusters.push(history);
    }

    /// Records the initial contents of the current cluster.
    pub fn set_initial_state(&self, entries: &[kv::Entry]) {
        let mut state = self.state.lock();
        let history = state.clusters.last_mut().expect("there is always a cluster");
        history.begin_with(entries);
    }

    /// Records that the records below `end` were delivered before this oracle existed.
    pub fn set_initial_deliveries(&self, end: u64) {
        let mut state = self.state.lock();
        state.clusters.last_mut().expect("there is always a cluster").delivered.extend(0..end);
    }

    /// Records that the current cluster inherited the previous one's log, including its deliveries.
    pub fn keeps_deliveries(&self) {
        let mut state = self.state.lock();
        if let [.., before, current] = &mut state.clusters[..] {
            current.delivered.clone_from(&before.delivered);
        }
    }

    /// A handle for the current cluster, for operations that start now.
    pub fn for_current_cluster(&self) -> Self {
        Self { cluster: self.state.lock().clusters.len() - 1, ..self.clone() }
    }

    /// Whether the cluster of this handle has been replaced.
    pub fn is_replaced(&self) -> bool {
        self.state.lock().is_replaced(self.cluster)
    }

    /// Updates the history of this handle's cluster. Does nothing if that cluster has been
    /// replaced, because either cluster may have produced the result.
    fn note(&self, note: impl FnOnce(&mut ClusterHistory) -> Result<(), String>) {
        let mut state = self.state.lock();
        if state.is_replaced(self.cluster) {
            return;
        }
        let noted = note(&mut state.clusters[self.cluster]);
        drop(state);
        if let Err(what) = noted {
            self.fail(what);
        }
    }

    /// Records that a leader syncs every write although it was configured not to.
    pub fn leader_syncs(&self, leader: &NodeId) {
        if !std::mem::replace(&mut self.state.lock().has_synced_leader, true) {
            self.trace.line(format_args!("{leader} leads, and syncs every write"));
        }
    }

    /// Whether [`leader_syncs`](Self::leader_syncs) has recorded a leader.
    pub fn has_synced_leader(&self) -> bool {
        self.state.lock().has_synced_leader
    }

    /// Records a violation.
    pub fn fail(&self, what: String) {
        self.trace.line(format_args!("VIOLATION: {what}"));
        self.state.lock().failure.get_or_insert(what);
    }

    /// The first violation.
    pub fn failure(&self) -> Option<String> {
        self.state.lock().failure.clone()
    }

    /// The counters so far.
    pub fn counts(&self) -> Counts {
        self.state.lock().counts
    }

    /// Counts an outcome.
    pub fn outcome(&self, outcome: Outcome) {
        let counts = &mut self.state.lock().counts;
        match outcome {
            Outcome::Done => counts.answered += 1,
            Outcome::NoEffect => counts.refused += 1,
            Outcome::Unknown => counts.unknown += 1,
        }
    }

    /// Checks that an operation respected its timeout, whatever its result.
    pub fn took(&self, time: Duration, timeout: Duration) {
        let over = time.saturating_sub(timeout);
        self.count(|counts| counts.overtime = counts.overtime.max(over));
        if over > self.slack {
            self.fail(format!("an operation took {time:?} with a timeout of {timeout:?}"));
        }
    }

    /// Updates the counters.
    pub fn count(&self, add: impl FnOnce(&mut Counts)) {
        add(&mut self.state.lock().counts);
    }

    /// Records a register operation for the linearizability check.
    pub fn register(&self, operation: Operation) {
        let mut state = self.state.lock();
        if !state.is_replaced(self.cluster) {
            return state.clusters[self.cluster].registers.push(operation);
        }
        if let Action::Write(_) = operation.action {
            let unknown = Operation { end: None, ..operation };
            state.clusters[self.cluster..].iter_mut().for_each(|it| it.registers.push(unknown));
        }
    }

    /// Records a multi-list transaction for the serializability check.
    pub fn transaction(&self, transaction: Transaction) {
        let mut state = self.state.lock();
        state.counts.transactions += 1;
        if !state.is_replaced(self.cluster) {
            return state.clusters[self.cluster].transactions.push(transaction);
        }
        let unknown = Transaction { reads: Vec::new(), end: None, ..transaction };
        for cluster in &mut state.clusters[self.cluster..] {
            cluster.transactions.push(unknown.clone());
        }
    }

    /// Records that a key had this value at this revision.
    pub fn fact(&self, key: &Bytes, revision: u64, value: Option<&Bytes>) {
        self.note(|history| history.fact(key, revision, value));
    }

    /// Records an acknowledged write.
    pub fn written(&self, key: &Bytes, revision: u64, value: Option<&Bytes>) {
        self.note(|history| {
            history.written.insert((key.clone(), revision));
            history.fact(key, revision, value)
        });
    }

    /// Records that a disk is full.
    pub fn disk_is_full(&self) {
        self.state.lock().has_had_full_disk = true;
    }

    /// Whether the history may begin at this revision. Watches are then compared from there on.
    pub fn may_lack_history(&self, first: u64) -> bool {
        let mut state = self.state.lock();
        let history = &mut state.clusters[self.cluster];
        history.dropped = history.dropped.max(first);
        state.has_had_full_disk
    }

    /// Records a watch event.
    pub fn event(&self, watch: usize, event: &kv::Event) {
        self.count(|counts| counts.events += 1);
        self.note(|history| history.event(watch, event));
    }

    /// Records the result of an increment, or `None` if its outcome is unknown.
    pub fn sum(&self, sum: Option<i64>) {
        let mut state = self.state.lock();
        let sum = sum.filter(|_| !state.is_replaced(self.cluster));
        let Some(sum) = sum else {
            return state.clusters[self.cluster..].iter_mut().for_each(|it| it.sums_lost += 1);
        };
        if !state.clusters[self.cluster].sums.insert(sum) {
            drop(state);
            self.fail(format!("two increments both returned {sum}"));
        }
    }

    /// Records an acknowledged append.
    pub fn appended(&self, offset: u64, value: &Bytes) {
        self.note(|history| {
            history.appended.insert(offset);
            history.record(offset, value)
        });
    }

    /// Records an append that certainly had no effect.
    pub fn not_appended(&self, value: &Bytes) {
        self.note(|history| {
            history.refused.insert(value.clone());
            match history.offsets.get(value) {
                Some(offset) => Err(format!("{value:?} was refused but is at offset {offset}")),
                None => Ok(()),
            }
        });
    }

    /// Records that a reader read the record at this offset.
    pub fn read(&self, reader: usize, offset: u64, value: &Bytes) {
        self.count(|counts| counts.records += 1);
        self.note(|history| {
            history.record(offset, value)?;
            match history.positions.insert(reader, offset + 1).unwrap_or(0) {
                expected if expected == offset => Ok(()),
                expected => {
                    Err(format!("reader {reader} read offset {offset} instead of {expected}"))
                }
            }
        });
    }

    /// Records a delivery to a consumer.
    pub fn delivered(&self, offset: u64, value: &Bytes) {
        self.count(|counts| counts.deliveries += 1);
        self.note(|history| {
            history.record(offset, value)?;
            history.delivered.insert(offset);
            if history.settled.contains(&offset) {
                Err(format!("record {offset} was redelivered after its acknowledgement"))
            } else {
                Ok(())
            }
        });
    }

    /// Records that the consumer group confirmed the acknowledgement of a record.
    pub fn settled(&self, offset: u64) {
        self.note(|history| {
            history.settled.insert(offset);
            Ok(())
        });
    }

    /// Records an acknowledged append to the recreated topic. The reader must find this record,
    /// unless the topic is deleted first.
    pub fn kept(&self, value: Bytes) {
        self.note(|history| {
            history.kept.insert(value);
            Ok(())
        });
    }

    /// Records that the recreated topic is about to be deleted.
    pub fn forget_kept(&self) {
        self.note(|history| {
            history.kept.clear();
            Ok(())
        });
    }

    /// Records that the reader of the recreated topic found a record.
    pub fn found(&self, value: Bytes) {
        self.count(|counts| counts.found += 1);
        self.note(|history| {
            history.found.insert(value);
            Ok(())
        });
    }

    /// Records a received request or tick. The numbers from each sender must increase.
    pub fn received(&self, what: &'static str, from: &NodeId, by: &NodeId, number: u64) {
        let mut state = self.state.lock();
        state.counts.received += 1;
        let before = state.received.insert((what, from.clone(), by.clone()), number).unwrap_or(0);
        drop(state);
        if before >= number {
            self.fail(format!("{by} received {what} {number} from {from} after {before}"));
        }
    }

    /// The register history as JSON lines, for external checkers.
    pub fn history(&self) -> String {
        let state = self.state.lock();
        let line = |it: &Operation| serde_json::to_string(it).expect("json") + "\n";
        state.clusters.iter().flat_map(|cluster| &cluster.registers).map(line).collect()
    }

    /// Describes a watch or reader that has not reached the final state, if there is one.
    pub fn is_behind(&self, ended: FinalState) -> Option<String> {
        self.state.lock().current().is_behind(ended)
    }

    /// Runs the checks that require all operations to have completed.
    pub fn check_final(&self, ended: FinalState) -> Result<(), String> {
        let state = self.state.lock();
        for history in &state.clusters {
            history.check_registers()?;
            lists::check(&history.transactions)?;
        }
        state.current().check_sums(ended.sum)?;
        state.current().check_watches(ended.last)?;
        state.current().check_log(ended.end)
    }
}

impl State {
    fn is_replaced(&self, cluster: usize) -> bool {
        cluster + 1 < self.clusters.len()
    }

    fn current(&self) -> &ClusterHistory {
        self.clusters.last().expect("there is always a cluster")
    }
}

impl ClusterHistory {
    /// Records `entries` as the first writes of the history.
    fn begin_with(&mut self, entries: &[kv::Entry]) {
        let client = usize::MAX;
        let start = self.began;
        let end = Some(self.began);
        for entry in entries {
            if let Some(key) = register_of(&entry.key) {
                let action = Action::Write(Some(number(&entry.value)));
                self.registers.push(Operation { client, key, action, start, end });
            }
            if entry.key == COUNTER.as_bytes() {
                self.sum = i64::try_from(number(&entry.value)).expect("few additions");
            }
        }
        let lists = entries.iter().filter(|entry| Appender::range().contains(&entry.key));
        let lists = Appender::default().read(lists).into_iter();
        let appends = lists.flat_map(|(key, list)| list.into_iter().map(move |it| (key, it)));
        let appends = appends.collect();
        let reads = Vec::new();
        self.transactions.insert(0, Transaction { client, reads, appends, start, end });
    }

    fn fact(&mut self, key: &Bytes, revision: u64, value: Option<&Bytes>) -> Result<(), String> {
        let known = self.facts.entry((key.clone(), revision)).or_insert_with(|| value.cloned());
        if known.as_ref() == value {
            Ok(())
        } else {
            Err(format!("{key:?} at {revision} was reported as both {known:?} and {value:?}"))
        }
    }

    fn event(&mut self, watch: usize, event: &kv::Event) -> Result<(), String> {
        let value = event.entry.as_ref().map(|entry| &entry.value);
        self.fact(&event.key, event.revision, value)?;
        let seen = self.seen.entry(watch).or_default();
        let before = seen.last().map_or(0, |(_, revision)| *revision);
        seen.push((event.key.clone(), event.revision));
        if event.revision < before {
            return Err(format!("watch {watch} saw revision {} after {before}", event.revision));
        }
        match value.filter(|_| event.key == FENCED.as_bytes()) {
            Some(value) => self.token(watch, value),
            None => Ok(()),
        }
    }

    /// Checks that the fencing tokens written under the lock never decrease.
    fn token(&mut self, watch: usize, value: &Bytes) -> Result<(), String> {
        let token: u64 = std::str::from_utf8(value).expect("text").parse().expect("a number");
        match self.tokens.insert(watch, token).unwrap_or(0) {
            before if before <= token => Ok(()),
            before => Err(format!("fencing token {token} was written after {before}")),
        }
    }

    /// Records that this record is at this offset.
    fn record(&mut self, offset: u64, value: &Bytes) -> Result<(), String> {
        let at = self.records.entry(offset).or_insert_with(|| value.clone()).clone();
        let of = *self.offsets.entry(value.clone()).or_insert(offset);
        let wrong = self.refused.contains(value);
        if at == *value && of == offset && !wrong {
            return Ok(());
        }
        Err(format!(
            "{value:?} is at {offset}, which held {at:?}; first seen at {of} (refused: {wrong})"
        ))
    }

    fn is_behind(&self, ended: FinalState) -> Option<String> {
        let last = (Bytes::from_static(LAST.as_bytes()), ended.last);
        let saw_last = |watch: &usize| {
            let has_last = |seen: &Vec<_>| seen.iter().rev().any(|it| *it == last);
            ended.last <= self.dropped || self.seen.get(watch).is_some_and(has_last)
        };
        if let Some(watch) = (0..WATCHES).find(|watch| !saw_last(watch)) {
            return Some(format!("watch {watch} has not seen the write at {}", ended.last));
        }
        let at = self.positions.get(&READER).copied().unwrap_or(0);
        if at < ended.end {
            return Some(format!("the reader is at {at} of {}", ended.end));
        }
        let left_out = self.kept.difference(&self.found).next();
        left_out.map(|value| format!("the cursor reader has not found {value:?}"))
    }

    fn check_registers(&self) -> Result<(), String> {
        let keys: BTreeSet<usize> = self.registers.iter().map(|it| it.key).collect();
        for key in keys {
            let of_key = self.registers.iter().filter(|it| it.key == key).copied();
            let operations: Vec<Operation> = of_key.collect();
            let verdict = check(&operations);
            if verdict != Verdict::Linearizable {
                let lines: Vec<String> =
                    operations.iter().map(|it| serde_json::to_string(it).expect("json")).collect();
                return Err(format!("key {key} is {verdict:?}:\n{}", lines.join("\n")));
            }
        }
        Ok(())
    }

    fn check_sums(&self, sum: i64) -> Result<(), String> {
        let done = i64::try_from(self.sums.len()).expect("few");
        let lost = i64::try_from(self.sums_lost).expect("few");
        let highest = self.sums.last().copied().unwrap_or(0);
        let added = sum - self.sum;
        if added < done || added > done + lost || highest > sum {
            return Err(format!("{done} acknowledged and {lost} unknown increments added {added}"));
        }
        Ok(())
    }

    /// Checks that all watches saw the same events up to the last write, without duplicates, and
    /// including every acknowledged write.
    fn check_watches(&self, last: u64) -> Result<(), String> {
        let is_compared = |it: &&(Bytes, u64)| it.1 > self.dropped;
        let until = |seen: &'_ Vec<(Bytes, u64)>| -> Vec<(Bytes, u64)> {
            seen.iter()
                .filter(is_compared)
                .filter(|(_, revision)| *revision <= last)
                .cloned()
                .collect()
        };
        let mut all = self.seen.values().map(until);
        let first = all.next().ok_or("no watch received an event")?;
        let unique: BTreeSet<&(Bytes, u64)> = first.iter().collect();
        if unique.len() != first.len() {
            return Err("a watch received a duplicate event".to_owned());
        }
        for other in all {
            if other != first {
                let at = first.iter().zip(&other).position(|(a, b)| a != b);
                return Err(format!("two watches differ from event {at:?} on"));
            }
        }
        match self.written.iter().filter(is_compared).find(|write| !unique.contains(write)) {
            Some((key, revision)) => Err(format!("no watch has seen {key:?} at {revision}")),
            None => Ok(()),
        }
    }

    fn check_log(&self, end: u64) -> Result<(), String> {
        if let Some(offset) = self.appended.iter().find(|offset| **offset >= end) {
            return Err(format!("record {offset} was acknowledged, but the topic ends at {end}"));
        }
        if let Some(offset) = (0..end).find(|offset| !self.records.contains_key(offset)) {
            return Err(format!("record {offset} of {end} was never read"));
        }
        if let Some((reader, at)) = self.positions.iter().find(|(_, at)| **at != end) {
            return Err(format!("reader {reader} is at {at} of {end}"));
        }
        match (0..end).find(|offset| !self.delivered.contains(offset)) {
            Some(offset) => Err(format!("record {offset} was never delivered")),
            None => Ok(()),
        }
    }
}

/// A register operation in flight.
pub struct Span {
    /// The index of the client.
    pub client: usize,
    /// The index of the register.
    pub key: usize,
    /// The logical timestamp at which the operation started.
    pub start: u64,
}

impl Span {
    /// Completes a read that returned `value`.
    pub fn read(self, oracle: &Oracle, value: Option<u64>) {
        let end = Some(oracle.trace.stamp());
        let Self { client, key, start } = self;
        oracle.register(Operation { client, key, action: Action::Read(value), start, end });
    }

    /// Completes a write. A write without effect is left out of the history.
    pub fn write(self, oracle: &Oracle, value: Option<u64>, outcome: Outcome) {
        let end = match outcome {
            Outcome::Done => Some(oracle.trace.stamp()),
            Outcome::NoEffect => return,
            Outcome::Unknown => None,
        };
        let Self { client, key, start } = self;
        oracle.register(Operation { client, key, action: Action::Write(value), start, end });
    }
}
