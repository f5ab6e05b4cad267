//! What one client does: it uses everything that the mesh offers, and tells the oracle what it was
//! told.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use zmesh::kv::{Condition, KeyRange, Kv, Operation};
use zmesh::log::groups::{Group, GroupOptions};
use zmesh::log::{Log, Record, Start};
use zmesh::replica::{AckLevel, Acks};
use zmesh::{Effect, Node, NodeId};

use crate::appender::Appender;
use crate::lists::Transaction;
use crate::oracle::{Oracle, Span, Told};
use crate::plan::{Mutant, ms};

mod recreated_topic;

/// The number of clients.
pub const CLIENTS: usize = 4;
/// So many of them watch all keys.
pub const WATCHES: usize = 2;
/// The one who reads the topic from its beginning.
pub const READER: usize = 1;
/// Every client asks this, and every computer answers; and every client says this.
pub const ECHO: &str = "echo";
/// The subject of the ticks that clients send.
pub const NOTE: &str = "note";
const REGISTERS: usize = 4;
const REGISTER: &str = "register-";
/// The topic that clients append to.
pub const TOPIC: &str = "events";
/// The consumer group of [`TOPIC`].
pub const GROUP: &str = "workers";
/// The key that clients increment.
pub const COUNTER: &str = "counter";
/// Written when nothing else is: whoever has seen it has seen everything.
pub const LAST: &str = "last";
/// Written by whoever has the lock.
pub const FENCED: &str = "fenced";
/// Two accounts, between which money moves and never gets more or less.
const ACCOUNTS: [&str; 2] = ["bank/a", "bank/b"];
const MONEY: i64 = 1_000;

/// Something that a client does.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// What one task of a client has.
#[derive(Clone)]
pub struct Desk {
    /// The index of the client.
    pub client: usize,
    /// The client's node.
    pub node: Node,
    /// Records and checks every result.
    pub oracle: Oracle,
    /// The source of all random choices.
    pub rng: fastrand::Rng,
    /// Set when writers should stop.
    pub stop: Arc<AtomicBool>,
    /// The planted mistake, if any.
    pub mutant: Option<Mutant>,
    /// What a quorum has when it acknowledges, as writes are synced here.
    pub level: AckLevel,
    /// The nodes that answer an echo.
    pub echoing: Vec<String>,
    /// Makes values unique.
    pub values: Arc<AtomicU64>,
    /// The longest that an operation may take; each task draws its own.
    pub timeout: Duration,
}

impl Desk {
    /// All that the client does: what ends when it is told to, and what goes on to the end.
    pub fn tasks(&self, rng: &mut fastrand::Rng) -> (Vec<Task>, Vec<Task>) {
        let mut new = || Self { rng: rng.fork(), ..self.clone() };
        let mut writers: Vec<Task> = vec![
            Box::pin(new().use_registers()),
            Box::pin(new().add()),
            Box::pin(new().add_once()),
            Box::pin(new().append()),
            Box::pin(new().move_money()),
            Box::pin(new().use_lists()),
            Box::pin(new().ask()),
        ];
        let mut readers: Vec<Task> = Vec::new();
        match self.client {
            0 => writers.push(Box::pin(new().write_under_lock())),
            READER => readers.push(Box::pin(new().tail())),
            _ => readers.push(Box::pin(new().work())),
        }
        match self.client {
            0 => writers.push(Box::pin(new().remake())),
            1 => readers.push(Box::pin(new().read_remade())),
            2 => writers.push(Box::pin(new().lift())),
            _ => {}
        }
        if self.client < WATCHES {
            readers.push(Box::pin(new().watch()));
        }
        (writers, readers)
    }

    /// Whether to begin something else. What is told of it is told of the present cluster.
    pub(crate) fn is_open(&mut self) -> bool {
        self.oracle = self.oracle.at_present();
        !self.stop.load(Ordering::Relaxed)
    }

