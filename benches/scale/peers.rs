//! A node and its peers.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use zmesh::Node;
use zmesh::report::chart::{self, Chart, Curve};
use zmesh::route::Filter;
use zmesh_testkit::bench::usage::{Usage, memory};

use super::center::{Center, ECHO, describe};
use super::{Options, print};

/// What never takes so long unless it is broken.
const DEADLINE: Duration = Duration::from_secs(60);
const ROUND_TRIPS: u64 = 3_000;
/// After which nothing is new.
const SETTLING: Duration = Duration::from_secs(2);

/// Who dials.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Way {
    Incoming,
    Outgoing,
}

pub(crate) async fn run(options: &Options) {
    zmesh::transport::libzmq::check_descriptors();
    let counts: &[usize] = if options.test { &[3] } else { &[10, 100, 300, 1_000] };
    let mut of_ways = Vec::new();
    for way in [Way::Incoming, Way::Outgoing] {
        let alone = {
            let (center, _nodes) = gather(options, way, 1).await;
            memory(center.pid(), "VmRSS").unwrap()
        };
        let scenario = format!("1 peer, {}", format!("{way:?}").to_lowercase());
        print(options, &scenario, &[("resident_mib", alone)]);
        let mut points = Vec::new();
        for count in counts {
            points.push(measure(options, way, *count, alone).await);
        }
        of_ways.push(points);
    }
    if let Some(file) = &options.plot {
        std::fs::write(file, chart::curves(&curves(&of_ways))).unwrap();
    }
}

/// What was found with so many peers.
#[derive(Clone, Copy, Debug)]
struct Point {
    peers: usize,
    kib: f64,
    idle_ms: f64,
    p50_us: f64,
    p99_us: f64,
}

/// Who dials has a line of its own.
fn curves(of_ways: &[Vec<Point>]) -> [Curve; 2] {
    let chart = |legend: &str, unit, of: fn(&Point) -> f64| {
        let line = |points: &Vec<Point>| {
            points.iter().map(|point| (point.peers as f64, of(point))).collect()
        };
        let legend = format!("{legend}: they dial blue, the node red");
        Chart { legend, unit, lines: of_ways.iter().map(line).collect() }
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
            chart("memory a peer", |kib| format!("{kib:.0} KiB"), |it| it.kib),
            chart("processor time a second", |ms| format!("{ms:.0} ms"), |it| it.idle_ms),
        ),
        curve(
            "a request among others",
            chart("p50", chart::unit, |it| it.p50_us),
            chart("p99", chart::unit, |it| it.p99_us),
        ),
    ]
}

/// The node in the middle and so many others, all of which know it.
async fn gather(options: &Options, way: Way, count: usize) -> (Center, Vec<Node>) {
    let describe = |number: usize| describe(&format!("peer-{number}"), options.transport);
    let mut nodes = Vec::new();
    let center = match way {
        Way::Incoming => {
            let center = Center::start(options, &[]);
            for number in 0..count {
                nodes.push(describe(number).connect(center.address.as_str()).start().unwrap());
            }
            center
        }
        Way::Outgoing => {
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

async fn measure(options: &Options, way: Way, count: usize, alone: f64) -> Point {
    let began = Instant::now();
    let (center, nodes) = gather(options, way, count).await;
    let joined = began.elapsed();
    // Everybody is told of everybody else once.
    tokio::time::sleep(SETTLING).await;
    let idle = Duration::from_secs(if options.test { 1 } else { 5 });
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
    let scenario = format!("{count} peers, {}", format!("{way:?}").to_lowercase());
    let us = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e3;
    let point = Point {
        peers: count,
        kib: (resident - alone) * 1_024.0 / (count - 1) as f64,
        idle_ms: used.cpu.as_secs_f64() / idle.as_secs_f64() * 1e3,
        p50_us: us(0.5),
        p99_us: us(0.99),
    };
    let figures = [
        ("joined_ms", joined.as_secs_f64() * 1e3),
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
