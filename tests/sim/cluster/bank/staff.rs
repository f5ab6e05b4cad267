//! The bank's clients: tellers, workers, and an operator who requeues dead letters.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::time::sleep;
use zmesh::kv::{Condition, Kv, Operation, OutboxTxn};
use zmesh::log::groups::{Backoff, Delivery, Group, GroupOptions, GroupPolicy};
use zmesh::log::{Log, Start, Topic};
use zmesh::{Effect, Node};
use zmesh_testkit::plan::ms;
use zmesh_testkit::workload::Task;

use super::books::{
    ACCOUNTS, Bank, GROUP, Mistake, PREFIX, Promise, RECEIPTS, REMINDERS, Receipt, STATEMENTS,
    TRANSFERS, Transfer, account, amount,
};

const ACK_TIMEOUT_MS: u64 = 1_000;

type Failure = Box<dyn Error + Send + Sync>;

/// One task of a client.
struct Employee {
    bank: Bank,
    node: Node,
    rng: fastrand::Rng,
    /// Set when the faults have ended.
    stop: Arc<AtomicBool>,
}

impl Bank {
    /// The tasks of one client: those that end with `stop`, and those that run forever.
    pub(crate) fn tasks(
        &self,
        node: &Node,
        stop: &Arc<AtomicBool>,
        rng: &mut fastrand::Rng,
    ) -> (Vec<Task>, Vec<Task>) {
        let mut hire = || Employee {
            bank: self.clone(),
            node: node.clone(),
            rng: rng.fork(),
            stop: Arc::clone(stop),
        };
        let writers: Vec<Task> = vec![Box::pin(hire().take_transfers())];
        let readers: Vec<Task> =
            vec![Box::pin(hire().work()), Box::pin(hire().requeue_dead_letters())];
        (writers, readers)
    }
}

impl Employee {
    fn is_closing(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Short timeouts give many operations an unknown outcome.
    fn topic(&mut self, name: &str) -> Topic {
        Log::new(&self.node).with_timeout(ms(self.rng.u64(100..1_500))).topic(name)
    }

    fn note(&self, what: impl std::fmt::Display) {
        self.bank.trace.line(format_args!("{}: {what}", self.node.id()));
    }

    async fn take_transfers(mut self) {
        let topic = self.topic(TRANSFERS);
        while !self.is_closing() {
            let id = self.bank.promises.lock().len();
            self.bank.promises.lock().insert(id, Promise::Unknown);
            let from = self.rng.u8(..ACCOUNTS);
            let to = (from + self.rng.u8(1..ACCOUNTS)) % ACCOUNTS;
            let transfer = Transfer { id, from, to, amount: self.rng.i64(1..30) };
            let promise = match self.rng.u8(..3) {
                0 => self.schedule(&topic, transfer).await,
                _ => topic.append(transfer.record()).await.map_or_else(failed, |_| Promise::Kept),
            };
            self.note(format_args!("{transfer:?}: {promise:?}"));
            self.bank.promises.lock().insert(id, promise);
            sleep(ms(self.rng.u64(..300))).await;
        }
    }

    /// Schedules a transfer, and sometimes cancels it at about the time when it is due.
    async fn schedule(&mut self, topic: &Topic, transfer: Transfer) -> Promise {
        let delay = ms(self.rng.u64(..400));
        let scheduled = match topic.append(transfer.record()).deliver_after(delay).await {
            Ok(scheduled) => scheduled,
            Err(error) => return failed(error),
        };
        self.bank.count(|it| it.scheduled += 1);
        if self.rng.bool() {
            return Promise::Kept;
        }
        sleep(ms(self.rng.u64(..200))).await;
        match topic.cancel_scheduled(scheduled.id).await {
            Ok(true) => {
                self.bank.count(|it| it.cancelled += 1);
                Promise::Void
            }
            Ok(false) => Promise::Kept,
            Err(_) => Promise::Unknown,
        }
    }

    async fn requeue_dead_letters(mut self) {
        let group = self.topic(TRANSFERS).group(GROUP);
        loop {
            sleep(ms(self.rng.u64(200..2_000))).await;
            let requeued = group.requeue_all().await.unwrap_or_default();
            self.bank.count(|it| it.dead_letters += requeued.len());
        }
    }

    async fn work(mut self) {
        let kv = Kv::new(&self.node).with_timeout(ms(self.rng.u64(100..1_500)));
        let group = self.topic(TRANSFERS).group(GROUP);
        let receipts = self.topic(RECEIPTS);
        while let Err(error) = self.open(&kv, &group).await {
            self.note(format_args!("open: {error}"));
            sleep(ms(100)).await;
        }
        let reminders = self.bank.moves.then(|| self.topic(REMINDERS));
        let desk = Desk { bank: self.bank.clone(), kv, receipts, reminders };
        loop {
            if let Err(error) = self.consume(&desk, &group).await {
                self.note(format_args!("consume: {error}"));
            }
            sleep(ms(self.rng.u64(..200))).await;
        }
    }

    /// Creates the feed and the consumer group, unless another worker has.
    async fn open(&mut self, kv: &Kv, group: &Group) -> Result<(), Failure> {
        kv.create_feed(STATEMENTS, PREFIX, &self.topic(STATEMENTS)).await?;
        let options = GroupOptions {
            ack_timeout: ms(ACK_TIMEOUT_MS),
            session_timeout: ms(ACK_TIMEOUT_MS),
            tries_max: u32::MAX,
            ..GroupOptions::default()
        };
        let policy = GroupPolicy::default()
            .backoff(Backoff::new(ms(10)).maximum(ms(100)))
            .ordered_by_key(self.bank.mistake != Some(Mistake::Unordered));
        if self.bank.moves {
            return Ok(group.create_or_configure(Start::First, options, policy).await?);
        }
        Ok(group.create_with(Start::First, options, policy).await?)
    }

    /// Processes transfers concurrently, until the worker crashes.
    async fn consume(&mut self, desk: &Desk, group: &Group) -> Result<(), Failure> {
        let mut member = group.consumer(self.node.id().to_string()).prefetch(2).join().await?;
        loop {
            let delivery = member.next().await?;
            self.note(format_args!("received {}, attempt {}", delivery.offset, delivery.tries));
            let desk = desk.clone();
            let crash_after = ms(self.rng.u64(..100));
            match if self.is_closing() { u8::MAX } else { self.rng.u8(..20) } {
                0 => delivery.bury().await?,
                1 => delivery.nack(ms(self.rng.u64(..50))).await?,
                2 => {
                    // Anywhere in the transaction, and without settling the delivery.
                    drop(tokio::time::timeout(crash_after, desk.process(&delivery)).await);
                    std::mem::forget(delivery);
                    return Err("crashed".into());
                }
                fate => {
                    let stall = ms(if fate < 6 { self.rng.u64(..3 * ACK_TIMEOUT_MS) } else { 0 });
                    tokio::spawn(async move {
                        sleep(stall).await;
                        desk.complete(delivery).await;
                    });
                }
            }
        }
    }
}

/// What a worker needs to process a transfer.
#[derive(Clone)]
struct Desk {
    bank: Bank,
    kv: Kv,
    receipts: Topic,
    reminders: Option<Topic>,
}

impl Desk {
    async fn complete(&self, delivery: Delivery) {
        let outcome = self.process(&delivery).await;
        self.bank.trace.line(format_args!("transfer at {}: {outcome:?}", delivery.offset));
        if outcome.is_ok() && self.bank.mistake == Some(Mistake::AckAfterwards) {
            drop(delivery.ack().await);
        }
    }

