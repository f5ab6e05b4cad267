//! The bank over several clusters. While it works, a standby mirrors it, and sometimes a further one
//! mirrors the standby. Then it moves: by a promotion, a failback, or the restore of a backup.
//!
//! In a second story, the keys and each topic have separate mirrors instead.
//!
//! A move may lose the latest transfers. What remains must be one state, in which every transfer is
//! processed once, whole and in order.
//!
//! ```text
//! ZMESH_SEEDS=10000 cargo test --profile optimized --test sim cluster::bank::failover::seeds
//! ```

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use zmesh::dump::{Counts, Export, Import, Reader};
use zmesh::host::Host;
use zmesh::kv::Kv;
use zmesh::log::groups::GroupOptions;
use zmesh::log::{Log, Start};
use zmesh::mirror::{self, ClusterMirror, Mirror, MirrorError, Promotion, State, What};
use zmesh::replica::ReplicaSettings;
use zmesh::transport::memory::{Faults, Network};
use zmesh::{Address, Node};
use zmesh_base::{Time, Wall};
use zmesh_client::internals::*;
use zmesh_client::kv::OutboxCommand;
use zmesh_commands::kv::table::AddFeed;
use zmesh_mesh::internals::*;
use zmesh_node::internals::*;
use zmesh_server::internals::*;
use zmesh_storage::wal::MemoryDisk;
use zmesh_testkit::plan::ms;
use zmesh_testkit::scale;
use zmesh_testkit::trace::Trace;
use zmesh_transport::transport::Options;

use super::books::{Bank, GROUP, RECEIPTS, REMINDERS, STATEMENTS, TRANSFERS};
use crate::cluster::seeds::Simulation;

type Failure = Box<dyn Error + Send + Sync>;

/// Seeds of the full tier.
const SEEDS: u64 = 100;
const MOVES: usize = 3;
const TOPICS: [&str; 4] = [TRANSFERS, RECEIPTS, REMINDERS, STATEMENTS];
/// The limit of each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long separate mirrors get to find each other. Until then, a promotion reports `unmatched`.
const COORDINATION: Duration = Duration::from_secs(10);

const SIMULATION: Simulation<Moves> = Simulation { module: "cluster::bank::failover", run };

/// What a run exercised.
#[derive(Clone, Copy, Debug, Default)]
struct Moves {
    promotions: usize,
    chained: usize,
    failbacks: usize,
    restores: usize,
    standby_restores: usize,
    /// Promotions with an expected warning, after which the bank restores a backup instead.
    warnings: usize,
    transfers: usize,
}

/// A cluster of one member, on a network of its own.
struct Office {
    network: Network,
    wall: Wall,
    disk: MemoryDisk,
    member: (Node, Host),
}

/// A process with its nodes.
#[derive(Default)]
struct Process {
    nodes: Vec<Node>,
    tasks: JoinSet<Option<MirrorError>>,
}

struct Story {
    rng: fastrand::Rng,
    bank: Bank,
    wall: Wall,
    /// The active cluster, then its standbys.
    offices: Vec<Office>,
    /// The mirror of each standby.
    mirrors: Vec<Process>,
    is_separate: bool,
    is_closing: Arc<AtomicBool>,
    moves: Moves,
}

fn address() -> Address {
    Address::tcp("memory", 7_000)
}

impl Office {
    fn open(wall: &Wall, rng: &mut fastrand::Rng) -> Self {
        let network = Network::new(rng.u64(..));
        let disk = MemoryDisk::new();
        Self { member: Self::member(&network, wall, &disk, rng), network, wall: wall.clone(), disk }
    }

