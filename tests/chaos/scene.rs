//! Processes, the lines between them, and the load.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;
use zmesh::replica::Admin;
use zmesh_testkit::oracle::Counts;
use zmesh_testkit::processes::{DEADLINE, Processes};
use zmesh_testkit::shim::Shim;

use crate::disks::SmallDisk;
use crate::load::Load;
use crate::namespaces::Namespaces;
use crate::proxy::Line;
use crate::restores::restore;

/// One row at a time: another one on the same processors would only slow both down.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// Operations that are answered while something is wrong, and before the next.
pub(crate) const BETWEEN: u64 = 100;
/// Little, so that snapshots are taken and files begun while things go wrong.
const FLAGS: [&str; 6] =
    ["--log-groups", "1", "--snapshot-entries", "500", "--hash-interval", "500ms"];

pub(crate) struct Scene {
    pub(crate) load: Load,
    /// Dropped before the disks, which are in use as long as it runs.
    pub(crate) cluster: Processes,
    pub(crate) disks: Vec<SmallDisk>,
    pub(crate) namespaces: Option<Namespaces>,
    pub(crate) lines: BTreeMap<(usize, usize), Line>,
    pub(crate) shims: Vec<Shim>,
    pub(crate) rng: fastrand::Rng,
    _only: MutexGuard<'static, ()>,
}

/// Three election timeouts, as the processes are told by default: from 300 to 600 ms each.
pub(crate) const VACANCY_MAX: Duration = Duration::from_millis(3 * 600);
/// How often something is tried that a busy machine may spoil.
const TRIES: usize = 4;
/// How many rounds or tries make a long run, of which the whole says something.
const LONG: u64 = 50;

/// How often each row does its harm.
pub(crate) fn rounds(usual: u64) -> u64 {
    std::env::var("ZMESH_CHAOS_ROUNDS").map_or(usual, |text| text.parse().unwrap())
}

/// Whether what was measured in all rounds together can be judged.
pub(crate) fn is_long() -> bool {
    rounds(1) >= LONG
}

/// How many processes there are.
fn processes() -> usize {
    std::env::var("ZMESH_CHAOS_PROCESSES").map_or(3, |text| text.parse().unwrap())
}

/// The binary of an older build.
pub(crate) fn older_build() -> Option<PathBuf> {
    std::env::var_os("ZMESH_CHAOS_OLDER").map(PathBuf::from)
}

/// What a row needs.
#[derive(Clone, Copy, Default)]
pub(crate) struct Needs {
    /// Whether libzmq moves the messages of the processes. Those of the clients it never does.
    pub(crate) libzmq: bool,
    pub(crate) lines: bool,
    pub(crate) shims: bool,
    pub(crate) files_max: Option<u32>,
    /// Whether the processes begin as an older build, if one is named.
    pub(crate) older: bool,
    /// Whether each has a network namespace of its own, if that is allowed here.
    pub(crate) namespaces: bool,
    /// How large each disk is; none for as large as it is.
    pub(crate) disk: Option<&'static str>,
}

impl Scene {
    pub(crate) async fn start(name: &'static str, needs: Needs) -> Self {
        Self::start_from(name, needs, None).await
    }

