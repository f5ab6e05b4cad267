//! A standby equals its source, whatever commands that has applied, and through a failback.
//!
//! Two clusters of three members take turns as the source. It gets random rows of the command
//! tables, while members and the mirror are killed, and the digests must agree. Then it is lost at a
//! random moment of a sequence of writes, of which the promoted standby must have a prefix.
//!
//! ```text
//! ZMESH_SEEDS=10000 cargo test --profile optimized --test sim cluster::standby::seeds
//! ```

mod restores;
mod sick_members;

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use zmesh::access::{Account, Change};
use zmesh::dump::{Export, Import, ImportError, Reader};
use zmesh::keys::Role;
use zmesh::kv::{self, Eviction, KeyRange, Kv, KvMachine, Limits, Operation, Txn};
use zmesh::log::subjects::{PurgeRange, SubjectFilter, SubjectOptions};
use zmesh::log::{self, Compaction, Log, Record, TopicOptions};
use zmesh::mirror::{self, ClusterMirror, MirrorError, State, What};
use zmesh::replica::Client;
use zmesh::replica::session::IdempotencyKey;
use zmesh::transport::memory::Faults;
use zmesh::{Node, NodeId};
use zmesh_base::{Time, Wall};
use zmesh_log::LogMachine;
use zmesh_replica::{FEATURE_LEVEL, understand_only};
use zmesh_testkit::fuzz::Traffic;
use zmesh_testkit::plan::ms;
use zmesh_testkit::scale;
use zmesh_testkit::trace::Trace;

use super::seeds::Simulation;
use super::site::{MEMBERS, Site};

type Failure = Box<dyn Error + Send + Sync>;

/// Seeds of the full tier.
const SEEDS: u64 = 60;
/// The limit of each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The keys of each transaction in the sequence, which then spans several entries of a standby.
const SEQUENCE_KEYS: usize = 100;
const SEQUENCE_TOPICS: [&str; 3] = ["first", "second", "third"];

/// The rows and names with which a member or a mirror maintains one cluster. Forged ones give it a state that
/// no cluster has.
const UPKEEP: &[&str] = &[
    "_mirror",
    "CompactTopic",
    "ControlMirror",
    "CopyRecords",
    "CopyScheduled",
    "LearnKeys",
    "MoveIndexPage",
    "ReleaseScheduled",
    "RelocateRecords",
    "SetCeiling",
    // The store trusts the length of a restored collection. With 2³² − 1 elements of any of the five
    // kinds, one more would make a header that no dump or mirror accepts.
    "\x01\u{fffd}\u{fffd}\u{fffd}\u{fffd}\0\0\0\0",
    "\x02\u{fffd}\u{fffd}\u{fffd}\u{fffd}\0\0\0\0",
    "\x03\u{fffd}\u{fffd}\u{fffd}\u{fffd}\0\0\0\0",
    "\x04\u{fffd}\u{fffd}\u{fffd}\u{fffd}\0\0\0\0",
    "\x05\u{fffd}\u{fffd}\u{fffd}\u{fffd}\0\0\0\0",
];

const SIMULATION: Simulation<Turns> = Simulation { module: "cluster::standby", run };

/// What a run exercised.
#[derive(Debug, Default)]
struct Turns {
    commands: usize,
    comparisons: usize,
    /// The steps of the sequence that promoted standbys had.
    steps: u64,
}

struct MirrorProcess {
    nodes: [Node; 2],
    task: JoinHandle<MirrorError>,
}

struct Story {
    rng: fastrand::Rng,
    trace: Trace,
    /// The source, and the standby.
    sites: [Site; 2],
    turns: Turns,
}

impl MirrorProcess {
    async fn kill(self) -> Result<(), Failure> {
        self.task.abort();
        let ended = self.task.await;
        for node in &self.nodes {
            node.stop().await;
        }
        match ended {
            Ok(error) => Err(format!("the mirror stopped: {error}").into()),
            Err(error) if error.is_panic() => Err(error.into()),
            Err(_) => Ok(()),
        }
    }
}

