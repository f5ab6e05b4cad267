//! The fixture of a chaos scenario: processes, the proxies between them, and the load.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;
use zmesh::replica::Admin;
use zmesh_testkit::oracle::Counts;
use zmesh_testkit::processes::{DEADLINE, Processes};
use zmesh_testkit::shim::Shim;
use zmesh_testkit::small_disk::SmallDisk;

use crate::load::Load;
use crate::namespaces::Namespaces;
use crate::proxy::Proxy;
use crate::restores::restore;

/// Serializes the scenarios, which would only slow each other down on the same CPUs.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// The number of operations that must succeed during each fault, and before the next one.
pub(crate) const OPERATIONS_PER_STEP: u64 = 100;
/// Low limits, so that snapshots are taken and new files are created during faults.
const FLAGS: [&str; 6] =
    ["--log-groups", "1", "--snapshot-entries", "500", "--hash-interval", "500ms"];

pub(crate) struct Scenario {
    pub(crate) load: Load,
    /// Dropped before the disks, which are busy while the processes run.
    pub(crate) cluster: Processes,
    pub(crate) disks: Vec<SmallDisk>,
    pub(crate) namespaces: Option<Namespaces>,
    pub(crate) proxies: BTreeMap<(usize, usize), Proxy>,
    pub(crate) shims: Vec<Shim>,
    pub(crate) rng: fastrand::Rng,
    _only: MutexGuard<'static, ()>,
}

/// Three election timeouts. The default timeout is between 300 and 600 ms.
pub(crate) const FAILOVER_MAX: Duration = Duration::from_millis(3 * 600);
/// The number of attempts at a check that a busy machine can make fail.
const ATTEMPTS: usize = 4;
/// In a long run, at most one attempt in this many may fail.
const ATTEMPTS_PER_FAILURE: u64 = 10;
/// The number of rounds or attempts from which a run is long enough for statistical checks.
const LONG: u64 = 50;

/// How often each scenario injects its fault.
pub(crate) fn rounds(usual: u64) -> u64 {
    std::env::var("ZMESH_CHAOS_ROUNDS").map_or(usual, |text| text.parse().unwrap())
}

/// Whether the run is long enough for statistical checks.
pub(crate) fn is_long() -> bool {
    rounds(1) >= LONG
}

/// The number of processes.
fn processes() -> usize {
    std::env::var("ZMESH_CHAOS_PROCESSES").map_or(3, |text| text.parse().unwrap())
}

/// The binary of an older build.
pub(crate) fn older_build() -> PathBuf {
    std::env::var_os("ZMESH_CHAOS_OLDER").expect("ZMESH_CHAOS_OLDER is set").into()
}

/// The requirements of a scenario.
#[derive(Clone, Copy, Default)]
pub(crate) struct Requirements {
    /// Whether the links are encrypted.
    pub(crate) keys: bool,
    pub(crate) proxies: bool,
    pub(crate) shims: bool,
    pub(crate) files_max: Option<u32>,
    /// Whether the members start with the older build.
    pub(crate) older: bool,
    /// Whether each member gets a network namespace.
    pub(crate) namespaces: bool,
    /// The size limit of each disk, if any.
    pub(crate) disk: Option<&'static str>,
    /// The shortest timeout of the load's operations.
    pub(crate) timeout_min: Duration,
}

impl Scenario {
    pub(crate) async fn start(name: &'static str, requirements: Requirements) -> Self {
        Self::start_from(name, requirements, None).await
    }

    /// Starts a scenario, and restores `dump` before the load begins.
    pub(crate) async fn start_from(
        name: &'static str,
        requirements: Requirements,
        dump: Option<&Path>,
    ) -> Self {
        // A test keeps its core between two scenarios, so the lock must come second.
        zmesh_testkit::claim_core();
        let only = ONE_AT_A_TIME.lock().await;
        let count = processes();
        let mut cluster = Processes::describe(count, &FLAGS);
        cluster.files_max = requirements.files_max;
        if requirements.keys {
            cluster.generate_keys();
        }
        let mut proxies = BTreeMap::new();
        let mut shims = Vec::new();
        if requirements.proxies {
            for (from, to) in pairs(count) {
                let proxy = Proxy::to(cluster.address(to)).await;
                cluster.route_through(from, to, proxy.address.clone());
                proxies.insert((from, to), proxy);
            }
        }
        if requirements.shims {
            for number in 0..count {
                let shim = Shim::new(cluster.data_dir(number).with_extension("shim"));
                cluster.set_environment(number, shim.environment());
                shims.push(shim);
            }
        }
        let namespaces = requirements.namespaces.then(|| Namespaces::make(count));
        if let Some(namespaces) = &namespaces {
            cluster.move_to_namespaces(
                (0..count).map(|it| (namespaces.name(it), namespaces.host(it))),
            );
        }
        let disks = requirements.disk.map_or_else(Vec::new, |size| {
            (0..count).map(|it| SmallDisk::mount(cluster.data_dir(it), size)).collect()
        });
        for number in 0..count {
            cluster.set_build(number, requirements.older.then(older_build));
            cluster.spawn(number).await;
        }
        if let Some(dump) = dump {
            restore(&cluster, dump).await;
        }
        let load = Load::start(name, &cluster, 1, requirements.timeout_min).await;
        Self {
            load,
            cluster,
            disks,
            namespaces,
            proxies,
            shims,
            rng: fastrand::Rng::with_seed(1),
            _only: only,
        }
    }

