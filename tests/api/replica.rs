//! Replicas of the key-value store on real nodes, sockets and disks, in one process: client
//! guarantees, behaviour under failures, and input from non-members.
//!
//! No test sleeps for a fixed time: each waits for a condition with a deadline.
#![expect(clippy::disallowed_methods, reason = "measures how long a caller waited")]

use std::time::{Duration, Instant};

use bytes::Bytes;
use zmesh::kv::{Error, Kv, KvMachine, SERVICE};
use zmesh::replica::{Replica, ReplicaError, ReplicaSettings, Role, SyncMode};
use zmesh::route::Filter;
use zmesh::testing::TestCluster;
use zmesh::{Call, Effect, ErrorCode, HandlerError, Next, Node, NodeId, Outcome};
use zmesh_commands::kv::table::GetValue;
use zmesh_commands::kv::{KEY_BYTES_MAX, Response, VALUE_BYTES_MAX};
use zmesh_protocol::codec::Row;
use zmesh_protocol::replica::submission::SessionError;
use zmesh_replica::{Progress, Status};
use zmesh_testkit::raw::Raw;
use zmesh_testkit::waiting::{DEADLINE, until};

pub(crate) mod frozen;

use frozen::FrozenDisk;
use zmesh_member::internals::*;

/// How far a busy machine may overrun a caller's deadline.
const SLACK: Duration = Duration::from_secs(8);

async fn read(kv: &Kv, key: &str) -> Option<Bytes> {
    kv.get(key.to_owned()).await.unwrap().map(|found| found.value)
}

async fn status(replica: &Replica) -> Status {
    match replica.status().await {
        Progress::Running(status) => *status,
        other @ (Progress::Doubtful | Progress::Forming { .. } | Progress::Stopped(_)) => {
            panic!("the replica is not running: {other:?}")
        }
    }
}

/// Waits for a replica to stop and returns the reason.
async fn why_stopped(replica: &Replica) -> String {
    let stopped = tokio::time::timeout(DEADLINE, replica.stopped()).await;
    stopped.expect("the replica stops").reason
}

/// Returns a member other than `number`.
fn other_than(cluster: &TestCluster, number: usize) -> usize {
    (0..cluster.nodes()).find(|other| *other != number).unwrap()
}

/// Starts a replica on a node outside a `TestCluster`.
fn lone_replica(node: &Node, dir: &std::path::Path, members: &[&str]) -> Replica {
    let members = members.iter().map(|id| id.parse().unwrap()).collect();
    Replica::start(node, SERVICE, ReplicaSettings::new(dir, members), KvMachine::new())
}

// ---- client guarantees ---------------------------------------------------------------------

/// Every node serves clients, and an acknowledged write is visible through all of them.
#[tokio::test]
async fn acknowledged_write_is_immediately_visible_through_every_node() {
    let cluster = TestCluster::start(3).await.unwrap();
    let mut through = Vec::new();
    for number in 0..3 {
        through.push(cluster.kv_through(number).await.unwrap());
    }
    for round in 0..30_usize {
        let value = round.to_string();
        through[round % 3].set("k", value.clone()).await.unwrap();
        for (number, kv) in through.iter().enumerate() {
            let seen = read(kv, "k").await.unwrap();
            assert_eq!(seen, value, "round {round} through node {number}");
        }
    }
}

/// Clients in other languages discover the leader by asking any member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn direct_subject_of_a_follower_names_the_leader_and_its_address() {
    let cluster = TestCluster::start(3).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let follower = other_than(&cluster, leader);
    let mut raw = Raw::join("stranger", cluster.node(follower).address().unwrap()).await;
    let set = b"\x00\x01\x01\0\0\0kv";

    let (code, message) = raw.request("_kv.command.direct", set).await.unwrap_err();
    assert_eq!(code, ErrorCode::NotLeader, "{message}");
    let leader_address = cluster.node(leader).address().unwrap();
    let named = format!("leader={} address={leader_address}", cluster.id(leader));
    assert!(message.ends_with(&named), "{message}");

    let mut direct = Raw::join("other-stranger", leader_address).await;
    assert!(direct.request("_kv.command.direct", set).await.is_ok(), "the leader accepts it");
    assert!(raw.request("_kv.command", set).await.is_ok(), "a follower forwards it");
    assert_eq!(read(&cluster.kv(), "k").await.unwrap(), "v");
}