    /// Has the processes get what is in a dump before the load begins.
    pub(crate) async fn start_from(name: &'static str, needs: Needs, dump: Option<&Path>) -> Self {
        let only = ONE_AT_A_TIME.lock().await;
        let count = processes();
        let mut flags = FLAGS.to_vec();
        if needs.libzmq {
            flags.extend(["--transport", "libzmq"]);
        }
        let mut cluster = Processes::describe(count, &flags);
        cluster.files_max = needs.files_max;
        let (mut lines, mut shims) = (BTreeMap::new(), Vec::new());
        if needs.lines {
            for (from, to) in pairs(count) {
                let line = Line::to(cluster.address(to)).await;
                cluster.lead(from, to, line.address.clone());
                lines.insert((from, to), line);
            }
        }
        if needs.shims {
            for number in 0..count {
                let shim = Shim::new(cluster.data_dir(number).with_extension("shim"));
                cluster.set_environment(number, shim.environment());
                shims.push(shim);
            }
        }
        let namespaces = needs.namespaces.then(|| Namespaces::make(count)).flatten();
        if let Some(namespaces) = &namespaces {
            cluster.move_to((0..count).map(|it| (namespaces.name(it), namespaces.host(it))));
        }
        let disks = needs.disk.map_or_else(Vec::new, |size| {
            (0..count).filter_map(|it| SmallDisk::mount(cluster.data_dir(it), size)).collect()
        });
        for number in 0..count {
            cluster.set_build(number, older_build().filter(|_| needs.older));
            cluster.spawn(number).await;
        }
        if let Some(dump) = dump {
            restore(&cluster, dump).await;
        }
        let load = Load::start(name, &cluster, 1).await;
        Self {
            load,
            cluster,
            disks,
            namespaces,
            lines,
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

    /// The one that comes after another.
    pub(crate) fn after(&self, number: usize) -> usize {
        (number + 1) % self.cluster.count()
    }

    /// All but one.
    pub(crate) fn others(&self, number: usize) -> impl Iterator<Item = usize> + use<> {
        self.all().filter(move |other| *other != number)
    }

    /// Waits until the load has gone on, and says after what.
    pub(crate) async fn goes_on(&self, after: &str) -> Duration {
        self.load.say(after);
        self.load.goes_on(BETWEEN).await
    }

    /// Waits until the load has gone on, and returns the longest time in which the store was
    /// silent.
    pub(crate) async fn silence(&self, after: &str) -> Duration {
        self.load.silence();
        self.goes_on(after).await;
        let silence = self.load.silence();
        eprintln!("{after}: the store answered nothing for {silence:?}");
        silence
    }

    /// The term of the store: how many elections there were.
    pub(crate) async fn term(&self) -> u64 {
        let admin = Admin::new(&self.load.nodes[0], "kv");
        admin.members(DEADLINE).await.unwrap().term
    }

    /// How long a process takes to answer what has nothing to do with its disk: half of the time it
    /// is quicker.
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

    /// Nothing passes in this direction any more, whoever has dialed whom.
    pub(crate) fn cut(&self, from: usize, to: usize) {
        self.lines[&(from, to)].forth.send_modify(|weather| weather.cut = true);
        self.lines[&(to, from)].back.send_modify(|weather| weather.cut = true);
    }

    pub(crate) fn heal(&self) {
        self.lines.values().for_each(Line::heal);
    }

    pub(crate) async fn end(self) -> Counts {
        self.load.end().await
    }
}

/// Tries of what a busy machine may spoil.
pub(crate) struct Tries {
    /// What is wrong if every try fails.
    what: &'static str,
    /// Of so many tries of a long run no more than one may fail.
    one_in: u64,
    made: u64,
    failed: u64,
}

impl Tries {
    pub(crate) fn new(what: &'static str) -> Self {
        Self { what, one_in: 10, made: 0, failed: 0 }
    }

    /// For what costs something now and then, however quick the machine is.
    pub(crate) fn one_in(self, one_in: u64) -> Self {
        Self { one_in, ..self }
    }

    /// Does something several times until it costs nothing: what a busy machine alone may cost
    /// once, it does not cost every time, nor often in a long run.
    pub(crate) async fn cost_nothing(&mut self, mut harm: impl AsyncFnMut() -> bool) {
        for _ in 0..TRIES {
            self.made += 1;
            if harm().await {
                return self.judge();
            }
            self.failed += 1;
        }
        panic!("{}, every time", self.what);
    }

    fn judge(&self) {
        let Self { what, one_in, made, failed } = self;
        let is_often = *made >= LONG && failed * one_in > *made;
        assert!(!is_often, "{what}, {failed} times of {made}");
    }
}

/// Says how long something took that should take no longer than `longest`. In a long run 99 of 100
/// times have to, with half as much again for a machine that is busy.
pub(crate) fn judge_times(what: &str, mut times: Vec<Duration>, longest: Duration) {
    times.sort();
    let at = |part: usize| times[(times.len() - 1) * part / 100];
    let (count, worst) = (times.len(), at(100));
    let said = format!("{count} times, median {:?}, 99 % {:?}, worst {worst:?}", at(50), at(99));
    eprintln!("{what}: {said}");
    assert!(!is_long() || at(99) <= longest * 3 / 2, "{what}: {said} instead of {longest:?}");
}

/// All pairs of different processes.
pub(crate) fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    let all = (0..count).flat_map(move |from| (0..count).map(move |to| (from, to)));
    all.filter(|(from, to)| from != to)
}
