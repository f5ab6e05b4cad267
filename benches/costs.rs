//! The cost of an operation to each process involved: context switches, system calls, allocations
//! and CPU time.
//!
//! Three members and one client run as separate processes over loopback, with their WALs on one
//! disk. Each case repeats one operation, and divides each process's resource usage by the number
//! of operations. This includes idle work such as heartbeats. The counts hardly depend on machine
//! load, except that concurrent operations share context switches and syncs, which the cases with
//! 64 and 256 concurrent operations show.
//!
//! Context switches ("sleeps") and CPU time come from `/proc`. Counting system calls needs `perf`
//! and tracing permission. Counting allocations also needs probes, which root creates once: in libc
//! for the client, and in the binary for the members, which use jemalloc:
//!
//! ```text
//! perf probe -x /lib/x86_64-linux-gnu/libc.so.6 'malloc bytes=%di:u64'
//! perf probe -x target/release/zmesh '_rjem_malloc bytes=%di:u64'
//! cargo bench --bench costs                        a table, half a minute
//! cargo bench --bench costs -- --json              one JSON object per line
//! cargo bench --bench costs -- --transport libzmq
//! cargo bench --bench costs -- --payload 65536     the default is 128 bytes
//! ```
//!
//! Unavailable counts are omitted. For payloads of 16 KiB or more, allocations large enough for the
//! payload are counted separately: each is a buffer that the payload is copied or received into.
//! Counting slows the processes down (each allocation traps), so CPU time is measured in a separate
//! run, and latency is not reported.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

use std::collections::BTreeMap;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process};
use zmesh::Node;
use zmesh::kv::Kv;
use zmesh::log::{Log, Record, Topic};
use zmesh::route::Filter;
use zmesh::transport::Kind;
use zmesh_testkit::bench;
use zmesh_testkit::bench::usage::Usage;
use zmesh_testkit::processes::{DEADLINE, HEARTBEAT, Processes};

const KEYS: u64 = 1_000;
/// The subject of every member's echo handler.
const ECHO: &str = "zmesh.echo";
/// The default number of log Raft groups.
const GROUPS: u16 = 4;
/// The time that `perf` needs to start counting.
const PERF_STARTUP: Duration = Duration::from_millis(400);
const SYSTEM_CALLS: &str = "raw_syscalls:sys_enter";
/// The payload size from which no other allocation is as large.
const LARGE: usize = 16 << 10;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Operation {
    Request,
    Get,
    Set,
    Append,
}

/// The operation, its concurrency, and the total number of operations.
const CASES: [(Operation, usize, usize); 9] = [
    (Operation::Request, 1, 10_000),
    (Operation::Request, 64, 64_000),
    (Operation::Get, 1, 2_000),
    (Operation::Get, 64, 32_000),
    (Operation::Set, 1, 1_000),
    (Operation::Set, 64, 19_200),
    (Operation::Set, 256, 38_400),
    (Operation::Append, 1, 1_000),
    (Operation::Append, 64, 32_000),
];

/// The role of a process in an operation.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Role {
    Client,
    /// The member that receives the request. For replicated operations, the leader.
    Server,
    /// The other two members combined.
    Others,
}

/// The resource usage of one role, per operation.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    sleeps: f64,
    cpu_us: f64,
    /// System calls, allocations, and allocations large enough for the payload.
    counts: [Option<f64>; 3],
}

/// The client and the cluster under test.
struct Bench {
    node: Node,
    kv: Kv,
    topic: Topic,
    payload: Bytes,
    cluster: Processes,
}