/// Checks the exact limits of keys and values, at both ends of the range.
#[tokio::test]
async fn keys_and_values_are_any_bytes_within_their_limits() {
    let cluster = TestCluster::start(3).await.unwrap();
    let kv = cluster.kv();
    assert_eq!(kv.get("absent").await.unwrap(), None);
    let empty = kv.set("empty", "").await.unwrap();
    let found = kv.get("empty").await.unwrap().unwrap();
    assert_eq!((found.value.len(), found.revision), (0, empty.revision));

    let cleared = kv.clear("absent").await.unwrap();
    assert_eq!(cleared.revision, empty.revision, "clearing an absent key changes nothing");
    assert!(cleared.index > empty.index, "the command is still logged");
    kv.clear("empty").await.unwrap();
    assert_eq!(kv.get("empty").await.unwrap(), None);

    let binary: Vec<u8> = (0..=255).collect();
    kv.set(binary.clone(), binary.clone()).await.unwrap();
    assert_eq!(kv.get(binary.clone()).await.unwrap().unwrap().value, binary);

    let invalid = |error: Error| {
        assert_eq!((error.code(), error.effect()), (ErrorCode::InvalidPayload, Effect::None));
        assert!(!error.is_retryable());
    };
    invalid(kv.set("", "v").await.unwrap_err());
    invalid(kv.get("").await.unwrap_err());
    invalid(kv.set(vec![b'k'; KEY_BYTES_MAX + 1], "v").await.unwrap_err());
    invalid(kv.set("k", vec![0; VALUE_BYTES_MAX + 1]).await.unwrap_err());
}

/// The largest accepted write reaches every disk: an entry too large for any message would block
/// all later writes. With their framing, key and value exceed any application payload.
#[tokio::test]
async fn largest_key_and_value_are_replicated() {
    let cluster = TestCluster::start(3).await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    let key = vec![b'k'; KEY_BYTES_MAX];
    let value = vec![0xA5; VALUE_BYTES_MAX];
    kv.set(key.clone(), value.clone()).await.unwrap();
    let found = kv.get(key).await.unwrap().unwrap();
    assert!(found.value == value, "the value differs");
    kv.set("next", "small").await.unwrap();
    cluster.wait_healthy(DEADLINE).await.unwrap();
}

/// Each of many clients sees its own writes, in its own order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hundred_concurrent_clients_each_read_what_they_wrote() {
    let cluster = TestCluster::start(3).await.unwrap();
    let mut through = Vec::new();
    for number in 0..3 {
        through.push(cluster.kv_through(number).await.unwrap());
    }
    let client = |number: usize| {
        let kv = through[number % 3].clone().timeout(DEADLINE);
        tokio::spawn(async move {
            let key = format!("key-{number}");
            let mut revision = 0;
            for round in 0..10 {
                let value = format!("{number}-{round}");
                let written = kv.set(key.clone(), value.clone()).await.unwrap();
                assert!(written.revision > revision, "revisions grow");
                revision = written.revision;
                assert_eq!(read(&kv, &key).await.unwrap(), value);
            }
        })
    };
    for client in (0..100).map(client).collect::<Vec<_>>() {
        client.await.unwrap();
    }
    let leader = cluster.leader().await.unwrap();
    let waiting = status(cluster.replica(leader)).await.waiting;
    // The reads are the long polls of the outbox's relay, of the scheduler and of the held jobs.
    assert_eq!((waiting.proposals, waiting.bytes, waiting.reads), (0, 0, 3));
}

/// A single-member cluster is its own quorum and persists its writes.
#[tokio::test]
async fn single_member_is_its_own_quorum() {
    let mut cluster = TestCluster::start(1).await.unwrap();
    cluster.kv().set("k", "v").await.unwrap();
    cluster.kill(0);
    cluster.restart(0).await.unwrap();
    assert_eq!(read(&cluster.kv().with_timeout(DEADLINE), "k").await.unwrap(), "v");
}

/// A disk that hangs, however fast it was before, blocks only its replica.
#[tokio::test]
async fn frozen_disk_stops_its_replica_and_nothing_else() {
    freeze_and_thaw(SyncMode::Always).await;
}

/// A write can hang even if it is not synced.
#[test]
fn frozen_disk_stops_nothing_else_when_writes_are_not_synced() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let task = async { tokio::spawn(freeze_and_thaw(SyncMode::Never)).await.unwrap() };
    zmesh::replica::block_on(runtime, task);
}

