//! Snapshots and membership changes on real nodes, sockets and disks: lagging and new members catch
//! up, and all three members are replaced under load without losing a write.
//!
//! No test sleeps for a fixed time: each waits for a condition with a deadline.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;
use zmesh::kv::Kv;
use zmesh::replica::{ClientError, Options, Replica, Role};
use zmesh::testing::TestCluster;
use zmesh::{ErrorCode, NodeId};
use zmesh_commands::kv::table::GetValue;
use zmesh_protocol::codec::Row;
use zmesh_replica::Status;
use zmesh_testkit::waiting::{DEADLINE, change, status, until};

/// A cluster that takes a snapshot every few entries, and sends it in many parts.
async fn cluster() -> TestCluster {
    let options = Options {
        snapshot_entries: 50,
        snapshot_part_bytes: 1_000,
        repair_interval: Duration::from_millis(100),
        ..Options::default()
    };
    TestCluster::builder(3).options(options).start().await.unwrap()
}

/// Returns `Some` if the leader has not heard from `member` recently.
async fn is_silent(leader: &Replica, member: &NodeId) -> Option<()> {
    is_active(leader, member).await.filter(|is_active| !is_active).map(drop)
}

/// Whether the leader has heard from `member` recently. A new leader has heard from no member yet.
async fn is_active(leader: &Replica, member: &NodeId) -> Option<bool> {
    let status = status(leader).await?;
    let member = status.members.iter().find(|it| it.node == *member)?;
    let follower = status.followers.iter().find(|it| it.raft_id == member.raft_id)?;
    Some(follower.active)
}

/// Writes small values over a hundred keys.
async fn write_many(kv: &Kv, writes: usize) {
    for number in 0..writes {
        kv.set(format!("many-{}", number % 100), vec![b'v'; 200]).await.unwrap();
    }
}

/// Writers that run until stopped and record the acknowledged writes.
struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    writers: Vec<JoinHandle<BTreeMap<String, String>>>,
}

impl Load {
    fn start(kv: &Kv) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::default();
        let writer = |writer: usize| {
            let kv = kv.clone();
            let stop = Arc::clone(&stop);
            let acknowledged: Arc<AtomicU64> = Arc::clone(&acknowledged);
            tokio::spawn(async move {
                let mut written = BTreeMap::new();
                for number in 0_u64.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let key = format!("{writer}-{number}");
                    let value = number.to_string();
                    if kv.set(key.clone(), value.clone()).await.is_ok() {
                        written.insert(key, value);
                        acknowledged.fetch_add(1, Ordering::Relaxed);
                    }
                }
                written
            })
        };
        let writers = (0..4).map(writer).collect();
        Self { stop, acknowledged, writers }
    }

    async fn wait_for_writes(&self, writes: u64) {
        let goal = self.acknowledged.load(Ordering::Relaxed) + writes;
        let enough = async || (self.acknowledged.load(Ordering::Relaxed) >= goal).then_some(());
        until("enough writes", enough).await;
    }

    async fn stop(self) -> BTreeMap<String, String> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = BTreeMap::new();
        for writer in self.writers {
            all.extend(writer.await.unwrap());
        }
        all
    }
}

/// The entries that a follower lacks were compacted. It receives a snapshot in parts while writes
/// continue, and then the later entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_follower_catches_up_by_snapshot_under_load() {
    let mut cluster = cluster().await;
    let kv = cluster.kv().with_timeout(DEADLINE);
    let leader = cluster.leader().await.unwrap();
    let absent = (0..3).find(|number| *number != leader).unwrap();
    write_many(&kv, 20).await;
    cluster.kill(absent);
    write_many(&kv, 400).await;
    let snapshots = until("a second snapshot", async || {
        let snapshots = status(cluster.replica(leader)).await?.snapshots;
        (snapshots.taken > 1 && snapshots.bytes > 10_000).then_some(snapshots)
    })
    .await;
    assert_eq!((snapshots.failed, snapshots.installed), (0, 0));

    let load = Load::start(&kv);
    cluster.restart(absent).await.unwrap();
    let installed = async || {
        let snapshots = status(cluster.replica(absent)).await?.snapshots;
        (snapshots.installed > 0).then_some(())
    };
    until("a snapshot installed", installed).await;
    load.wait_for_writes(50).await;
    let written = load.stop().await;
    cluster.wait_healthy(DEADLINE).await.unwrap();
    let own = cluster.replica(absent);
    for (key, value) in written {
        let query = GetValue { key: key.into() }.request().unwrap();
        let found = own.read_stale(query).await.unwrap().response;
        assert!(found.ends_with(value.as_bytes()), "missing from the follower's local state");
    }
    let idle = async || {
        let sending = status(cluster.replica(leader)).await?.snapshots.sending;
        sending.is_empty().then_some(())
    };
    until("the end of the snapshot transfer", idle).await;
}

