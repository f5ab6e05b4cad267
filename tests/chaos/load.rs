//! Clients of real processes that do what the clients of simulated worlds do, and the same oracle.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use zmesh::kv::{Entry, KeyRange, Kv};
use zmesh::replica::AckLevel;
use zmesh::{Clock, Node};
use zmesh_testkit::ending::{Ending, SERVICES, agree, ending, report};
use zmesh_testkit::oracle::{Counts, Oracle};
use zmesh_testkit::processes::Processes;
use zmesh_testkit::trace::Trace;
use zmesh_testkit::workload::{CLIENTS, Desk};

/// What never takes so long unless it is broken.
const PATIENCE: Duration = Duration::from_secs(60);
/// By how much an operation may be late on a busy machine.
const SLACK: Duration = Duration::from_secs(2);
const LOOK_AGAIN: Duration = Duration::from_millis(20);

pub(crate) struct Load {
    pub(crate) name: &'static str,
    pub(crate) nodes: Vec<Node>,
    pub(crate) oracle: Oracle,
    pub(crate) trace: Trace,
    clock: Clock,
    /// The longest time in which the store answered nothing, in milliseconds.
    silence: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    writers: JoinSet<()>,
    /// They end when the load is dropped.
    _readers: JoinSet<()>,
}

impl Load {
    /// Begins, and waits until it is served.
    pub(crate) async fn start(name: &'static str, cluster: &Processes, seed: u64) -> Self {
        let (trace, clock) = (Trace::default(), Clock::start());
        log_into(&trace);
        let oracle = Oracle::new(trace.clone(), SLACK);
        let found = everything(&cluster.client("first", 0).await).await;
        oracle.begins_with(&found);
        let (stop, values) =
            (Arc::<AtomicBool>::default(), Arc::new(AtomicU64::new(above(&found))));
        let (mut writers, mut readers) = (JoinSet::new(), JoinSet::new());
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut nodes = Vec::new();
        for client in 0..CLIENTS {
            let node = cluster.client(&format!("c{client}"), client % cluster.count()).await;
            nodes.push(node.clone());
            let desk = Desk {
                client,
                node,
                oracle: oracle.clone(),
                rng: rng.fork(),
                stop: Arc::clone(&stop),
                mutant: None,
                level: AckLevel::Quorum,
                echoing: Vec::new(),
                values: Arc::clone(&values),
                timeout: Duration::ZERO,
            };
            let (of_desk, that_go_on) = desk.tasks(&mut rng);
            of_desk.into_iter().for_each(|task| drop(writers.spawn(task)));
            that_go_on.into_iter().for_each(|task| drop(readers.spawn(task)));
        }
        let silence = Arc::<AtomicU64>::default();
        readers.spawn(listen(clock, trace.clone(), oracle.clone(), Arc::clone(&silence)));
        let load =
            Self { name, nodes, oracle, trace, clock, silence, stop, writers, _readers: readers };
        load.goes_on(50).await;
        load
    }

    /// Says what happens.
    pub(crate) fn say(&self, what: &str) {
        self.trace.set_now(self.clock.now());
        self.trace.line(what);
    }

    /// The longest time since this was asked last in which the store answered nothing. The log has
    /// another leader, which may be as well as ever.
    pub(crate) fn silence(&self) -> Duration {
        Duration::from_millis(self.silence.swap(0, Ordering::Relaxed))
    }