async fn freeze_and_thaw(sync: SyncMode) {
    let dir = tempfile::tempdir().unwrap();
    let disk = FrozenDisk::default();
    let node = Node::builder("a").start().unwrap();
    let mut settings = ReplicaSettings::new(dir.path(), vec!["a".parse().unwrap()]);
    settings.sync = sync;
    let shared = std::sync::Arc::new(disk.clone());
    let replica = Replica::start_on(shared, &node, SERVICE, settings, KvMachine::new());
    let kv = Kv::local(&node, &replica).with_timeout(DEADLINE);
    // Thaw from another thread, so that the test ends even if this thread is blocked too.
    let thaws = disk.clone();
    let began = Instant::now();
    std::thread::spawn(move || {
        std::thread::sleep(DEADLINE / 2);
        thaws.freeze(false);
    });
    for number in 0..50 {
        kv.set("key", number.to_string()).await.unwrap();
    }
    disk.freeze(true);
    let mut write = std::pin::pin!(kv.set("key", "thawed").into_future());
    assert!(tokio::time::timeout(Duration::from_millis(100), &mut write).await.is_err());
    assert!(status(&replica).await.failure.is_none(), "status is still available");
    assert!(began.elapsed() < DEADLINE / 2, "the runtime was blocked");
    disk.freeze(false);
    write.await.unwrap();
    assert_eq!(read(&kv, "key").await.unwrap(), "thawed");
}

#[tokio::test]
async fn watch_leaves_a_local_replica_whose_disk_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let ids = ["a", "b", "c"];
    let mut members: Vec<(Node, Kv, FrozenDisk)> = Vec::new();
    for id in ids {
        let builder = Node::builder(id).bind("tcp://127.0.0.1:0");
        let node = members.iter().fold(builder, |it, (to, ..)| it.connect(to.address().unwrap()));
        let node = node.start().unwrap();
        let disk = FrozenDisk::default();
        let settings =
            ReplicaSettings::new(dir.path().join(id), ids.map(|id| id.parse().unwrap()).into());
        let shared = std::sync::Arc::new(disk.clone());
        let replica = Replica::start_on(shared, &node, SERVICE, settings, KvMachine::new());
        let kv = Kv::local(&node, &replica).with_timeout(Duration::MAX);
        members.push((node, kv, disk));
    }
    let [(_, healthy, _), _, (_, hung, disk)] = &members[..] else { unreachable!() };
    let moved = async {
        let mut watch = hung.watch(zmesh::kv::KeyRange::all()).await?;
        disk.freeze(true);
        healthy.set("k", "v").await?;
        watch.next().await
    };
    let event = tokio::time::timeout(DEADLINE, moved).await;
    disk.freeze(false);
    assert_eq!(event.unwrap().unwrap().key, "k");
}

// ---- failure and recovery ------------------------------------------------------------------

/// Everything depends on the leader, and any member can become leader and then fail.
#[tokio::test]
async fn writes_continue_across_successive_leader_failures() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    for round in 0..3 {
        let key = format!("before-{round}");
        kv.set(key.clone(), "acknowledged").await.unwrap();
        let leader = cluster.leader().await.unwrap();
        cluster.kill(leader);
        assert_eq!(read(&kv, &key).await.unwrap(), "acknowledged");
        kv.set(format!("after-{round}"), "acknowledged").await.unwrap();
        assert_ne!(cluster.leader().await.unwrap(), leader);
        cluster.restart(leader).await.unwrap();
        cluster.wait_healthy(DEADLINE).await.unwrap();
    }
    for round in 0..3 {
        assert_eq!(read(&kv, &format!("before-{round}")).await.unwrap(), "acknowledged");
        assert_eq!(read(&kv, &format!("after-{round}")).await.unwrap(), "acknowledged");
    }
}

/// After a graceful stop of the leader, a new one takes over before any election timeout could
/// expire.
#[tokio::test]
async fn stopping_leader_transfers_leadership_first() {
    let timeout = Duration::from_secs(4);
    let mut options = zmesh::replica::Options::default();
    options.consensus.election_timeout_min = timeout;
    options.consensus.election_timeout_max = timeout * 2;
    let builder = TestCluster::builder(3).options(options);
    let mut cluster = builder.start().await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.set("key", "before").await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let stopping = Instant::now();
    cluster.stop(leader).await;
    kv.set("key", "after").await.unwrap();
    assert!(stopping.elapsed() < timeout, "{:?}", stopping.elapsed());
    assert_ne!(cluster.leader().await.unwrap(), leader);
}

