//! Watching a configuration: read the current keys at one revision, then receive every later change
//! in order, even across a leader failure. There is no polling, and no change is missed.
//!
//! ```text
//! initially: mode = dark, size = 10
//! mode became light, previously dark
//! the leader is gone
//! size became 12, previously 10
//! mode was cleared, and size became 14, in one revision
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::time::Duration;

use bytes::Bytes;
use zmesh::kv::{Event, KeyRange, Operation, Watch};
use zmesh::testing::TestCluster;

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = TestCluster::start(3).await?;
    let kv = cluster.kv().with_timeout(TIMEOUT);
    kv.set("config/mode", "dark").await?;
    kv.set("config/size", "10").await?;

    // The list has all keys as they were at one revision; the watch starts right after it.
    let config = || KeyRange::prefix("config/");
    let listed = kv.list(config()).await?;
    let texts = listed.entries.iter().map(|it| format!("{} = {}", name(&it.key), text(&it.value)));
    println!("initially: {}", texts.collect::<Vec<_>>().join(", "));
    let mut watch = kv.watch(config()).after(listed.revision).with_previous().await?;

    kv.set("config/mode", "light").await?;
    kv.set("something/else", "is not watched").await?;
    print_change(&next(&mut watch).await?);

    let leader = cluster.leader().await?;
    cluster.kill(leader);
    println!("the leader is gone");
    kv.set("config/size", "12").await?;
    print_change(&next(&mut watch).await?);

    // The changes of one transaction share a revision.
    let size = Operation::set("config/size", "14");
    kv.txn().then(Operation::clear("config/mode")).then(size).await?;
    let cleared = next(&mut watch).await?;
    let set = next(&mut watch).await?;
    let together = if cleared.revision == set.revision { "one revision" } else { "two revisions" };
    let size = set.entry.map(|entry| text(&entry.value)).unwrap_or_default();
    println!("{} was cleared, and size became {size}, in {together}", name(&cleared.key));
    Ok(())
}

/// Returns the next change. Retries while no replica answers; the watch resumes where it stopped.
async fn next(watch: &mut Watch) -> Result<Event, zmesh::kv::Error> {
    loop {
        match watch.next().await {
            Err(error) if error.is_retryable() => {}
            answer => return answer,
        }
    }
}

fn print_change(event: &Event) {
    let value = |entry: &Option<zmesh::kv::Entry>| entry.as_ref().map(|it| text(&it.value));
    let now = value(&event.entry);
    let before = value(&event.previous);
    let now = now.unwrap_or_default();
    let before = before.unwrap_or_default();
    println!("{} became {now}, previously {before}", name(&event.key));
}

fn name(key: &Bytes) -> String {
    text(key).trim_start_matches("config/").to_owned()
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
