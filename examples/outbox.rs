//! One step over store and log: a worker takes a deposit, changes a balance and emits a receipt, all
//! of it exactly once, although the deposit is delivered twice and the leader is lost.
//!
//! ```text
//! the second worker processed the deposit: receipt at offsets 0..1
//! the first worker woke up: already processed: true
//! balance: 5, receipts: 1
//! the feed saw: set balance/ada = 5
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::time::Duration;

use zmesh::kv::{Committed, Error, Kv, Operation};
use zmesh::log::groups::Delivery;
use zmesh::log::{Record, Start, Topic};
use zmesh::testing::TestCluster;

const TIMEOUT: Duration = Duration::from_secs(20);

async fn deposit(kv: &Kv, receipts: &Topic, job: &Delivery) -> Result<Committed, Error> {
    let txn = kv.txn().then(Operation::add("balance/ada", 5));
    txn.then_append(receipts, Record::with_key("ada", "+5")).then_ack(job).await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = TestCluster::builder(3).log_groups(1).start().await?;
    let kv = cluster.kv().with_timeout(TIMEOUT);
    let log = cluster.log().with_timeout(TIMEOUT);
    let [deposits, receipts, balances] =
        ["deposits", "receipts", "balances"].map(|it| log.topic(it));
    kv.create_feed("balances", "balance/", &balances).await?;
    deposits.append(Record::new("5 for ada")).await?;

    // A worker stalls, and its replacement gets the same record.
    let mut first = deposits.group("tellers").consumer("teller").join().await?;
    let stalled = first.next().await?;
    let mut second = deposits.group("tellers").consumer("teller").join().await?;
    let committed = deposit(&kv, &receipts, &second.next().await?).await?;
    let leader = cluster.leader().await?;
    cluster.kill(leader);
    let (_, offsets) = &committed.offsets().await?[0];
    println!("the second worker processed the deposit: receipt at offsets {offsets:?}");

    let repeated = deposit(&kv, &receipts, &stalled).await?;
    println!("the first worker woke up: already processed: {}", repeated.was_processed);
    let balance = kv.get("balance/ada").await?.ok_or("no balance")?.value;
    println!("balance: {}, receipts: {}", balance.escape_ascii(), receipts.end().await?);

    let mut changes = balances.tail(Start::First);
    let Record { key, value } = changes.next().await?.record;
    let kind = changes.headers().get("zmesh-change").unwrap_or_default();
    let key = key.unwrap_or_default();
    println!("the feed saw: {kind} {} = {}", key.escape_ascii(), value.escape_ascii());
    Ok(())
}