/// Once the new leader has answered a reader, the old leader must not answer it.
#[tokio::test]
async fn reads_are_monotonic_across_a_leader_change() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let writer = cluster.kv().with_timeout(DEADLINE);
    let leader = cluster.leader().await.unwrap();
    let follower = other_than(&cluster, leader);
    let reader = cluster.kv_through(follower).await.unwrap().timeout(DEADLINE);
    writer.set("count", "0").await.unwrap();
    let acknowledged = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let observed = std::sync::Arc::clone(&acknowledged);
    let reading = tokio::spawn(async move {
        let mut highest = 0;
        while highest < 60 {
            let least = observed.load(std::sync::atomic::Ordering::SeqCst).max(highest);
            let seen = read(&reader, "count").await.unwrap();
            let seen: u64 = std::str::from_utf8(&seen).unwrap().parse().unwrap();
            assert!(seen >= least, "read {seen} after {least} was acknowledged or read");
            highest = seen;
        }
    });
    for count in 1..=60_u64 {
        if count == 20 {
            cluster.kill(leader);
        }
        // A write in flight at the old leader may have been applied; retrying it is idempotent.
        while let Err(error) = writer.set("count", count.to_string()).await {
            assert_eq!(error.effect(), Effect::Unknown, "{error}");
        }
        acknowledged.store(count, std::sync::atomic::Ordering::SeqCst);
    }
    tokio::time::timeout(DEADLINE, reading).await.unwrap().unwrap();
}

/// Without a quorum nothing is acknowledged. Callers get an error in time, which states correctly
/// whether the write may have taken effect.
#[tokio::test]
async fn minority_refuses_in_time_and_reports_whether_it_proposed() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let timeout = Duration::from_millis(1_500);
    cluster.kv().set("k", "before").await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let kv = cluster.kv_through(leader).await.unwrap().timeout(timeout);
    // The first write opens the session.
    kv.set("k", "before").await.unwrap();
    for number in (0..3).filter(|number| *number != leader) {
        cluster.kill(number);
    }

    // The node is still leader, so the write is in its log and may yet be committed.
    let began = Instant::now();
    let first = kv.set("k", "proposed").await.unwrap_err();
    assert_eq!((first.code(), first.effect()), (ErrorCode::QuorumFailed, Effect::Unknown));
    assert!(began.elapsed() < timeout + SLACK, "{:?}", began.elapsed());
    until("stepped down", async || {
        (status(cluster.replica(leader)).await.role != Role::Leader).then_some(())
    })
    .await;

    let began = Instant::now();
    let second = kv.set("k", "never proposed").await.unwrap_err();
    assert_eq!((second.code(), second.effect()), (ErrorCode::NoQuorum, Effect::None));
    let read_error = kv.get("k").await.unwrap_err();
    assert_eq!((read_error.code(), read_error.effect()), (ErrorCode::NoQuorum, Effect::None));
    assert!(began.elapsed() < 2 * timeout + SLACK, "{:?}", began.elapsed());

    cluster.restart(other_than(&cluster, leader)).await.unwrap();
    let found = read(&kv.timeout(DEADLINE), "k").await.unwrap();
    assert!(found == "before" || found == "proposed", "{found:?}");
}

/// The leader brings a restarted follower up to date while writes continue, and reports the
/// progress in its status.
#[tokio::test]
async fn restarted_follower_catches_up_under_load() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    let leader = cluster.leader().await.unwrap();
    let absent = other_than(&cluster, leader);
    cluster.kill(absent);
    let write = |number: usize| kv.set(format!("key-{number}"), vec![b'v'; 4_096]);
    for number in 0..200 {
        write(number).await.unwrap();
    }
    until("reported as lagging", async || {
        let repair = status(cluster.replica(leader)).await.repair;
        (repair.rounds > 0 && repair.behind == 1).then_some(())
    })
    .await;

    cluster.restart(absent).await.unwrap();
    for number in 200..300 {
        write(number).await.unwrap();
    }
    cluster.wait_healthy(DEADLINE).await.unwrap();
    let repaired = until("reported as caught up", async || {
        let status = status(cluster.replica(leader)).await;
        assert_eq!(status.role, Role::Leader, "the leader was not disrupted");
        (status.repair.behind == 0).then_some(status.repair.entries)
    })
    .await;
    assert!(repaired >= 100, "{repaired} entries were counted");
    // Read the follower's local state, not the leader's.
    let query = GetValue { key: "key-299".into() }.request().unwrap();
    let own = cluster.replica(absent).read_stale(query).await.unwrap();
    assert!(matches!(Response::decode(&own.response), Ok(Response::Value { .. })), "{own:?}");
}

