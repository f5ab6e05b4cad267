//! Replicas that do not sync every write: the levels they report, what a process crash and a power
//! loss lose, and how they recover.
#![expect(clippy::disallowed_methods, reason = "polls for a condition with a deadline")]

use std::time::{Duration, Instant};

use zmesh::ErrorCode;
use zmesh::replica::{self, AckLevel, Acks, SyncMode};
use zmesh::testing::TestCluster;
use zmesh_member::internals::*;
use zmesh_replica::{Progress, Status};
use zmesh_server::internals::*;

const DEADLINE: Duration = Duration::from_secs(60);

async fn start(mode: SyncMode) -> TestCluster {
    TestCluster::builder(3).sync(mode).memory_disks().start().await.unwrap()
}

async fn status(cluster: &TestCluster, number: usize) -> Option<Status> {
    match cluster.replica(number).status().await {
        Progress::Running(status) => Some(*status),
        Progress::Doubtful | Progress::Forming { .. } | Progress::Stopped(_) => None,
    }
}

async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + DEADLINE;
    while !condition().await {
        assert!(Instant::now() < end, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn write(cluster: &TestCluster, acks: Acks, key: String) -> AckLevel {
    let kv = cluster.kv().with_acks(acks).with_timeout(DEADLINE);
    kv.set(key, "v").await.unwrap().level
}

async fn has(cluster: &TestCluster, key: &str) -> bool {
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.get(key.to_owned()).await.unwrap().is_some()
}

/// Returns the two followers.
fn followers(leader: usize) -> (usize, usize) {
    ((leader + 1) % 3, (leader + 2) % 3)
}

/// Returns the name, raft id and voter flag of each member, as seen by one node.
async fn members(cluster: &TestCluster, number: usize) -> Vec<(String, u64, bool)> {
    let Some(status) = status(cluster, number).await else { return Vec::new() };
    let members = status.members.into_iter();
    members.map(|member| (member.node.to_string(), member.raft_id, member.voter)).collect()
}

/// Waits until all three members are voters and node `number` has a raft id other than `not`.
/// Returns that id.
async fn until_voter(cluster: &TestCluster, number: usize, not: u64) -> u64 {
    let id = cluster.id(number).to_string();
    let mut found = 0;
    until("the node is a voter again", async || {
        let leader = cluster.leader().await.unwrap();
        let members = members(cluster, leader).await;
        let own = members.iter().find(|(node, raft_id, _)| *node == id && *raft_id != not);
        found = own.map_or(0, |(_, raft_id, _)| *raft_id);
        members.len() == 3 && members.iter().all(|(_, _, voter)| *voter) && found != 0
    })
    .await;
    found
}

/// A client must not be able to mistake an unsynced acknowledgement for a durable one.
#[tokio::test]
async fn replica_that_does_not_sync_reports_unsynced_levels() {
    for mode in [SyncMode::Never, SyncMode::Interval(Duration::from_millis(100))] {
        let cluster = start(mode).await;
        for (acks, level) in [
            (Acks::Leader, AckLevel::LeaderUnsynced),
            (Acks::Quorum, AckLevel::QuorumUnsynced),
            (Acks::All { min_insync: 3 }, AckLevel::AllUnsynced),
        ] {
            assert_eq!(write(&cluster, acks, acks.to_string()).await, level, "{mode:?}");
            assert!(!level.is_durable() && level.reaches(acks));
        }
    }
}

/// The writes of a killed process survive in the page cache, so the replica keeps its identity.
#[tokio::test]
async fn killed_replica_keeps_its_identity_and_data() {
    let mut cluster = start(SyncMode::Never).await;
    let raft_ids = members(&cluster, cluster.leader().await.unwrap()).await;
    for number in 0..3 {
        write(&cluster, Acks::Quorum, format!("before-{number}")).await;
        cluster.kill(number);
        write(&cluster, Acks::Quorum, format!("without-{number}")).await;
        cluster.restart(number).await.unwrap();
        cluster.wait_healthy(DEADLINE).await.unwrap();
    }
    // Kill all nodes together: only the WALs remain, and nothing is lost.
    (0..3).for_each(|number| cluster.kill(number));
    for number in 0..3 {
        cluster.restart(number).await.unwrap();
    }
    cluster.wait_healthy(DEADLINE).await.unwrap();
    assert_eq!(members(&cluster, cluster.leader().await.unwrap()).await, raft_ids);
    for number in 0..3 {
        for key in [format!("before-{number}"), format!("without-{number}")] {
            assert!(has(&cluster, &key).await, "{key}");
        }
    }
}

/// The machines lose power one at a time, including the leader's. Each replica rejoins with a new
/// raft id and votes again, and no acknowledged write is lost.
#[tokio::test]
async fn replica_rejoins_with_a_new_identity_after_power_loss() {
    let mut cluster = start(SyncMode::Never).await;
    for round in 0..3 {
        for number in 0..20 {
            write(&cluster, Acks::Quorum, format!("{round}-{number}")).await;
        }
        let down = match round {
            2 => cluster.leader().await.unwrap(),
            _ => followers(cluster.leader().await.unwrap()).0,
        };
        let leader = cluster.leader().await.unwrap();
        let id = cluster.id(down).to_string();
        let known = members(&cluster, leader).await;
        let (_, former, _) = known.into_iter().find(|(node, ..)| *node == id).unwrap();
        cluster.cut_power(down);
        cluster.restart(down).await.unwrap();
        let raft_id = until_voter(&cluster, down, former).await;
        assert_ne!(raft_id, former);
        cluster.wait_healthy(DEADLINE).await.unwrap();
        let disk = cluster.disk(down).unwrap().clone();
        until("the quarantined files are deleted", async || {
            let files = zmesh_storage::wal::Disk::list(&disk, cluster.data_dir(down)).unwrap();
            !files.iter().any(|file| {
                let name = file.file_name().unwrap().to_string_lossy().into_owned();
                name.ends_with(".aside") || name.starts_with("rejoin")
            })
        })
        .await;
        for number in 0..20 {
            assert!(has(&cluster, &format!("{round}-{number}")).await);
        }
    }
}

/// A graceful stop syncs everything, so a later power loss changes nothing.
#[tokio::test]
async fn gracefully_stopped_replica_is_not_in_doubt() {
    let mut cluster = start(SyncMode::Never).await;
    write(&cluster, Acks::All { min_insync: 3 }, "k".to_owned()).await;
    let raft_ids = members(&cluster, cluster.leader().await.unwrap()).await;
    for number in 0..3 {
        cluster.stop(number).await;
        cluster.cut_power(number);
    }
    for number in 0..3 {
        cluster.restart(number).await.unwrap();
    }
    cluster.wait_healthy(DEADLINE).await.unwrap();
    assert!(has(&cluster, "k").await);
    assert_eq!(members(&cluster, cluster.leader().await.unwrap()).await, raft_ids);
}

/// If all machines lose power together, no replica can be trusted. They report that and do not
/// rejoin, and their directories stay unchanged so that an operator can recover from one.
#[tokio::test]
async fn cluster_wide_power_loss_leaves_replicas_in_doubt_and_unchanged() {
    let mut cluster = start(SyncMode::Never).await;
    write(&cluster, Acks::Quorum, "k".to_owned()).await;
    (0..3).for_each(|number| cluster.cut_power(number));
    for number in 0..3 {
        cluster.restart(number).await.unwrap();
    }
    for number in 0..3 {
        until("the replica is in doubt", async || {
            matches!(cluster.replica(number).status().await, Progress::Doubtful)
        })
        .await;
    }
    let kv = cluster.kv().with_timeout(Duration::from_secs(1));
    let error = kv.set("k", "v").await.unwrap_err();
    assert!([ErrorCode::NoQuorum, ErrorCode::NoReplica].contains(&error.code()), "{error}");
    for number in 0..3 {
        let disk = cluster.disk(number).unwrap();
        let files = zmesh_storage::wal::Disk::list(disk, cluster.data_dir(number)).unwrap();
        assert!(files.iter().all(|file| !file.to_string_lossy().ends_with("aside")), "{files:?}");
        assert!(matches!(cluster.replica(number).status().await, Progress::Doubtful));
    }
}

/// A single member has no peers to mislead, so it continues with the data that was synced.
#[tokio::test]
async fn single_replica_continues_with_the_synced_data() {
    let builder = TestCluster::builder(1).memory_disks();
    let mut cluster = builder.sync(SyncMode::Never).start().await.unwrap();
    assert_eq!(write(&cluster, Acks::Quorum, "lost".to_owned()).await, AckLevel::QuorumUnsynced);
    cluster.cut_power(0);
    cluster.restart(0).await.unwrap();
    cluster.wait_healthy(DEADLINE).await.unwrap();
    assert!(!has(&cluster, "lost").await);
    let kept = write(&cluster, Acks::Quorum, "kept".to_owned()).await;
    assert_eq!(kept, AckLevel::QuorumUnsynced);
    cluster.kill(0);
    cluster.restart(0).await.unwrap();
    cluster.wait_healthy(DEADLINE).await.unwrap();
    assert!(has(&cluster, "kept").await);
}

/// A follower that loses power while rejoining starts over.
#[tokio::test]
async fn second_power_loss_while_rejoining_is_survived() {
    let options = replica::Options { promote_lag_max: 0, ..Default::default() };
    let builder = TestCluster::builder(3).memory_disks().sync(SyncMode::Never);
    let mut cluster = builder.options(options).start().await.unwrap();
    for number in 0..50 {
        write(&cluster, Acks::Quorum, number.to_string()).await;
    }
    let leader = cluster.leader().await.unwrap();
    let (down, _) = followers(leader);
    let id = cluster.id(down).to_string();
    let former = |members: Vec<(String, u64, bool)>| {
        members.into_iter().find(|(node, ..)| *node == id).map(|(_, raft_id, _)| raft_id)
    };
    let first = former(members(&cluster, leader).await).unwrap();
    cluster.cut_power(down);
    cluster.restart(down).await.unwrap();
    let mut second = first;
    until("the raft id is replaced", async || {
        second = former(members(&cluster, leader).await).unwrap_or(first);
        second != first
    })
    .await;
    cluster.cut_power(down);
    cluster.restart(down).await.unwrap();
    // Either the rejoin completed before the power loss, or it starts over.
    until_voter(&cluster, down, first).await;
    cluster.wait_healthy(DEADLINE).await.unwrap();
    for number in 0..50 {
        assert!(has(&cluster, &number.to_string()).await, "{number}");
    }
}

/// Power fails repeatedly before the new identity replaces the old one. It does not matter which of
/// the earlier identities is the member.
#[tokio::test]
async fn repeated_power_loss_before_the_replacement_is_survived() {
    let mut cluster = start(SyncMode::Never).await;
    for number in 0..20 {
        write(&cluster, Acks::Quorum, number.to_string()).await;
    }
    let leader = cluster.leader().await.unwrap();
    let (down, _) = followers(leader);
    let id = cluster.id(down).to_string();
    let known = members(&cluster, leader).await;
    let (_, first, _) = known.into_iter().find(|(node, ..)| *node == id).unwrap();
    for _ in 0..4 {
        cluster.cut_power(down);
        cluster.restart(down).await.unwrap();
        let disk = cluster.disk(down).unwrap().clone();
        let dir = cluster.data_dir(down);
        until("the rejoin starts", async || {
            let files = zmesh_storage::wal::Disk::list(&disk, dir).unwrap();
            files.contains(&dir.join("rejoin")) && files.contains(&dir.join("unsynced"))
        })
        .await;
    }
    cluster.cut_power(down);
    cluster.restart(down).await.unwrap();
    until_voter(&cluster, down, first).await;
    cluster.wait_healthy(DEADLINE).await.unwrap();
    for number in 0..20 {
        assert!(has(&cluster, &number.to_string()).await, "{number}");
    }
}