/// On startup a replica restores the newest snapshot and applies only the later entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_restart_resumes_from_snapshots() {
    let mut cluster = cluster().await;
    let kv = cluster.kv().with_timeout(DEADLINE);
    write_many(&kv, 300).await;
    kv.set("last", "kept").await.unwrap();
    cluster.wait_healthy(DEADLINE).await.unwrap();
    for number in 0..3 {
        cluster.kill(number);
    }
    for number in 0..3 {
        cluster.restart(number).await.unwrap();
    }
    cluster.wait_healthy(DEADLINE).await.unwrap();
    for number in 0..3 {
        let status = status(cluster.replica(number)).await.unwrap();
        assert!(status.snapshots.index > Some(100), "{:?}", status.snapshots);
        assert_eq!(status.members.len(), 3);
    }
    let found = kv.get("last").await.unwrap().unwrap();
    assert_eq!(found.value, "kept");
    assert_eq!(kv.get("many-0").await.unwrap().unwrap().value.len(), 200);
}

/// The whole cluster moves to other machines under load, one member at a time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_is_replaced_under_load_and_no_acknowledged_write_is_lost() {
    let mut cluster = cluster().await;
    let kv = cluster.kv().with_timeout(Duration::from_secs(10));
    write_many(&kv.clone().timeout(DEADLINE), 200).await;
    let load = Load::start(&kv);
    let timeout = Duration::from_secs(5);
    for old in 0..3 {
        load.wait_for_writes(50).await;
        let new = cluster.join().await.unwrap();
        // Any member accepts the request. Use the next one to be replaced, and finally a new one.
        let via = cluster.replica(if old < 2 { old + 1 } else { new - 1 });
        let old_id = cluster.id(old).clone();
        let new_id = cluster.id(new).clone();
        let add = async || via.add_learner(&new_id, timeout).await.map(drop);
        change("added", add).await;
        let promote = async || via.promote(&new_id, timeout).await.map(drop);
        change("promoted", promote).await;
        let remove = async || match via.remove(&old_id, timeout).await {
            // The reply to the first attempt may have been lost with the old leader.
            Err(error) if error.code() == ErrorCode::MemberUnknown => Ok(()),
            other => other.map(drop),
        };
        change("removed", remove).await;
        cluster.kill(old);
    }
    load.wait_for_writes(50).await;
    let written = load.stop().await;
    let status = status(cluster.replica(3)).await.unwrap();
    let names: Vec<_> = status.members.iter().map(|member| member.node.to_string()).collect();
    let voters = status.members.iter().filter(|member| member.voter).count();
    assert_eq!((names.len(), voters), (3, 3), "{names:?}");
    assert!(["n4", "n5", "n6"].iter().all(|name| names.contains(&(*name).to_owned())), "{names:?}");
    assert!(written.len() > 150);
    let kv = kv.timeout(DEADLINE);
    for (key, value) in written {
        let found = kv.get(key.clone()).await.unwrap();
        let found = found.unwrap_or_else(|| panic!("acknowledged key {key} is missing"));
        assert_eq!(found.value, value, "{key}");
    }
}

