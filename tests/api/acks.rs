//! Acknowledgement levels on real nodes, sockets and disks, under failures: each reply guarantees
//! exactly the level that it reports.
#![expect(clippy::disallowed_methods, reason = "polls for a condition with a deadline")]

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use zmesh::kv::Kv;
use zmesh::replica::{self, AckLevel, Acknowledged, Acks, Client};
use zmesh::testing::TestCluster;
use zmesh::{Effect, ErrorCode};
use zmesh_commands::kv::table::SetKey;
use zmesh_member::internals::*;
use zmesh_protocol::codec::Row;
use zmesh_replica::{InSync, Progress, Store};
use zmesh_storage::consensus::{self, Log};
use zmesh_storage::wal;
use zmesh_testkit::raw::Raw;

const DEADLINE: Duration = Duration::from_secs(60);
/// Short, so that a stopped replica drops out of the in-sync set during a test.
const LAG_MAX: Duration = Duration::from_secs(1);
const ALL: Acks = Acks::All { min_insync: 1 };
const ALL_OF_TWO: Acks = Acks::All { min_insync: 2 };
const ALL_OF_THREE: Acks = Acks::All { min_insync: 3 };

/// Starts a cluster whose election timeout is long enough to keep its leader on a slow machine.
async fn start() -> TestCluster {
    let options = replica::Options {
        consensus: consensus::Options {
            election_timeout_min: Duration::from_secs(1),
            election_timeout_max: Duration::from_secs(2),
            ..Default::default()
        },
        in_sync_lag_max: LAG_MAX,
        repair_interval: Duration::from_millis(100),
        ..Default::default()
    };
    TestCluster::builder(3).options(options).start().await.unwrap()
}

fn set(key: &str) -> Bytes {
    let key = Bytes::copy_from_slice(key.as_bytes());
    SetKey { key, value: Bytes::from_static(b"v") }.request().unwrap()
}

fn client(cluster: &TestCluster) -> Client {
    cluster.kv().client().clone().with_timeout(DEADLINE)
}

/// Performs a write that must succeed and returns its acknowledgement level.
async fn write(kv: &Kv, acks: Acks, key: &str) -> AckLevel {
    kv.clone().with_acks(acks).with_timeout(DEADLINE).set(key.to_owned(), "v").await.unwrap().level
}

async fn has(kv: &Kv, key: &str) -> bool {
    kv.clone().with_timeout(DEADLINE).get(key.to_owned()).await.unwrap().is_some()
}

