//! A consumer group on the replicated log. Each record is processed by one worker; a failed record
//! is retried, and eventually becomes a dead letter. An auditor tails the topic independently.
//!
//! ```text
//! six jobs at offsets 0 to 5
//! the auditor saw: wash, dry, iron, burn, fold, store
//! two workers completed: wash, dry, iron, fold, store
//! dead letter: burn, tried 2 times
//! retried after the leader was lost: burn
//! remaining jobs: 0
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::collections::BTreeMap;
use std::time::Duration;

use zmesh::log::groups::{Group, GroupError, GroupOptions};
use zmesh::log::{Record, Start};
use zmesh::testing::TestCluster;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Processes records until the consumer group has no lag. The job `burn` always fails.
async fn work(group: Group, name: &str) -> Result<BTreeMap<u64, String>, GroupError> {
    let mut member = group.consumer(name).join().await?;
    let mut done = BTreeMap::new();
    while group.status().await?.lag > 0 {
        let next = tokio::time::timeout(Duration::from_millis(100), member.next()).await;
        let Ok(next) = next else { continue };
        let delivery = next?;
        let job = String::from_utf8_lossy(&delivery.record.value).into_owned();
        if job == "burn" {
            delivery.nack(Duration::ZERO).await?;
        } else {
            done.insert(delivery.offset, job);
            delivery.ack().await?;
        }
    }
    member.leave().await?;
    Ok(done)
}

fn list(jobs: &BTreeMap<u64, String>) -> String {
    jobs.values().cloned().collect::<Vec<_>>().join(", ")
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = TestCluster::builder(3).log_groups(1).start().await?;
    let topic = cluster.log().with_timeout(TIMEOUT).topic("jobs");
    let jobs = ["wash", "dry", "iron", "burn", "fold", "store"].map(Record::new);
    let appended = topic.append_batch(jobs.to_vec()).await?;
    println!("six jobs at offsets {} to {}", appended.first, appended.first + appended.count - 1);

    let mut tail = topic.tail(Start::First);
    let mut seen = BTreeMap::new();
    while seen.len() < 6 {
        let next = tail.next().await?;
        seen.insert(next.offset, String::from_utf8_lossy(next.value()).into_owned());
    }
    println!("the auditor saw: {}", list(&seen));

    let group = topic.group("laundry");
    group.create(Start::First, GroupOptions { tries_max: 2, ..GroupOptions::default() }).await?;
    let ada = work(group.clone(), "ada");
    let bob = work(group.clone(), "bob");
    let (mut done, others) = tokio::try_join!(ada, bob)?;
    done.extend(others);
    println!("two workers completed: {}", list(&done));
    for letter in group.dead_letters(0).await? {
        println!("dead letter: {}, tried {} times", seen[&letter.offset], letter.tries);
        group.requeue(&[letter.offset]).await?;
    }

    let leader = cluster.log_leader(0).await?;
    cluster.kill(leader);
    let mut eve = group.consumer("eve").join().await?;
    let again = eve.next().await?;
    println!("retried after the leader was lost: {}", seen[&again.offset]);
    again.ack().await?;
    eve.leave().await?;
    println!("remaining jobs: {}", group.status().await?.lag);
    Ok(())
}