/// A member that was down while another node joined and became leader does not know that node as a
/// member. It must still accept the leader's messages, or it would never learn of the change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_follows_a_leader_that_joined_while_it_was_down() {
    let mut cluster = cluster().await;
    let timeout = Duration::from_secs(10);
    let leader = cluster.leader().await.unwrap();
    let absent = (0..3).find(|number| *number != leader).unwrap();
    cluster.kill(absent);
    let new = cluster.join().await.unwrap();
    let via = cluster.replica(leader);
    let new_id = cluster.id(new).clone();
    let add = async || via.add_learner(&new_id, timeout).await.map(drop);
    change("added", add).await;
    let promote = async || via.promote(&new_id, timeout).await.map(drop);
    change("promoted", promote).await;
    let transfer = async || via.transfer(&new_id, timeout).await.map(drop);
    change("leadership transferred", transfer).await;
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.set("after", "the change").await.unwrap();

    cluster.restart(absent).await.unwrap();
    cluster.wait_healthy(DEADLINE).await.unwrap();
    let status = status(cluster.replica(absent)).await.unwrap();
    assert!(status.members.iter().any(|member| member.node == new_id && member.voter));
    let query = GetValue { key: "after".into() }.request().unwrap();
    let own = cluster.replica(absent).read_stale(query).await.unwrap().response;
    assert!(own.ends_with(b"the change"));
}

/// A member that was down while another one rejoined with a new data directory and became leader
/// knows only its old raft id. It must accept the leader's messages under the new id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_follows_a_leader_whose_directory_was_replaced_while_it_was_down() {
    let mut cluster = cluster().await;
    let timeout = Duration::from_secs(10);
    let leader = cluster.leader().await.unwrap();
    let absent = (0..3).find(|number| *number != leader).unwrap();
    let new = cluster.join().await.unwrap();
    let new_id = cluster.id(new).clone();
    for incarnation in 0..2 {
        let via = cluster.replica(leader);
        let add = async || via.add_learner(&new_id, timeout).await.map(drop);
        change("added", add).await;
        let promote = async || via.promote(&new_id, timeout).await.map(drop);
        change("promoted", promote).await;
        if incarnation == 0 {
            cluster.wait_healthy(DEADLINE).await.unwrap();
            cluster.kill(absent);
            let via = cluster.replica(leader);
            let remove = async || via.remove(&new_id, timeout).await.map(drop);
            change("removed", remove).await;
            cluster.kill(new);
            std::fs::remove_dir_all(cluster.data_dir(new)).unwrap();
            cluster.restart(new).await.unwrap();
        }
    }
    let via = cluster.replica(leader);
    let transfer = async || via.transfer(&new_id, timeout).await.map(drop);
    change("leadership transferred", transfer).await;
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.set("after", "the change").await.unwrap();
    let of_new = |status: Status| {
        status.members.into_iter().find(|member| member.node == new_id).map(|it| it.raft_id)
    };
    let present = of_new(status(cluster.replica(leader)).await.unwrap());

    cluster.restart(absent).await.unwrap();
    let follows = async || {
        let status = status(cluster.replica(absent)).await?;
        (status.leader == Some(new_id.clone()) && of_new(status) == present).then_some(())
    };
    until("followed the new directory", follows).await;
}

/// After a restart from snapshots, no member remembers an earlier removal. The data directory
/// itself shows that it belonged to a member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_directory_is_recognised_after_a_snapshot_and_a_cluster_restart() {
    let mut cluster = cluster().await;
    let timeout = Duration::from_secs(10);
    let leader = cluster.leader().await.unwrap();
    let gone = (0..3).find(|number| *number != leader).unwrap();
    let gone_id = cluster.id(gone).clone();
    let via = cluster.replica(leader);
    let remove = async || via.remove(&gone_id, timeout).await.map(drop);
    change("removed", remove).await;
    cluster.kill(gone);
    let kv = cluster.kv().with_timeout(DEADLINE);
    write_many(&kv, 300).await;
    let rest: Vec<usize> = (0..3).filter(|number| *number != gone).collect();
    for &number in &rest {
        let snapshot = async || status(cluster.replica(number)).await?.snapshots.index;
        until("a snapshot", snapshot).await;
    }
    rest.iter().for_each(|number| cluster.kill(*number));
    for number in [leader, rest[0] + rest[1] - leader, gone] {
        cluster.restart(number).await.unwrap();
    }
    kv.set("after", "it").await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let is_linked = async || {
        let peers = cluster.node(leader).peers();
        let peer = peers.into_iter().find(|peer| peer.node == gone_id)?;
        peer.labels.contains_key("_kv.cluster").then_some(())
    };
    until("linked to the leader", is_linked).await;
    let refused = cluster.replica(leader).add_learner(&gone_id, timeout).await;
    assert_eq!(refused.unwrap_err().code(), ErrorCode::MemberUnknown);
}