/// The disks are sufficient for recovery, after both a crash and a graceful stop.
#[tokio::test]
async fn every_acknowledged_write_survives_a_restart_of_all_nodes() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    for round in 0..2 {
        let kv = cluster.kv().with_timeout(DEADLINE);
        let mut revisions = Vec::new();
        for number in 0..20 {
            let written = kv.set(format!("{round}-{number}"), number.to_string()).await.unwrap();
            revisions.push(written.revision);
        }
        for number in 0..3 {
            match round {
                0 => cluster.kill(number),
                _ => cluster.stop(number).await,
            }
        }
        for number in 0..3 {
            cluster.restart(number).await.unwrap();
        }
        cluster.wait_healthy(DEADLINE).await.unwrap();
        for (number, revision) in revisions.into_iter().enumerate() {
            let found = kv.get(format!("{round}-{number}")).await.unwrap().unwrap();
            assert_eq!((found.value, found.revision), (number.to_string().into(), revision));
        }
    }
}

// ---- directories ---------------------------------------------------------------------------

/// A member that lost its disk has lost its votes. Letting it vote again could elect a leader
/// without the acknowledged writes, so it must not rejoin, and the others must not depend on it.
#[tokio::test]
async fn member_with_a_wiped_directory_stays_out_and_does_not_vote() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.set("k", "v").await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let wiped = other_than(&cluster, leader);
    cluster.kill(wiped);
    std::fs::remove_dir_all(cluster.data_dir(wiped)).unwrap();
    cluster.restart(wiped).await.unwrap();
    let reason = why_stopped(cluster.replica(wiped)).await;
    assert!(reason.contains("was formed without this directory"), "{reason}");
    let not_ready = cluster.replica(wiped).ready(DEADLINE).await.unwrap_err();
    assert_eq!(not_ready, ReplicaError::Io { reason }, "waiters get the reason");

    kv.set("k", "the others go on").await.unwrap();
    assert_eq!(read(&kv, "k").await.unwrap(), "the others go on");

    // One member and one wiped node are not a quorum of three.
    cluster.kill(leader);
    let remaining = (0..3).find(|number| ![leader, wiped].contains(number)).unwrap();
    until("no leader", async || {
        let leader = cluster.replica(remaining).leadership().borrow().leader.clone();
        leader.is_none().then_some(())
    })
    .await;
    let isolated = cluster.kv_through(remaining).await.unwrap().timeout(Duration::from_secs(2));
    let error = isolated.set("k", "lost").await.unwrap_err();
    assert_eq!((error.code(), error.effect()), (ErrorCode::NoQuorum, Effect::None), "{error}");
}

/// Losing the WAL is equivalent to losing the disk, even if other files remain.
#[tokio::test]
async fn member_that_lost_only_its_wal_does_not_rejoin() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.set("k", "v").await.unwrap();
    let wiped = other_than(&cluster, cluster.leader().await.unwrap());
    cluster.kill(wiped);
    for file in std::fs::read_dir(cluster.data_dir(wiped)).unwrap() {
        let path = file.unwrap().path();
        if path.file_name().unwrap() == "meta" || path.extension().is_some() {
            std::fs::remove_file(path).unwrap();
        }
    }
    cluster.restart(wiped).await.unwrap();
    let reason = why_stopped(cluster.replica(wiped)).await;
    assert!(reason.contains("was formed without this directory"), "{reason}");
}

