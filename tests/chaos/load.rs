//! The load on real processes: the same workload and oracle as in the cluster simulation.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use zmesh::Node;
use zmesh::kv::{Entry, KeyRange, Kv};
use zmesh::log::Log;
use zmesh::replica::AckLevel;
use zmesh_base::Clock;
use zmesh_testkit::final_state::{FinalState, SERVICES, agree, final_state, report};
use zmesh_testkit::oracle::{Counts, Oracle};
use zmesh_testkit::processes::Processes;
use zmesh_testkit::schema::{CLIENTS, TOPIC};
use zmesh_testkit::trace::Trace;
use zmesh_testkit::workload::Workload;

/// A timeout that expires only if something is broken.
const TIMEOUT: Duration = Duration::from_secs(60);
/// By how much an operation may exceed its timeout on a busy machine.
const SLACK: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Load {
    pub(crate) name: &'static str,
    pub(crate) nodes: Vec<Node>,
    pub(crate) oracle: Oracle,
    pub(crate) trace: Trace,
    clock: Clock,
    /// The longest gap between responses of the store, in milliseconds.
    longest_gap: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    writers: JoinSet<()>,
    /// Aborted when the load is dropped.
    _readers: JoinSet<()>,
}

impl Load {
    /// Starts the clients and waits until their operations succeed.
    pub(crate) async fn start(
        name: &'static str,
        cluster: &Processes,
        seed: u64,
        timeout_min: Duration,
    ) -> Self {
        let trace = Trace::default();
        let clock = Clock::start();
        log_into(&trace);
        let oracle = Oracle::new(trace.clone(), SLACK);
        let first = cluster.client("first", 0).await;
        let found = all_entries(&first).await;
        oracle.set_initial_state(&found);
        // A restored consumer group has finished the records of the previous load.
        oracle.set_initial_deliveries(Log::new(&first).topic(TOPIC).end().await.unwrap_or(0));
        drop(first);
        let stop = Arc::<AtomicBool>::default();
        let values = Arc::new(AtomicU64::new(above(&found)));
        let mut writers = JoinSet::new();
        let mut readers = JoinSet::new();
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut nodes = Vec::new();
        for client in 0..CLIENTS {
            let node = cluster.client(&format!("c{client}"), client % cluster.count()).await;
            nodes.push(node.clone());
            let workload = Workload {
                client,
                node,
                oracle: oracle.clone(),
                rng: rng.fork(),
                stop: Arc::clone(&stop),
                mutant: None,
                level: AckLevel::Quorum,
                echo_servers: Vec::new(),
                values: Arc::clone(&values),
                timeout: Duration::ZERO,
                timeout_min,
            };
            let (writer_tasks, reader_tasks) = workload.tasks(&mut rng);
            writer_tasks.into_iter().for_each(|task| drop(writers.spawn(task)));
            reader_tasks.into_iter().for_each(|task| drop(readers.spawn(task)));
        }
        let longest_gap = Arc::<AtomicU64>::default();
        readers.spawn(monitor(clock, trace.clone(), oracle.clone(), Arc::clone(&longest_gap)));
        let load = Self {
            name,
            nodes,
            oracle,
            trace,
            clock,
            longest_gap,
            stop,
            writers,
            _readers: readers,
        };
        load.wait_for_progress(50).await;
        load
    }

    /// Records an event in the trace.
    pub(crate) fn record(&self, what: &str) {
        self.trace.set_now(self.clock.now());
        self.trace.line(what);
    }

    /// The longest gap between responses of the store since the previous call. The log is excluded,
    /// because it has a separate leader that may be unaffected.
    pub(crate) fn longest_gap(&self) -> Duration {
        Duration::from_millis(self.longest_gap.swap(0, Ordering::Relaxed))
    }

