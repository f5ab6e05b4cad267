//! The workload of one client. It uses every feature of the mesh and reports each result to the
//! oracle.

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
use crate::oracle::{Oracle, Outcome, Span};
use crate::plan::{Mutant, ms};
use crate::schema::{COUNTER, ECHO, FENCED, GROUP, NOTE, READER, REGISTER, TOPIC, WATCHES, number};

mod recreated_topic;

const REGISTERS: usize = 4;
/// Two accounts. Transfers between them must preserve the total.
const ACCOUNTS: [&str; 2] = ["bank/a", "bank/b"];
const MONEY: i64 = 1_000;

/// One concurrent task of a client.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The context of one client task.
#[derive(Clone)]
pub struct Workload {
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
    /// The deliberately injected bug, if any.
    pub mutant: Option<Mutant>,
    /// The acknowledgement level that quorum writes must report, given the sync mode.
    pub level: AckLevel,
    /// The nodes that answer echo requests.
    pub echo_servers: Vec<String>,
    /// The source of unique values.
    pub values: Arc<AtomicU64>,
    /// The operation timeout. Each task chooses a random one.
    pub timeout: Duration,
    /// The shortest timeout that a task may choose for the store and the log.
    pub timeout_min: Duration,
}

impl Workload {
    /// The client's tasks: writers, which exit when `stop` is set, and readers, which run until
    /// dropped.
    pub fn tasks(&self, rng: &mut fastrand::Rng) -> (Vec<Task>, Vec<Task>) {
        let mut new = || Self { rng: rng.fork(), ..self.clone() };
        let mut writers: Vec<Task> = vec![
            Box::pin(new().use_registers()),
            Box::pin(new().add()),
            Box::pin(new().add_once()),
            Box::pin(new().append()),
            Box::pin(new().move_money()),
            Box::pin(new().use_lists()),
            Box::pin(new().send_messages()),
        ];
        let mut readers: Vec<Task> = Vec::new();
        match self.client {
            0 => writers.push(Box::pin(new().write_under_lock())),
            READER => readers.push(Box::pin(new().tail())),
            _ => readers.push(Box::pin(new().consume())),
        }
        match self.client {
            0 => writers.push(Box::pin(new().append_and_delete())),
            1 => readers.push(Box::pin(new().read_recreated())),
            2 => writers.push(Box::pin(new().raise_revision())),
            _ => {}
        }
        if self.client < WATCHES {
            readers.push(Box::pin(new().watch()));
        }
        (writers, readers)
    }

    /// Whether to start another operation. Also attributes subsequent results to the current
    /// cluster.
    pub(crate) fn should_continue(&mut self) -> bool {
        self.oracle = self.oracle.for_current_cluster();
        !self.stop.load(Ordering::Relaxed)
    }