/// One member may bootstrap, and a second lose its disk, before the third has seen all members. The
/// first then gives the third the initial membership, since the second no longer can.
#[tokio::test]
async fn member_that_missed_the_bootstrap_learns_the_initial_membership() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.set("k", "v").await.unwrap();
    let early = cluster.leader().await.unwrap();
    let late = (early + 1) % 3;
    let wiped = (early + 2) % 3;
    let raft_id = cluster.node(late).labels()["_kv.raft"].clone();
    (0..3).for_each(|number| cluster.kill(number));
    for number in [late, wiped] {
        std::fs::remove_dir_all(cluster.data_dir(number)).unwrap();
    }
    // The only file in a directory before its member bootstraps.
    std::fs::create_dir_all(cluster.data_dir(late)).unwrap();
    std::fs::write(cluster.data_dir(late).join("raft-id"), raft_id).unwrap();
    for number in [wiped, late, early] {
        cluster.restart(number).await.unwrap();
    }
    let reason = why_stopped(cluster.replica(wiped)).await;
    assert!(reason.contains("was formed without this directory"), "{reason}");
    assert_eq!(read(&kv, "k").await.unwrap(), "v");
    kv.set("k", "two are enough").await.unwrap();
}

/// Two processes on one WAL would be two voters with one identity, as would a WAL used under
/// another name.
#[tokio::test]
async fn directory_in_use_or_of_another_node_is_refused() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let members = ["n1", "n2", "n3"];
    let intruder = Node::builder("n1").start().unwrap();
    let second = lone_replica(&intruder, cluster.data_dir(0), &members);
    let reason = why_stopped(&second).await;
    assert!(reason.contains("another process") || reason.contains("in use"), "{reason}");

    cluster.stop(0).await;
    let imposter = Node::builder("n4").start().unwrap();
    let stolen = lone_replica(&imposter, cluster.data_dir(0), &members);
    let reason = why_stopped(&stolen).await;
    assert!(reason.contains("belongs to node n1, not to n4"), "{reason}");
    drop(stolen);

    cluster.restart(0).await.unwrap();
    cluster.wait_healthy(DEADLINE).await.unwrap();
}

// ---- before bootstrap and after shutdown ---------------------------------------------------

/// Nothing can be proposed until all initial members have been seen. Callers get that error within
/// their own deadline, instead of waiting for the cluster to form.
#[tokio::test]
async fn forming_replica_answers_within_the_deadline_that_nothing_was_proposed() {
    let dir = tempfile::tempdir().unwrap();
    let first = Node::builder("n1").bind("tcp://127.0.0.1:0").start().unwrap();
    let replica = lone_replica(&first, &dir.path().join("n1"), &["n1", "n2"]);
    let seed = first.address().unwrap().clone();
    // A replica keeps only a share of the timeout for its reply, which must outlast a busy machine.
    let timeout = Duration::from_secs(1);

    let command = Bytes::from_static(b"\x01\x01\0\0\0kv");
    let began = Instant::now();
    let local = replica.propose(command, timeout).await.unwrap_err();
    assert_eq!((local.code(), local.effect()), (ErrorCode::NotFormed, Effect::None));
    let local = replica.read(Bytes::from_static(b"\x01k"), timeout).await.unwrap_err();
    let forming = ReplicaError::NotFormed { missing: vec!["n2".parse().unwrap()] };
    assert_eq!(local, forming);
    let stale = replica.read_stale(Bytes::from_static(b"\x01k")).await.unwrap_err();
    assert_eq!(stale, forming);

    let client = Node::builder("client").connect(&seed).start().unwrap();
    client.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    let kv = Kv::new(&client).with_timeout(timeout);
    let error = kv.set("k", "too early").await.unwrap_err();
    assert_eq!((error.code(), error.effect()), (ErrorCode::NotFormed, Effect::None), "{error}");
    let error = kv.get("k").await.unwrap_err();
    assert_eq!((error.code(), error.effect()), (ErrorCode::NotFormed, Effect::None), "{error}");
    assert!(began.elapsed() < 4 * timeout + SLACK, "{:?}", began.elapsed());

    let second = Node::builder("n2").bind("tcp://127.0.0.1:0").connect(&seed).start().unwrap();
    let _other = lone_replica(&second, &dir.path().join("n2"), &["n1", "n2"]);
    replica.ready(DEADLINE).await.unwrap();
    let kv = kv.timeout(DEADLINE);
    assert_eq!(kv.get("k").await.unwrap(), None, "a refused write was applied");
    kv.set("k", "v").await.unwrap();
}