    fn member(
        network: &Network,
        wall: &Wall,
        disk: &MemoryDisk,
        rng: &mut fastrand::Rng,
    ) -> (Node, Host) {
        let node = Node::builder("member").seed(rng.u64(..)).wall(wall.clone()).bind(address());
        let node = node.transport(network.transport(Options::default())).start().unwrap();
        let mut settings = ReplicaSettings::new("/data", vec![node.id().clone()]);
        settings.wal.segment_bytes = 1 << 20;
        settings.wal.reserve_bytes = 0;
        let host = Host::start_on(Arc::new(disk.clone()), &node, &settings, 2).unwrap();
        (node, host)
    }

    fn client(&self, rng: &mut fastrand::Rng) -> Node {
        let node =
            Node::builder(format!("c{}", rng.u32(..))).seed(rng.u64(..)).wall(self.wall.clone());
        node.transport(self.network.transport(Options::default()))
            .connect(address())
            .start()
            .unwrap()
    }

    async fn close(&self) {
        self.member.1.close().await;
        self.member.0.stop().await;
    }

    async fn restart(&mut self, rng: &mut fastrand::Rng) {
        self.close().await;
        sleep(ms(rng.u64(..1_000))).await;
        self.member = Self::member(&self.network, &self.wall, &self.disk, rng);
    }
}

impl Process {
    /// Ends it at any point. Fails if it was a mirror that had stopped by itself.
    async fn kill(mut self) -> Result<(), Failure> {
        self.tasks.abort_all();
        let mut stopped = None;
        while let Some(ended) = self.tasks.join_next().await {
            match ended {
                Err(error) if error.is_panic() => return Err(error.into()),
                ended => stopped = stopped.or_else(|| ended.ok().flatten()),
            }
        }
        for node in &self.nodes {
            node.stop().await;
        }
        stopped.map_or(Ok(()), |error| Err(format!("a mirror stopped: {error}").into()))
    }
}

impl Story {
    fn note(&self, what: impl std::fmt::Display) {
        self.bank.trace.line(what);
    }

    fn hire(&mut self) -> Process {
        let mut staff = Process::default();
        for _ in 0..2 {
            let node = self.offices[0].client(&mut self.rng);
            let (writers, readers) = self.bank.tasks(&node, &self.is_closing, &mut self.rng);
            for task in writers.into_iter().chain(readers) {
                staff.tasks.spawn(async move {
                    task.await;
                    None
                });
            }
            staff.nodes.push(node);
        }
        staff
    }

    /// Starts the mirror from the office `source` to the next.
    fn mirror(&mut self, source: usize, replaces: bool) -> Process {
        let nodes = [source, source + 1].map(|it| self.offices[it].client(&mut self.rng));
        let mut tasks = JoinSet::new();
        if self.is_separate {
            let topics = TOPICS.map(|name| What::Topic(name.to_owned()));
            for what in topics.into_iter().chain([What::Keys(String::new())]) {
                let mirror = Mirror::new(&nodes[0], &nodes[1], what);
                tasks.spawn(async move { Some(mirror.run().await) });
            }
        } else {
            let mirror = ClusterMirror::new(&nodes[0], &nodes[1]);
            let mirror = if replaces { mirror.replace() } else { mirror };
            tasks.spawn(async move { Some(mirror.run().await) });
        }
        Process { nodes: nodes.into(), tasks }
    }

    /// Waits until the staff has created its topics, because a separate mirror needs its topic.
    async fn await_topics(&self) -> Result<(), Failure> {
        let log = Log::new(&self.offices[0].member.0);
        let exist = async {
            for name in TOPICS {
                while log.topic(name).view().await.is_err() {
                    sleep(ms(100)).await;
                }
            }
        };
        Ok(timeout(TIMEOUT, exist).await?)
    }

    /// Does for separate mirrors what a standby does by itself. The feed rests until a promotion.
    async fn copy_feed(&self, to: &Node) -> Result<(), Failure> {
        for feed in Kv::new(&self.offices[0].member.0).feeds().await? {
            if feed.copying.is_none() {
                let command = AddFeed { source: to.unique_id(), feed };
                Kv::new(to).change_outbox(&OutboxCommand::AddFeed(command)).await?;
            }
        }
        Ok(())
    }

