//! Checks that the store is linearizable while its processes are killed and paused. Clients of
//! three real processes record a history, and a checker searches for an order that explains it,
//! both per key and for multi-key transactions.
//!
//! ```text
//! cargo test --test process linearizable                                           two faults; six in the full tier
//! ZMESH_TEST_FAULTS=100 ZMESH_TEST_SEED=7 cargo test --test process linearizable   longer
//! ```
//!
//! A history that is not linearizable is saved for other checkers as JSON lines, one per operation:
//! `client`, `key`, `action` (`{"read":VALUE}` or `{"write":VALUE}`; null means absent), and
//! `start` and `end` in nanoseconds. `end` is missing if the outcome is unknown.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use tokio::task::JoinSet;
use zmesh::kv::{Error, Kv};
use zmesh::{Effect, Node};
use zmesh_base::Clock;
use zmesh_testkit::appender::Appender;
use zmesh_testkit::checker::{Action, Operation, Verdict, check};
use zmesh_testkit::lists::{self, Transaction};
use zmesh_testkit::processes::Processes;
use zmesh_testkit::scale;
use zmesh_testkit::waiting::until;

/// Number of clients. Each is a separate node, and their seed members rotate.
const CLIENTS: usize = 6;
/// Few keys, so that clients contend; more clients per key would make the search slow.
const KEYS: usize = 5;
/// Shorter than a failover may take, so that some outcomes stay unknown.
const TIMEOUT: Duration = Duration::from_millis(700);
/// Completed operations between two faults, summed over all clients.
const BETWEEN: u64 = 400;

/// State shared by all clients.
struct Run {
    clock: Clock,
    stop: AtomicBool,
    answered: AtomicU64,
    /// Makes values unique.
    values: AtomicU64,
}

