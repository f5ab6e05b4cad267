//! The key-value store while a process is paused.
#![expect(clippy::disallowed_methods, reason = "writes for a fixed time")]

use std::time::{Duration, Instant};

use rustix::process::Signal;
use zmesh::kv::Kv;
use zmesh_testkit::processes::Processes;
use zmesh_testkit::waiting::DEADLINE;

/// Short enough to wait for, and long enough for a few writes on a busy machine.
const SHORT: Duration = Duration::from_secs(3);

/// Writes resume a second after the leader hangs, and a lock stays held.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: nine seconds at full load"]
async fn lock_survives_a_hung_leader() {
    let cluster = Processes::start_with(3, &["--log-groups", "1"]).await;
    let client = cluster.client("client", 0).await;
    let leader = cluster.leader(&client, None).await;
    let store = Kv::new(&client).with_timeout(DEADLINE);
    let guard = store.lock("l", 2 * SHORT).await.unwrap();
    cluster.signal(leader, Signal::STOP);
    let before = Instant::now();
    while before.elapsed() < 3 * SHORT {
        store.set("k", "v").await.unwrap();
        assert!(!guard.is_lost(), "lost after {:?}", before.elapsed());
    }
    cluster.signal(leader, Signal::CONT);
    guard.release().await.unwrap();
}