    /// Adds a standby, and waits for its first complete copy.
    async fn add_standby(&mut self, former: Option<Office>) -> Result<(), Failure> {
        self.note(format_args!("standby {}, failback: {}", self.offices.len(), former.is_some()));
        let replaces = former.is_some();
        let office = former.unwrap_or_else(|| Office::open(&self.wall, &mut self.rng));
        let node = office.member.0.clone();
        let deadline = Instant::now() + TIMEOUT;
        self.offices.push(office);
        let mirror = self.mirror(self.offices.len() - 2, replaces);
        self.mirrors.push(mirror);
        loop {
            sleep(ms(250)).await;
            let reports = zmesh_copies::mirror::reports(&node).await.unwrap_or_default();
            let follows = |name| {
                reports
                    .iter()
                    .any(|it| it.status.what.name() == name && it.state == State::Following)
            };
            let has_reminders = !self.is_separate || follows(REMINDERS);
            if ["", TRANSFERS, RECEIPTS, STATEMENTS].into_iter().all(follows) && has_reminders {
                if self.is_separate {
                    self.copy_feed(&node).await?;
                }
                // The feed follows its topic.
                if !Kv::new(&node).feeds().await?.is_empty() {
                    if self.is_separate {
                        sleep(COORDINATION).await;
                    }
                    return Ok(());
                }
            }
            if Instant::now() > deadline {
                self.mirrors.pop().unwrap().kill().await?;
                return Err(format!("the standby does not catch up: {reports:?}").into());
            }
        }
    }

    /// One fault or change of options, and some time for its effects.
    async fn disturb(&mut self) -> Result<(), Failure> {
        let office = self.rng.usize(..self.offices.len());
        let kind = self.rng.u8(..6);
        self.note(format_args!("disturbance {kind} of office {office}"));
        match kind {
            0 => self.offices[office].restart(&mut self.rng).await,
            1 => {
                let source = self.rng.usize(..self.mirrors.len());
                std::mem::take(&mut self.mirrors[source]).kill().await?;
                sleep(ms(self.rng.u64(..2_000))).await;
                self.mirrors[source] = self.mirror(source, false);
            }
            2 | 3 => {
                let delay_max = ms(self.rng.u64(1..100));
                let loss = self.rng.f64() * 0.05;
                self.offices[office].network.set_faults(Faults {
                    delay_max,
                    loss,
                    ..Faults::default()
                });
            }
            _ => self.change_group(kind == 4).await,
        }
        sleep(ms(self.rng.u64(..2_000))).await;
        Ok(())
    }

    async fn change_group(&mut self, pauses: bool) {
        let group = Log::new(&self.offices[0].member.0).topic(TRANSFERS).group(GROUP);
        let (Ok(status), Ok(policy)) = (group.status().await, group.policy_status().await) else {
            return;
        };
        if pauses {
            drop(group.pause().await);
            sleep(ms(self.rng.u64(..1_000))).await;
            while group.resume().await.is_err() {}
        } else {
            let options =
                GroupOptions { ack_timeout: ms(self.rng.u64(1_000..2_000)), ..status.options };
            drop(group.create_or_configure(Start::First, options, policy.policy).await);
        }
    }

    async fn back_up(&self, office: usize) -> Result<(Vec<u8>, Counts), Failure> {
        let mut text = Vec::new();
        let export = Export::new(&self.offices[office].member.0, "zmesh");
        let counts = export.write(&mut text, &mut |_, _, _| {}).await?;
        Ok((text, counts))
    }

    async fn restore(&mut self, (text, counts): (Vec<u8>, Counts)) -> Result<Office, Failure> {
        self.note(format_args!("restore\n{}", String::from_utf8_lossy(&text)));
        let office = Office::open(&self.wall, &mut self.rng);
        Kv::new(&office.member.0).state().await?;
        Import::new(&office.member.0)
            .run(Reader::new(&text[..])?, counts, &mut |_, _, _| {})
            .await?;
        Ok(office)
    }