    pub(crate) fn value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) async fn pause(&mut self, longest: u64) {
        tokio::time::sleep(ms(self.rng.u64(0..longest))).await;
    }

    fn kv(&mut self) -> Kv {
        self.timeout = ms(self.rng.u64(100..2_000)).max(self.timeout_min);
        let kv = Kv::new(&self.node).with_timeout(self.timeout);
        if self.rng.u8(..4) == 0 { kv.at_most_once() } else { kv }
    }

    pub(crate) fn log(&mut self) -> Log {
        self.timeout = ms(self.rng.u64(200..2_000)).max(self.timeout_min);
        Log::new(&self.node).with_timeout(self.timeout)
    }

    /// Awaits one operation, and checks that it respected its timeout.
    pub(crate) async fn within_timeout<T>(&self, operation: impl IntoFuture<Output = T>) -> T {
        let begun = Instant::now();
        let result = operation.await;
        self.oracle.took(begun.elapsed(), self.timeout);
        result
    }

    /// Records and counts the result of a store operation.
    fn note<T>(&self, what: &str, result: &Result<T, zmesh::kv::Error>) -> Outcome {
        let outcome = self.note_outcome(what, result, zmesh::kv::Error::effect);
        self.oracle.count(|counts| counts.stored += u64::from(outcome == Outcome::Done));
        outcome
    }

    /// Records and counts an outcome.
    pub(crate) fn note_outcome<T, E: std::fmt::Display>(
        &self,
        what: &str,
        result: &Result<T, E>,
        effect: impl Fn(&E) -> Effect,
    ) -> Outcome {
        let outcome = match result {
            Ok(_) => Outcome::Done,
            Err(error) if effect(error) == Effect::None => Outcome::NoEffect,
            Err(_) => Outcome::Unknown,
        };
        if let Err(error) = result {
            self.oracle.trace.line(format_args!("c{}: {what}: {error}", self.client));
        }
        self.oracle.outcome(outcome);
        outcome
    }

    /// Checks that an acknowledgement reports exactly the expected level.
    fn check_level(&self, level: AckLevel) {
        let was_synced = level == AckLevel::Quorum && self.oracle.has_synced_leader();
        if level != self.level && !was_synced {
            self.oracle.fail(format!("acknowledged with {level:?}, expected {:?}", self.level));
        }
    }

    /// Reads and writes a few keys that all clients share.
    async fn use_registers(mut self) {
        let kv = self.kv();
        while self.should_continue() {
            self.pause(30).await;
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
                let replica = NodeId::new(&format!("n{}", 1 + span.start % 3)).expect("a name");
                self.within_timeout(kv.get_stale(&replica, name.clone()))
                    .await
                    .map(|stale| stale.entry)
            }
            _ => self.within_timeout(kv.get(name.clone())).await,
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
        let written = self.within_timeout(kv.set(name.clone(), value.clone())).await;
        span.write(&self.oracle, Some(number), self.note("set", &written));
        if let Ok(written) = written {
            self.check_level(written.level);
            self.oracle.written(&name, written.revision, Some(&value));
        }
    }

    async fn clear_register(&self, kv: &Kv, name: Bytes, span: Span) {
        let cleared = self.within_timeout(kv.clear(name)).await;
        span.write(&self.oracle, None, self.note("clear", &cleared));
    }

    /// Sets a register at acknowledgement level `leader`. Such a write may still be lost, so its
    /// outcome counts as unknown even if it succeeds.
    async fn send_register(&self, kv: &Kv, name: Bytes, span: Span) {
        let number = self.value();
        let kv = kv.clone().with_acks(Acks::Leader);
        let written = self.within_timeout(kv.set(name, number.to_string())).await;
        let outcome = match self.note("send", &written) {
            Outcome::Done => Outcome::Unknown,
            outcome @ (Outcome::NoEffect | Outcome::Unknown) => outcome,
        };
        span.write(&self.oracle, Some(number), outcome);
    }

    /// Increments the shared counter.
    async fn add(mut self) {
        let kv = self.kv();
        while self.should_continue() {
            self.pause(80).await;
            let mut sum = self.within_timeout(kv.add(COUNTER, 1)).await;
            while self.mutant == Some(Mutant::RetryWithNewId)
                && sum.as_ref().is_err_and(|error| error.effect() == Effect::Unknown)
            {
                sum = kv.add(COUNTER, 1).await;
            }
            match self.note("add", &sum) {
                Outcome::NoEffect => {}
                Outcome::Done | Outcome::Unknown => self.oracle.sum(sum.ok()),
            }
        }
    }

    /// Increments the shared counter with a new store client each time, like a one-shot command.
    async fn add_once(mut self) {
        while self.should_continue() {
            self.pause(400).await;
            self.timeout = ms(self.rng.u64(100..2_000)).max(self.timeout_min);
            let kv = Kv::new(&self.node).with_timeout(self.timeout);
            let sum = self.within_timeout(kv.add(COUNTER, 1)).await;
            match self.note("add once", &sum) {
                Outcome::NoEffect => {}
                Outcome::Done | Outcome::Unknown => self.oracle.sum(sum.ok()),
            }
        }
    }

    /// Occasionally raises the store's revision, which requires feature level 2.
    async fn raise_revision(mut self) {
        let kv = self.kv();
        while self.should_continue() {
            self.pause(2_000).await;
            let Ok(state) = self.within_timeout(kv.state()).await else { continue };
            let above = state.revision + self.rng.u64(..1_000);
            let raised = self.within_timeout(kv.client().number_above(above)).await;
            self.note_outcome("raise revision", &raised, zmesh::replica::ClientError::effect);
        }
    }

    /// Appends batches of one to three records.
    async fn append(mut self) {
        let log = self.log();
        let topic = log.topic(TOPIC);
        while self.should_continue() {
            self.pause(60).await;
            let count = self.rng.usize(1..4);
            let values: Vec<Bytes> =
                (0..count).map(|_| Bytes::from(self.value().to_string())).collect();
            let appended = self.within_timeout(topic.append_batch(records(&values))).await;
            let outcome = self.note_outcome("append", &appended, zmesh::log::Error::effect);
            match (appended, outcome) {
                (Ok(appended), _) => {
                    self.oracle.count(|counts| counts.appended += 1);
                    self.check_level(appended.level);
                    for (offset, value) in (appended.first..).zip(&values) {
                        self.oracle.appended(offset, value);
                    }
                }
                (Err(_), Outcome::NoEffect) => {
                    values.iter().for_each(|it| self.oracle.not_appended(it))
                }
                (Err(_), _) => {}
            }
        }
    }

    /// Transfers money between two accounts, and checks the total.
    async fn move_money(mut self) {
        let kv = self.kv();
        while self.should_continue() {
            self.pause(150).await;
            let page = self.within_timeout(kv.list(KeyRange::prefix("bank/"))).await;
            self.note("list", &page);
            let Ok(page) = page else { continue };
            let amounts: Vec<i64> = page.entries.iter().map(|it| signed(&it.value)).collect();
            match amounts[..] {
                [] => self.open_accounts(&kv).await,
                [one, other] if one + other == MONEY => self.transfer(&kv, one, other).await,
                _ => self.oracle.fail(format!("invalid account balances: {amounts:?}")),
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
        let opened = self.within_timeout(opening).await;
        self.note("open", &opened);
    }

    async fn transfer(&mut self, kv: &Kv, from: i64, to: i64) {
        let [one, other] = ACCOUNTS;
        let amount = self.rng.i64(-50..50);
        let moving = kv
            .txn()
            .when(Condition::value(one, from.to_string()))
            .when(Condition::value(other, to.to_string()))
            .then(Operation::set(one, (from - amount).to_string()))
            .then(Operation::set(other, (to + amount).to_string()));
        let moved = self.within_timeout(moving).await;
        self.note("move", &moved);
    }

    /// Reads several lists atomically, and appends to some of them.
    async fn use_lists(mut self) {
        let kv = self.kv();
        let mut appender = Appender::default();
        while self.should_continue() {
            self.pause(200).await;
            if self.rng.u8(..4) == 0 {
                self.read_lists(&kv, &mut appender).await;
                continue;
            }
            let element = self.value();
            let appends = Appender::draw(&mut self.rng, element);
            let outcome = self.append_to_lists(&kv, &mut appender, &appends).await;
            if self.mutant == Some(Mutant::RepeatedTransactions) && outcome == Outcome::Unknown {
                self.read_lists(&kv, &mut appender).await;
                self.append_to_lists(&kv, &mut appender, &appends).await;
            }
        }
        // End with a successful read, so that this client's last append is observed.
        while !self.read_lists(&kv, &mut appender).await {
            self.oracle = self.oracle.for_current_cluster();
        }
    }

    /// Reads all lists, and returns whether the read succeeded.
    async fn read_lists(&self, kv: &Kv, appender: &mut Appender) -> bool {
        let start = self.oracle.trace.stamp();
        let page = self.within_timeout(kv.list(Appender::range())).await;
        self.note("read lists", &page);
        let Ok(page) = page else { return false };
        let remembered = appender.remembered();
        let mut reads = appender.read(page.entries.iter());
        if self.mutant == Some(Mutant::CachedLists) {
            reads = remembered;
        }
        let client = self.client;
        let end = Some(self.oracle.trace.stamp());
        self.oracle.transaction(Transaction { client, reads, appends: vec![], start, end });
        true
    }

    async fn append_to_lists(
        &self,
        kv: &Kv,
        appender: &mut Appender,
        appends: &[(usize, u64)],
    ) -> Outcome {
        let client = self.client;
        let appends = appends.to_vec();
        let start = self.oracle.trace.stamp();
        let half = self.mutant == Some(Mutant::HalfTransactions) && appends.len() == 2;
        let sent = if half { &appends[..1] } else { &appends };
        let settled = self.within_timeout(appender.transaction(kv, sent)).await;
        let mut transaction = Transaction { client, reads: vec![], appends, start, end: None };
        let outcome = self.note("append to lists", &settled);
        if let Ok(settled) = settled {
            appender.settled(&settled, &mut transaction);
            transaction.end = Some(self.oracle.trace.stamp());
        }
        if outcome != Outcome::NoEffect {
            self.oracle.transaction(transaction);
        }
        outcome
    }

    /// Sends ticks and echo requests to members, and checks the replies.
    async fn send_messages(mut self) {
        while self.should_continue() && !self.echo_servers.is_empty() {
            self.pause(60).await;
            let number = self.value();
            self.timeout = ms(self.rng.u64(50..500));
            let to = self.echo_servers[self.rng.usize(..self.echo_servers.len())].clone();
            // Ticks are not acknowledged.
            drop(self.node.tick(&to, NOTE, &number));
            let echo = self.node.request::<u64, u64>(&to, ECHO, &number).timeout(self.timeout);
            let echo = self.within_timeout(echo).await;
            match echo {
                Ok(echo) if echo == number => self.oracle.count(|counts| counts.echoes += 1),
                Ok(echo) => self.oracle.fail(format!("the echo of {number} was {echo}")),
                Err(_) => {}
            }
        }
    }

    /// Repeatedly acquires the lock and writes the fencing token to a key. Writes of earlier
    /// holders must fail.
    async fn write_under_lock(mut self) {
        let kv = self.kv();
        while self.should_continue() {
            self.pause(300).await;
            let Ok(Some(guard)) = kv.try_lock("lock", Duration::from_secs(1)).await else {
                continue;
            };
            self.pause(500).await;
            let token = guard.token();
            let fence = guard.fence().clone();
            let written =
                self.within_timeout(kv.set(FENCED, token.to_string()).fenced_by(&fence)).await;
            self.note("write under lock", &written);
            self.oracle.count(|counts| counts.locks += 1);
            drop(guard.release().await);
        }
    }

    /// Watches all changes from the start, in each successive cluster.
    async fn watch(mut self) {
        let mut seen = 0;
        loop {
            self.oracle = self.oracle.for_current_cluster();
            if self.mutant != Some(Mutant::RevisionOfAnyCluster) {
                seen = 0;
            }
            let error = self.watch_cluster(&mut seen).await;
            if !self.oracle.is_replaced() {
                return self.oracle.fail(format!("a watch failed: {error}"));
            }
            self.oracle.trace.line(format_args!("c{}: watch ended: {error}", self.client));
        }
    }

    /// Watches the changes after revision `seen`, and returns the error that ends the watch.
    async fn watch_cluster(&mut self, seen: &mut u64) -> zmesh::kv::Error {
        let kv = Kv::new(&self.node).with_timeout(Duration::from_secs(1));
        let mut watch = kv
            .watch(KeyRange::all())
            .after(*seen)
            .await
            .expect("starting at a revision sends no request");
        loop {
            match watch.next().await {
                Ok(event) => {
                    self.oracle.event(self.client, &event);
                    *seen = event.revision;
                }
                Err(error) if error.is_retryable() => {
                    self.oracle.trace.line(format_args!("c{}: watch: {error}", self.client));
                }
                Err(zmesh::kv::Error::Failed(zmesh::kv::Failure::Compacted { first }))
                    if self.oracle.may_lack_history(first) =>
                {
                    watch = kv.watch(KeyRange::all()).after(first).await.expect("as above");
                }
                Err(error) => return error,
            }
            let forgets = self.mutant == Some(Mutant::WatchFromNow) && self.rng.u8(..20) == 0;
            if forgets && let Ok(restarted) = kv.watch(KeyRange::all()).await {
                watch = restarted;
            }
        }
    }

    /// Reads the topic from its first record, in each successive cluster.
    async fn tail(mut self) {
        let log = self.log();
        loop {
            self.oracle = self.oracle.for_current_cluster();
            let mut tail = log.topic(TOPIC).tail(Start::First);
            let mut has_ended = false;
            while !has_ended {
                match tail.next().await {
                    Ok(stored) => {
                        self.oracle.read(self.client, stored.offset, &stored.record.value);
                    }
                    // The topic does not exist yet, or no member responds.
                    Err(error) => {
                        self.oracle.trace.line(format_args!("c{}: tail: {error}", self.client));
                        has_ended = !error.is_retryable() && self.oracle.is_replaced();
                        self.pause(100).await;
                    }
                }
            }
        }
    }

    /// Processes records as a consumer that sometimes fails, and repeatedly leaves and rejoins the
    /// consumer group.
    async fn consume(mut self) {
        let log = self.log();
        let group = log.topic(TOPIC).group(GROUP);
        loop {
            self.oracle = self.oracle.for_current_cluster();
            if let Err(error) = self.consume_for_a_while(&group).await {
                self.oracle.trace.line(format_args!("c{}: consume: {error}", self.client));
            }
            self.pause(200).await;
        }
    }

    async fn consume_for_a_while(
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
        let mut member = group.consumer(format!("w{}", self.client)).prefetch(4).join().await?;
        if self.oracle.is_replaced() {
            // The consumer may have joined the old or the new cluster, so leave. Its records are
            // redelivered to other consumers.
            return member.leave().await;
        }
        for _ in 0..self.rng.u8(10..100) {
            let delivery = member.next().await?;
            let offset = delivery.offset;
            let client = self.client;
            let tries = delivery.tries;
            self.oracle.trace.line(format_args!("c{client}: received {offset}, attempt {tries}"));
            self.oracle.delivered(offset, &delivery.record.value);
            // After the writers stop, drain the topic without pausing.
            if !self.stop.load(Ordering::Relaxed) {
                self.pause(20).await;
            }
            match self.rng.u8(..10) {
                // The backoff doubles with each attempt, and would outlast the run.
                0 if tries <= 2 => drop(delivery),
                0 | 1 => delivery.nack(ms(self.rng.u64(0..50))).await?,
                _ => {
                    delivery.ack().await?;
                    self.oracle.trace.line(format_args!("c{client}: acknowledged {offset}"));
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

fn signed(value: &[u8]) -> i64 {
    std::str::from_utf8(value).expect("text").parse().expect("a number")
}