/// A removed member is not notified of later leaders: it knows only the leader at the time of its
/// removal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_members_that_still_run_direct_clients_to_the_leader() {
    let cluster = cluster().await;
    cluster.kv().with_timeout(DEADLINE).set("colour", "green").await.unwrap();
    let mut removed = Vec::new();
    for _ in 0..2 {
        let leader = cluster.leader().await.unwrap();
        let via = cluster.replica(leader);
        let id = cluster.id(leader);
        let remove = async || match via.remove(id, Duration::from_secs(5)).await {
            // The reply to the first attempt may have been lost with the old leader.
            Err(error) if error.code() == ErrorCode::MemberUnknown => Ok(()),
            other => other.map(drop),
        };
        change("removed", remove).await;
        removed.push(leader);
    }
    for number in removed {
        let kv = cluster.kv_through(number).await.unwrap().timeout(DEADLINE);
        assert_eq!(kv.get("colour").await.unwrap().unwrap().value, "green");
    }
}

/// Unsafe membership changes are refused, each with a distinct error code.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsafe_membership_changes_are_refused_with_a_reason() {
    let mut cluster = cluster().await;
    let timeout = Duration::from_secs(10);
    let new = cluster.join().await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let follower = (0..3).find(|number| *number != leader).unwrap();
    let other = (0..3).find(|number| ![leader, follower].contains(number)).unwrap();
    let id = |number: usize| cluster.id(number).clone();
    let code = |result: Result<_, ClientError>| result.map(|_| ()).unwrap_err().code();
    let via = cluster.replica(follower);

    let nobody = "nobody".parse().unwrap();
    assert_eq!(code(via.add_learner(&nobody, timeout).await), ErrorCode::MemberUnknown);
    assert_eq!(code(via.promote(&nobody, timeout).await), ErrorCode::MemberUnknown);
    assert_eq!(code(via.remove(&nobody, timeout).await), ErrorCode::MemberUnknown);
    let add = async || via.add_learner(&id(new), timeout).await.map(drop);
    change("added", add).await;
    via.add_learner(&id(new), timeout).await.expect("adding a learner is idempotent");
    assert_eq!(code(via.transfer(&id(new), timeout).await), ErrorCode::NotVoter);

    change("leadership transferred", async || via.transfer(&id(follower), timeout).await.map(drop))
        .await;
    let leads = async || {
        let status = status(cluster.replica(follower)).await?;
        (status.role == Role::Leader).then_some(())
    };
    until("the transfer target leads", leads).await;

    let new_id = id(new);
    let other_id = id(other);
    // In-flight messages must not arrive after the member was seen as inactive.
    let replica = cluster.replica(follower);
    let heard = async || is_active(replica, &new_id).await.filter(|is_active| *is_active);
    until("active at the new leader", heard).await;
    cluster.kill(new);
    let replica = cluster.replica(follower);
    until("reported as inactive", async || is_silent(replica, &new_id).await).await;
    assert_eq!(code(replica.promote(&new_id, timeout).await), ErrorCode::MemberLags);
    let leader_id = cluster.id(leader).clone();
    cluster.kill(leader);
    let replica = cluster.replica(follower);
    until("reported as inactive", async || is_silent(replica, &leader_id).await).await;
    let refused = replica.remove(&other_id, timeout).await;
    assert_eq!(code(refused), ErrorCode::QuorumAtRisk, "two of three are needed");
    replica.remove(&leader_id, timeout).await.expect("the inactive member can be removed");
}

#[tokio::test]
async fn leadership_moves_to_the_leader_zone_while_it_has_a_member() {
    let mut cluster = cluster().await;
    let east = (cluster.leader().await.unwrap() + 1) % 3;
    for number in 0..3 {
        let zone = if number == east { "east" } else { "west" };
        let labels = [("zone", zone), ("leader-zone", "east")];
        let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned()));
        cluster.node(number).set_labels(labels.into()).unwrap();
    }
    until("a leader in the east zone", async || {
        cluster.leader().await.ok().filter(|it| *it == east)
    })
    .await;
    cluster.kill(east);
    assert_ne!(cluster.leader().await.unwrap(), east);
    cluster.kv().set("without", "the east").await.unwrap();
}
