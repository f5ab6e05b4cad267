//! The events of a year, on a cluster in virtual time. With constant live data, every part of the
//! state must reach a plateau, in memory and on disk.
//!
//! A day lasts a minute, so that the year has few heartbeats. What expires after an hour thus
//! lasts for months, which only makes the plateau higher.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use zmesh::access::{Account, Change, JoinToken, Redemption};
use zmesh::host::Host;
use zmesh::jobs::{Jobs, Rate, Timing};
use zmesh::keys::{PublicKey, Role};
use zmesh::kv::{Kv, Limits, Operation};
use zmesh::log::groups::{Backoff, GroupOptions, GroupPolicy, Job, Start};
use zmesh::log::subjects::{AppendTerms, SubjectFilter, SubjectOptions, SubjectRetention};
use zmesh::log::{Log, QueueOptions, Record, TopicOptions};
use zmesh::replica::session::IdempotencyKey;
use zmesh::replica::{Client, ClientError, Options, ReplicaSettings};
use zmesh::transport::memory::Network;
use zmesh::{Address, Builder, Headers, Heartbeat, Node, NodeId};
use zmesh_base::Wall;
use zmesh_base::account::{StatePart, StatePlan};
use zmesh_commands::log::subjects::{GroupDefinition, GroupStart, ID_HEADER, TTL_HEADER};
use zmesh_commands::log::table::DefineGroup;
use zmesh_node::__private::state_account;
use zmesh_node::internals::*;
use zmesh_protocol::access::AUDIT_TOPIC;
use zmesh_protocol::codec::Row;
use zmesh_server::internals::*;
use zmesh_storage::consensus;
use zmesh_storage::wal::{self, Disk, MemoryDisk};

const DAY: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(600);
/// The days after which everything has expired once, and those that are then compared.
const WARM_UP_DAYS: u32 = 125;
const COMPARED_DAYS: u32 = 20;
const DATA_DIR: &str = "/data";
const DISK: &str = "disk";
/// Caches fill whatever memory they are given, so little makes for an early plateau.
const PLAN: StatePlan = StatePlan { store: 64 << 20, other: 31 << 20 };

/// A machine of the cluster. Its node runs on the test's thread, so that time can be paused.
struct AgeingMember {
    number: u16,
    node: Node,
    host: Host,
    disk: MemoryDisk,
}

struct Year {
    network: Network,
    wall: Wall,
    began: SystemTime,
    client: Node,
    member: AgeingMember,
    /// The clients that have gone silent without closing their sessions.
    silent: Vec<Kv>,
    /// The size of each part, day by day.
    sizes: BTreeMap<&'static str, Vec<u64>>,
}

fn address(number: u16) -> Address {
    Address::tcp("memory", 7_000 + number)
}

fn node(name: &str, network: &Network, wall: &Wall) -> Builder {
    let secs = Duration::from_secs;
    let heartbeat = Heartbeat {
        ping_interval: secs(20),
        health_check_interval: secs(20),
        ghost_timeout: secs(120),
        handshake_timeout: secs(60),
    };
    let transport = network.transport(zmesh_transport::transport::Options::default());
    Node::builder(name).wall(wall.clone()).heartbeat(heartbeat).transport(transport)
}

impl AgeingMember {
    /// Starts the first member, or one that joins its predecessor.
    fn start(number: u16, disk: MemoryDisk, network: &Network, wall: &Wall) -> Self {
        let node = node(&format!("n{number}"), network, wall).bind(address(number));
        let node = node.start().unwrap();
        state_account(&node).set_plan(PLAN);
        let secs = Duration::from_secs;
        let consensus = consensus::Options {
            tick_interval: secs(2),
            heartbeat_interval: secs(4),
            election_timeout_min: secs(12),
            election_timeout_max: secs(20),
            ..consensus::Options::default()
        };
        let settings = ReplicaSettings {
            join: number > 0,
            options: Options { consensus, snapshot_bytes: 1 << 20, ..Options::default() },
            wal: wal::Options { segment_bytes: 1 << 20, reserve_bytes: 0, ..Default::default() },
            ..ReplicaSettings::new(DATA_DIR, vec![NodeId::new("n0").unwrap()])
        };
        let host = Host::start_on(Arc::new(disk.clone()), &node, &settings, 1).unwrap();
        Self { number, node, host, disk }
    }

    async fn stop(&self) {
        self.host.close().await;
        self.node.stop().await;
    }
}

