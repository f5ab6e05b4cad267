//! Fills a member's memory and its disk. Each time, it must refuse clearly, stay alive, restart, and
//! recover through zmesh's own commands.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use zmesh::kv::{Kv, Limits, Operation};
use zmesh::log::subjects::{PurgeRange, SubjectFilter, SubjectOptions};
use zmesh::log::{Log, Record, TopicOptions};
use zmesh::replica::Acks;
use zmesh::replica::session::IdempotencyKey;
use zmesh::{ErrorCode, Node};
use zmesh_testkit::processes::Processes;
use zmesh_testkit::small_disk::SmallDisk;
use zmesh_testkit::waiting::until;

use super::memory::peak_mib;
use super::nodes::Served;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A full disk is retried until the timeout.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const MEMORY_MIB: u64 = 128;

/// A member, and a client of it.
struct Member {
    served: Served,
    flags: &'static [&'static str],
    client: Node,
    cgroup: Option<MemoryGroup>,
}

/// A kernel limit on the memory of a process, in a cgroup below that of the test.
struct MemoryGroup(PathBuf);

impl MemoryGroup {
    /// Returns `None` if that is not permitted. The peak of the process is checked either way.
    fn confine(pid: u32) -> Option<Self> {
        let own = std::fs::read_to_string("/proc/self/cgroup").ok()?;
        let version_1 = own.lines().find_map(|line| line.split_once(":memory:"));
        let (parent, file) = match version_1 {
            Some((_, path)) => (format!("memory{path}"), "memory.limit_in_bytes"),
            None => (own.trim().strip_prefix("0::/")?.to_owned(), "memory.max"),
        };
        let group = Self(PathBuf::from(format!("/sys/fs/cgroup/{parent}/zmesh-test-{pid}")));
        std::fs::create_dir(&group.0).ok()?;
        std::fs::write(group.0.join(file), (MEMORY_MIB << 20).to_string()).ok()?;
        std::fs::write(group.0.join("cgroup.procs"), pid.to_string()).ok().map(|()| group)
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        drop(std::fs::remove_dir(&self.0));
    }
}

impl Member {
    fn start(dir: tempfile::TempDir, flags: &'static [&'static str]) -> Self {
        let served =
            Served::start_in(dir, &[&["--data-dir", "data", "--log-groups", "1"], flags].concat());
        let is_limited = flags.contains(&"--memory-max");
        let cgroup = is_limited.then(|| MemoryGroup::confine(served.pid())).flatten();
        let socket = format!("ipc://{}", served.dir().join("socket").display());
        // A handle may keep the client from before a restart alive, and that would keep its name.
        let name = format!("client-{}", served.pid());
        let client = Node::builder(name).connect(socket).start().unwrap();
        Self { served, flags, client, cgroup }
    }

    fn kv(&self) -> Kv {
        Kv::new(&self.client).with_timeout(TIMEOUT)
    }

    fn log(&self) -> Log {
        Log::new(&self.client).with_timeout(TIMEOUT)
    }

    /// Kills the member, which must still be alive and within its memory.
    fn kill(self) -> tempfile::TempDir {
        let peak = peak_mib(self.served.pid());
        assert!(!self.flags.contains(&"--memory-max") || peak < MEMORY_MIB, "{peak} MiB");
        let dir = self.served.kill();
        drop(self.cgroup);
        dir
    }

    fn restart(self) -> Self {
        let flags = self.flags;
        Self::start(self.kill(), flags)
    }

    /// Waits until the reserve covers this many bytes of records. It follows a burst by a second.
    async fn await_reserve(&self, record_bytes: u64) {
        const UNRESERVED_BYTES: u64 = 4 << 20;
        until("the reserve", async || {
            let status = self.served.json(&["status"]);
            let figure = |name: &str| status["resources"][name].as_u64();
            let disk = rustix::fs::statvfs(self.served.dir().join("data")).unwrap();
            let unreserved = figure("disk_spare_bytes")? + UNRESERVED_BYTES;
            let is_held = disk.f_bavail * disk.f_frsize <= unreserved;
            (figure("topic_bytes")? >= record_bytes && is_held).then_some(())
        })
        .await;
    }

    /// Appends to these topics in turn until the disk is full. Returns the number of rounds.
    async fn fill_disk(&self, topics: &[&str]) -> u64 {
        let log = self.log().with_timeout(REFUSAL_TIMEOUT);
        for round in 0..10_000 {
            for topic in topics {
                match log.topic((*topic).to_owned()).append(Record::new(vec![7; 200_000])).await {
                    Err(error) if error.code() == ErrorCode::NoSpace => return round,
                    appended => drop(appended.unwrap()),
                }
            }
        }
        panic!("the disk does not fill up");
    }
}

