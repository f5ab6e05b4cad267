//! The events of a year, on a cluster in virtual time. With constant live data, every part of the
//! state must reach a plateau, in memory and on disk.
//!
//! A day lasts a minute, so that the year has few heartbeats. What expires after an hour thus
//! lasts for months, which only makes the plateau higher.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};
use zmesh::consensus;
use zmesh::kv::{Kv, Limits, Operation};
use zmesh::link::greeting::Heartbeat;
use zmesh::log::groups::{Backoff, GroupOptions, GroupPolicy, Start};
use zmesh::log::{Log, Record, TopicOptions};
use zmesh::replica::session::IdempotencyKey;
use zmesh::replica::{Options, StatePart};
use zmesh::testing::TestCluster;
use zmesh::transport::memory::Network;
use zmesh::wal::{self, Disk};
use zmesh_node::__private::state_account;

const DAY: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(600);
/// The days after which everything has expired once, and those that are then compared.
const WARM_UP_DAYS: u32 = 125;
const COMPARED_DAYS: u32 = 20;
const DISK: &str = "disk";

struct Year {
    cluster: TestCluster,
    /// The number of the node that is the cluster's member.
    member: usize,
    /// The clients that have gone silent without closing their sessions.
    silent: Vec<Kv>,
    /// The size of each part, day by day.
    sizes: BTreeMap<&'static str, Vec<u64>>,
}

impl Year {
    async fn begin() -> Self {
        let secs = Duration::from_secs;
        let consensus = consensus::Options {
            tick_interval: secs(1),
            heartbeat_interval: secs(2),
            election_timeout_min: secs(6),
            election_timeout_max: secs(12),
            ..consensus::Options::default()
        };
        let options = Options { consensus, snapshot_bytes: 1 << 20, ..Options::default() };
        let heartbeat = Heartbeat {
            ping_interval: secs(20),
            health_check_interval: secs(20),
            ghost_timeout: secs(120),
            handshake_timeout: secs(60),
        };
        let wal = wal::Options { segment_bytes: 1 << 20, reserve_bytes: 0, ..Default::default() };
        let builder = TestCluster::builder(1).log_groups(1).memory_disks().network(Network::new(0));
        let cluster = builder.options(options).heartbeat(heartbeat).wal(wal).start().await.unwrap();
        let year = Self { cluster, member: 0, silent: Vec::new(), sizes: BTreeMap::new() };
        let limits = Limits { history_changes_max: 200, ..Limits::default() };
        year.kv().limits(limits).await.unwrap();
        year.kv().set("catalogue", vec![b'x'; 400_000]).await.unwrap();
        let options = TopicOptions { age: Some(DAY * 3), ..TopicOptions::default() };
        year.log().topic("jobs").create(options).await.unwrap();
        year
    }

    fn kv(&self) -> Kv {
        Kv::new(self.cluster.client()).with_timeout(TIMEOUT)
    }

    fn log(&self) -> Log {
        Log::new(self.cluster.client()).with_timeout(TIMEOUT)
    }

    /// A service starts, works, reads a large value in a transaction, and dies holding a lease.
    async fn service_lives_and_dies(&mut self, day: u32) {
        let kv = self.kv();
        let lease = kv.grant(DAY).await.unwrap();
        kv.set(format!("services/{day}"), "up").lease(lease.id).await.unwrap();
        for step in 0..8 {
            kv.set(format!("sessions/{day}/{step}"), "x").ttl(DAY * 2).await.unwrap();
        }
        kv.once(IdempotencyKey::new(day.into(), 0)).set("paid", day.to_string()).await.unwrap();
        let edit = kv.txn().then(Operation::set("loaded", "1")).then(Operation::get("catalogue"));
        edit.await.unwrap();
        self.silent.push(kv);
    }

