//! What clients were told, and whether all of it can be true.
//!
//! What contradicts itself is found at once. Whether reads and writes have an order, and whether
//! everything that was acknowledged is there, is asked at the end.
//!
//! A cluster that is begun anew is another one, and has an account of its own: nothing that one of
//! them has acknowledged may be told by another. What was under way at the change may have been done
//! by either, and whatever was answered late is not held against the later one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use zmesh::{NodeId, kv};

use crate::appender::Appender;
use crate::checker::{Action, Operation, Verdict, check};
use crate::ending::Ending;
use crate::lists::{self, Transaction};
use crate::trace::Trace;
use crate::workload::{COUNTER, FENCED, LAST, READER, WATCHES, number, register_of};

/// Clones share it.
#[derive(Clone)]
pub struct Oracle {
    /// The trace of the run.
    pub trace: Trace,
    /// By how much an operation may take longer than its client said: what a busy machine needs.
    slack: Duration,
    state: Arc<Mutex<State>>,
    /// The cluster of which is told what this handle is told.
    cluster: usize,
}

#[derive(Default)]
struct State {
    failure: Option<String>,
    /// The last is the present one.
    clusters: Vec<Account>,
    /// The last request or tick of one node that another has heard.
    heard: BTreeMap<(&'static str, NodeId, NodeId), u64>,
    counts: Counts,
    /// Whether a leader has synced every write although it was told not to.
    has_synced_leader: bool,
}

/// What was told of one cluster.
#[derive(Default)]
struct Account {
    /// Before anything was asked of it.
    began: u64,
    /// What the counter had then.
    sum: i64,
    registers: Vec<Operation>,
    transactions: Vec<Transaction>,
    /// What a key had at a revision, whoever says it: an answer, a read, a watch.
    facts: BTreeMap<(Bytes, u64), Option<Bytes>>,
    /// Every write that was acknowledged at the level of the quorum.
    written: BTreeSet<(Bytes, u64)>,
    /// What each watch saw.
    seen: BTreeMap<usize, Vec<(Bytes, u64)>>,
    /// The last token that each watch saw.
    tokens: BTreeMap<usize, u64>,
    /// The sums that additions have answered, and additions of which nothing is known.
    sums: BTreeSet<i64>,
    sums_lost: u64,
    /// What is at an offset, whoever says it, and who has which.
    records: BTreeMap<u64, Bytes>,
    offsets: BTreeMap<Bytes, u64>,
    appended: BTreeSet<u64>,
    refused: BTreeSet<Bytes>,
    /// Where each reader is.
    positions: BTreeMap<usize, u64>,
    delivered: BTreeSet<u64>,
    settled: BTreeSet<u64>,
    /// What the topic has to have that is deleted now and then, and what its reader has found.
    kept: BTreeSet<Bytes>,
    found: BTreeSet<Bytes>,
}

/// How much of what a run has seen.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Counts {
    /// Operations that were answered, those of which the outcome is unknown, and those that
    /// certainly had no effect.
    pub answered: u64,
    /// Answers of the store, and of the log to those who append: the two may have two leaders.
    pub stored: u64,
    /// Answered appends.
    pub appended: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Operations that had no effect.
    pub refused: u64,
    /// Answered echo requests.
    pub echoes: u64,
    /// Requests and ticks that were received.
    pub heard: u64,
    /// Changes that watches delivered.
    pub events: u64,
    /// Records read from the topic.
    pub records: u64,
    /// Records delivered to the consumer group.
    pub deliveries: u64,
    /// Acquired locks.
    pub locks: u64,
    /// Transactions over several lists.
    pub transactions: u64,
    /// Records that were found in a topic that is deleted and made again.
    pub found: u64,
    /// The most by which an operation took longer than its client said.
    pub overtime: Duration,
}

/// What became of an operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Told {
    /// It took effect.
    Done,
    /// It had no effect.
    Nothing,
    /// It may have taken effect.
    Unknown,
}