    pub(crate) async fn leader(&self) -> usize {
        self.cluster.leader(&self.load.nodes[0], None).await
    }

    pub(crate) fn all(&self) -> std::ops::Range<usize> {
        0..self.cluster.count()
    }

    /// The member after `number`, wrapping around.
    pub(crate) fn after(&self, number: usize) -> usize {
        (number + 1) % self.cluster.count()
    }

    /// All members except `number`.
    pub(crate) fn others(&self, number: usize) -> impl Iterator<Item = usize> + use<> {
        self.all().filter(move |other| *other != number)
    }

    /// Records the event `after` in the trace, and waits until the load has made progress.
    pub(crate) async fn wait_for_progress(&self, after: &str) -> Duration {
        self.load.record(after);
        self.load.wait_for_progress(OPERATIONS_PER_STEP).await
    }

    /// Waits until the load has made progress, and returns the longest gap between responses of the
    /// store.
    pub(crate) async fn longest_gap(&self, after: &str) -> Duration {
        self.load.longest_gap();
        self.wait_for_progress(after).await;
        let longest_gap = self.load.longest_gap();
        eprintln!("{after}: the store was unavailable for {longest_gap:?}");
        longest_gap
    }

    /// The store's term, which counts its elections.
    pub(crate) async fn term(&self) -> u64 {
        let admin = Admin::new(&self.load.nodes[0], "kv");
        admin.members(DEADLINE).await.unwrap().term
    }

    /// The median latency of a request that does not touch the member's disk.
    pub(crate) async fn echo(&self, number: usize) -> Duration {
        let mut times = Vec::new();
        for _ in 0..50 {
            let began = Instant::now();
            let name = self.cluster.id(number);
            let asked = self.load.nodes[0].request::<_, u64>(name, "zmesh.echo", &1_u64);
            if asked.await.is_ok() {
                times.push(began.elapsed());
            }
        }
        times.sort();
        times[times.len() / 2]
    }

    /// Blocks all traffic in this direction, regardless of which side dialed.
    pub(crate) fn cut(&self, from: usize, to: usize) {
        self.proxies[&(from, to)].forward.send_modify(|conditions| conditions.cut = true);
        self.proxies[&(to, from)].back.send_modify(|conditions| conditions.cut = true);
    }

    pub(crate) fn heal(&self) {
        self.proxies.values().for_each(Proxy::heal);
    }

    pub(crate) async fn end(self) -> Counts {
        self.load.end().await
    }
}

/// Retries a check that a busy machine can make fail.
pub(crate) struct Attempts {
    /// The message if every attempt fails.
    what: &'static str,
    made: u64,
    failed: u64,
}

impl Attempts {
    pub(crate) fn new(what: &'static str) -> Self {
        Self { what, made: 0, failed: 0 }
    }

    /// Repeats `attempt` until it returns true. A busy machine can cause an occasional failure, but
    /// not in every attempt, nor frequently in a long run.
    pub(crate) async fn until_success(&mut self, mut attempt: impl AsyncFnMut() -> bool) {
        for _ in 0..ATTEMPTS {
            self.made += 1;
            if attempt().await {
                return self.check_failure_rate();
            }
            self.failed += 1;
        }
        panic!("{} in every attempt", self.what);
    }

    fn check_failure_rate(&self) {
        let Self { what, made, failed } = self;
        let is_often = *made >= LONG && failed * ATTEMPTS_PER_FAILURE > *made;
        assert!(!is_often, "{what} in {failed} of {made} attempts");
    }
}

/// Prints statistics of durations that should not exceed `longest`. In a long run, asserts this for
/// the 99th percentile, with a 50 % margin for a busy machine.
pub(crate) fn check_durations(what: &str, mut times: Vec<Duration>, longest: Duration) {
    times.sort();
    let at = |part: usize| times[(times.len() - 1) * part / 100];
    let count = times.len();
    let worst = at(100);
    let summary = format!("{count} samples, median {:?}, p99 {:?}, max {worst:?}", at(50), at(99));
    eprintln!("{what}: {summary}");
    assert!(!is_long() || at(99) <= longest * 3 / 2, "{what}: {summary}, limit {longest:?}");
}

/// All ordered pairs of distinct processes.
pub(crate) fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    let all = (0..count).flat_map(move |from| (0..count).map(move |to| (from, to)));
    all.filter(|(from, to)| from != to)
}