    /// Repeats the transaction until the payer's balance is the one that the receipt states.
    async fn process(&self, delivery: &Delivery) -> Result<(), Failure> {
        let transfer: Transfer = serde_json::from_slice(&delivery.record.value)?;
        let payer = account(transfer.from);
        loop {
            let entry = self.kv.get(payer.clone()).await?;
            let (balance, revision) = entry.map_or((0, 0), |it| (amount(&it.value), it.revision));
            let receipt = Receipt { transfer, offset: delivery.offset, balance };
            let mut txn =
                OutboxTxn::from(self.kv.txn().when(Condition::revision(payer.clone(), revision)));
            for (account, amount) in receipt.postings() {
                txn = txn.then(Operation::add(account, amount));
            }
            let appends_afterwards = self.bank.mistake == Some(Mistake::AppendAfterwards);
            if !appends_afterwards {
                txn = txn.then_append(&self.receipts, receipt.record());
            }
            if let Some(reminders) = &self.reminders {
                txn = txn.then_schedule(
                    reminders,
                    receipt.record(),
                    ms(100 * transfer.amount.unsigned_abs()),
                );
            }
            if self.bank.mistake != Some(Mistake::AckAfterwards) {
                txn = txn.then_ack(delivery);
            }
            let committed = txn.await.inspect_err(|error| {
                self.bank.count(|it| it.unknown += usize::from(error.effect() == Effect::Unknown));
            })?;
            if committed.was_processed {
                self.bank.count(|it| it.repeated += 1);
                return Ok(());
            }
            if committed.unmet.is_none() {
                if appends_afterwards {
                    self.receipts.append(receipt.record()).await?;
                }
                return Ok(());
            }
        }
    }
}

fn failed(error: zmesh::log::Error) -> Promise {
    if error.effect() == Effect::None { Promise::Void } else { Promise::Unknown }
}