fn main() {
    let native = bench::flag_value("--transport").is_none_or(|name| name != "libzmq");
    let payload = bench::flag_value("--payload").map_or(128, |bytes| bytes.parse().unwrap());
    // Scale down the count for large payloads, to send as many bytes as with 1 KiB payloads.
    let share = if bench::is_test() { 100 } else { (payload >> 10).clamp(1, 64) };
    let runtime = bench::runtime();
    runtime.block_on(async {
        let bench = Bench::start(native, payload).await;
        if !bench::has_flag("--json") {
            let transport = if native { "native" } else { "libzmq" };
            println!("cost per operation of {payload} bytes, over {transport}");
            println!(
                "{:<9}{:>8}  {:<9}{:>9}{:>14}{:>13}{:>8}{:>9}",
                "",
                "clients",
                "process",
                "sleeps",
                "system calls",
                "allocations",
                "large",
                "CPU us"
            );
        }
        for (operation, concurrency, count) in CASES {
            let count = (count / share).max(1).next_multiple_of(concurrency);
            let costs = bench.costs(operation, concurrency, count).await;
            print(bench::has_flag("--json"), operation, concurrency, &costs);
        }
    });
}

fn print(json: bool, operation: Operation, concurrency: usize, costs: &BTreeMap<Role, Cost>) {
    let name = format!("{operation:?}").to_lowercase();
    for (role, Cost { sleeps, cpu_us, counts }) in costs {
        let role = format!("{role:?}").to_lowercase();
        let [system_calls, allocations, large] = *counts;
        if json {
            let line = serde_json::json!({
                "scenario": name, "at_once": concurrency, "process": role, "sleeps": sleeps,
                "system_calls": system_calls, "allocations": allocations,
                "large_allocations": large, "cpu_us": cpu_us,
            });
            println!("{line}");
            continue;
        }
        let [system_calls, allocations, large] = counts.map(|count| match count {
            Some(count) => format!("{count:.2}"),
            None => "-".to_owned(),
        });
        println!(
            "{name:<9}{concurrency:>8}  {role:<9}{sleeps:>9.2}{system_calls:>14}{allocations:>13}\
             {large:>8}{cpu_us:>9.1}"
        );
    }
}

impl Bench {
    async fn start(native: bool, payload: usize) -> Self {
        let flags = ["--transport", if native { "native" } else { "libzmq" }];
        let cluster = Processes::start_with(3, &flags).await;
        let kind = if native { Kind::Native } else { Kind::Libzmq };
        let mut builder = Node::builder("client").heartbeat(HEARTBEAT).transport_kind(kind);
        for number in 0..cluster.count() {
            builder = builder.connect(cluster.address(number));
        }
        let node = builder.start().unwrap();
        node.wait_for_peers(&Filter::any(), cluster.count(), DEADLINE).await.unwrap();
        let kv = Kv::new(&node).with_timeout(DEADLINE);
        let topic = Log::new(&node).with_timeout(DEADLINE).topic("costs");
        let payload = Bytes::from(vec![0xA5; payload]);
        let bench = Self { node, kv, topic, payload, cluster };
        for operation in [Operation::Set, Operation::Append, Operation::Get] {
            bench.run(operation, 64, 1_920).await;
        }
        bench
    }

    /// Measures the cost to each role in two runs: one for CPU time, and one for the counters.
    async fn costs(
        &self,
        operation: Operation,
        concurrency: usize,
        count: usize,
    ) -> BTreeMap<Role, Cost> {
        let server = self.server(operation);
        let pids: Vec<(Role, u32)> = (0..self.cluster.count())
            .map(|number| {
                let role = if number == server { Role::Server } else { Role::Others };
                (role, self.cluster.pid(number))
            })
            .chain([(Role::Client, std::process::id())])
            .collect();
        let mut costs = BTreeMap::<Role, Cost>::new();
        let before: Vec<Usage> = pids.iter().map(|(_, pid)| Usage::of(*pid).unwrap()).collect();
        self.run(operation, concurrency, count).await;
        for ((role, pid), before) in pids.iter().zip(before) {
            let cost = costs.entry(*role).or_default();
            let used = Usage::of(*pid).unwrap() - before;
            cost.sleeps += used.switches as f64 / count as f64;
            cost.cpu_us += used.cpu.as_secs_f64() * 1e6 / count as f64;
        }
        let counters: Vec<_> = pids
            .iter()
            .map(|(role, pid)| (*role, Counter::start(*pid, self.payload.len())))
            .collect();
        tokio::time::sleep(PERF_STARTUP).await;
        self.run(operation, concurrency, count).await;
        for (role, counter) in counters {
            let counted = counter.map(Counter::stop).unwrap_or_default();
            let cost = costs.entry(role).or_default();
            for (sum, number) in cost.counts.iter_mut().zip(counted) {
                *sum = Some(sum.unwrap_or(0.0) + number as f64 / count as f64);
            }
        }
        costs
    }

