//! Three real processes under load that are killed, paused and restarted. Acknowledged writes
//! survive, writes continue with two of three members, and no read is stale.
//!
//! Tests run one at a time, since two clusters on the same cores would slow each other down. No
//! test sleeps for a fixed time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use zmesh::kv::Kv;
use zmesh::route::Filter;
use zmesh::{Effect, Heartbeat, Node};
use zmesh_testkit::processes::{DEADLINE, HEARTBEAT, Processes};

static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// Number of clients that write continuously.
const WRITERS: usize = 8;
/// Request timeout: longer than any failover, and ends requests to a paused leader.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Writers that run until stopped and record the acknowledged writes.
struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: watch::Receiver<u64>,
    writers: Vec<JoinHandle<BTreeMap<String, String>>>,
}

impl Load {
    fn start(kv: &Kv) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (count, acknowledged) = watch::channel(0);
        let count = Arc::new(count);
        let writer = |writer: usize| {
            let kv = kv.clone();
            let stop = Arc::clone(&stop);
            let count = Arc::clone(&count);
            tokio::spawn(write(writer, kv, stop, count))
        };
        let writers = (0..WRITERS).map(writer).collect();
        Self { stop, acknowledged, writers }
    }

    /// Waits until `writes` more writes have been acknowledged.
    async fn wait_for_writes(&mut self, writes: u64, after: &str) {
        let goal = *self.acknowledged.borrow() + writes;
        let reached = self.acknowledged.wait_for(|count| *count >= goal);
        let reached = tokio::time::timeout(DEADLINE, reached).await;
        assert!(reached.is_ok(), "no writes after {after}");
    }

    /// Stops the writers and checks that every acknowledged write is present.
    async fn verify(self, kv: &Kv) {
        self.stop.store(true, Ordering::Relaxed);
        let mut checked = 0;
        for writer in self.writers {
            let acknowledged = tokio::time::timeout(DEADLINE, writer).await.unwrap().unwrap();
            for (key, value) in acknowledged {
                let found = kv.get(key.clone()).await.unwrap();
                let found = found.unwrap_or_else(|| panic!("acknowledged key {key} is missing"));
                assert_eq!(found.value, value, "{key}");
                checked += 1;
            }
        }
        assert!(checked > 0, "there was no load");
    }
}

/// Writes each value to a new key. Keys whose write has an unknown outcome are not recorded.
async fn write(
    writer: usize,
    kv: Kv,
    stop: Arc<AtomicBool>,
    count: Arc<watch::Sender<u64>>,
) -> BTreeMap<String, String> {
    let mut acknowledged = BTreeMap::new();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("{writer}-{number}");
        let value = format!("value {number} of {writer}");
        match kv.set(key.clone(), value.clone()).await {
            Ok(_) => {
                acknowledged.insert(key, value);
                count.send_modify(|count| *count += 1);
            }
            Err(error) => {
                let is_expected = error.effect() == Effect::Unknown || error.is_retryable();
                assert!(is_expected, "{error}");
            }
        }
    }
    acknowledged
}

fn kv(client: &Node) -> Kv {
    Kv::new(client).with_timeout(TIMEOUT)
}

/// Whichever process is killed, at any point, the cluster fails over within seconds and loses no
/// acknowledged write. The process then recovers from its disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_leader_and_killed_follower_lose_no_acknowledged_write() {
    survive_crashes(&[]).await;
}

/// The same with the Raft groups on other threads than the links.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: repeats a long test with several threads"]
async fn processes_with_several_threads_lose_no_acknowledged_write_either() {
    survive_crashes(&["--threads", "3"]).await;
}

async fn survive_crashes(arguments: &[&str]) {
    let _exclusive = ONE_AT_A_TIME.lock().await;
    let mut cluster = Processes::start_with(3, arguments).await;
    let client = cluster.client("client", 0).await;
    let leader = cluster.leader(&client, None).await;
    let mut load = Load::start(&kv(&client));
    load.wait_for_writes(50, "the start").await;

    cluster.kill(leader).await;
    let next = cluster.leader(&client, Some(leader)).await;
    load.wait_for_writes(50, "the loss of the leader").await;
    cluster.spawn(leader).await;

    let follower = (0..3).find(|number| ![leader, next].contains(number)).unwrap();
    client.wait_for_peers(&Filter::any(), 3, DEADLINE).await.unwrap();
    load.wait_for_writes(50, "the return of the old leader").await;
    cluster.kill(follower).await;
    load.wait_for_writes(50, "the loss of a follower").await;
    cluster.spawn(follower).await;
    client.wait_for_peers(&Filter::any(), 3, DEADLINE).await.unwrap();
    load.wait_for_writes(50, "the return of the follower").await;
    load.verify(&kv(&client)).await;
}