    /// Waits until so many more operations were answered, by the store and by the log, and returns how
    /// long that took.
    pub(crate) async fn goes_on(&self, operations: u64) -> Duration {
        let (begin, before) = (self.clock.now(), self.oracle.counts());
        loop {
            let now = self.oracle.counts();
            let waited = self.clock.now().saturating_since(begin);
            // Clients ask the store about three times as often.
            if now.answered - before.answered >= operations
                && now.stored - before.stored >= operations / 2
                && now.appended - before.appended >= operations / 10
            {
                return waited;
            }
            if let Some(what) = self.oracle.failure() {
                self.fail(&what);
            }
            if waited > PATIENCE {
                self.fail(&format!("nothing goes on: {before:?}, and {now:?} now"));
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Ends, and judges what was seen.
    pub(crate) async fn end(mut self) -> Counts {
        self.say("the load ends");
        self.stop.store(true, Ordering::Relaxed);
        let mut writers = std::mem::take(&mut self.writers);
        let ended = async {
            while let Some(ended) = writers.join_next().await {
                ended.unwrap();
            }
        };
        if tokio::time::timeout(PATIENCE, ended).await.is_err() {
            self.fail("a client still waits for an answer");
        }
        let last = self.everything_served().await;
        for service in SERVICES {
            match tokio::time::timeout(PATIENCE, agree(self.nodes[0].clone(), service)).await {
                Ok(Ok(())) => {}
                Ok(Err(what)) => self.fail(&what),
                Err(_) => {
                    report(self.nodes[0].clone(), self.trace.clone()).await;
                    self.fail(&format!("the members of {service} cannot be compared"));
                }
            }
        }
        let begin = self.clock.now();
        while let Some(who) = self.oracle.is_behind(last) {
            if self.clock.now().saturating_since(begin) > PATIENCE {
                self.fail(&who);
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        if let Some(what) = self.oracle.failure().or_else(|| self.oracle.judge(last).err()) {
            self.fail(&what);
        }
        self.keep_history();
        eprintln!("{}: {:?}", self.name, self.oracle.counts());
        self.oracle.counts()
    }

    /// Waits for the end as long as it comes nearer: after a long run the group has much to do.
    async fn everything_served(&self) -> Ending {
        let mut last = Box::pin(ending(self.nodes[0].clone(), self.trace.clone()));
        let mut delivered = 0;
        loop {
            if let Ok(last) = tokio::time::timeout(PATIENCE, &mut last).await {
                return last;
            }
            let now = self.oracle.counts().deliveries;
            if now == delivered {
                report(self.nodes[0].clone(), self.trace.clone()).await;
                self.fail("not everything is served again");
            }
            delivered = now;
        }
    }

    /// The history of the registers, for other checkers.
    fn keep_history(&self) -> PathBuf {
        let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
        let file = file.join(format!("chaos-{}.jsonl", self.name));
        std::fs::write(&file, self.oracle.history()).unwrap();
        file
    }

    pub(crate) fn fail(&self, what: &str) -> ! {
        panic!("{}: {what}", self.name);
    }
}

/// Whatever it was that failed, what happened can be read.
impl Drop for Load {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let history = self.keep_history();
            let trace = history.with_extension("txt");
            std::fs::write(&trace, self.trace.text()).unwrap();
            eprintln!("what happened: {}\nthe history: {}", trace.display(), history.display());
        }
    }
}

/// What the store has.
async fn everything(node: &Node) -> Vec<Entry> {
    let (mut pages, mut found) = (Kv::new(node).list(KeyRange::all()).pages(), Vec::new());
    while let Some(page) = pages.next().await.unwrap() {
        found.extend(page.entries);
    }
    found
}

/// A number above all that earlier clients have written, also to topics.
fn above(entries: &[Entry]) -> u64 {
    let words = entries.iter().flat_map(|entry| entry.value.split(|byte| *byte == b' '));
    let numbers = words.filter_map(|word| std::str::from_utf8(word).ok()?.parse::<u64>().ok());
    numbers.max().map_or(1, |highest| highest + 1_000_000)
}

/// Puts what the clients log into the trace, if `ZMESH_LOG` says how much of it.
fn log_into(trace: &Trace) {
    if let Ok(filter) = std::env::var("ZMESH_LOG") {
        let writer = trace.clone();
        let logs = tracing_subscriber::fmt().without_time().with_ansi(false);
        let logs = logs.with_env_filter(filter).with_writer(move || writer.clone());
        // Somebody else may have set one: then they are there.
        drop(tracing::subscriber::set_global_default(logs.finish()));
    }
}

/// Sets the clock of the trace, and measures how long the store answers nothing.
async fn listen(clock: Clock, trace: Trace, oracle: Oracle, silence: Arc<AtomicU64>) {
    let (mut answered, mut since) = (0, clock.now());
    loop {
        let now = clock.now();
        trace.set_now(now);
        let lasts = u64::try_from(now.saturating_since(since).as_millis()).unwrap();
        silence.fetch_max(lasts, Ordering::Relaxed);
        let count = oracle.counts().stored;
        if count != answered {
            (answered, since) = (count, now);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