impl Run {
    fn now(&self) -> u64 {
        u64::try_from(self.clock.now().since_start().as_nanos()).unwrap()
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_linearizable_while_processes_fail() {
    let seed = setting("ZMESH_TEST_SEED", 1);
    let faults = setting("ZMESH_TEST_FAULTS", scale(2, 6));
    let mut cluster = Processes::start_with(3, &["--log-groups", "1"]).await;
    let run = Arc::new(Run {
        clock: Clock::start(),
        stop: AtomicBool::new(false),
        answered: AtomicU64::new(0),
        values: AtomicU64::new(1),
    });
    let mut clients = JoinSet::new();
    let mut nodes = Vec::new();
    for number in 0..CLIENTS {
        let node = cluster.client(&format!("client-{number}"), number % 3).await;
        let client = Client {
            number,
            kv: Kv::new(&node).with_timeout(TIMEOUT),
            rng: fastrand::Rng::with_seed(seed * 1_000 + number as u64),
            run: Arc::clone(&run),
            history: Vec::new(),
            appender: Appender::default(),
            transactions: Vec::new(),
        };
        clients.spawn(client.work());
        nodes.push(node);
    }
    let mut rng = fastrand::Rng::with_seed(seed);
    for fault in 0..faults {
        wait_for_operations(&run, BETWEEN, fault).await;
        inject_fault(&mut cluster, &nodes[0], fault, &mut rng, &run).await;
    }
    wait_for_operations(&run, BETWEEN, faults).await;
    run.stop.store(true, Ordering::Relaxed);
    let mut history = Vec::new();
    let mut transactions = Vec::new();
    while let Some(client) = clients.join_next().await {
        let client = client.unwrap();
        history.extend(client.history);
        transactions.extend(client.transactions);
    }
    check_history(&history, seed);
    check_transactions(&transactions, seed);
}

/// Waits until `operations` more operations have completed.
async fn wait_for_operations(run: &Run, operations: u64, fault: u64) {
    let goal = run.answered.load(Ordering::Relaxed) + operations;
    let is_reached = async || (run.answered.load(Ordering::Relaxed) >= goal).then_some(());
    until(&format!("{operations} more answers around fault {fault}"), is_reached).await;
}

/// Kills or pauses a process, usually the leader, lets clients continue, and then restores it.
async fn inject_fault(
    cluster: &mut Processes,
    node: &Node,
    fault: u64,
    rng: &mut fastrand::Rng,
    run: &Run,
) {
    let leader = cluster.leader(node, None).await;
    let victim = if rng.u8(0..4) == 0 { (leader + 1) % 3 } else { leader };
    if rng.bool() {
        cluster.kill(victim).await;
        wait_for_operations(run, BETWEEN, fault).await;
        cluster.spawn(victim).await;
    } else {
        cluster.signal(victim, Signal::STOP);
        wait_for_operations(run, BETWEEN, fault).await;
        // The process resumes with all its queued messages and may still consider itself leader.
        cluster.signal(victim, Signal::CONT);
    }
}

/// A client that runs operations sequentially and records them.
struct Client {
    number: usize,
    kv: Kv,
    rng: fastrand::Rng,
    run: Arc<Run>,
    history: Vec<Operation>,
    appender: Appender,
    transactions: Vec<Transaction>,
}

impl Client {
    async fn work(mut self) -> Self {
        while !self.run.stop.load(Ordering::Relaxed) {
            match self.rng.u8(0..4) {
                0 => self.transact().await,
                _ => self.use_register().await,
            }
        }
        self
    }

    async fn use_register(&mut self) {
        let kv = &self.kv;
        let run = &self.run;
        let key = self.rng.usize(0..KEYS);
        let name = format!("key-{key}");
        let start = run.now();
        let value = run.values.fetch_add(1, Ordering::Relaxed);
        let (action, outcome) = match self.rng.u8(0..10) {
            0..5 => match kv.get(name).await {
                Ok(found) => (Action::Read(found.map(|entry| number(&entry.value))), Ok(())),
                // A failed read carries no information.
                Err(_) => (Action::Read(None), Err(Effect::None)),
            },
            5..9 => (Action::Write(Some(value)), effect_of(kv.set(name, value.to_string()).await)),
            _ => (Action::Write(None), effect_of(kv.clear(name).await)),
        };
        let end = match outcome {
            Ok(()) => Some(run.now()),
            Err(Effect::None) => return,
            Err(_) => None,
        };
        run.answered.fetch_add(u64::from(end.is_some()), Ordering::Relaxed);
        self.history.push(Operation { client: self.number, key, action, start, end });
    }

    /// Reads several lists atomically and appends to some of them.
    async fn transact(&mut self) {
        let client = self.number;
        let start = self.run.now();
        let element = self.run.values.fetch_add(1, Ordering::Relaxed);
        let appends = Appender::draw(&mut self.rng, element);
        let mut transaction = Transaction { client, reads: vec![], appends, start, end: None };
        let seen = if transaction.appends.is_empty() {
            let page = self.kv.list(Appender::range()).await;
            page.map(|page| transaction.reads = self.appender.read(page.entries.iter()))
        } else {
            let settled = self.appender.transaction(&self.kv, &transaction.appends).await;
            settled.map(|settled| self.appender.settled(&settled, &mut transaction))
        };
        match seen {
            Ok(()) => {
                transaction.end = Some(self.run.now());
                self.run.answered.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) if error.effect() == Effect::None => return,
            Err(_) => {}
        }
        self.transactions.push(transaction);
    }
}

/// Reduces the result of a write to success or the effect of its error.
fn effect_of<T>(result: Result<T, Error>) -> Result<(), Effect> {
    result.map(drop).map_err(|error| error.effect())
}

fn number(value: &[u8]) -> u64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

/// Checks that each key is linearizable, and saves the history if one is not.
fn check_history(history: &[Operation], seed: u64) {
    let unknown = history.iter().filter(|operation| operation.end.is_none()).count();
    for key in 0..KEYS {
        let own = history.iter().filter(|operation| operation.key == key).copied();
        let verdict = check(&own.collect::<Vec<_>>());
        if verdict != Verdict::Linearizable {
            let file = keep(history, "history", seed);
            panic!("key {key} of seed {seed} is {verdict:?}; the history is in {}", file.display());
        }
    }
    assert!(history.len() as u64 >= BETWEEN, "a short history proves little");
    eprintln!("seed {seed}: {} operations, {unknown} with an unknown outcome", history.len());
}

/// Checks that all transactions have a single order.
fn check_transactions(transactions: &[Transaction], seed: u64) {
    if let Err(what) = lists::check(transactions) {
        let file = keep(transactions, "transactions", seed);
        panic!("seed {seed}: {what}\nthe history is in {}", file.display());
    }
    let appends = transactions.iter().filter(|it| !it.appends.is_empty()).count();
    assert!(appends as u64 >= BETWEEN / 10, "a short history proves little");
    eprintln!("seed {seed}: {} transactions, {appends} that appended", transactions.len());
}

fn keep<T: serde::Serialize>(history: &[T], name: &str, seed: u64) -> PathBuf {
    let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{seed}.jsonl"));
    let lines = history.iter().map(|operation| serde_json::to_string(operation).unwrap() + "\n");
    std::fs::write(&file, lines.collect::<String>()).unwrap();
    file
}
