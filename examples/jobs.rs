//! A job queue with scheduled jobs, ordering by key, retries and a worker. The steps of one order
//! run in sequence, even when one fails, while different orders run concurrently.
//!
//! ```text
//! ada: charge (attempt 2), ship (attempt 1), remind (attempt 1)
//! bob: charge (attempt 1), ship (attempt 1)
//! dead letters: 0
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use zmesh::json;
use zmesh::log::groups::{Backoff, GroupOptions, GroupPolicy, Job, JobError};
use zmesh::log::{QueueOptions, Record, Start};
use zmesh::testing::TestCluster;

#[derive(Deserialize, Serialize)]
struct Step {
    customer: String,
    action: String,
}

fn step(customer: &str, action: &str) -> Result<Record, json::PayloadError> {
    let step = Step { customer: customer.to_owned(), action: action.to_owned() };
    Ok(Record::with_key(customer.to_owned(), json::encode(&step)?))
}

/// `Ok` acknowledges the job, and an error retries it after the backoff.
async fn handle(job: Job, done: mpsc::Sender<(Step, u32)>) -> Result<(), JobError> {
    let step: Step = job.decode()?;
    if (step.customer.as_str(), step.action.as_str(), job.tries) == ("ada", "charge", 1) {
        return Err("the bank is unreachable".into());
    }
    Ok(done.send((step, job.tries)).await?)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = TestCluster::builder(3).log_groups(1).start().await?;
    let orders = cluster.log().with_timeout(Duration::from_secs(20)).topic("orders");
    // The topic keeps a job until it is processed, and no longer.
    orders.configure_queue(QueueOptions::JOBS).await?;
    let group = orders.group("shop");
    let backoff = Backoff::new(Duration::from_millis(100));
    let policy = GroupPolicy::default().ordered_by_key(true).backoff(backoff);
    group.create_with(Start::First, GroupOptions::default(), policy).await?;

    for customer in ["ada", "bob"] {
        orders.append_batch(vec![step(customer, "charge")?, step(customer, "ship")?]).await?;
    }
    orders.append(step("ada", "remind")?).deliver_after(Duration::from_millis(300)).await?;
    let later =
        orders.append(step("bob", "remind")?).deliver_after(Duration::from_secs(60)).await?;
    orders.cancel_scheduled(later.id).await?;

    let (done, mut steps) = mpsc::channel(16);
    let worker =
        group.worker("w1").concurrency(4).start(move |job| handle(job, done.clone())).await?;
    let mut history: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for _ in 0..5 {
        let (Step { customer, action }, tries) = steps.recv().await.ok_or("the worker ended")?;
        history.entry(customer).or_default().push(format!("{action} (attempt {tries})"));
    }
    worker.drain().await?;

    for (customer, actions) in history {
        println!("{customer}: {}", actions.join(", "));
    }
    println!("dead letters: {}", group.all_dead_letters().await?.len());
    Ok(())
}