/// Repeats a write until it is refused for lack of memory. Returns how many succeeded.
async fn until_refused(write: impl AsyncFn(u64) -> Result<(), ErrorCode>) -> u64 {
    for count in (0..2_000_000).step_by(50) {
        let results = join_all((count..count + 50).map(|number| write(number))).await;
        if let Some(position) = results.iter().position(Result::is_err) {
            assert_eq!(results[position], Err(ErrorCode::QuotaExceeded));
            return count + position as u64;
        }
    }
    panic!("memory does not run out");
}

fn small_member(flags: &'static [&'static str]) -> Member {
    Member::start(tempfile::tempdir().unwrap(), flags)
}

#[tokio::test]
#[ignore = "full tier: fills the memory"]
async fn each_kind_of_write_is_refused_before_memory_runs_out_and_can_be_undone() {
    let member = small_member(&["--memory-max", "128MiB"]);
    let kv = member.kv();
    let log = member.log();
    until("the ceiling", async || kv.usage().await.ok()?.ceiling).await;
    let set =
        async |n| kv.set(format!("k/{n}"), vec![0; 1_000]).await.map(drop).map_err(|it| it.code());
    assert!(until_refused(set).await > 10_000);
    let schedule = async |_| {
        let reminders = log.topic("reminders");
        reminders
            .append_batch(vec![Record::new("x"); 100])
            .deliver_after(DAY)
            .await
            .map(drop)
            .map_err(|it| it.code())
    };
    assert!(until_refused(schedule).await > 500);
    let create = async |n| {
        let topic = log.topic(format!("t{n}"));
        topic.create(TopicOptions::default()).await.map(drop).map_err(|it| it.code())
    };
    assert!(until_refused(create).await > 100, "a full account leaves each part a share");
    let grant = async |_| kv.grant(DAY).await.map(drop).map_err(|it| it.code());
    assert!(until_refused(grant).await > 1_000);

    let member = member.restart();
    let kv = member.kv();
    let log = member.log();
    assert!(kv.get("k/0").await.unwrap().is_some());
    assert!(log.topic("reminders").scheduled_count().await.unwrap() > 50_000);
    log.topic("reminders").delete().await.unwrap();
    kv.clear("k/0").await.unwrap();
    until("memory for a lease", async || kv.grant(DAY).await.ok()).await;
    member.kill();
}

#[tokio::test]
#[ignore = "full tier: fills the memory"]
async fn idempotency_keys_are_refused_rather_than_forgotten_early() {
    let member = small_member(&["--memory-max", "128MiB"]);
    let pay = async |kv: &Kv, number: u64| {
        let once = kv.once(IdempotencyKey::new(number.into(), 0));
        once.txn().then(Operation::add("paid", 1)).await.map(drop).map_err(|it| it.code())
    };
    let kv = member.kv();
    until("the ceiling", async || kv.usage().await.ok()?.ceiling).await;
    assert!(until_refused(async |number| pay(&kv, number).await).await > 70_000);
    let paid = kv.get("paid").await.unwrap().unwrap().value;

    let member = member.restart();
    pay(&member.kv(), 0).await.unwrap();
    assert_eq!(member.kv().get("paid").await.unwrap().unwrap().value, paid);

    let member =
        Member::start(member.kill(), &["--memory-max", "128MiB", "--idempotency-ttl", "1s"]);
    let kv = member.kv();
    until("memory for a key", async || pay(&kv, u64::MAX).await.ok()).await;
    member.kill();
}