impl Told {
    /// Whether the operation is known to have taken effect.
    pub fn is_done(self) -> bool {
        self == Self::Done
    }
}

impl Oracle {
    /// Creates an oracle that lets operations exceed their timeout by `slack`.
    pub fn new(trace: Trace, slack: Duration) -> Self {
        let state = State { clusters: vec![Account::default()], ..State::default() };
        Self { trace, slack, state: Arc::new(Mutex::new(state)), cluster: 0 }
    }

    /// All clusters before are gone; what begins from here on is done by another.
    pub fn begin_cluster(&self) {
        let account = Account { began: self.trace.stamp(), ..Account::default() };
        self.state.lock().clusters.push(account);
    }

    /// The present cluster had this when clients came to it.
    pub fn begins_with(&self, entries: &[kv::Entry]) {
        let mut state = self.state.lock();
        let account = state.clusters.last_mut().expect("there is one from the beginning");
        account.begin_with(entries);
    }

    /// The present cluster has the log of the one before, with what is done with.
    pub fn keeps_deliveries(&self) {
        let mut state = self.state.lock();
        if let [.., before, present] = &mut state.clusters[..] {
            present.delivered.clone_from(&before.delivered);
        }
    }

    /// For what begins at this moment.
    pub fn at_present(&self) -> Self {
        Self { cluster: self.state.lock().clusters.len() - 1, ..self.clone() }
    }

    /// Whether the cluster of this handle is gone.
    pub fn is_over(&self) -> bool {
        self.state.lock().is_over(self.cluster)
    }

    /// Notes something about the cluster, unless it is gone: then nobody can tell who has said it.
    fn note(&self, note: impl FnOnce(&mut Account) -> Result<(), String>) {
        let mut state = self.state.lock();
        if state.is_over(self.cluster) {
            return;
        }
        let noted = note(&mut state.clusters[self.cluster]);
        drop(state);
        if let Err(what) = noted {
            self.fail(what);
        }
    }

    /// A leader syncs every write, although it was told not to.
    pub fn leader_syncs(&self, leader: &NodeId) {
        if !std::mem::replace(&mut self.state.lock().has_synced_leader, true) {
            self.trace.line(format_args!("{leader} leads, and syncs every write"));
        }
    }

    /// Whether [`leader_syncs`](Self::leader_syncs) has recorded a leader.
    pub fn has_synced_leader(&self) -> bool {
        self.state.lock().has_synced_leader
    }

    /// Something that must not be.
    pub fn fail(&self, what: String) {
        self.trace.line(format_args!("WRONG: {what}"));
        self.state.lock().failure.get_or_insert(what);
    }

    /// What was found first.
    pub fn failure(&self) -> Option<String> {
        self.state.lock().failure.clone()
    }

    /// The counters so far.
    pub fn counts(&self) -> Counts {
        self.state.lock().counts
    }

    /// Counts an outcome.
    pub fn told(&self, told: Told) {
        let counts = &mut self.state.lock().counts;
        match told {
            Told::Done => counts.answered += 1,
            Told::Nothing => counts.refused += 1,
            Told::Unknown => counts.unknown += 1,
        }
    }

    /// Nobody waits for longer than he said, whatever the answer is.
    pub fn took(&self, time: Duration, timeout: Duration) {
        let over = time.saturating_sub(timeout);
        self.count(|counts| counts.overtime = counts.overtime.max(over));
        if over > self.slack {
            self.fail(format!("an operation took {time:?} instead of {timeout:?} at most"));
        }
    }

    /// Updates the counters.
    pub fn count(&self, add: impl FnOnce(&mut Counts)) {
        add(&mut self.state.lock().counts);
    }

    /// An operation on a register, for the search of an order.
    pub fn register(&self, operation: Operation) {
        let mut state = self.state.lock();
        if !state.is_over(self.cluster) {
            return state.clusters[self.cluster].registers.push(operation);
        }
        if let Action::Write(_) = operation.action {
            let unknown = Operation { end: None, ..operation };
            state.clusters[self.cluster..].iter_mut().for_each(|it| it.registers.push(unknown));
        }
    }

