//! A node's resource usage by number of peers.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use zmesh::__private::report::chart::{self, Chart, Curve};
use zmesh::Node;
use zmesh::route::Filter;
use zmesh_testkit::bench::usage::{Usage, memory};

use super::center::{Center, ECHO, describe};
use super::{Options, print};

/// A timeout that expires only if something is broken.
const DEADLINE: Duration = Duration::from_secs(60);
const ROUND_TRIPS: u64 = 3_000;
/// The time to reach a steady state, and then to observe it. Peers compare their lists as often.
const PERIOD: Duration = Duration::from_secs(12);

/// The direction of the connections, seen from the central node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Direction {
    Incoming,
    Outgoing,
}

pub(crate) async fn run(options: &Options) {
    zmesh_transport::transport::libzmq::check_descriptors();
    let counts: &[usize] = if options.test { &[3] } else { &[10, 100, 300, 1_000] };
    let mut series = Vec::new();
    for direction in [Direction::Incoming, Direction::Outgoing] {
        let baseline = {
            let (center, _nodes) = start_mesh(options, direction, 1).await;
            memory(center.pid(), "VmRSS").unwrap()
        };
        let scenario = format!("1 peer, {}", format!("{direction:?}").to_lowercase());
        print(options, &scenario, &[("resident_mib", baseline)]);
        let mut points = Vec::new();
        for count in counts {
            points.push(measure(options, direction, *count, baseline).await);
        }
        series.push(points);
    }
    if let Some(file) = &options.plot {
        std::fs::write(file, chart::curves(&curves(&series))).unwrap();
    }
}

/// The results for one number of peers.
#[derive(Clone, Copy, Debug)]
struct Point {
    peers: usize,
    kib: f64,
    idle_ms: f64,
    p50_us: f64,
    p99_us: f64,
}

/// The charts, with one line per direction.
fn curves(series: &[Vec<Point>]) -> [Curve; 2] {
    let chart = |legend: &str, unit, of: fn(&Point) -> f64| {
        let line = |points: &Vec<Point>| {
            points.iter().map(|point| (point.peers as f64, of(point))).collect()
        };
        let legend = format!("{legend}: incoming blue, outgoing red");
        Chart { legend, unit, lines: series.iter().map(line).collect() }
    };
    let curve = |title: &str, left, right| Curve {
        title: title.to_owned(),
        name: "peers".to_owned(),
        left,
        right,
    };
    [
        curve(
            "an idle node",
            chart("memory per peer", |kib| format!("{kib:.0} KiB"), |it| it.kib),
            chart("CPU time per second", |ms| format!("{ms:.0} ms"), |it| it.idle_ms),
        ),
        curve(
            "request latency",
            chart("p50", chart::unit, |it| it.p50_us),
            chart("p99", chart::unit, |it| it.p99_us),
        ),
    ]
}

/// Starts the central node and `count` peers, and waits until all are connected.
async fn start_mesh(options: &Options, direction: Direction, count: usize) -> (Center, Vec<Node>) {
    let describe = |number: usize| describe(&format!("peer-{number}"), options.transport);
    let mut nodes = Vec::new();
    let center = match direction {
        Direction::Incoming => {
            let center = Center::start(options, &[]);
            for number in 0..count {
                nodes.push(describe(number).connect(center.address.as_str()).start().unwrap());
            }
            center
        }
        Direction::Outgoing => {
            for number in 0..count {
                nodes.push(describe(number).bind("tcp://127.0.0.1:0").start().unwrap());
            }
            let addresses = nodes.iter().map(|node| node.address().unwrap().to_string());
            Center::start(options, &addresses.collect::<Vec<_>>())
        }
    };
    for node in &nodes {
        node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    }
    (center, nodes)
}

async fn measure(options: &Options, direction: Direction, count: usize, baseline: f64) -> Point {
    let began = Instant::now();
    let (center, nodes) = start_mesh(options, direction, count).await;
    let joined = began.elapsed();
    let idle = if options.test { Duration::from_secs(1) } else { PERIOD };
    // Wait for the one-time announcements and routes.
    tokio::time::sleep(idle).await;
    let before = Usage::of(center.pid()).unwrap();
    tokio::time::sleep(idle).await;
    let used = Usage::of(center.pid()).unwrap() - before;
    let resident = memory(center.pid(), "VmRSS").unwrap();
    let mut latencies = Histogram::<u64>::new(3).unwrap();
    for _ in 0..if options.test { 10 } else { ROUND_TRIPS } {
        let began = Instant::now();
        let _reply: String = nodes[count / 2].request("center", ECHO, "hello").await.unwrap();
        latencies.record(u64::try_from(began.elapsed().as_nanos()).unwrap()).unwrap();
    }
    let scenario = format!("{count} peers, {}", format!("{direction:?}").to_lowercase());
    let us = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e3;
    let point = Point {
        peers: count,
        kib: (resident - baseline) * 1_024.0 / (count - 1) as f64,
        idle_ms: used.cpu.as_secs_f64() / idle.as_secs_f64() * 1e3,
        p50_us: us(0.5),
        p99_us: us(0.99),
    };
    let figures = [
        ("joined_ms", joined.as_secs_f64() * 1e3),
        ("join_cpu_ms", before.cpu.as_secs_f64() * 1e3),
        ("resident_mib", resident),
        ("kib_per_peer", point.kib),
        ("descriptors", center.descriptors() as f64),
        ("idle_cpu_percent", point.idle_ms / 10.0),
        ("p50_us", point.p50_us),
        ("p99_us", point.p99_us),
    ];
    print(options, &scenario, &figures);
    point
}