#[tokio::test]
#[ignore = "full tier: fills the memory"]
async fn subjects_are_refused_before_memory_runs_out_and_can_be_purged() {
    let member = small_member(&["--memory-max", "128MiB"]);
    until("the ceiling", async || member.kv().usage().await.ok()?.ceiling).await;
    let topic = member.log().topic("devices");
    topic.configure_subjects(SubjectOptions::default()).await.unwrap();
    let append = async |batch| {
        let records = (0..20).map(|number| Record::with_key(format!("{batch}.{number}"), "x"));
        topic.append_batch(Vec::from_iter(records)).await.map(drop).map_err(|it| it.code())
    };
    assert!(until_refused(append).await > 2_000);
    let records = topic.subject_status().await.unwrap().records;

    let member = member.restart();
    let topic = member.log().topic("devices");
    assert!(topic.last_of("0.0").await.unwrap().is_some());
    let purged = topic.purge(SubjectFilter::default(), PurgeRange::Keep(1)).await.unwrap();
    assert_eq!(purged, records - 1);
    until("memory for a subject", async || topic.append(Record::new("x")).await.ok()).await;
    member.kill();
}

#[tokio::test]
async fn responses_of_idle_clients_stay_within_memory_and_evict_no_key() {
    let member = small_member(&["--memory-max", "128MiB"]);
    member.kv().set("catalogue", vec![b'x'; 3_000_000]).await.unwrap();
    until("the ceiling", async || member.kv().usage().await.ok()?.ceiling).await;
    let load = async |kv: Kv| {
        kv.txn().then(Operation::add("loads", 1)).then(Operation::get("catalogue")).await
    };
    let keyed = |number| member.kv().once(IdempotencyKey::new(number, 0));
    let mut idle = Vec::new();
    for number in 0..40 {
        let kv = member.kv();
        join_all((0..9).map(|_| kv.set("up", "1").into_future())).await;
        load(kv.clone()).await.unwrap();
        load(keyed(number)).await.unwrap();
        idle.push(kv);
    }
    let repeated = load(keyed(0)).await.unwrap_err();
    assert_eq!(repeated.code(), ErrorCode::AlreadyApplied, "{repeated}");
    assert_eq!(member.kv().get("loads").await.unwrap().unwrap().value, "80");
    member.restart().kill();
}

fn member_on_small_disk() -> (SmallDisk, Member) {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(dir.path().join("data"), "80m");
    (disk, Member::start(dir, &["--segment-bytes", "8MiB"]))
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn deleted_topic_gives_its_space_back_although_another_lies_between_its_records() {
    let (_disk, member) = member_on_small_disk();
    let rounds = member.fill_disk(&["keep", "keep", "drop"]).await;
    assert!(rounds > 50, "{rounds}");
    member.kv().set("lock", "the store still works").await.unwrap();
    let resources = &member.served.json(&["status"])["resources"];
    assert!(resources["growing_topics"]["keep"].as_u64().is_some(), "{resources}");

    let member = member.restart();
    let log = member.log();
    log.topic("drop").delete().await.unwrap();
    for _ in 0..rounds / 2 {
        log.topic("new").append(Record::new(vec![7; 200_000])).await.unwrap();
    }
    let last = log.topic("keep").read(2 * rounds - 1, Default::default()).await.unwrap();
    let first = log.topic("keep").read(0, Default::default()).await.unwrap();
    assert_eq!((first.records[0].value().len(), last.records[0].value().len()), (200_000, 200_000));
    member.kill();
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn tenth_of_the_topics_makes_room_on_a_disk_that_another_program_has_filled() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(dir.path().join("data"), "200m");
    let member = Member::start(dir, &["--segment-bytes", "8MiB"]);
    let topics = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    let append = async |member: &Member, topic: &str| {
        member.log().topic(topic.to_owned()).append(Record::new(vec![7; 200_000])).await.unwrap();
    };
    for topic in topics.iter().cycle().take(700) {
        append(&member, topic).await;
    }
    member.await_reserve(700 * 200_000).await;
    disk.fill();
    member.fill_disk(&topics).await;

    let member = member.restart();
    member.log().topic("4").delete().await.unwrap();
    for _ in 0..20 {
        append(&member, "new").await;
    }
    let first = member.log().topic("0").read(0, Default::default()).await.unwrap();
    assert_eq!(first.records[0].value().len(), 200_000);
    member.kill();
}

/// Relocating a full command of each topic before any space returns would take more than the reserve.
#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn one_of_many_topics_makes_room_on_a_disk_that_another_program_has_filled() {
    let (disk, member) = member_on_small_disk();
    let topics = Vec::from_iter((0..30).map(|number| member.log().topic(number.to_string())));
    for round in 0..40 {
        for (number, topic) in topics.iter().enumerate() {
            let bytes = if number == 7 { 200_000 } else { 30_000 };
            topic.append(Record::new(vec![round; bytes])).await.unwrap();
        }
    }
    member.await_reserve(40 * (200_000 + 29 * 30_000)).await;
    disk.fill();
    member.fill_disk(&["7"]).await;
    topics[7].delete().await.unwrap();
    for _ in 0..10 {
        topics[0].append(Record::new(vec![7; 200_000])).await.unwrap();
    }
    let last = topics[29].read(39, Default::default()).await.unwrap();
    assert_eq!(last.records[0].value()[..], [39; 30_000]);
    member.kill();
}