    /// Loses the active cluster while the staff works. Returns it if it can become a standby.
    async fn relocate(&mut self, staff: Process) -> Result<Option<Office>, Failure> {
        let chosen = if self.rng.u8(..6) == 0 { 0 } else { self.rng.usize(1..self.offices.len()) };
        let promotes = chosen > 0 && self.rng.u8(..3) > 0;
        self.note(format_args!("move to office {chosen}, by promotion: {promotes}"));
        let backup = self.back_up(if promotes { 0 } else { chosen }).await?;
        sleep(ms(self.rng.u64(..500))).await;
        for mirror in std::mem::take(&mut self.mirrors) {
            mirror.kill().await?;
            sleep(ms(self.rng.u64(..500))).await;
        }
        staff.kill().await?;
        let mut offices = std::mem::take(&mut self.offices);
        let promoted = if promotes { self.promote(offices.remove(chosen)).await? } else { None };
        let fails_back = promoted.is_some() && !self.is_separate && self.rng.bool();
        let former = fails_back.then(|| offices.remove(0));
        self.moves.chained += usize::from(chosen > 1);
        self.moves.failbacks += usize::from(former.is_some());
        self.moves.restores += usize::from(!promotes && chosen == 0);
        self.moves.standby_restores += usize::from(!promotes && chosen > 0);
        for office in offices {
            office.close().await;
        }
        let active = match promoted {
            Some(office) => office,
            None => self.restore(backup).await?,
        };
        // The copy may be from the middle of a pause.
        Log::new(&active.member.0).topic(TRANSFERS).group(GROUP).resume().await?;
        self.offices.push(active);
        Ok(former)
    }

    async fn promote(&mut self, office: Office) -> Result<Option<Office>, Failure> {
        // An operator's command may be interrupted, and is then repeated.
        let node = office.client(&mut self.rng);
        drop(timeout(ms(self.rng.u64(..300)), mirror::promote_all(&node)).await);
        node.stop().await;
        let promotion = mirror::promote_all(&office.member.0).await?;
        self.note(promotion.to_json());
        // A topic is incomplete if it lacks the latest scheduled transfers, which may be lost.
        let is_torn = |it: &Promotion| {
            let lacks_keys = it.is_incomplete && it.next_offset.is_none();
            // That topic is created later than the standby, so its first copy may be unfinished.
            let is_copying = |topic: &String| topic == REMINDERS && !it.not_copied.is_empty();
            let lacks_records = it.waiting_records > 0 || !it.unmatched.keys().all(is_copying);
            lacks_keys || lacks_records || !it.ahead.is_empty()
        };
        if promotion.mirrors.values().any(is_torn) || !promotion.omitted.is_empty() {
            return Err(format!("the promotion is not consistent: {}", promotion.to_json()).into());
        }
        if !promotion.mirrors.values().any(|it| it.may_repeat_jobs || !it.unmatched.is_empty()) {
            self.moves.promotions += 1;
            return Ok(Some(office));
        }
        self.moves.warnings += 1;
        office.close().await;
        Ok(None)
    }

    async fn tell(mut self) -> Result<Moves, Failure> {
        let mut former = None;
        for _ in 0..MOVES {
            let staff = self.hire();
            sleep(ms(self.rng.u64(..3_000))).await;
            if self.is_separate {
                self.await_topics().await?;
            }
            self.add_standby(former.take()).await?;
            if self.rng.u8(..3) == 0 {
                self.add_standby(None).await?;
            }
            for _ in 0..self.rng.u8(..5) {
                self.disturb().await?;
            }
            former = self.relocate(staff).await?;
            self.offices
                .iter()
                .chain(&former)
                .for_each(|it| it.network.set_faults(Faults::default()));
        }
        self.is_closing.store(true, Ordering::Relaxed);
        let _staff = self.hire();
        let node = self.offices[0].member.0.clone();
        let audit = timeout(TIMEOUT, self.bank.clone().audit(node)).await;
        audit.map_err(|_| "not all transfers are processed")??;
        Ok(Moves { transfers: self.bank.counts().transfers, ..self.moves })
    }
}