impl Year {
    async fn begin() -> Self {
        let network = Network::new(0);
        let since_epoch = Duration::from_millis(Wall::system().unix_ms());
        let began = SystemTime::UNIX_EPOCH + since_epoch;
        let wall = Wall::set_by_hand(since_epoch);
        let member = AgeingMember::start(0, MemoryDisk::new(), &network, &wall);
        let client = node("client", &network, &wall).connect(address(0)).start().unwrap();
        let (silent, sizes) = Default::default();
        let year = Self { network, wall, began, client, member, silent, sizes };
        year.kv().state().await.unwrap();
        let limits = Limits { history_changes_max: 200, ..Limits::default() };
        year.kv().limits(limits).await.unwrap();
        year.kv().set("catalogue", vec![b'x'; 400_000]).await.unwrap();
        let options = TopicOptions { age: Some(DAY * 3), ..TopicOptions::default() };
        for topic in ["jobs", AUDIT_TOPIC] {
            year.log().topic(topic).create(options).await.unwrap();
        }
        year
    }

    fn kv(&self) -> Kv {
        Kv::new(&self.client).with_timeout(TIMEOUT)
    }

    fn log(&self) -> Log {
        Log::new(&self.client).with_timeout(TIMEOUT)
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

    /// A job starts, writes with and without an idempotency key, writes to the log, and ends.
    async fn brief_job_runs(&self, day: u32, number: u32) {
        let key = IdempotencyKey::new(u128::from(number + 1) << 32 | u128::from(day), 0);
        self.kv().once(key).set("last job", "done").await.unwrap();
        self.kv().set("last job", "reported").await.unwrap();
        self.log().topic("jobs").trim(0).await.unwrap();
    }

    /// A client opens a session and goes silent. Each new leader restarts its hour, so in this year only
    /// the limit on sessions ends it.
    async fn client_falls_silent(&mut self) {
        let kv = self.kv();
        join_all((0..9).map(|_| kv.set("last job", "begun").into_future())).await;
        kv.set("last job", "silent").await.unwrap();
        self.silent.push(kv);
    }

    /// A topic and a consumer group come and go. Of the day's jobs, one blocks its key for good.
    async fn queues_work(&self, day: u32) {
        let log = self.log();
        let options = GroupOptions::default();
        let brief = log.topic(format!("brief-{day}"));
        brief.create(TopicOptions { age: Some(DAY / 4), ..TopicOptions::default() }).await.unwrap();
        brief.append(Record::new(vec![0; 50_000])).await.unwrap();
        brief.group("readers").create(Start::First, options).await.unwrap();
        brief.delete().await.unwrap();

        let jobs = log.topic("jobs");
        let policy = GroupPolicy::default().ordered_by_key(true).backoff(Backoff::new(DAY));
        jobs.group("workers").create_with(Start::First, options, policy).await.unwrap();
        let mut worker = jobs.group("workers").consumer(format!("w{day}")).join().await.unwrap();
        let job = |key: String| Record::with_key(key, Bytes::from(vec![0; 20_000]));
        jobs.append(job(format!("key-{day}"))).await.unwrap();
        worker.next().await.unwrap().ack().await.unwrap();
        jobs.append(job(format!("blocked-{day}"))).await.unwrap();
        worker.next().await.unwrap().bury().await.unwrap();
        jobs.append(job(format!("blocked-{day}"))).await.unwrap();
    }

    /// Each day has another periodic job, a result and a dead letter.
    async fn reports_are_built(&self, day: u32) {
        let jobs = Jobs::of(&self.kv(), &self.log().topic("reports"));
        jobs.topic().configure_queue(QueueOptions::JOBS).await.unwrap();
        let group = jobs.topic().group("builders");
        let half_day = Duration::from_secs(30);
        group
            .create(Start::First, GroupOptions { tries_max: 1, ..GroupOptions::default() })
            .await
            .unwrap();
        group.drop_all_dead().await.unwrap();
        jobs.periodic(&day.to_string(), Timing::every(half_day), &true).await.unwrap();
        jobs.delete_periodic(&day.wrapping_sub(1).to_string()).await.unwrap();
        let build =
            async |_, works: bool| works.then(|| "x".repeat(1_000)).ok_or_else(|| "no data".into());
        let worker = jobs.work(build).group("builders").start().await.unwrap();
        for works in [false, true] {
            let job = jobs.enqueue(&works).keep_result(half_day).await.unwrap();
            assert_eq!(job.result::<String>(half_day).await.is_ok(), works);
        }
        worker.drain().await.unwrap();
    }

    /// Jobs are delayed, retried and cancelled, and one has been dead since the first day.
    async fn mails_are_sent(&self, day: u32) {
        let mails = Jobs::of(&self.kv(), &self.log().topic("mails")).into_queue();
        let send = async |job: Job, is_hopeless: bool| match (is_hopeless, job.tries) {
            (true, _) => Ok(job.bury().await?),
            (false, 1) => Err("x".repeat(400).into()),
            (false, _) => Ok(()),
        };
        let enqueue = |is_hopeless: bool| mails.enqueue(&is_hopeless).keep_result(DAY);
        for job in [enqueue(true), enqueue(true).after(DAY)] {
            assert_eq!(job.await.unwrap().cancel().await, Ok(true));
        }
        let worker = mails.work(send).start().await.unwrap();
        enqueue(day == 1).await.unwrap();
        enqueue(false).after(DAY / 60).await.unwrap().result::<()>(DAY).await.unwrap();
        worker.drain().await.unwrap();
    }

    /// A new tenant's batch runs within its limits, and one of its jobs dies. Ids are chosen once.
    async fn pipeline_runs(&self, day: u32) {
        let queue = |name: &str| Jobs::of(&self.kv(), &self.log().topic(name)).into_queue();
        let [pages, joins] = ["pages", "joins"].map(queue);
        let render =
            async |_, number: u8| if number == 3 { Err("no ink".into()) } else { Ok(number) };
        let discard = pages.clone();
        let hook = move |job: Job, _: u8| {
            let dead = discard.job(&job.dead_job().unwrap().id);
            async move { Ok(dead?.cancel().await?) }
        };
        let limited = pages.work(render).tries(1).key_rate(Rate::new(100, DAY)).on_dead(hook);
        let worker = limited.and(&joins, async |_, (): ()| Ok(())).start().await.unwrap();
        let batch = pages.enqueue_many(0..8).key(day.to_string()).keep_result(DAY);
        let join = batch.then(joins.enqueue(&()).keep_result(DAY)).await.unwrap();
        let unique = joins.enqueue(&()).id(day.to_string()).keep_result(DAY).await.unwrap();
        for job in [join, unique] {
            job.result::<()>(DAY).await.unwrap();
        }
        worker.drain().await.unwrap();
    }

    /// Transactions work off a queue that has no limit, beside a key that the first job has blocked.
    async fn queue_is_worked_off(&self, day: u32) {
        let queue = self.log().topic("queue");
        let policy = GroupPolicy::default().ordered_by_key(true);
        queue.configure_queue(QueueOptions::JOBS).await.unwrap();
        let group = queue.group("workers");
        let kv = self.kv();
        group.create_with(Start::First, GroupOptions::default(), policy).await.unwrap();
        let mut worker = group.consumer(format!("w{day}")).join().await.unwrap();
        if day == 1 {
            queue.append_batch(vec![Record::with_key("blocked", "x"); 2]).await.unwrap();
            worker.next().await.unwrap().bury().await.unwrap();
        }
        for step in 0..2 {
            queue.append(Record::with_key(format!("{day}/{step}"), vec![0; 30_000])).await.unwrap();
            let job = worker.next().await.unwrap();
            kv.txn().then(Operation::add("worked off", 1)).then_ack(&job).await.unwrap();
        }
    }

    /// Behind a record that stays, subjects expire or are overwritten, and each append is repeated.
    /// A watcher leaves its consumer group behind.
    async fn bucket_is_updated(&self, day: u32) {
        let bucket = self.log().topic("bucket");
        let mut options = SubjectOptions::default();
        options.subject_records = Some(1);
        options.id_window = DAY * 2;
        bucket.configure_subjects(options).await.unwrap();
        if day == 1 {
            bucket.append(Record::with_key("constant", "x")).await.unwrap();
        }
        let session = |step: u32| {
            let subject = format!("sessions.{day}.{}", step / 2);
            let headers = Headers::from_pairs([(ID_HEADER, &*subject), (TTL_HEADER, "90000")]);
            let record = Record::with_key(subject.clone(), "x").with_headers(headers.unwrap());
            (record, AppendTerms::default())
        };
        bucket.append_each((0..20).map(session).collect()).await.unwrap();
        bucket.append(Record::with_key("latest", vec![0; 30_000])).await.unwrap();

        let mut definition = Box::<GroupDefinition>::default();
        definition.terms.idle_timeout = Some(DAY * 2);
        let [topic, group] =
            ["bucket".to_owned(), format!("w{day}")].map(|it| Bytes::from(it).try_into().unwrap());
        let watch =
            DefineGroup { topic, group, start: GroupStart::LastOfEach, definition, replaces: None };
        let client = Client::new(&self.client, zmesh_commands::log::service(0));
        until_ok(async || client.command(watch.request().unwrap()).await).await;
    }

    /// A consumer group with a filter works off its jobs, behind one that matches no filter.
    async fn stream_is_worked_off(&self, day: u32) {
        let stream = self.log().topic("stream");
        let mut options = SubjectOptions::default();
        options.retention = SubjectRetention::WorkQueue;
        stream.configure_subjects(options).await.unwrap();
        let group = stream.group("workers");
        let filter = SubjectFilter::new(["mail.*"]);
        if day == 1 {
            let (options, policy) = Default::default();
            group.create_filtered(filter, Start::First, options, policy).await.unwrap();
            stream.append(Record::with_key("fax", "x")).await.unwrap();
        }
        stream.append(Record::with_key(format!("mail.{day}"), vec![0; 30_000])).await.unwrap();
        let mut worker = group.consumer(format!("w{day}")).join().await.unwrap();
        worker.next().await.unwrap().ack().await.unwrap();
    }

    /// A topic with a short age limit exists half of the time, until the day ends.
    async fn scratch_topic_flickers(&self, end: Instant) {
        let scratch = self.log().topic("scratch");
        let turn = DAY / 20;
        while Instant::now() + 2 * turn <= end {
            scratch
                .create(TopicOptions { age: Some(DAY), ..TopicOptions::default() })
                .await
                .unwrap();
            sleep(turn).await;
            scratch.delete().await.unwrap();
            sleep(turn).await;
        }
        sleep_until(end).await;
    }

    /// A service gets tokens that expire on the next day.
    async fn tokens_are_issued(&self, day: u32) {
        let access = self.client.access().with_timeout(TIMEOUT);
        let name = NodeId::new("app").unwrap();
        if day == 1 {
            let add = Change::AddIdentity(name.clone(), Account::new(Role::Client));
            access.change([add]).await.unwrap();
        }
        for _ in 0..3 {
            access.issue_token(name.clone(), Some(self.began + DAY * (day + 1))).await.unwrap();
        }
    }

    /// Programs start with a join token and stop. On every fifth day, its identity is revoked and
    /// readmitted.
    async fn programs_start(&self, day: u32) {
        let key = |number: u8| {
            PublicKey::from_bytes(&[&day.to_le_bytes()[..], &[number; 28]].concat()).unwrap()
        };
        let name = NodeId::new("cron").unwrap();
        let role = Role::Client;
        let mut token = JoinToken::new(key(1), role);
        token.name = Some(name.clone());
        token.until = Some(self.began + DAY * (day + 2));
        let starts = (2..12).map(|number| {
            Change::Redeem(Redemption {
                token: key(1),
                name: name.clone(),
                role,
                key: key(number),
                temporary: true,
            })
        });
        let access = self.client.access().with_timeout(TIMEOUT);
        access.change([Change::AddJoinToken(token)]).await.unwrap();
        access.change(starts).await.unwrap();
        if day.is_multiple_of(5) {
            let readmission = Change::AddIdentity(name.clone(), Account::new(role));
            access.change([Change::RevokeIdentity(name.clone()), readmission]).await.unwrap();
        }
    }

    async fn member_restarts(&mut self) {
        self.member.stop().await;
        let AgeingMember { number, disk, .. } = &self.member;
        self.member = AgeingMember::start(*number, disk.clone(), &self.network, &self.wall);
    }

    /// The cluster moves to a new machine.
    async fn member_is_replaced(&mut self) {
        let old = &self.member;
        let new = AgeingMember::start(old.number + 1, MemoryDisk::new(), &self.network, &self.wall);
        new.node.connect(address(old.number)).unwrap();
        self.client.connect(address(new.number)).unwrap();
        let old_id = old.node.id();
        let new_id = new.node.id();
        for ((_, leader), (_, successor)) in old.host.replicas().zip(new.host.replicas()) {
            until_ok(async || leader.add_learner(new_id, TIMEOUT).await).await;
            until_ok(async || leader.promote(new_id, TIMEOUT).await).await;
            until_ok(async || leader.transfer(new_id, TIMEOUT).await).await;
            until_ok(async || successor.remove(old_id, TIMEOUT).await).await;
        }
        old.stop().await;
        self.member = new;
    }

    fn measure(&mut self) {
        let footprint = state_account(&self.member.node).totals().footprint;
        let parts = StatePart::ALL.iter().map(|part| (part.name(), footprint.get(*part)));
        let size = |name| bytes_in(&self.member.disk, &Path::new(DATA_DIR).join(name));
        let files = ["kv", "log0"].map(size);
        for (name, bytes) in parts.chain([(DISK, files.iter().sum())]) {
            self.sizes.entry(name).or_default().push(bytes);
        }
    }
}

/// Repeats a change while the cluster is not ready for it.
async fn until_ok<T>(change: impl AsyncFn() -> Result<T, ClientError>) {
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
#[ignore = "full tier: simulates a year"]
async fn every_part_of_the_state_reaches_a_plateau() {
    assert_eq!(age(zmesh_base::tier::scale(0, 600)).await, BTreeMap::new());
}

/// Runs the year with this many brief jobs a day, and returns what has gone wrong with each part.
async fn age(jobs: u32) -> BTreeMap<&'static str, String> {
    let days = zmesh_base::tier::scale(WARM_UP_DAYS + 2 * COMPARED_DAYS, 365);
    let mut year = Year::begin().await;
    let start = Instant::now();
    for day in 1..=days {
        year.service_lives_and_dies(day).await;
        year.queues_work(day).await;
        year.queue_is_worked_off(day).await;
        year.reports_are_built(day).await;
        year.mails_are_sent(day).await;
        year.pipeline_runs(day).await;
        year.bucket_is_updated(day).await;
        year.stream_is_worked_off(day).await;
        year.tokens_are_issued(day).await;
        year.programs_start(day).await;
        join_all((0..jobs).map(|number| year.brief_job_runs(day, number))).await;
        for _ in 0..jobs / 15 {
            year.client_falls_silent().await;
        }
        match day % COMPARED_DAYS {
            5 => year.member_restarts().await,
            15 => year.member_is_replaced().await,
            _ => {}
        }
        year.scratch_topic_flickers(start + DAY * day).await;
        year.measure();
    }
    // With the jobs of the full tier, two snapshots are up to two months apart.
    let compared = (days - WARM_UP_DAYS) / 2;
    let mut faults = BTreeMap::new();
    for (part, sizes) in &year.sizes {
        let bounds = |from: u32| {
            let window = &sizes[from as usize..][..compared as usize];
            (*window.iter().min().unwrap(), *window.iter().max().unwrap())
        };
        let (early_low, early) = bounds(WARM_UP_DAYS);
        let (late_low, late) = bounds(days - compared);
        eprintln!("{part}: {early_low} to {early} bytes, then {late_low} to {late}");
        // Sessions and the ids of writes are kept up to a count, which only the jobs of the full tier reach.
        let has_ids = matches!(*part, "sessions" | "idempotency_keys" | DISK);
        let daily = if has_ids && jobs == 0 { 8_000 } else { 0 };
        let has_grown = |early: u64, late: u64| {
            late > early + early / 10 + 1_024 + daily * u64::from(days - WARM_UP_DAYS)
        };
        // The files grow and shrink with each snapshot, so a trend must show at both ends.
        if has_grown(early, late) && (*part != DISK || has_grown(early_low, late_low)) {
            faults.insert(*part, format!("has grown from {early} to {late}: {sizes:?}"));
        } else if *part != DISK && late > PLAN.other / 2 {
            faults.insert(*part, format!("takes {late} bytes of memory for little live data"));
        }
    }
    let kept = year.log().topic("jobs").view().await.unwrap();
    if kept.next - kept.first > 15 {
        faults.insert("jobs", format!("has records of more than five days: {kept:?}"));
    }
    // A leader removes expired tokens after a real day, and the cancelled job of a batch is remembered
    // for a real week. Both are longer than this year.
    sleep(Duration::from_secs((7 * 24 + 1) * 3_600)).await;
    year.measure();
    for part in ["policy", "consumer_groups"] {
        let sizes = &year.sizes[part];
        eprintln!("{part}: {} bytes a week later", sizes[days as usize]);
        if sizes[days as usize] <= sizes[COMPARED_DAYS as usize] {
            faults.remove(part);
        }
    }
    faults
}