    /// A transaction over several lists, for the search of an order.
    pub fn transaction(&self, transaction: Transaction) {
        let mut state = self.state.lock();
        state.counts.transactions += 1;
        if !state.is_over(self.cluster) {
            return state.clusters[self.cluster].transactions.push(transaction);
        }
        let unknown = Transaction { reads: Vec::new(), end: None, ..transaction };
        for cluster in &mut state.clusters[self.cluster..] {
            cluster.transactions.push(unknown.clone());
        }
    }

    /// Somebody says that a key had this value at this revision.
    pub fn fact(&self, key: &Bytes, revision: u64, value: Option<&Bytes>) {
        self.note(|account| account.fact(key, revision, value));
    }

    /// A write was acknowledged.
    pub fn written(&self, key: &Bytes, revision: u64, value: Option<&Bytes>) {
        self.note(|account| {
            account.written.insert((key.clone(), revision));
            account.fact(key, revision, value)
        });
    }

    /// A watch has seen a change.
    pub fn event(&self, watch: usize, event: &kv::Event) {
        self.count(|counts| counts.events += 1);
        self.note(|account| account.event(watch, event));
    }

    /// An addition of one was answered with the sum, or is lost.
    pub fn sum(&self, sum: Option<i64>) {
        let mut state = self.state.lock();
        let sum = sum.filter(|_| !state.is_over(self.cluster));
        let Some(sum) = sum else {
            return state.clusters[self.cluster..].iter_mut().for_each(|it| it.sums_lost += 1);
        };
        if !state.clusters[self.cluster].sums.insert(sum) {
            drop(state);
            self.fail(format!("two additions were answered with {sum}"));
        }
    }

    /// A record was acknowledged.
    pub fn appended(&self, offset: u64, value: &Bytes) {
        self.note(|account| {
            account.appended.insert(offset);
            account.record(offset, value)
        });
    }

    /// It is certain that a record was not appended.
    pub fn not_appended(&self, value: &Bytes) {
        self.note(|account| {
            account.refused.insert(value.clone());
            match account.offsets.get(value) {
                Some(offset) => Err(format!("{value:?} was refused and is at {offset}")),
                None => Ok(()),
            }
        });
    }

    /// A reader has read the record at this offset.
    pub fn read(&self, reader: usize, offset: u64, value: &Bytes) {
        self.count(|counts| counts.records += 1);
        self.note(|account| {
            account.record(offset, value)?;
            match account.positions.insert(reader, offset + 1).unwrap_or(0) {
                expected if expected == offset => Ok(()),
                expected => Err(format!("reader {reader} reads {offset} instead of {expected}")),
            }
        });
    }

    /// A member of the group got a record.
    pub fn delivered(&self, offset: u64, value: &Bytes) {
        self.count(|counts| counts.deliveries += 1);
        self.note(|account| {
            account.record(offset, value)?;
            account.delivered.insert(offset);
            match account.settled.contains(&offset) {
                true => Err(format!("record {offset} is delivered although it was acknowledged")),
                false => Ok(()),
            }
        });
    }

    /// The group has acknowledged that a record is done with.
    pub fn settled(&self, offset: u64) {
        self.note(|account| {
            account.settled.insert(offset);
            Ok(())
        });
    }

    /// A record was acknowledged that has to be found, unless its topic is deleted.
    pub fn kept(&self, value: Bytes) {
        self.note(|account| {
            account.kept.insert(value);
            Ok(())
        });
    }

    /// The topic is about to be deleted.
    pub fn forget_kept(&self) {
        self.note(|account| {
            account.kept.clear();
            Ok(())
        });
    }

    /// The reader of that topic has found a record.
    pub fn found(&self, value: Bytes) {
        self.count(|counts| counts.found += 1);
        self.note(|account| {
            account.found.insert(value);
            Ok(())
        });
    }