    /// Waits until `operations` more operations have succeeded, on both the store and the log.
    /// Returns the elapsed time.
    pub(crate) async fn wait_for_progress(&self, operations: u64) -> Duration {
        let begin = self.clock.now();
        let before = self.oracle.counts();
        loop {
            let now = self.oracle.counts();
            let waited = self.clock.now().saturating_since(begin);
            // Clients use the store about three times as often as the log.
            if now.answered - before.answered >= operations
                && now.stored - before.stored >= operations / 2
                && now.appended - before.appended >= operations / 10
            {
                return waited;
            }
            if let Some(what) = self.oracle.failure() {
                self.fail(&what);
            }
            if waited > TIMEOUT {
                self.fail(&format!("no progress: {before:?} before, {now:?} now"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the load and checks the history.
    pub(crate) async fn end(mut self) -> Counts {
        self.record("stopping the load");
        self.stop.store(true, Ordering::Relaxed);
        let mut writers = std::mem::take(&mut self.writers);
        let ended = async {
            while let Some(ended) = writers.join_next().await {
                ended.unwrap();
            }
        };
        if tokio::time::timeout(TIMEOUT, ended).await.is_err() {
            self.fail("a client is still waiting for a response");
        }
        let last = self.wait_for_final_state().await;
        for service in SERVICES {
            match tokio::time::timeout(TIMEOUT, agree(self.nodes[0].clone(), service)).await {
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
            if self.clock.now().saturating_since(begin) > TIMEOUT {
                self.fail(&who);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if let Some(what) = self.oracle.failure().or_else(|| self.oracle.check_final(last).err()) {
            self.fail(&what);
        }
        self.save_history();
        eprintln!("{}: {:?}", self.name, self.oracle.counts());
        self.oracle.counts()
    }

    /// Waits for the final state as long as there is progress. After a long run, the consumer group
    /// has a large backlog.
    async fn wait_for_final_state(&self) -> FinalState {
        let mut last = Box::pin(final_state(self.nodes[0].clone(), self.trace.clone()));
        let mut delivered = 0;
        loop {
            if let Ok(last) = tokio::time::timeout(TIMEOUT, &mut last).await {
                return last;
            }
            let now = self.oracle.counts().deliveries;
            if now == delivered {
                report(self.nodes[0].clone(), self.trace.clone()).await;
                self.fail("not all services recovered");
            }
            delivered = now;
        }
    }

    /// Saves the register history for external checkers.
    fn save_history(&self) -> PathBuf {
        let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
        let file = file.join(format!("chaos-{}.jsonl", self.name));
        std::fs::write(&file, self.oracle.history()).unwrap();
        file
    }

    pub(crate) fn fail(&self, what: &str) -> ! {
        panic!("{}: {what}", self.name);
    }
}

/// Saves the trace and the history after any failure.
impl Drop for Load {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let history = self.save_history();
            let trace = history.with_extension("txt");
            std::fs::write(&trace, self.trace.text()).unwrap();
            eprintln!("trace: {}\nhistory: {}", trace.display(), history.display());
        }
    }
}

/// All entries of the store.
async fn all_entries(node: &Node) -> Vec<Entry> {
    let mut pages = Kv::new(node).list(KeyRange::all()).pages();
    let mut found = Vec::new();
    while let Some(page) = pages.next().await.unwrap() {
        found.extend(page.entries);
    }
    found
}

/// A number greater than any that earlier clients wrote, including to topics.
fn above(entries: &[Entry]) -> u64 {
    let words = entries.iter().flat_map(|entry| entry.value.split(|byte| *byte == b' '));
    let numbers = words.filter_map(|word| std::str::from_utf8(word).ok()?.parse::<u64>().ok());
    numbers.max().map_or(1, |highest| highest + 1_000_000)
}

/// Sends the clients' log output to the trace, if `ZMESH_LOG` sets a filter.
fn log_into(trace: &Trace) {
    if let Ok(filter) = std::env::var("ZMESH_LOG") {
        let writer = trace.clone();
        let logs = tracing_subscriber::fmt().without_time().with_ansi(false);
        let logs = logs.with_env_filter(filter).with_writer(move || writer.clone());
        // If another test has already set a subscriber, the output goes to that one.
        drop(tracing::subscriber::set_global_default(logs.finish()));
    }
}

/// Updates the trace's clock, and measures the gaps between responses of the store.
async fn monitor(clock: Clock, trace: Trace, oracle: Oracle, longest_gap: Arc<AtomicU64>) {
    let mut answered = 0;
    let mut since = clock.now();
    loop {
        let now = clock.now();
        trace.set_now(now);
        let lasts = u64::try_from(now.saturating_since(since).as_millis()).unwrap();
        longest_gap.fetch_max(lasts, Ordering::Relaxed);
        let count = oracle.counts().stored;
        if count != answered {
            answered = count;
            since = now;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