impl Story {
    fn new(seed: u64, trace: Trace) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let wall = Wall::set_by_hand(Duration::from_secs(1_600_000_000));
        let sites = [(); 2].map(|()| Site::start(&wall, &mut rng));
        Self { rng, trace, sites, turns: Turns::default() }
    }

    fn mirror(&mut self, replaces: bool) -> MirrorProcess {
        let nodes = self.sites.each_ref().map(|site| site.client(&mut self.rng));
        let mirror = ClusterMirror::new(&nodes[0], &nodes[1]);
        let mirror = if replaces { mirror.replace() } else { mirror };
        MirrorProcess { nodes, task: tokio::spawn(async move { mirror.run().await }) }
    }

    /// Submits random commands to the source until the task is aborted.
    fn traffic(&mut self, node: &Node, omitted: &'static [&'static str]) -> JoinHandle<()> {
        let mut rng = self.rng.fork();
        let trace = self.trace.clone();
        let node = node.clone();
        let groups = self.sites[0].groups;
        tokio::spawn(async move {
            let store = Client::new(&node, kv::SERVICE);
            let logs = Vec::from_iter(
                (0..groups).map(|it| Client::new(&node, zmesh_commands::log::service(it))),
            );
            let mut keys = Traffic::<KvMachine>::without(omitted);
            let mut topics = Traffic::<LogMachine>::without(omitted);
            let mut indexed = Traffic::<LogMachine>::without(omitted);
            let indexed_log = &logs[usize::from(zmesh_commands::log::group_of("s", groups))];
            indexed.submit(indexed_log, "index_command", "s", rng.u64(..)).await;
            for text in ["second_command"].into_iter().chain(std::iter::repeat("command")) {
                let topic = ["t", "t", "u", "v"][rng.usize(..4)];
                let log = &logs[usize::from(zmesh_commands::log::group_of(topic, groups))];
                let (of_keys, of_topics, of_index) = tokio::join!(
                    keys.submit(&store, text, topic, rng.u64(..)),
                    topics.submit(log, "command", topic, rng.u64(..)),
                    indexed.submit(indexed_log, "indexed_command", "s", rng.u64(..)),
                );
                trace.line(format_args!("{topic}: {of_keys:?} {of_topics:?}, s: {of_index:?}"));
                sleep(ms(rng.u64(1..20))).await;
            }
        })
    }

    async fn disturb(&mut self, mirror: MirrorProcess) -> Result<MirrorProcess, Failure> {
        let site = self.rng.usize(..2);
        let member = self.rng.usize(..MEMBERS);
        let kind = self.rng.u8(..4);
        self.trace.line(format_args!("disturbance {kind} of member {member} of site {site}"));
        let site = &mut self.sites[site];
        let pause = ms(self.rng.u64(..2_000));
        match kind {
            0 | 1 => {
                site.kill(member).await;
                sleep(pause).await;
                site.members[member] = site.member(member, &mut self.rng);
            }
            2 => site.network.set_faults(Faults { delay_max: pause / 100, ..Faults::default() }),
            _ => {
                mirror.kill().await?;
                sleep(pause).await;
                return Ok(self.mirror(false));
            }
        }
        Ok(mirror)
    }

    /// Waits until the standby follows, and compares it with the cut that it has.
    async fn compare(&mut self, mirror: &mut MirrorProcess) -> Result<(), Failure> {
        let [source, standby] = mirror.nodes.clone();
        let comparison = async {
            loop {
                sleep(ms(250)).await;
                let reports = zmesh_copies::mirror::reports(&standby).await.unwrap_or_default();
                let is_current = |it: &mirror::Report| {
                    it.state == State::Following && it.behind.is_some_and(|it| it < ms(2_000))
                };
                if reports.first().is_some_and(is_current)
                    && let Ok(comparison) = zmesh_copies::mirror::compare(&source, &standby).await
                    && comparison.is_same_moment
                {
                    return comparison;
                }
            }
        };
        let comparison = tokio::select! {
            biased;
            ended = &mut mirror.task => return Err(format!("the mirror stopped: {}", ended?).into()),
            comparison = timeout(TIMEOUT, comparison) => comparison,
        };
        let differing = comparison.map_err(|_| "the standby does not catch up")?.differing;
        self.turns.comparisons += 1;
        differing
            .is_empty()
            .then_some(())
            .ok_or_else(|| format!("these differ: {differing:?}").into())
    }

    /// Follows the source, loses that, and promotes the standby, which is then the source.
    async fn take_turn(&mut self, turn: u64) -> Result<(), Failure> {
        let node = self.sites[0].client(&mut self.rng);
        let kv = Kv::new(&node).with_timeout(TIMEOUT);
        let log = Log::new(&node).with_timeout(TIMEOUT);
        kv.state().await?;
        // A failback refuses a source without keys.
        let mut mirror = if turn > 0 { Some(self.mirror(true)) } else { None };
        if let Some(mirror) = &mut mirror {
            self.compare(mirror).await?;
        }
        let traffic = self.traffic(&node, UPKEEP);
        sleep(ms(self.rng.u64(..2_000))).await;
        let mut mirror = mirror.unwrap_or_else(|| self.mirror(false));
        for _ in 0..self.rng.u8(1..4) {
            sleep(ms(self.rng.u64(..1_500))).await;
            mirror = self.disturb(mirror).await?;
            if self.rng.bool() {
                self.compare(&mut mirror).await?;
            }
        }
        traffic.abort();
        kv.limits(Limits::default()).await?;
        kv.set_eviction(Eviction::default()).await?;
        self.compare(&mut mirror).await?;

        self.trace.line("the sequence begins");
        let mut writer = tokio::spawn(write_sequence(kv, log, turn));
        if let Ok(ended) = timeout(ms(self.rng.u64(500..3_000)), &mut writer).await {
            return Err(format!("the sequence has ended: {:?}", ended?).into());
        }
        for member in 0..MEMBERS {
            self.sites[0].kill(member).await;
        }
        writer.abort();
        node.stop().await;
        sleep(ms(self.rng.u64(..50))).await;
        mirror.kill().await?;
        self.promote(turn).await?;
        self.sites.swap(0, 1);
        self.sites[1].members =
            (0..MEMBERS).map(|it| self.sites[1].member(it, &mut self.rng)).collect();
        Ok(())
    }

    async fn promote(&mut self, turn: u64) -> Result<(), Failure> {
        // An operator's command may be interrupted, and is then repeated.
        let node = self.sites[1].client(&mut self.rng);
        drop(timeout(ms(self.rng.u64(..200)), mirror::promote_all(&node)).await);
        let promotion = mirror::promote_all(&node).await?;
        if !promotion.is_consistent() {
            return Err(format!("the promotion is not consistent: {}", promotion.to_json()).into());
        }
        let kv = Kv::new(&node);
        let log = Log::new(&node);
        let keys = kv.list(KeyRange::prefix(format!("sequence-{turn}/"))).await?.entries;
        let values = BTreeSet::from_iter(keys.iter().map(|it| it.value.clone()));
        if !(keys.is_empty() || (keys.len(), values.len()) == (SEQUENCE_KEYS, 1)) {
            return Err(format!("a transaction is torn: {} keys of {values:?}", keys.len()).into());
        }
        let mut steps =
            vec![values.first().map_or(Ok(0), |it| String::from_utf8_lossy(it).parse())?];
        for topic in SEQUENCE_TOPICS {
            steps.push(log.topic(format!("{topic}-{turn}")).view().await.map_or(0, |it| it.next));
        }
        if !steps.is_sorted_by(|earlier, later| earlier >= later) || steps[0] > steps[3] + 1 {
            return Err(format!("the source never had the steps {steps:?}").into());
        }
        self.turns.steps += steps[3];
        kv.set(format!("promoted-{turn}"), "yes").await?;
        node.stop().await;
        Ok(())
    }
}