    /// A topic and a consumer group come and go. Of the day's jobs, one blocks its key for good.
    async fn queues_work(&self, day: u32) {
        let (log, options) = (self.log(), GroupOptions::default());
        let brief = log.topic(format!("brief-{day}"));
        brief.create(TopicOptions { age: Some(DAY / 4), ..TopicOptions::default() }).await.unwrap();
        brief.append(Record::new(vec![0; 50_000])).await.unwrap();
        brief.group("readers").create(Start::First, options).await.unwrap();
        brief.delete().await.unwrap();

        let jobs = log.topic("jobs");
        let policy = GroupPolicy::default().ordered_by_key(true).backoff(Backoff::new(DAY));
        jobs.group("workers").create_with(Start::First, options, policy).await.unwrap();
        let mut worker = jobs.group("workers").member(format!("w{day}")).join().await.unwrap();
        let job = |key: String| Record::with_key(key, Bytes::from(vec![0; 20_000]));
        jobs.append(job(format!("key-{day}"))).await.unwrap();
        worker.next().await.unwrap().ack().await.unwrap();
        jobs.append(job(format!("blocked-{day}"))).await.unwrap();
        worker.next().await.unwrap().bury().await.unwrap();
        jobs.append(job(format!("blocked-{day}"))).await.unwrap();
    }

    /// The cluster moves to a new machine.
    async fn member_is_replaced(&mut self) {
        let (old, new) = (self.member, self.cluster.join().await.unwrap());
        let cluster = &self.cluster;
        let (old_id, new_id) = (cluster.id(old), cluster.id(new));
        let replicas = |it| [cluster.replica(it), &cluster.log_replicas(it)[0]];
        for (leader, successor) in replicas(old).into_iter().zip(replicas(new)) {
            until_ok(async || leader.add_learner(new_id, TIMEOUT).await).await;
            until_ok(async || leader.promote(new_id, TIMEOUT).await).await;
            until_ok(async || leader.transfer(new_id, TIMEOUT).await).await;
            until_ok(async || successor.remove(old_id, TIMEOUT).await).await;
        }
        self.cluster.stop(old).await;
        self.member = new;
    }

    fn measure(&mut self) {
        let footprint = state_account(self.cluster.node(self.member)).totals().footprint;
        let parts = StatePart::ALL.iter().map(|part| (part.name(), footprint.get(*part)));
        let disk = self.cluster.disk(self.member).unwrap();
        let dir = self.cluster.data_dir(self.member);
        let files = ["kv", "log0"].map(|name| bytes_in(disk, &dir.join(name)));
        for (name, bytes) in parts.chain([(DISK, files.iter().sum())]) {
            self.sizes.entry(name).or_default().push(bytes);
        }
    }
}

/// Repeats a change of the members while the cluster is not ready for it.
async fn until_ok<T>(change: impl AsyncFn() -> Result<T, zmesh::replica::ClientError>) {
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = change().await {
        assert!(Instant::now() < deadline, "{error}");
        sleep(Duration::from_secs(1)).await;
    }
}

fn bytes_in(disk: &dyn Disk, dir: &Path) -> u64 {
    let size = |file: &Path| disk.open(file, wal::OpenMode::Reading).ok()?.len().ok();
    disk.list(dir).unwrap().iter().filter_map(|file| size(file)).sum()
}

#[tokio::test(start_paused = true)]
async fn every_part_of_the_state_reaches_a_plateau() {
    let days = zmesh_base::tier::scale(WARM_UP_DAYS + 2 * COMPARED_DAYS, 365);
    let mut year = Year::begin().await;
    let start = Instant::now();
    for day in 1..=days {
        year.service_lives_and_dies(day).await;
        year.queues_work(day).await;
        match day % COMPARED_DAYS {
            5 => year.cluster.restart(year.member).await.unwrap(),
            15 => year.member_is_replaced().await,
            _ => {}
        }
        sleep_until(start + DAY * day).await;
        year.measure();
    }
    for (part, sizes) in &year.sizes {
        let peak =
            |from: u32| sizes[from as usize..][..COMPARED_DAYS as usize].iter().max().copied();
        let (early, late) = (peak(WARM_UP_DAYS).unwrap(), peak(days - COMPARED_DAYS).unwrap());
        // The ids of writes are kept up to a count, which one service a day does not reach.
        let daily = if matches!(*part, "sessions" | "idempotency_keys") { 5_000 } else { 0 };
        let slack = early / 10 + 1_024 + daily * u64::from(days - WARM_UP_DAYS);
        assert!(late <= early + slack, "{part} has grown from {early} to {late}: {sizes:?}");
    }
    let sessions = year.sizes["sessions"].iter().max().unwrap();
    assert!(*sessions < 40 << 20, "silent clients hold {sessions} bytes");
    let kept = year.log().topic("jobs").view().await.unwrap();
    assert!(kept.next - kept.first <= 15, "records of more than five days: {kept:?}");
}