    /// One node has heard what another has said, which counts what it says.
    pub fn heard(&self, what: &'static str, from: &NodeId, by: &NodeId, number: u64) {
        let mut state = self.state.lock();
        state.counts.heard += 1;
        let before = state.heard.insert((what, from.clone(), by.clone()), number).unwrap_or(0);
        drop(state);
        if before >= number {
            self.fail(format!("{by} hears {what} {number} of {from} after {before}"));
        }
    }

    /// What was done to the registers, an operation a line, for other checkers.
    pub fn history(&self) -> String {
        let state = self.state.lock();
        let line = |it: &Operation| serde_json::to_string(it).expect("json") + "\n";
        state.clusters.iter().flat_map(|cluster| &cluster.registers).map(line).collect()
    }

    /// Who has not come to the end yet; none if everybody has seen everything.
    pub fn is_behind(&self, ended: Ending) -> Option<String> {
        self.state.lock().present().is_behind(ended)
    }

    /// What can only be asked when nothing is under way any more.
    pub fn judge(&self, ended: Ending) -> Result<(), String> {
        let state = self.state.lock();
        for account in &state.clusters {
            account.judge_registers()?;
            lists::check(&account.transactions)?;
        }
        state.present().judge_sums(ended.sum)?;
        state.present().judge_watches(ended.last)?;
        state.present().judge_log(ended.end)
    }
}

impl State {
    fn is_over(&self, cluster: usize) -> bool {
        cluster + 1 < self.clusters.len()
    }

    fn present(&self) -> &Account {
        self.clusters.last().expect("there is one from the beginning")
    }
}

impl Account {
    /// The first thing that was done to it was to write these.
    fn begin_with(&mut self, entries: &[kv::Entry]) {
        let (client, start, end) = (usize::MAX, self.began, Some(self.began));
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
        let (appends, reads) = (appends.collect(), Vec::new());
        self.transactions.insert(0, Transaction { client, reads, appends, start, end });
    }

    fn fact(&mut self, key: &Bytes, revision: u64, value: Option<&Bytes>) -> Result<(), String> {
        let known = self.facts.entry((key.clone(), revision)).or_insert_with(|| value.cloned());
        match known.as_ref() == value {
            true => Ok(()),
            false => {
                Err(format!("{key:?} at {revision} is {known:?} to one and {value:?} to another"))
            }
        }
    }

    fn event(&mut self, watch: usize, event: &kv::Event) -> Result<(), String> {
        let value = event.entry.as_ref().map(|entry| &entry.value);
        self.fact(&event.key, event.revision, value)?;
        let seen = self.seen.entry(watch).or_default();
        let before = seen.last().map_or(0, |(_, revision)| *revision);
        seen.push((event.key.clone(), event.revision));
        if event.revision < before {
            return Err(format!("watch {watch} sees {} after {before}", event.revision));
        }
        match value.filter(|_| event.key == FENCED.as_bytes()) {
            Some(value) => self.token(watch, value),
            None => Ok(()),
        }
    }

    /// What is written under a lock has the token of whoever had it: no earlier one comes later.
    fn token(&mut self, watch: usize, value: &Bytes) -> Result<(), String> {
        let token: u64 = std::str::from_utf8(value).expect("text").parse().expect("a number");
        match self.tokens.insert(watch, token).unwrap_or(0) {
            before if before <= token => Ok(()),
            before => Err(format!("who had lock {token} has written after who had {before}")),
        }
    }

    /// Somebody says that this record is at this offset.
    fn record(&mut self, offset: u64, value: &Bytes) -> Result<(), String> {
        let at = self.records.entry(offset).or_insert_with(|| value.clone()).clone();
        let of = *self.offsets.entry(value.clone()).or_insert(offset);
        let wrong = self.refused.contains(value);
        if at == *value && of == offset && !wrong {
            return Ok(());
        }
        Err(format!(
            "{value:?} is at {offset}, where {at:?} was, and was at {of} before (refused: {wrong})"
        ))
    }