/// A stopped replica on a running node must turn clients absent immediately: the node returns
/// `NoReplica` and removes its labels, so that clients use another member.
#[tokio::test]
async fn stopped_replica_refuses_clients_immediately() {
    let cluster = TestCluster::start(3).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let mut raw = Raw::join("stranger", cluster.node(leader).address().unwrap()).await;
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.set("k", "v").await.unwrap();

    cluster.replica(leader).stop();
    assert_eq!(why_stopped(cluster.replica(leader)).await, "the replica was stopped");
    let began = Instant::now();
    for subject in ["_kv.command", "_kv.command.direct", "_kv.query", "_kv.query.stale"] {
        let (code, message) = raw.request(subject, b"\x01\x01\0\0\0kv").await.unwrap_err();
        assert_eq!(code, ErrorCode::NoReplica, "{subject}: {message}");
    }
    assert!(began.elapsed() < SLACK, "{:?}", began.elapsed());
    let ended = cluster.replica(leader).propose(Bytes::from_static(b"\x02k"), DEADLINE).await;
    assert_eq!(ended.unwrap_err().effect(), Effect::None);
    let labels = cluster.node(leader).labels();
    assert!(labels.keys().all(|name| !name.starts_with("_kv.")), "{labels:?}");

    assert_eq!(read(&kv, "k").await.unwrap(), "v");
    kv.set("k", "the others go on").await.unwrap();
}

/// A replica stops with its node and notifies its waiters.
#[tokio::test]
async fn replica_stops_with_its_node_in_every_phase() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::builder("n1").bind("tcp://127.0.0.1:0").start().unwrap();
    let forming = lone_replica(&node, &dir.path().join("forming"), &["n1", "n2"]);
    node.stop().await;
    why_stopped(&forming).await;

    let node = Node::builder("n1").bind("tcp://127.0.0.1:0").start().unwrap();
    let running = lone_replica(&node, &dir.path().join("running"), &["n1"]);
    running.ready(DEADLINE).await.unwrap();
    node.stop().await;
    why_stopped(&running).await;
}

// ---- non-members ---------------------------------------------------------------------------

/// Input 28: a malformed command is refused and changes no replica.
#[tokio::test]
async fn malformed_commands_are_refused_and_change_nothing() {
    let cluster = TestCluster::start(3).await.unwrap();
    let kv = cluster.kv();
    kv.set("k", "v").await.unwrap();
    let mut raw = Raw::join("stranger", cluster.node(0).address().unwrap()).await;
    let (code, _) = raw.request("_kv.command", b"").await.unwrap_err();
    assert_eq!(code, ErrorCode::InvalidPayload);
    let long_key = [&b"\x00\x02"[..], &vec![b'k'; KEY_BYTES_MAX + 1]].concat();
    let bad: [&[u8]; 8] = [
        b"\x00",
        b"\x01junk",
        b"\x09junk",
        b"\x00\x07junk",
        b"\x00\x01",
        b"\x00\x01\xff\xff\xff\xffk",
        b"\x00\x01\0\0\0\0",
        &long_key,
    ];
    for command in bad {
        match raw.request("_kv.command", command).await {
            Ok(answer) => {
                match zmesh_protocol::replica::submission::Outcome::decode(&answer.slice(17..))
                    .unwrap()
                {
                    zmesh_protocol::replica::submission::Outcome::Done { response, .. } => {
                        let response = Response::decode(&response).unwrap();
                        assert!(matches!(response, Response::Refused(_)), "{command:?}");
                    }
                    zmesh_protocol::replica::submission::Outcome::Refused(error) => {
                        assert_eq!(error, SessionError::Malformed)
                    }
                }
            }
            Err((code, message)) => {
                assert_eq!(code, ErrorCode::InvalidPayload, "{command:?}: {message}");
            }
        }
        let answer = raw.request("_kv.query", b"\x09").await.unwrap();
        assert!(matches!(Response::decode(&answer.slice(17..)), Ok(Response::Refused(_))));
    }
    let found = kv.get("k").await.unwrap().unwrap();
    assert_eq!(found.value, "v");
    cluster.wait_healthy(DEADLINE).await.unwrap();
}