/// Waits until `condition` returns true.
async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + DEADLINE;
    while !condition().await {
        assert!(Instant::now() < end, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until the leader's in-sync set has `members` voters.
async fn until_in_sync(cluster: &TestCluster, members: usize) -> InSync {
    let leader = cluster.leader().await.unwrap();
    let mut in_sync = cluster.replica(leader).in_sync();
    let right = |now: &InSync| now.members.len() == members && now.lagging.len() == 3 - members;
    let found = tokio::time::timeout(DEADLINE, in_sync.wait_for(right)).await;
    found.expect("the in-sync set reaches the expected size").unwrap().clone()
}

/// Returns the two followers.
fn followers(leader: usize) -> (usize, usize) {
    ((leader + 1) % 3, (leader + 2) % 3)
}

/// Whether the entry is in the WAL of a stopped node.
fn is_on_disk(dir: &Path, (index, term): (u64, u64)) -> bool {
    let options = wal::Options { segment_bytes: 4 << 20, reserve_bytes: 0, ..Default::default() };
    let store = Store::open(Arc::new(wal::RealDisk), dir, options).unwrap().unwrap();
    store.log().term(index) == Some(term)
}

// ---- no failures ---------------------------------------------------------------------------

/// Every level is reached and reported, both by the replica client and by the KV client.
#[tokio::test]
async fn every_level_is_reached_when_nothing_fails() {
    let cluster = start().await;
    let kv = cluster.kv();
    let client = client(&cluster);
    for (acks, level) in [
        (Acks::None, AckLevel::None),
        (Acks::Leader, AckLevel::Leader),
        (Acks::Quorum, AckLevel::Quorum),
        (ALL, AckLevel::All),
        (ALL_OF_THREE, AckLevel::All),
    ] {
        assert_eq!(write(&kv, acks, &format!("kv-{acks}")).await, level);
        let (_, reply) = client.command_with(set(&format!("client-{acks}")), acks).await.unwrap();
        assert_eq!(reply.level(), level);
        match reply {
            Acknowledged::Applied(applied) => assert!(!applied.response.is_empty(), "{acks}"),
            Acknowledged::Accepted { index, .. } => assert!(index > 0 && acks == Acks::Leader),
            Acknowledged::Sent => assert_eq!(acks, Acks::None),
        }
        for key in [format!("kv-{acks}"), format!("client-{acks}")] {
            until("the key exists", async || has(&kv, &key).await).await;
        }
    }
}

/// A node with a replica supports every level, whether that replica is the leader or a follower.
#[tokio::test]
async fn every_level_works_through_the_local_replica() {
    let cluster = start().await;
    let kv = cluster.kv();
    for number in 0..3 {
        let local = Kv::local(cluster.node(number), cluster.replica(number));
        for acks in [Acks::None, Acks::Leader, Acks::Quorum, ALL] {
            let key = format!("{number}-{acks}");
            assert!(write(&local, acks, &key).await.reaches(acks));
            until("the key exists", async || has(&kv, &key).await).await;
        }
    }
}

/// Checks the exact bytes that a client in another language sends and receives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn levels_on_the_wire_are_as_documented() {
    let cluster = start().await;
    let leader = cluster.leader().await.unwrap();
    let mut raw = Raw::join("stranger", cluster.node(followers(leader).0).address().unwrap()).await;
    let submission = [b"\0".as_slice(), &set("k")].concat();
    for (level, before) in
        [(0, &b"\x10"[..]), (1, b"\x11"), (2, b"\x12"), (2, b""), (3, b"\x13\x03")]
    {
        let answer = raw.request("_kv.command", &[before, &submission].concat()).await.unwrap();
        assert_eq!(answer[16], level);
        let index = u64::from_le_bytes(answer[..8].try_into().unwrap());
        assert_eq!(index == 0, level == 0, "only an unacknowledged write has no index");
        assert_eq!(answer.len() == 17, level < 2, "only quorum and above return a response");
    }
    let (code, _) = raw.request("_kv.command", b"\x13").await.unwrap_err();
    assert_eq!(code, ErrorCode::InvalidPayload);
    let too_many = [b"\x13\x04".as_slice(), &submission].concat();
    let (code, message) = raw.request("_kv.command", &too_many).await.unwrap_err();
    assert_eq!(code, ErrorCode::InsufficientIsr, "{message}");
}

// ---- one follower is down ------------------------------------------------------------------

/// Only writes that require three in-sync replicas are refused, within the lag limit and without
/// effect. They succeed once the third replica is back.
#[tokio::test]
async fn with_one_follower_down_only_all_of_three_is_refused() {
    let mut cluster = start().await;
    let kv = cluster.kv();
    let (down, _) = followers(cluster.leader().await.unwrap());
    cluster.stop(down).await;
    let in_sync = until_in_sync(&cluster, 2).await;
    assert_eq!(in_sync.lagging, [cluster.id(down).clone()]);

    for acks in [Acks::Leader, Acks::Quorum, ALL, ALL_OF_TWO] {
        assert!(write(&kv, acks, &acks.to_string()).await.reaches(acks), "{acks}");
    }
    let refused = kv.clone().with_acks(ALL_OF_THREE).with_timeout(Duration::from_secs(1));
    let error = refused.set("refused", "v").await.unwrap_err();
    assert_eq!((error.code(), error.effect()), (ErrorCode::InsufficientIsr, Effect::None));
    assert!(!has(&kv, "refused").await);

    cluster.restart(down).await.unwrap();
    assert_eq!(write(&kv, ALL_OF_THREE, "again").await, AckLevel::All, "waits for the third");
}

/// An `all` write that is in flight when a replica fails is committed, and the reply reports that.
/// The client retries and reaches its level once the replica is back. The write is applied once.
#[tokio::test]
async fn write_for_all_survives_a_follower_restart() {
    let mut cluster = start().await;
    let kv = cluster.kv();
    let (down, _) = followers(cluster.leader().await.unwrap());
    cluster.kill(down);
    let writing = {
        let kv = kv.clone().with_acks(ALL_OF_THREE).with_timeout(DEADLINE);
        tokio::spawn(async move { kv.set("k", "v").await })
    };
    until("the write is committed", async || has(&kv, "k").await).await;
    let revision = kv.get("k").await.unwrap().unwrap().revision;
    until_in_sync(&cluster, 2).await;
    cluster.restart(down).await.unwrap();
    let written = writing.await.unwrap().unwrap();
    assert_eq!((written.level, written.revision), (AckLevel::All, revision), "applied once");
}

// ---- the quorum is lost --------------------------------------------------------------------

/// With two of three replicas down, no write is acknowledged at a level that needs a quorum. Writes
/// that the remaining replica accepts are on its disk, and dropped unacknowledged writes are
/// counted.
#[tokio::test]
async fn without_a_quorum_accepted_writes_are_on_the_leaders_disk() {
    let mut cluster = start().await;
    let leader = cluster.leader().await.unwrap();
    let client = cluster.kv_through(leader).await.unwrap().client().clone();
    let (one, other) = followers(leader);
    cluster.kill(one);
    cluster.kill(other);
    let short = client.clone().with_timeout(Duration::from_secs(2));
    // The leader keeps its role until it notices that the followers are gone.
    let accepted = short.command_with(set("accepted"), Acks::Leader).await;
    for acks in [Acks::Quorum, ALL, ALL_OF_TWO] {
        let error = short.command_with(set("lost"), acks).await.unwrap_err();
        let codes = [ErrorCode::NoQuorum, ErrorCode::QuorumFailed, ErrorCode::InsufficientIsr];
        assert!(codes.contains(&error.code()), "{acks}: {error}");
    }
    let dropped = async || match cluster.replica(leader).status().await {
        Progress::Running(status) => status.acks.unanswered_dropped,
        Progress::Doubtful | Progress::Forming { .. } | Progress::Stopped(_) => 0,
    };
    until("a write is dropped and counted", async || {
        client.command_with(set("gone"), Acks::None).await.unwrap();
        dropped().await > 0
    })
    .await;
    cluster.kill(leader);
    match accepted {
        Ok((_, Acknowledged::Accepted { index, term, level })) => {
            assert_eq!(level, AckLevel::Leader);
            assert!(is_on_disk(cluster.data_dir(leader), (index, term)));
        }
        Ok((_, reply)) => panic!("acknowledged without a quorum: {reply:?}"),
        // The leader stepped down before the write arrived.
        Err(error) => assert_eq!(error.effect(), Effect::None, "{error}"),
    }
}

// ---- the leader is killed right after it replied ---------------------------------------------

/// A write acknowledged at `quorum` or `all` survives even if the leader dies immediately.
#[tokio::test]
async fn acknowledged_write_survives_a_leader_crash() {
    let mut cluster = start().await;
    let kv = cluster.kv();
    for round in 0..6 {
        let acks = [Acks::Quorum, ALL, ALL_OF_TWO][round % 3];
        let key = format!("round-{round}");
        let leader = cluster.leader().await.unwrap();
        let written = write(&kv, acks, &key).await;
        cluster.kill(leader);
        assert!(written.reaches(acks));
        assert!(has(&kv, &key).await, "{acks} in round {round}");
        cluster.restart(leader).await.unwrap();
        cluster.wait_healthy(DEADLINE).await.unwrap();
    }
}

/// An accepted write is on the leader's disk even if the leader dies immediately. Replication is
/// not guaranteed, but afterwards either all replicas have the write or none does.
#[tokio::test]
async fn accepted_write_is_on_the_disk_of_a_crashed_leader() {
    let mut cluster = start().await;
    let kv = cluster.kv();
    let client = client(&cluster);
    for round in 0..4 {
        let key = format!("round-{round}");
        let leader = cluster.leader().await.unwrap();
        let (_, reply) = client.command_with(set(&key), Acks::Leader).await.unwrap();
        cluster.kill(leader);
        if let Acknowledged::Accepted { index, term, .. } = reply {
            assert!(is_on_disk(cluster.data_dir(leader), (index, term)), "round {round}");
        }
        cluster.restart(leader).await.unwrap();
        cluster.wait_healthy(DEADLINE).await.unwrap();
        let first = has(&kv, &key).await;
        let (one, _) = followers(cluster.leader().await.unwrap());
        assert_eq!(has(&cluster.kv_through(one).await.unwrap(), &key).await, first);
    }
}

/// A leadership transfer loses no accepted write, and replies during the transfer are accurate: a
/// write reported as successful has taken effect.
#[tokio::test]
async fn leadership_transfer_under_load_loses_no_accepted_write() {
    let cluster = start().await;
    let kv = cluster.kv();
    let client = client(&cluster);
    let mut accepted = Vec::new();
    let mut transfers = 0;
    for round in 0.. {
        if transfers == 6 {
            break;
        }
        assert!(round < 1_000, "only {transfers} leadership transfers succeeded");
        let leader = cluster.leader().await.unwrap();
        let next = cluster.id(followers(leader).0).clone();
        let transfer = cluster.replica(leader).transfer(&next, DEADLINE);
        let writing = async {
            for number in 0..20 {
                let key = format!("{round}-{number}");
                match client.command_with(set(&key), Acks::Leader).await {
                    Ok(_) => accepted.push(key),
                    Err(error) => assert_eq!(error.effect(), Effect::None, "{error}"),
                }
            }
        };
        let (transferred, ()) = tokio::join!(transfer, writing);
        match transferred {
            Ok(_) => transfers += 1,
            // On a busy machine the transfer may not complete within an election timeout. The
            // target is then excluded for 40 s, which is at most 400 rounds.
            Err(error) => {
                assert_eq!(error.code(), ErrorCode::MemberLags, "{error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    assert!(!accepted.is_empty());
    for key in accepted {
        assert!(has(&kv, &key).await, "{key} was accepted");
    }
}