/// Writes each step to the store, and then to one topic after another.
async fn write_sequence(kv: Kv, log: Log, turn: u64) -> Result<(), Failure> {
    for step in 1_u64.. {
        let set = |key| Operation::set(format!("sequence-{turn}/{key:03000}"), step.to_string());
        (0..SEQUENCE_KEYS).map(set).fold(kv.txn(), Txn::then).await?;
        for topic in SEQUENCE_TOPICS {
            sleep(ms(7)).await;
            log.topic(format!("{topic}-{turn}")).append(Record::new(step.to_string())).await?;
        }
        sleep(ms(50)).await;
    }
    Ok(())
}

fn run(seed: u64, trace: Trace) -> Result<Turns, String> {
    fastrand::seed(seed);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(async {
        let start = Instant::now();
        let mut story = Story::new(seed, trace.clone());
        let clock = async {
            loop {
                trace.set_now(Time::from_start(start.elapsed()));
                sleep(ms(10)).await;
            }
        };
        let turns = async {
            for turn in 0..scale(2, 3) {
                story.take_turn(turn).await?;
            }
            Ok::<_, Failure>(())
        };
        tokio::select! {
            biased;
            never = clock => never,
            ended = turns => ended.map_err(|it| it.to_string())?,
        }
        let commands = trace.text().matches("[\"").count();
        Ok(Turns { commands, ..story.turns })
    })
}