    pub(crate) fn value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) async fn rest(&mut self, longest: u64) {
        tokio::time::sleep(ms(self.rng.u64(0..longest))).await;
    }

    fn kv(&mut self) -> Kv {
        self.timeout = ms(self.rng.u64(100..2_000));
        let kv = Kv::new(&self.node).with_timeout(self.timeout);
        if self.rng.u8(..4) == 0 { kv.at_most_once() } else { kv }
    }

    pub(crate) fn log(&mut self) -> Log {
        self.timeout = ms(self.rng.u64(200..2_000));
        Log::new(&self.node).with_timeout(self.timeout)
    }

    /// Waits for one operation, and for no longer than was said.
    pub(crate) async fn in_time<T>(&self, operation: impl IntoFuture<Output = T>) -> T {
        let begun = Instant::now();
        let result = operation.await;
        self.oracle.took(begun.elapsed(), self.timeout);
        result
    }

    /// Notes and counts what the store has answered.
    fn note<T>(&self, what: &str, result: &Result<T, zmesh::kv::Error>) -> Told {
        let told = self.note_outcome(what, result, zmesh::kv::Error::effect);
        self.oracle.count(|counts| counts.stored += u64::from(told == Told::Done));
        told
    }

    /// Notes and counts an outcome.
    pub(crate) fn note_outcome<T, E: std::fmt::Display>(
        &self,
        what: &str,
        result: &Result<T, E>,
        effect: impl Fn(&E) -> Effect,
    ) -> Told {
        let told = match result {
            Ok(_) => Told::Done,
            Err(error) if effect(error) == Effect::None => Told::Nothing,
            Err(_) => Told::Unknown,
        };
        if let Err(error) = result {
            self.oracle.trace.line(format_args!("c{}: {what}: {error}", self.client));
        }
        self.oracle.told(told);
        told
    }

    /// An acknowledgement says what has happened, no more and no less.
    fn claimed(&self, level: AckLevel) {
        let was_synced = level == AckLevel::Quorum && self.oracle.has_synced_leader();
        if level != self.level && !was_synced {
            self.oracle.fail(format!("{level:?} is claimed, and it is {:?}", self.level));
        }
    }

    /// Reads and writes a few keys that everybody writes.
    async fn use_registers(mut self) {
        let kv = self.kv();
        while self.is_open() {
            self.rest(30).await;
            let key = self.rng.usize(..REGISTERS);
            let start = self.oracle.trace.stamp();
            let span = Span { client: self.client, key, start };
            let name = Bytes::from(format!("{REGISTER}{key}"));
            match self.rng.u8(..10) {
                0..5 => self.read_register(&kv, name, span).await,
                5..8 => self.set_register(&kv, name, span).await,
                8 => self.clear_register(&kv, name, span).await,
                _ => self.send_register(&kv, name, span).await,
            }
        }
    }

    async fn read_register(&self, kv: &Kv, name: Bytes, span: Span) {
        let found = match self.mutant {
            Some(Mutant::StaleReads) => {
                let anybody = NodeId::new(&format!("n{}", 1 + span.start % 3)).expect("a name");
                self.in_time(kv.get_stale(&anybody, name.clone())).await.map(|stale| stale.entry)
            }
            _ => self.in_time(kv.get(name.clone())).await,
        };
        self.note("get", &found);
        let Ok(found) = found else { return };
        span.read(&self.oracle, found.as_ref().map(|entry| number(&entry.value)));
        if let Some(entry) = found {
            self.oracle.fact(&name, entry.revision, Some(&entry.value));
        }
    }

    async fn set_register(&self, kv: &Kv, name: Bytes, span: Span) {
        let number = self.value();
        let value = Bytes::from(number.to_string());
        let written = self.in_time(kv.set(name.clone(), value.clone())).await;
        span.write(&self.oracle, Some(number), self.note("set", &written));
        if let Ok(written) = written {
            self.claimed(written.level);
            self.oracle.written(&name, written.revision, Some(&value));
        }
    }

    async fn clear_register(&self, kv: &Kv, name: Bytes, span: Span) {
        let cleared = self.in_time(kv.clear(name)).await;
        span.write(&self.oracle, None, self.note("clear", &cleared));
    }

    /// A write that the leader alone has acknowledged may yet be lost, or done.
    async fn send_register(&self, kv: &Kv, name: Bytes, span: Span) {
        let number = self.value();
        let kv = kv.clone().acks(Acks::Leader);
        let written = self.in_time(kv.set(name, number.to_string())).await;
        let told = match self.note("send", &written) {
            Told::Done => Told::Unknown,
            told @ (Told::Nothing | Told::Unknown) => told,
        };
        span.write(&self.oracle, Some(number), told);
    }

    /// Adds to a number that everybody adds to.
    async fn add(mut self) {
        let kv = self.kv();
        while self.is_open() {
            self.rest(80).await;
            let mut sum = self.in_time(kv.add(COUNTER, 1)).await;
            while self.mutant == Some(Mutant::RetryAnew)
                && sum.as_ref().is_err_and(|error| error.effect() == Effect::Unknown)
            {
                sum = kv.add(COUNTER, 1).await;
            }
            match self.note("add", &sum) {
                Told::Nothing => {}
                Told::Done | Told::Unknown => self.oracle.sum(sum.ok()),
            }
        }
    }

    /// The same as somebody who comes, adds and goes.
    async fn add_once(mut self) {
        while self.is_open() {
            self.rest(400).await;
            self.timeout = ms(self.rng.u64(100..2_000));
            let kv = Kv::new(&self.node).with_timeout(self.timeout);
            let sum = self.in_time(kv.add(COUNTER, 1)).await;
            match self.note("add once", &sum) {
                Told::Nothing => {}
                Told::Done | Told::Unknown => self.oracle.sum(sum.ok()),
            }
        }
    }

    /// Has revisions go on higher now and then, for which the members need the second feature level.
    async fn lift(mut self) {
        let kv = self.kv();
        while self.is_open() {
            self.rest(2_000).await;
            let Ok(state) = self.in_time(kv.state()).await else { continue };
            let above = state.revision + self.rng.u64(..1_000);
            let lifted = self.in_time(kv.client().number_above(above)).await;
            self.note_outcome("lift", &lifted, zmesh::replica::ClientError::effect);
        }
    }

    /// Appends batches of one to three records.
    async fn append(mut self) {
        let log = self.log();
        let topic = log.topic(TOPIC);
        while self.is_open() {
            self.rest(60).await;
            let count = self.rng.usize(1..4);
            let values: Vec<Bytes> =
                (0..count).map(|_| Bytes::from(self.value().to_string())).collect();
            let appended = self.in_time(topic.append_batch(records(&values))).await;
            let told = self.note_outcome("append", &appended, zmesh::log::Error::effect);
            match (appended, told) {
                (Ok(appended), _) => {
                    self.oracle.count(|counts| counts.appended += 1);
                    self.claimed(appended.level);
                    for (offset, value) in (appended.first..).zip(&values) {
                        self.oracle.appended(offset, value);
                    }
                }
                (Err(_), Told::Nothing) => {
                    values.iter().for_each(|it| self.oracle.not_appended(it))
                }
                (Err(_), _) => {}
            }
        }
    }

    /// Moves money between two accounts, and looks whether it is all there.
    async fn move_money(mut self) {
        let kv = self.kv();
        while self.is_open() {
            self.rest(150).await;
            let page = self.in_time(kv.list(KeyRange::prefix("bank/"))).await;
            self.note("list", &page);
            let Ok(page) = page else { continue };
            let amounts: Vec<i64> = page.entries.iter().map(|it| signed(&it.value)).collect();
            match amounts[..] {
                [] => self.open_accounts(&kv).await,
                [one, other] if one + other == MONEY => self.transfer(&kv, one, other).await,
                _ => self.oracle.fail(format!("the accounts have {amounts:?}")),
            }
        }
    }

    async fn open_accounts(&self, kv: &Kv) {
        let [one, other] = ACCOUNTS;
        let opening = kv
            .txn()
            .when(Condition::absent(one))
            .then(Operation::set(one, MONEY.to_string()))
            .then(Operation::set(other, "0"));
        let opened = self.in_time(opening).await;
        self.note("open", &opened);
    }

    async fn transfer(&mut self, kv: &Kv, from: i64, to: i64) {
        let ([one, other], amount) = (ACCOUNTS, self.rng.i64(-50..50));
        let moving = kv
            .txn()
            .when(Condition::value(one, from.to_string()))
            .when(Condition::value(other, to.to_string()))
            .then(Operation::set(one, (from - amount).to_string()))
            .then(Operation::set(other, (to + amount).to_string()));
        let moved = self.in_time(moving).await;
        self.note("move", &moved);
    }

    /// Sees several lists at one moment, and appends to some of them.
    async fn use_lists(mut self) {
        let (kv, mut appender) = (self.kv(), Appender::default());
        while self.is_open() {
            self.rest(200).await;
            if self.rng.u8(..4) == 0 {
                self.read_lists(&kv, &mut appender).await;
                continue;
            }
            let element = self.value();
            let appends = Appender::draw(&mut self.rng, element);
            let told = self.append_to_lists(&kv, &mut appender, &appends).await;
            if self.mutant == Some(Mutant::TransactionsAnew) && told == Told::Unknown {
                self.read_lists(&kv, &mut appender).await;
                self.append_to_lists(&kv, &mut appender, &appends).await;
            }
        }
        // Nobody appends after this client's last append without having seen it.
        while !self.read_lists(&kv, &mut appender).await {
            self.oracle = self.oracle.at_present();
        }
    }

    /// Whether there was an answer.
    async fn read_lists(&self, kv: &Kv, appender: &mut Appender) -> bool {
        let start = self.oracle.trace.stamp();
        let page = self.in_time(kv.list(Appender::range())).await;
        self.note("read lists", &page);
        let Ok(page) = page else { return false };
        let remembered = appender.remembered();
        let mut reads = appender.read(page.entries.iter());
        if self.mutant == Some(Mutant::RememberedLists) {
            reads = remembered;
        }
        let (client, end) = (self.client, Some(self.oracle.trace.stamp()));
        self.oracle.transaction(Transaction { client, reads, appends: vec![], start, end });
        true
    }

    async fn append_to_lists(
        &self,
        kv: &Kv,
        appender: &mut Appender,
        appends: &[(usize, u64)],
    ) -> Told {
        let (client, appends, start) = (self.client, appends.to_vec(), self.oracle.trace.stamp());
        let half = self.mutant == Some(Mutant::HalfTransactions) && appends.len() == 2;
        let sent = if half { &appends[..1] } else { &appends };
        let settled = self.in_time(appender.transaction(kv, sent)).await;
        let mut transaction = Transaction { client, reads: vec![], appends, start, end: None };
        let told = self.note("append to lists", &settled);
        if let Ok(settled) = settled {
            appender.settled(&settled, &mut transaction);
            transaction.end = Some(self.oracle.trace.stamp());
        }
        if told != Told::Nothing {
            self.oracle.transaction(transaction);
        }
        told
    }

    /// Tells computers something, and asks them for an echo; only the right one counts.
    async fn ask(mut self) {
        while self.is_open() && !self.echoing.is_empty() {
            self.rest(60).await;
            let number = self.value();
            self.timeout = ms(self.rng.u64(50..500));
            let to = self.echoing[self.rng.usize(..self.echoing.len())].clone();
            // Whether it arrives nobody is told.
            drop(self.node.tick(&to, NOTE, &number));
            let echo = self.node.request::<u64, u64>(&to, ECHO, &number).timeout(self.timeout);
            let echo = self.in_time(echo).await;
            match echo {
                Ok(echo) if echo == number => self.oracle.count(|counts| counts.echoes += 1),
                Ok(echo) => self.oracle.fail(format!("{number} was asked and {echo} answered")),
                Err(_) => {}
            }
        }
    }

    /// Writes its token whenever it has the lock. Whoever had it before writes in vain.
    async fn write_under_lock(mut self) {
        let kv = self.kv();
        while self.is_open() {
            self.rest(300).await;
            let Ok(Some(guard)) = kv.try_lock("lock", Duration::from_secs(1)).await else {
                continue;
            };
            self.rest(500).await;
            let (token, fence) = (guard.token(), guard.fence().clone());
            let written = self.in_time(kv.set(FENCED, token.to_string()).fenced_by(&fence)).await;
            self.note("write under lock", &written);
            self.oracle.count(|counts| counts.locks += 1);
            drop(guard.release().await);
        }
    }

    /// Follows every change, from the first to the last, of one cluster after the other.
    async fn watch(mut self) {
        let mut seen = 0;
        loop {
            self.oracle = self.oracle.at_present();
            if self.mutant != Some(Mutant::RevisionOfAnyCluster) {
                seen = 0;
            }
            let error = self.watch_cluster(&mut seen).await;
            if !self.oracle.is_over() {
                return self.oracle.fail(format!("a watch has ended: {error}"));
            }
            self.oracle.trace.line(format_args!("c{}: watch ends: {error}", self.client));
        }
    }

    /// Watches what comes after a revision, and returns with the error that ends the watch.
    async fn watch_cluster(&mut self, seen: &mut u64) -> zmesh::kv::Error {
        let kv = Kv::new(&self.node).with_timeout(Duration::from_secs(1));
        let mut watch = kv.watch(KeyRange::all()).after(*seen).await.expect("it is not asked");
        loop {
            match watch.next().await {
                Ok(event) => {
                    self.oracle.event(self.client, &event);
                    *seen = event.revision;
                }
                Err(error) if error.is_retryable() => {
                    self.oracle.trace.line(format_args!("c{}: watch: {error}", self.client));
                }
                Err(error) => return error,
            }
            let forgets = self.mutant == Some(Mutant::WatchFromNow) && self.rng.u8(..20) == 0;
            if forgets && let Ok(anew) = kv.watch(KeyRange::all()).await {
                watch = anew;
            }
        }
    }

    /// Reads the topic from its first record on, of one cluster after the other.
    async fn tail(mut self) {
        let log = self.log();
        loop {
            self.oracle = self.oracle.at_present();
            let mut tail = log.topic(TOPIC).tail(Start::First);
            let mut has_ended = false;
            while !has_ended {
                match tail.next().await {
                    Ok(stored) => {
                        self.oracle.read(self.client, stored.offset, &stored.record.value);
                    }
                    // Nobody has made the topic yet, or nobody answers.
                    Err(error) => {
                        self.oracle.trace.line(format_args!("c{}: tail: {error}", self.client));
                        has_ended = !error.is_retryable() && self.oracle.is_over();
                        self.rest(100).await;
                    }
                }
            }
        }
    }

    /// Works on records as a member of a group, not always with success, and comes and goes.
    async fn work(mut self) {
        let log = self.log();
        let group = log.topic(TOPIC).group(GROUP);
        loop {
            self.oracle = self.oracle.at_present();
            if let Err(error) = self.work_for_a_time(&group).await {
                self.oracle.trace.line(format_args!("c{}: work: {error}", self.client));
            }
            self.rest(200).await;
        }
    }

    async fn work_for_a_time(
        &mut self,
        group: &Group,
    ) -> Result<(), zmesh::log::groups::GroupError> {
        let options = GroupOptions {
            ack_timeout: Duration::from_secs(1),
            session_timeout: Duration::from_secs(1),
            tries_max: u32::MAX,
            ..GroupOptions::default()
        };
        group.create(Start::First, options).await?;
        let mut member = group.member(format!("w{}", self.client)).prefetch(4).join().await?;
        if self.oracle.is_over() {
            // It may be of either cluster. Others get what it has been given.
            return member.leave().await;
        }
        for _ in 0..self.rng.u8(10..100) {
            let delivery = member.next().await?;
            let offset = delivery.offset;
            let (client, tries) = (self.client, delivery.tries);
            self.oracle.trace.line(format_args!("c{client}: gets {offset}, try {tries}"));
            self.oracle.delivered(offset, &delivery.record.value);
            // In the end all that is left is to come to the end.
            if !self.stop.load(Ordering::Relaxed) {
                self.rest(20).await;
            }
            match self.rng.u8(..10) {
                0 => drop(delivery),
                1 => delivery.nack(ms(self.rng.u64(0..50))).await?,
                _ => {
                    delivery.ack().await?;
                    self.oracle.trace.line(format_args!("c{client}: is done with {offset}"));
                    self.oracle.settled(offset);
                }
            }
        }
        member.leave().await
    }
}

fn records(values: &[Bytes]) -> Vec<Record> {
    values.iter().cloned().map(Record::new).collect()
}

/// The number of the register with this key, if it is one.
pub(crate) fn register_of(key: &[u8]) -> Option<usize> {
    std::str::from_utf8(key).ok()?.strip_prefix(REGISTER)?.parse().ok()
}

pub(crate) fn number(value: &[u8]) -> u64 {
    std::str::from_utf8(value).expect("text").parse().expect("a number")
}

fn signed(value: &[u8]) -> i64 {
    std::str::from_utf8(value).expect("text").parse().expect("a number")
}