/// Input 29: a non-member cannot take part in Raft, whatever it sends, and its frames are counted.
#[tokio::test]
async fn frames_of_a_non_member_are_refused_and_counted() {
    let cluster = TestCluster::start(3).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let before = status(cluster.replica(leader)).await;
    let mut raw = Raw::join("stranger", cluster.node(leader).address().unwrap()).await;
    let mut rng = fastrand::Rng::with_seed(29);
    for bytes in 0..50 {
        let frame: Vec<u8> = (0..bytes).map(|_| rng.u8(..)).collect();
        raw.tick("_kv.raft", &frame);
    }
    let after = until("counted", async || {
        let after = status(cluster.replica(leader)).await;
        (after.refusals.not_member >= before.refusals.not_member + 50).then_some(after)
    })
    .await;
    assert_eq!((after.term, after.role), (before.term, Role::Leader));
    cluster.kv().set("k", "v").await.unwrap();
}

/// A node that takes a member's name and replays or corrupts the frames it receives cannot disrupt
/// the others: a frame is bound to one receiver in one cluster, and every field is validated.
#[tokio::test]
async fn garbled_and_replayed_frames_under_a_members_name_do_no_harm() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.set("k", "v").await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let absent = other_than(&cluster, leader);
    let name = cluster.id(absent).clone();
    cluster.kill(absent);
    let gone = async || cluster.node(leader).peers().iter().all(|p| p.node != name).then_some(());
    until("gone", gone).await;
    let before = status(cluster.replica(leader)).await;
    let mut raw = Raw::join(name.as_str(), cluster.node(leader).address().unwrap()).await;
    raw.hear(10).await;
    // A clock probe is valid in either direction, so use only consensus frames.
    let frames: Vec<_> = raw.ticks.iter().filter(|frame| frame[0] == 1).cloned().collect();
    let mut rng = fastrand::Rng::with_seed(7);
    let mut sent = 0;
    for frame in &frames {
        raw.tick("_kv.raft", frame);
        // Swap sender and receiver, so that the frame has only the intended defects.
        let mut ours = frame.to_vec();
        ours[20..36].rotate_left(8);
        raw.tick("_kv.raft", &ours);
        sent += 2;
        for _ in 0..20 {
            let mut garbled = ours.clone();
            if rng.bool() {
                // Version, number of messages, cluster.
                garbled[rng.usize(0..20)] ^= 1 << rng.u8(0..8);
            } else {
                garbled.truncate(rng.usize(0..garbled.len()));
            }
            raw.tick("_kv.raft", &garbled);
            sent += 1;
        }
    }
    let counted = |status: &Status| {
        let refusals = status.refusals;
        refusals.impossible + refusals.malformed + refusals.not_member
    };
    let after = until("counted", async || {
        let status = status(cluster.replica(leader)).await;
        (counted(&status) == counted(&before) + sent).then_some(status)
    })
    .await;
    assert_eq!((after.term, after.role), (before.term, Role::Leader));
    kv.set("k", "still works").await.unwrap();
    drop(raw);
    until("gone", gone).await;
    cluster.restart(absent).await.unwrap();
    cluster.wait_healthy(DEADLINE).await.unwrap();
    assert_eq!(read(&kv, "k").await.unwrap(), "still works");
}

/// Every replica reports the same member names and leader.
#[tokio::test]
async fn status_names_the_members_and_the_leader() {
    let cluster = TestCluster::start(3).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    for number in 0..3 {
        let status = status(cluster.replica(number)).await;
        let mut names: Vec<NodeId> = status.members.into_iter().map(|m| m.node).collect();
        names.sort();
        assert_eq!(names, ["n1", "n2", "n3"].map(|id| id.parse().unwrap()));
        assert_eq!(status.leader.as_ref(), Some(cluster.id(leader)));
    }
}

/// A node that runs a replica needs no link to another one as a client, whether it leads or
/// follows. Its middleware does not apply to traffic between replicas.
#[tokio::test]
async fn node_uses_its_local_replica_and_middleware_does_not_intercept_replication() {
    let cluster = TestCluster::start(3).await.unwrap();
    for number in 0..3 {
        cluster.node(number).wrap(async |_: Call, _: Next| -> Outcome {
            Err(HandlerError::refused("not for the system"))
        });
    }
    for number in 0..3 {
        let node = cluster.node(number);
        let replica = cluster.replica(number);
        let kv = Kv::local(node, replica).with_timeout(DEADLINE);
        kv.set("k", format!("from {number}")).await.unwrap();
        assert_eq!(read(&cluster.kv(), "k").await.unwrap(), format!("from {number}"));
        assert_eq!(read(&kv, "k").await.unwrap(), format!("from {number}"));
    }
}
