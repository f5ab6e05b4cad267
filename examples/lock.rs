//! Locks and fencing tokens. The holder is disconnected and the lock passes to the next client. The
//! store then refuses a late write from the old holder, which is not yet aware of the loss.
//!
//! ```text
//! alpha has the lock
//! alpha writes: done
//! alpha is disconnected
//! beta has the lock, with a higher token
//! beta writes: done
//! a late write from alpha: FENCED
//! alpha has detected the lost lock: true
//! the file was last written by beta
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::time::Duration;

use zmesh::kv::{Fence, Kv};
use zmesh::testing::TestCluster;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which the lock is released if its holder disappears.
const TTL: Duration = Duration::from_secs(4);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = TestCluster::start(3).await?;
    let alpha = cluster.kv_through(0).await?.with_timeout(TIMEOUT);
    let beta = cluster.kv().with_timeout(TIMEOUT);

    // The lock is renewed in the background until the guard is dropped.
    let first = alpha.lock("report", TTL).await?;
    println!("alpha has the lock");
    println!("alpha writes: {}", write(&beta, "alpha", first.fence()).await);

    alpha.client().node().stop().await;
    println!("alpha is disconnected");
    let second = beta.lock("report", TIMEOUT).await?;
    let higher = if second.token() > first.token() { "a higher" } else { "no higher" };
    println!("beta has the lock, with {higher} token");
    println!("beta writes: {}", write(&beta, "beta", second.fence()).await);

    // A delayed write: the store checks the fencing token atomically with the write.
    println!("a late write from alpha: {}", write(&beta, "alpha", first.fence()).await);
    first.lost().await;
    println!("alpha has detected the lost lock: {}", first.is_lost());
    second.release().await?;

    let file = beta.get("report").await?.ok_or("the key is missing")?;
    println!("the file was last written by {}", String::from_utf8_lossy(&file.value));
    Ok(())
}

/// Writes on behalf of a lock holder, guarded by its fencing token.
async fn write(kv: &Kv, writer: &'static str, fence: &Fence) -> String {
    match kv.set("report", writer).fenced_by(fence).await {
        Ok(_) => "done".to_owned(),
        Err(error) => error.code().to_string(),
    }
}