#[test]
fn seeds_keep_a_standby_equal_to_its_source() {
    for Turns { commands, comparisons, steps } in SIMULATION.run_seeds(scale(1, SEEDS)) {
        assert!(commands > 20 && comparisons > 2, "{commands}, {comparisons}, {steps}");
    }
}

/// Writes a key and a record, with a cursor.
async fn write_some(node: &Node, name: &str) {
    let topic = Log::new(node).with_timeout(TIMEOUT).topic("orders");
    Kv::new(node).with_timeout(TIMEOUT).set(name.to_owned(), "value").await.unwrap();
    topic.append(Record::new(name.to_owned())).await.unwrap();
    topic.cursor(name).store(1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn standby_of_a_release_stays_usable_through_an_upgrade() {
    understand_only(zmesh_base::feature::LEVEL_FLOOR);
    let mut story = Story::new(0, Trace::default());
    let mut mirror = story.mirror(false);
    let [source, standby] = mirror.nodes.clone();
    write_some(&source, "before").await;
    let copy = Kv::new(&standby).with_timeout(TIMEOUT);
    while Log::new(&standby).topic("orders").cursor("before").load().await.ok().flatten().is_none()
    {
        sleep(ms(250)).await;
    }
    understand_only(FEATURE_LEVEL);
    let upgrade = async {
        for (site, member) in (0..2).flat_map(|site| (0..MEMBERS).map(move |it| (site, it))) {
            story.sites[site].kill(member).await;
            story.sites[site].members[member] = story.sites[site].member(member, &mut story.rng);
            write_some(&source, &format!("during-{site}-{member}")).await;
        }
        story.compare(&mut mirror).await.unwrap();
    };
    let read = async {
        loop {
            assert!(copy.get("before").await.unwrap().is_some());
            let topic = Log::new(&standby).with_timeout(TIMEOUT).topic("orders");
            assert!(topic.view().await.unwrap().next > 0);
            sleep(ms(50)).await;
        }
    };
    tokio::select! {
        () = upgrade => {}
        never = read => never,
    }
    assert!(mirror::promote_all(&standby).await.unwrap().is_consistent());
    write_some(&standby, "after").await;
}

#[tokio::test(start_paused = true)]
async fn comparison_names_the_parts_that_differ() {
    let mut story = Story::new(0, Trace::default());
    let mut mirror = story.mirror(false);
    let [source, standby] = story.sites.each_ref().map(|site| site.client(&mut story.rng));
    write_some(&source, "first").await;
    story.compare(&mut mirror).await.unwrap();
    mirror.kill().await.unwrap();
    let topic = Log::new(&source).topic("orders");
    topic.cursor("first").store(0).await.unwrap();
    Kv::new(&source).set("second", "value").await.unwrap();
    sleep(Duration::from_secs(10)).await;
    let comparison = zmesh_copies::mirror::compare(&source, &standby).await.unwrap();
    assert_eq!(comparison.differing, ["keys", "topic orders: cursors"]);
    assert!(!comparison.is_same_moment);

    let mut dump = Vec::new();
    Export::new(&standby, "zmesh").write(&mut dump, &mut |_, _, _| {}).await.unwrap();
    let refused = Import::new(&standby).merge().check(|| Reader::new(&dump[..])).await;
    assert!(matches!(refused, Err(ImportError::Mirrored { .. })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn dump_outlasts_any_member() {
    let mut story = Story::new(0, Trace::default());
    let node = story.sites[0].client(&mut story.rng);
    write_some(&node, "first").await;
    sleep(Duration::from_secs(2)).await;
    for member in 0..MEMBERS {
        let export = Export::new(&node, "zmesh");
        let mut dump = Vec::new();
        let (begun, mut has_begun) = tokio::sync::mpsc::unbounded_channel();
        let mut progress = |_: &str, _, _| _ = begun.send(());
        let mut writing = Box::pin(export.write(&mut dump, &mut progress));
        tokio::select! {
            biased;
            _ = has_begun.recv() => story.sites[0].kill(member).await,
            ended = &mut writing => panic!("{ended:?}"),
        }
        assert_eq!(writing.await.unwrap().records, 1);
        story.sites[0].members[member] = story.sites[0].member(member, &mut story.rng);
        sleep(Duration::from_secs(5)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn comparison_covers_every_earlier_write() {
    let mut story = Story::new(0, Trace::default());
    let mut mirror = story.mirror(false);
    let [source, standby] = story.sites.each_ref().map(|site| site.client(&mut story.rng));
    write_some(&source, "first").await;
    story.compare(&mut mirror).await.unwrap();
    mirror.kill().await.unwrap();
    Kv::new(&source).set("last", "value").await.unwrap();
    let account = Change::AddIdentity(NodeId::new("hired").unwrap(), Account::new(Role::Client));
    source.access().change([account]).await.unwrap();
    assert_eq!(
        zmesh_copies::mirror::compare(&source, &standby).await.unwrap().differing,
        ["keys", "credentials"]
    );
}

#[tokio::test(start_paused = true)]
async fn interrupted_comparison_does_not_block_an_erasure() {
    let mut story = Story::new(0, Trace::default());
    let mut mirror = story.mirror(false);
    let [source, standby] = story.sites.each_ref().map(|site| site.client(&mut story.rng));
    let topic = Log::new(&source).with_timeout(TIMEOUT).topic("people");
    topic.configure_subjects(SubjectOptions::default()).await.unwrap();
    topic.append(Record::with_key("first", "confidential")).await.unwrap();
    story.compare(&mut mirror).await.unwrap();

    // The comparison asks the mirror's member to keep its next cuts, and never uses them.
    timeout(ms(300), zmesh_copies::mirror::compare(&source, &standby)).await.unwrap_err();
    write_some(&source, "kept").await;
    sleep(Duration::from_secs(3)).await;
    mirror.kill().await.unwrap();

    let site = &story.sites[0];
    assert!(site.stores(b"confidential"));
    topic.purge(SubjectFilter::default(), PurgeRange::Erase(0)).await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(300);
    while site.stores(b"confidential") {
        assert!(Instant::now() < deadline, "the record is still in a file");
        sleep(Duration::from_secs(5)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn replacement_that_would_end_a_credential_for_good_is_refused() {
    let mut story = Story::new(0, Trace::default());
    let [wrong, own] = story.sites.each_ref().map(|site| site.client(&mut story.rng));
    for (node, role) in [(&wrong, Role::Admin), (&own, Role::Client)] {
        write_some(node, "key").await;
        let mut account = Account::new(role);
        account.keys.insert(zmesh::keys::KeyPair::generate().unwrap().public());
        let added = Change::AddIdentity(NodeId::new("billing").unwrap(), account);
        node.access().change([added]).await.unwrap();
    }
    let before = own.access().read().await.unwrap();
    let error = timeout(TIMEOUT, story.mirror(true).task).await.unwrap().unwrap();
    assert!(error.to_string().contains("billing has another role"), "{error}");
    assert_eq!(own.access().read().await.unwrap(), before);
}

#[tokio::test(start_paused = true)]
async fn undo_brings_back_more_than_the_keys() {
    let mut story = Story::new(0, Trace::default());
    let [wrong, own] = story.sites.each_ref().map(|site| site.client(&mut story.rng));
    let kv = Kv::new(&own).with_timeout(TIMEOUT);
    let topic = Log::new(&own).topic("orders");
    for (node, name) in [(&wrong, "theirs"), (&own, "ours")] {
        write_some(node, name).await;
        let rule = format!("{name} read {name}").parse().unwrap();
        node.access().change([Change::Grant(rule)]).await.unwrap();
    }
    let limits = Limits { history_changes_max: 777, ..Limits::default() };
    kv.limits(limits).await.unwrap();
    kv.create_feed("feed", "none/", &topic).await.unwrap();
    kv.txn().then_schedule(&topic, Record::new("later"), Duration::from_secs(3_600)).await.unwrap();
    kv.txn().then_schedule(&topic, Record::new("due"), Duration::from_secs(20)).await.unwrap();
    let pay = || kv.once(IdempotencyKey::new(1, 2));
    pay().add("balance", 100).await.unwrap();
    let feeds = kv.feeds().await.unwrap();
    let rules = own.access().read().await.unwrap().rules;

    let mut mirror = story.mirror(true);
    story.compare(&mut mirror).await.unwrap();
    mirror.kill().await.unwrap();
    for what in [What::Keys(String::new()), What::Topic("orders".to_owned())] {
        zmesh_copies::mirror::undo(&own, &what).await.unwrap();
        sleep(Duration::from_secs(20)).await;
    }
    pay().add("balance", 100).await.unwrap();
    assert_eq!(kv.get("balance").await.unwrap().unwrap().value, "100");
    assert_eq!(
        (kv.feeds().await.unwrap(), own.access().read().await.unwrap().rules),
        (feeds, rules)
    );
    assert_eq!(kv.scheduled_counts().await.unwrap()["orders"], 1);
    assert_eq!(kv.state().await.unwrap().limits.history_changes_max, 777);
    let records = topic.read(0, Default::default()).await.unwrap().records;
    assert_eq!(Vec::from_iter(records.iter().map(|it| &it.record.value)), ["ours", "due"]);
}

#[tokio::test(start_paused = true)]
async fn records_that_fall_due_while_a_replacement_begins_survive_its_undo() {
    const RECORDS: u64 = 600;
    let mut story = Story::new(0, Trace::default());
    let [wrong, own] = story.sites.each_ref().map(|site| site.client(&mut story.rng));
    write_some(&wrong, "theirs").await;
    write_some(&own, "ours").await;
    let kv = Kv::new(&own).with_timeout(TIMEOUT);
    let topic = Log::new(&own).topic("orders");
    for first in (0..RECORDS).step_by(30) {
        let schedule =
            |txn: kv::OutboxTxn, it| txn.then_schedule(&topic, Record::new("due"), ms(10 * it));
        (first..first + 30).fold(kv.txn().into(), schedule).await.unwrap();
    }
    let mut mirror = story.mirror(true);
    story.compare(&mut mirror).await.unwrap();
    mirror.kill().await.unwrap();
    for what in [What::Keys(String::new()), What::Topic("orders".to_owned())] {
        zmesh_copies::mirror::undo(&own, &what).await.unwrap();
        sleep(Duration::from_secs(20)).await;
    }
    assert_eq!(Log::new(&own).topic("orders").view().await.unwrap().next, 1 + RECORDS);
}

#[tokio::test(start_paused = true)]
async fn standby_keeps_no_record_that_its_source_has_compacted() {
    let mut story = Story::new(0, Trace::default());
    let [source, standby] = story.sites.each_ref().map(|site| site.client(&mut story.rng));
    let [topic, copy] =
        [&source, &standby].map(|it| Log::new(it).with_timeout(TIMEOUT).topic("users"));
    let compaction =
        Compaction { tombstones_for: ms(1_000), dirty_percent: 1, ..Compaction::default() };
    topic
        .create(TopicOptions { compaction: Some(compaction), ..TopicOptions::default() })
        .await
        .unwrap();
    topic
        .append_batch(vec![Record::with_key("ada", "1"), Record::with_key("bob", "1")])
        .await
        .unwrap();
    let mut mirror = story.mirror(false);
    story.compare(&mut mirror).await.unwrap();
    mirror.kill().await.unwrap();
    topic.append(Record::with_key("ada", "")).await.unwrap();
    let read = async |topic: &log::Topic| {
        let first = topic.view().await.unwrap().first;
        topic.read(first, Default::default()).await.unwrap().records
    };
    while read(&topic).await.iter().any(|it| it.record.key.as_deref() == Some(b"ada")) {
        topic.append(Record::with_key("other", "1")).await.unwrap();
        sleep(Duration::from_secs(3)).await;
    }
    topic.configure(TopicOptions::default()).await.unwrap();
    let mut mirror = story.mirror(false);
    story.compare(&mut mirror).await.unwrap();
    assert_eq!(read(&copy).await, read(&topic).await);
}

#[tokio::test(start_paused = true)]
async fn standby_over_its_limit_keeps_the_cursors_and_is_promoted() {
    let mut story = Story::new(0, Trace::default());
    let [source, standby] = story.sites.each_ref().map(|site| site.client(&mut story.rng));
    write_some(&source, "reader").await;
    Kv::new(&source).set("large", vec![0; 2 << 20]).await.unwrap();
    Kv::new(&source).limits(Limits { bytes_max: 1 << 20, ..Limits::default() }).await.unwrap();
    let mut mirror = story.mirror(false);
    story.compare(&mut mirror).await.unwrap();
    mirror.kill().await.unwrap();
    let topic = Log::new(&standby).topic("orders");
    topic.cursor("reader").store(0).await.unwrap_err();
    topic.cursor("local").store(0).await.unwrap();
    let promotion = mirror::promote_all(&standby).await.unwrap();
    assert!(promotion.is_consistent() && promotion.mirrors.len() == 2, "{promotion:?}");
    assert_eq!(topic.cursor("reader").load().await.unwrap(), Some(1));
}