    fn is_behind(&self, ended: Ending) -> Option<String> {
        let last = (Bytes::from_static(LAST.as_bytes()), ended.last);
        let saw_last = |watch: &usize| {
            self.seen.get(watch).is_some_and(|seen| seen.iter().rev().any(|it| *it == last))
        };
        if let Some(watch) = (0..WATCHES).find(|watch| !saw_last(watch)) {
            return Some(format!("watch {watch} has not seen the write at {}", ended.last));
        }
        let at = self.positions.get(&READER).copied().unwrap_or(0);
        if at < ended.end {
            return Some(format!("the reader is at {at} of {}", ended.end));
        }
        let left_out = self.kept.difference(&self.found).next();
        left_out.map(|value| format!("the reader by cursor has not found {value:?}"))
    }

    fn judge_registers(&self) -> Result<(), String> {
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

    fn judge_sums(&self, sum: i64) -> Result<(), String> {
        let done = i64::try_from(self.sums.len()).expect("few");
        let lost = i64::try_from(self.sums_lost).expect("few");
        let (highest, added) = (self.sums.last().copied().unwrap_or(0), sum - self.sum);
        if added < done || added > done + lost || highest > sum {
            return Err(format!("{done} additions and {lost} lost ones came to {added}"));
        }
        Ok(())
    }

    /// Up to the last write all watches have seen the same, without a repetition, and every
    /// acknowledged write in it.
    fn judge_watches(&self, last: u64) -> Result<(), String> {
        let until = |seen: &'_ Vec<(Bytes, u64)>| -> Vec<(Bytes, u64)> {
            seen.iter().filter(|(_, revision)| *revision <= last).cloned().collect()
        };
        let mut all = self.seen.values().map(until);
        let first = all.next().ok_or("no watch has seen anything")?;
        let unique: BTreeSet<&(Bytes, u64)> = first.iter().collect();
        if unique.len() != first.len() {
            return Err("a watch has seen something twice".to_owned());
        }
        for other in all {
            if other != first {
                let at = first.iter().zip(&other).position(|(a, b)| a != b);
                return Err(format!("two watches differ from event {at:?} on"));
            }
        }
        match self.written.iter().find(|write| !unique.contains(write)) {
            Some((key, revision)) => Err(format!("no watch has seen {key:?} at {revision}")),
            None => Ok(()),
        }
    }

    fn judge_log(&self, end: u64) -> Result<(), String> {
        if let Some(offset) = self.appended.iter().find(|offset| **offset >= end) {
            return Err(format!("record {offset} was acknowledged, and the topic ends at {end}"));
        }
        if let Some(offset) = (0..end).find(|offset| !self.records.contains_key(offset)) {
            return Err(format!("nobody has read record {offset} of {end}"));
        }
        if let Some((reader, at)) = self.positions.iter().find(|(_, at)| **at != end) {
            return Err(format!("reader {reader} is at {at} of {end}"));
        }
        match (0..end).find(|offset| !self.delivered.contains(offset)) {
            Some(offset) => Err(format!("record {offset} was delivered to nobody")),
            None => Ok(()),
        }
    }
}

/// A read or a write of a register, from its beginning to its end.
pub struct Span {
    /// The index of the client.
    pub client: usize,
    /// The index of the register.
    pub key: usize,
    /// The trace stamp at which the operation started.
    pub start: u64,
}

impl Span {
    /// Completes a read that returned `value`.
    pub fn read(self, oracle: &Oracle, value: Option<u64>) {
        let end = Some(oracle.trace.stamp());
        let Self { client, key, start } = self;
        oracle.register(Operation { client, key, action: Action::Read(value), start, end });
    }

    /// A write that was not done has left nothing to explain.
    pub fn write(self, oracle: &Oracle, value: Option<u64>, told: Told) {
        let end = match told {
            Told::Done => Some(oracle.trace.stamp()),
            Told::Nothing => return,
            Told::Unknown => None,
        };
        let Self { client, key, start } = self;
        oracle.register(Operation { client, key, action: Action::Write(value), start, end });
    }
}