/// Each deletion takes as much log as it frees, and the history keeps what it has deleted.
#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn long_keys_are_deleted_on_a_disk_that_another_program_has_filled() {
    let (disk, member) = member_on_small_disk();
    let keys = |batch: u32| (0..100).map(move |number| format!("{batch}/{number:03900}"));
    let kv = member.kv();
    let filler = member.kv().with_timeout(REFUSAL_TIMEOUT);
    let mut batches = 0;
    while keys(batches)
        .fold(filler.txn(), |txn, key| txn.then(Operation::set(key, "x")))
        .await
        .is_ok()
    {
        batches += 1;
    }
    disk.fill();
    for batch in 0..=batches {
        keys(batch).fold(kv.txn(), |txn, key| txn.then(Operation::clear(key))).await.unwrap();
    }
    kv.set("large", vec![7; 4_000_000]).await.unwrap();
    member.kill();
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn keys_expire_on_a_full_disk_and_give_their_space_back() {
    let (_disk, member) = member_on_small_disk();
    let kv = member.kv();
    let filler = member.kv().with_timeout(REFUSAL_TIMEOUT);
    let lease = kv.grant(Duration::from_secs(20)).await.unwrap();
    let mut count = 0;
    while filler.set(format!("k/{count}"), vec![7; 500_000]).lease(lease.id).await.is_ok() {
        count += 1;
    }
    kv.set("large", vec![7; 4_000_000]).await.unwrap();
    member.kill();
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn deleted_keys_give_their_space_to_topics() {
    let (_disk, member) = member_on_small_disk();
    let kv = member.kv();
    let log = member.log();
    kv.limits(Limits { history_bytes_max: 1 << 20, ..Limits::default() }).await.unwrap();
    let filler = member.kv().with_timeout(REFUSAL_TIMEOUT);
    let mut count = 0;
    while filler.set(format!("k/{count}"), vec![7; 200_000]).await.is_ok() {
        count += 1;
    }
    member.fill_disk(&["events"]).await;
    // These deletions free nothing, and take more space than the last segment has.
    for number in 0..600 {
        kv.clear(format!("absent/{number:04000}")).await.unwrap();
    }
    // This one is larger than what is kept for them.
    let long = (0..100).map(|number| Operation::clear(format!("absent/{number:04000}")));
    long.fold(kv.txn(), |txn, clear| txn.then(clear)).await.unwrap();
    for number in 0..count {
        kv.clear(format!("k/{number}")).await.unwrap();
    }
    for _ in 0..50 {
        log.topic("events").append(Record::new(vec![7; 200_000])).await.unwrap();
    }
    member.kill();
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn retention_frees_a_disk_that_another_program_has_filled() {
    let (disk, member) = member_on_small_disk();
    for _ in 0..150 {
        member.log().topic("events").append(Record::new(vec![7; 200_000])).await.unwrap();
    }
    disk.fill();
    member.fill_disk(&["events"]).await;

    let member = member.restart();
    let events = member.log().topic("events");
    let options = TopicOptions { age: Some(Duration::from_secs(1)), ..TopicOptions::default() };
    events.configure(options).await.unwrap();
    for _ in 0..50 {
        events.append(Record::new(vec![7; 200_000])).await.unwrap();
    }
    member.kill();
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn purged_subject_gives_its_space_back_behind_a_record_that_stays() {
    let (_disk, member) = member_on_small_disk();
    let topic = member.log().topic("events");
    topic.configure_subjects(SubjectOptions::default()).await.unwrap();
    topic.append(Record::with_key("kept", "x")).await.unwrap();
    let rounds = member.fill_disk(&["events"]).await;

    let member = member.restart();
    let topic = member.log().topic("events");
    topic.purge(SubjectFilter::new(["events"]), PurgeRange::Keep(0)).await.unwrap();
    for _ in 0..rounds / 2 {
        topic.append(Record::new(vec![7; 200_000])).await.unwrap();
    }
    assert!(topic.last_of("kept").await.unwrap().is_some());
    member.kill();
}

/// The member's disk fills up with the entries that it has missed. It cannot reach the command that
/// frees space, so it must be able to install a snapshot.
#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn lagging_member_with_a_full_disk_catches_up_once_the_topics_are_trimmed() {
    let mut cluster = Processes::describe(3, &[]);
    let disk = SmallDisk::mount(cluster.data_dir(2), "300m");
    for number in 0..3 {
        cluster.spawn(number).await;
    }
    let client = cluster.client("client", 0).await;
    let log = Log::new(&client).with_timeout(TIMEOUT);
    let topics: Vec<_> = (0..8).map(|number| log.topic(format!("t{number}"))).collect();
    let append_to_all = async |rounds| {
        for topic in topics.iter().cycle().take(rounds * topics.len()) {
            topic.append(Record::new(vec![7; 500_000])).await.unwrap();
        }
    };
    append_to_all(10).await;
    cluster.kill(2).await;
    disk.fill();
    append_to_all(30).await;
    cluster.spawn(2).await;
    let is_full = || std::fs::read_to_string(cluster.log(2)).unwrap().contains("no space left");
    until("the member's disk is full", async || is_full().then_some(())).await;

    for topic in &topics {
        topic.trim(36).await.unwrap();
    }
    // If the member has got some of the records that stay, relocating those needs a quorum.
    let record = [Record::new("x")];
    let all = Acks::All { min_insync: 3 };
    for topic in &topics {
        until("the member is in sync", async || topic.append_with(&record, all).await.ok()).await;
    }
    cluster.kill(1).await;
    append_to_all(1).await;
    Kv::new(&client).with_timeout(TIMEOUT).set("lock", "the store works too").await.unwrap();
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn member_whose_disk_the_store_has_outgrown_catches_up_once_the_keys_are_deleted() {
    let mut cluster = Processes::describe(3, &["--log-groups", "0", "--segment-bytes", "8MiB"]);
    let _disk = SmallDisk::mount(cluster.data_dir(2), "60m");
    for number in 0..3 {
        cluster.spawn(number).await;
    }
    let client = cluster.client("client", 0).await;
    let kv = Kv::new(&client).with_timeout(TIMEOUT);
    for number in 0..150 {
        kv.set(format!("k/{number}"), vec![7; 500_000]).await.unwrap();
    }
    for number in 0..150 {
        kv.clear(format!("k/{number}")).await.unwrap();
    }
    kv.limits(Limits { history_bytes_max: 1 << 20, ..Limits::default() }).await.unwrap();
    let is_reset = || std::fs::read_to_string(cluster.log(2)).unwrap().contains("from a snapshot");
    until("the member installs a snapshot", async || is_reset().then_some(())).await;
    cluster.kill(1).await;
    kv.set("lock", "needs the small member").await.unwrap();
}

/// The member has some of the records that stay, so the leader's log continues where its own ends.
#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn member_whose_disk_a_topic_has_outgrown_catches_up_once_that_is_trimmed() {
    for has_new_leader in [false, true] {
        outgrow_and_trim(has_new_leader).await;
    }
}

async fn outgrow_and_trim(has_new_leader: bool) {
    let mut cluster = Processes::describe(3, &["--log-groups", "1", "--segment-bytes", "8MiB"]);
    let _disk = SmallDisk::mount(cluster.data_dir(2), "120m");
    for number in 0..3 {
        cluster.spawn(number).await;
    }
    let client = cluster.client("client", 0).await;
    let topic = Log::new(&client).with_timeout(TIMEOUT).topic("events");
    let append = async || topic.append(Record::new(vec![7; 500_000])).await.unwrap();
    let mut records = 0;
    while !std::fs::read_to_string(cluster.log(2)).unwrap().contains("no space left") {
        append().await;
        records += 1;
    }
    for _ in 0..10 {
        append().await;
    }
    // A new leader does not know where the member's log ends.
    for number in (0..2).filter(|_| has_new_leader) {
        cluster.kill(number).await;
        cluster.spawn(number).await;
    }
    topic.trim(records - 60).await.unwrap();
    let is_reset = || std::fs::read_to_string(cluster.log(2)).unwrap().contains("from a snapshot");
    until("the member installs a snapshot", async || is_reset().then_some(())).await;
    cluster.kill(1).await;
    append().await;
}