/// A paused process is unaware that time has passed. The others must not wait for it, and on
/// resuming it must discover that its state is stale before it answers any client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_is_replaced_and_serves_no_stale_read_when_it_resumes() {
    let _exclusive = ONE_AT_A_TIME.lock().await;
    let cluster = Processes::start_with(3, &["--log-groups", "1"]).await;
    let client = cluster.client("client", 1).await;
    let leader = cluster.leader(&client, None).await;
    let writer = kv(&client);
    writer.set("k", "old").await.unwrap();
    // This client does not time out the paused node, so its request is waiting on resume.
    let heartbeat = Heartbeat { ghost_timeout: 2 * DEADLINE, ..HEARTBEAT };
    let only = Node::builder("only").heartbeat(heartbeat).gossip(false);
    let only = only.connect(cluster.address(leader)).start().unwrap();
    only.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    let reader = Kv::new(&only).with_timeout(DEADLINE);
    assert_eq!(reader.get("k").await.unwrap().unwrap().value, "old");

    let mut load = Load::start(&writer);
    load.wait_for_writes(20, "the start").await;
    cluster.signal(leader, Signal::STOP);
    cluster.leader(&client, Some(leader)).await;
    load.wait_for_writes(50, "the pause of the leader").await;
    while let Err(error) = writer.set("k", "new").await {
        assert_eq!(error.effect(), Effect::Unknown, "{error}");
    }

    let reading = tokio::spawn(async move {
        let mut answers = Vec::new();
        for _ in 0..20 {
            answers.push(reader.get("k").await.unwrap().unwrap().value);
        }
        answers
    });
    // Make sure that the request is in flight before the node resumes.
    let in_flight = async {
        while only.status().in_flight == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, in_flight).await.unwrap();
    cluster.signal(leader, Signal::CONT);
    let answers = tokio::time::timeout(DEADLINE, reading).await.unwrap().unwrap();
    assert!(answers.iter().all(|answer| answer == "new"), "{answers:?}");
    load.wait_for_writes(20, "the return of the old leader").await;
    load.verify(&writer).await;
}

/// After all processes are killed together, their disks have all data, and a new client needs only
/// one address to reach it. A process whose directory was wiped is not a member and exits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_recover_from_disk_except_a_wiped_one() {
    let _exclusive = ONE_AT_A_TIME.lock().await;
    let mut cluster = Processes::start_with(3, &["--log-groups", "1"]).await;
    let client = cluster.client("client", 2).await;
    let mut load = Load::start(&kv(&client));
    load.wait_for_writes(100, "the start").await;
    for number in 0..3 {
        cluster.kill(number).await;
    }
    for number in 0..3 {
        cluster.spawn(number).await;
    }
    load.wait_for_writes(50, "the restart of all").await;
    let fresh = cluster.client("fresh", 1).await;
    let fresh_kv = Kv::new(&fresh).with_timeout(DEADLINE);
    load.verify(&fresh_kv).await;

    let leader = cluster.leader(&fresh, None).await;
    let wiped = (0..3).find(|number| *number != leader).unwrap();
    cluster.kill(wiped).await;
    std::fs::remove_dir_all(cluster.data_dir(wiped)).unwrap();
    let (code, log) = cluster.spawn_in_vain(wiped).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("was formed without this directory"), "{log}");
    fresh_kv.set("k", "two of three go on").await.unwrap();
    assert_eq!(fresh_kv.get("k").await.unwrap().unwrap().value, "two of three go on");
}

/// Without a sync before each reply, killed processes still lose nothing, since the page cache has
/// their writes. A machine crash is different, and is simulated with a marker from another boot:
/// the replica then rejoins with a new identity, and no data is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: slow"]
async fn unsynced_processes_lose_nothing_when_killed_and_rejoin_when_in_doubt() {
    let _exclusive = ONE_AT_A_TIME.lock().await;
    let mut cluster = Processes::start_with(3, &["--sync", "interval"]).await;
    let client = cluster.client("client", 0).await;
    let written = kv(&client).set("k", "v").await.unwrap();
    assert_eq!(written.level, zmesh::replica::AckLevel::QuorumUnsynced);
    let leader = cluster.leader(&client, None).await;
    let mut load = Load::start(&kv(&client));
    load.wait_for_writes(50, "the start").await;
    cluster.kill(leader).await;
    cluster.leader(&client, Some(leader)).await;
    load.wait_for_writes(50, "the loss of the leader").await;
    cluster.spawn(leader).await;
    for number in 0..3 {
        cluster.kill(number).await;
        let mark = cluster.data_dir(number).join("kv").join("unsynced");
        assert!(mark.exists(), "a killed process cannot remove its marker");
    }
    for number in 0..3 {
        cluster.spawn(number).await;
    }
    load.wait_for_writes(50, "the restart of all").await;

    let down = (cluster.leader(&client, None).await + 1) % 3;
    let before = other_raft_id(&client, cluster.id(down), "").await;
    cluster.kill(down).await;
    std::fs::write(cluster.data_dir(down).join("kv").join("unsynced"), "zmesh unsynced 1\nother\n")
        .unwrap();
    cluster.spawn(down).await;
    other_raft_id(&client, cluster.id(down), &before).await;
    load.wait_for_writes(50, "the return of a machine").await;
    let replaced = cluster.data_dir(down).join("kv").join("rejoin");
    let back = async {
        while replaced.exists() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, back).await.expect("the replica votes again");
    load.verify(&kv(&client)).await;

    cluster.stop(down).await;
    assert!(
        !cluster.data_dir(down).join("kv").join("unsynced").exists(),
        "a graceful stop removes the marker"
    );
}

/// Waits until a node announces a raft id other than `than`, and returns it.
async fn other_raft_id(client: &Node, id: &str, than: &str) -> String {
    let announced = async {
        loop {
            let peer = client.peers().into_iter().find(|peer| peer.node.as_str() == id);
            let raft_id = peer.and_then(|peer| peer.labels.get("_kv.raft").cloned());
            match raft_id.filter(|raft_id| raft_id != than) {
                Some(raft_id) => return raft_id,
                None => tokio::task::yield_now().await,
            }
        }
    };
    tokio::time::timeout(DEADLINE, announced).await.expect("the node announces a new raft id")
}