fn run(seed: u64, trace: Trace) -> Result<Moves, String> {
    run_story(seed, trace, false)
}

fn run_separate(seed: u64) -> Result<Moves, String> {
    run_story(seed, Trace::default(), true)
}

fn run_story(seed: u64, trace: Trace, is_separate: bool) -> Result<Moves, String> {
    fastrand::seed(seed);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(async {
        let mut rng = fastrand::Rng::with_seed(seed);
        let start = Instant::now();
        let wall = Wall::set_by_hand(Duration::from_secs(1_600_000_000));
        let offices = vec![Office::open(&wall, &mut rng)];
        let bank = Bank::that_moves(trace.clone());
        let (mirrors, is_closing, moves) = Default::default();
        let story = Story { rng, bank, wall, offices, mirrors, is_separate, is_closing, moves };
        let clock = async {
            loop {
                trace.set_now(Time::from_start(start.elapsed()));
                sleep(ms(10)).await;
            }
        };
        tokio::select! {
            biased;
            never = clock => never,
            moves = story.tell() => moves.map_err(|it| it.to_string()),
        }
    })
}

#[test]
fn seeds_keep_one_state_through_promotions_and_restores() {
    let reports = SIMULATION.run_seeds(scale(2, SEEDS));
    if reports.len() as u64 >= SEEDS {
        let sum = |count: fn(&Moves) -> usize| reports.iter().map(count).sum::<usize>();
        for (what, sum) in [
            ("promotions", sum(|it| it.promotions)),
            ("moves to a mirror of a mirror", sum(|it| it.chained)),
            ("failbacks", sum(|it| it.failbacks)),
            ("restores", sum(|it| it.restores)),
            ("restores of a standby", sum(|it| it.standby_restores)),
            ("transfers", sum(|it| it.transfers)),
        ] {
            assert!(sum > reports.len() / 10, "{what}: {sum} in {} runs", reports.len());
            println!("{sum} {what}");
        }
        println!("{} promotions with a warning", sum(|it| it.warnings));
    }
}

/// Separate mirrors do not always keep one state, as the manual warns. The seeds 33 and 75 fail the
/// audit after a dump of the target is restored, and with 53 a promotion reports `unmatched`.
#[test]
fn separate_mirrors_keep_one_state_with_these_seeds() {
    for seed in (1..scale(2, 33)).step_by(2) {
        run_separate(seed).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    }
}

/// The releases had these faults: a promotion lost jobs and records, and a restored standby repeated
/// jobs.
#[cfg(feature = "__mutants")]
#[test]
#[ignore = "full tier: searches up to 16 seeds for each fault"]
fn faults_of_the_releases_are_found() {
    use zmesh_copies::mutant::{
        standby_drops_outbox, standby_forgets_jobs, topic_runs_ahead_of_keys,
    };
    let faults: [(_, fn(bool)); 3] = [
        ("a dropped outbox", standby_drops_outbox::plant),
        ("forgotten jobs", standby_forgets_jobs::plant),
        ("a topic ahead of the keys", topic_runs_ahead_of_keys::plant),
    ];
    for (fault, plant) in faults {
        plant(true);
        let found = (1..33).step_by(2).find_map(|seed| Some((seed, run_separate(seed).err()?)));
        plant(false);
        let (seed, failure) = found.unwrap_or_else(|| panic!("{fault} was not found"));
        println!("{fault} is found by seed {seed}: {failure}");
    }
}