    /// The member that handles the operation.
    fn server(&self, operation: Operation) -> usize {
        let service = match operation {
            Operation::Request => return 0,
            Operation::Get | Operation::Set => "kv",
            Operation::Append => {
                zmesh_commands::log::service(zmesh_commands::log::group_of("costs", GROUPS))
            }
        };
        let role = format!("_{service}.role");
        let peers = self.node.peers();
        let leads =
            |peer: &&zmesh::PeerView| peer.labels.get(&role).is_some_and(|is| is == "leader");
        let leader = peers.iter().find(leads).expect("the service has a leader").node.clone();
        (0..self.cluster.count())
            .find(|number| self.cluster.id(*number) == leader.as_str())
            .unwrap()
    }

    /// Runs the operation `count` times from `concurrency` tasks.
    async fn run(&self, operation: Operation, concurrency: usize, count: usize) {
        let clients = (0..concurrency).map(|client| {
            let node = self.node.clone();
            let kv = self.kv.clone();
            let topic = self.topic.clone();
            let payload = self.payload.clone();
            let first = self.cluster.id(0).to_owned();
            let mut rng = fastrand::Rng::with_seed(client as u64);
            tokio::spawn(async move {
                for _ in 0..count.div_ceil(concurrency) {
                    let key = format!("key-{:012}", rng.u64(0..KEYS));
                    let value = payload.clone();
                    match operation {
                        Operation::Request => {
                            drop(node.request_raw(&first, ECHO, value).await.unwrap());
                        }
                        Operation::Get => drop(kv.get(key).await.unwrap()),
                        Operation::Set => drop(kv.set(key, value).await.unwrap()),
                        Operation::Append => drop(topic.append(Record::new(value)).await.unwrap()),
                    }
                }
            })
        });
        let clients: Vec<_> = clients.collect();
        for client in clients {
            client.await.unwrap();
        }
    }
}

/// `perf stat`, attached to a process.
struct Counter(Child);

impl Counter {
    /// Starts counting the events that are available on this machine.
    fn start(process: u32, payload: usize) -> Option<Self> {
        let mut command = Command::new("perf");
        command.args(["stat", "-x", ",", "-p", &process.to_string()]);
        if !can_count(SYSTEM_CALLS) {
            return None;
        }
        command.args(["-e", SYSTEM_CALLS]);
        let allocations = allocations(process);
        if can_count(allocations) {
            command.args(["-e", allocations]);
            if payload >= LARGE {
                command.args(["-e", allocations, "--filter", &format!("bytes >= {payload}")]);
            }
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        command.spawn().ok().map(Self)
    }

    /// Stops counting, and returns the counts in the order of the events.
    fn stop(self) -> Vec<u64> {
        let pid = Pid::from_raw(i32::try_from(self.0.id()).unwrap()).unwrap();
        kill_process(pid, Signal::INT).unwrap();
        let printed = self.0.wait_with_output().unwrap().stderr;
        // Each line has the count, its unit, the event name, and further fields.
        let count = |line: &str| line.split(',').next()?.parse().ok();
        String::from_utf8_lossy(&printed).lines().filter_map(count).collect()
    }
}

/// The allocation probe for a process: jemalloc for members, and libc otherwise.
fn allocations(process: u32) -> &'static str {
    let program = std::fs::read_link(format!("/proc/{process}/exe"));
    if program.is_ok_and(|program| program.ends_with("zmesh")) {
        "probe_zmesh:_rjem_malloc"
    } else {
        "probe_libc:malloc"
    }
}

/// Whether `perf` supports this event and has permission to count it.
fn can_count(event: &str) -> bool {
    let mut command = Command::new("perf");
    command.args(["stat", "-e", event, "true"]);
    let status = command.stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}
