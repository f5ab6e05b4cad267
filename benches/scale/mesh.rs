//! What a mesh costs as it grows, and how soon it is whole again after half of it has restarted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use zmesh::__private::report::chart::{self, Chart, Curve};
use zmesh::publish::Subscription;
use zmesh::route::Filter;
use zmesh::transport::memory::{MemoryTransport, Network};
use zmesh::transport::{BindError, Counters, Transport};
use zmesh::{Address, Event, HandlerError, LeaveReason, Node, Peer};
use zmesh_transport::transport::{DialError, LinkId, Route, RoutingId, SendError};

use super::{Options, print};

/// A timeout that expires only if something is broken.
const DEADLINE: Duration = Duration::from_secs(120);
/// The time in which the traffic of a change ends.
const SETTLING: Duration = Duration::from_secs(4);
/// A whole number of ping intervals, and of the time for which a relay holds a poll.
const IDLE: Duration = Duration::from_secs(20);
/// The number of nodes that listen beside those that only dial.
const LISTENERS: usize = 20;
/// The number of nodes whose addresses every node is given.
const SEEDS: usize = 3;

/// The nodes of one mesh. The first `listeners` of them listen.
struct Mesh {
    /// `None` for real sockets.
    network: Option<Network>,
    listeners: usize,
    nodes: Vec<(Node, Subscription)>,
    bytes: Arc<AtomicU64>,
    ghosts: Arc<AtomicU64>,
}

/// The results for one size.
struct Point {
    nodes: usize,
    join_bytes: f64,
    idle_bytes: f64,
    recovery: Duration,
}

/// Counts the bytes that a transport sends.
struct Metered(MemoryTransport, Arc<AtomicU64>);

pub(crate) fn run(options: &Options) {
    let (listening, dialing, real): (&[usize], &[usize], _) = if options.test {
        (&[4], &[4], 4)
    } else {
        (&[10, 30, 100, 300], &[30, 100, 300, 1_000], 100)
    };
    let simulate = |listeners, dialers| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().start_paused(true).build().unwrap();
        runtime.block_on(measure(options, listeners, dialers))
    };
    tokio::runtime::Runtime::new().unwrap().block_on(measure_with_sockets(options, real));
    let series = [
        Vec::from_iter(listening.iter().map(|count| simulate(*count, 0))),
        Vec::from_iter(dialing.iter().map(|count| simulate(LISTENERS, *count))),
    ];
    if let Some(file) = &options.plot {
        std::fs::write(file, chart::curves(&curves(&series))).unwrap();
    }
}

async fn measure(options: &Options, listeners: usize, dialers: usize) -> Point {
    let nodes = listeners + dialers;
    let mut mesh = Mesh::start(Some(Network::new(1)), listeners, nodes).await;
    sleep(SETTLING).await;
    mesh.take_bytes();
    sleep(IDLE).await;
    let idle = mesh.take_bytes();
    mesh.listeners += usize::from(dialers == 0);
    mesh.nodes.push(mesh.start_node(nodes).await);
    sleep(IDLE).await;
    let join_bytes = (mesh.take_bytes() - idle) / nodes as f64;
    let idle_bytes = idle / IDLE.as_secs_f64() / nodes as f64;
    let recovery = mesh.restart_half().await;
    let figures = [
        ("join_bytes_per_node", join_bytes),
        ("idle_bytes_per_node_and_second", idle_bytes),
        ("recovery_ms", recovery.as_secs_f64() * 1e3),
        ("ghosts", mesh.ghosts.load(Ordering::Relaxed) as f64),
    ];
    print(options, &format!("{listeners} listen, {dialers} dial"), &figures);
    Point { nodes, join_bytes, idle_bytes, recovery }
}

async fn measure_with_sockets(options: &Options, nodes: usize) {
    let began = Instant::now();
    let mut mesh = Mesh::start(None, nodes, nodes).await;
    let start = began.elapsed();
    sleep(SETTLING).await;
    let recovery = mesh.restart_half().await;
    sleep(if options.test { Duration::ZERO } else { IDLE }).await;
    let figures = [
        ("start_ms", start.as_secs_f64() * 1e3),
        ("recovery_ms", recovery.as_secs_f64() * 1e3),
        ("ghosts", mesh.ghosts.load(Ordering::Relaxed) as f64),
    ];
    print(options, &format!("{nodes} with sockets"), &figures);
}

fn curves(series: &[Vec<Point>]) -> [Curve; 2] {
    let chart = |legend: &str, unit, of: fn(&Point) -> f64| {
        let line =
            |points: &Vec<Point>| points.iter().map(|it| (it.nodes as f64, of(it))).collect();
        let legend = format!("{legend}: all listen blue, {LISTENERS} listen red");
        Chart { legend, unit, lines: series.iter().map(line).collect() }
    };
    let curve = |title: &str, left, right| Curve {
        title: title.to_owned(),
        name: "nodes".to_owned(),
        left,
        right,
    };
    let kilobytes: fn(f64) -> String = |bytes| format!("{:.1} kB", bytes / 1e3);
    [
        curve(
            "one join",
            chart("in all", kilobytes, |it| it.join_bytes * it.nodes as f64),
            chart("per node", kilobytes, |it| it.join_bytes),
        ),
        curve(
            "an idle node, and a restart of half",
            chart("sent per second", kilobytes, |it| it.idle_bytes),
            chart("until whole", chart::unit, |it| it.recovery.as_secs_f64() * 1e6),
        ),
    ]
}

impl Mesh {
    async fn start(network: Option<Network>, listeners: usize, nodes: usize) -> Self {
        let (bytes, ghosts) = Default::default();
        let mut mesh = Self { network, listeners, nodes: Vec::new(), bytes, ghosts };
        mesh.nodes = join_all((0..nodes).map(|number| mesh.start_node(number))).await;
        mesh.until_whole().await;
        mesh
    }

    /// Starts a node that serves one subject and subscribes to another.
    async fn start_node(&self, number: usize) -> (Node, Subscription) {
        // Each node has a loopback address of its own, so no connection takes its port meanwhile.
        let address =
            |number: usize| format!("tcp://127.1.{}.{}:17700", number / 250, number % 250 + 1);
        let mut builder = Node::builder(format!("node-{number}")).busy_poll(Duration::ZERO);
        if number < self.listeners {
            builder = builder.bind(address(number));
        }
        if let Some(network) = &self.network {
            let transport = network.transport(zmesh_transport::transport::Options::default());
            builder = builder.transport(Metered(transport, Arc::clone(&self.bytes)));
        }
        let node = (0..SEEDS).map(address).fold(builder, |it, seed| it.connect(seed));
        let node = node.start().unwrap();
        let mut events = node.events();
        let ghosts = Arc::clone(&self.ghosts);
        tokio::spawn(async move {
            while let Some(event) = events.next().await.transpose() {
                if let Ok(Event::PeerLeft { reason: LeaveReason::Ghost, .. }) = event {
                    ghosts.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        let echo = async |_: Peer, text: String| Ok::<_, HandlerError>(text);
        node.serve(&format!("echo.{number}"), echo).unwrap();
        let subscription = node.subscribe(&format!("events.{number}")).await.unwrap();
        (node, subscription)
    }

    /// Waits until every node reaches every other.
    async fn until_whole(&self) {
        // Unlike `Filter::any`, this also counts the nodes behind a relay.
        let all = Filter::has("_publish");
        for (node, _) in &self.nodes {
            node.wait_for_peers(&all, self.nodes.len() - 1, DEADLINE).await.unwrap();
        }
    }

    /// Returns the time from the new start until the mesh is whole.
    async fn restart_half(&mut self) -> Duration {
        let half = || (1..self.nodes.len()).step_by(2);
        join_all(half().map(|number| self.nodes[number].0.stop())).await;
        sleep(Duration::from_secs(1)).await;
        let began = Instant::now();
        let started = join_all(half().map(|number| self.start_node(number))).await;
        for (number, node) in half().zip(started).collect::<Vec<_>>() {
            self.nodes[number] = node;
        }
        self.until_whole().await;
        began.elapsed()
    }

    fn take_bytes(&self) -> f64 {
        self.bytes.swap(0, Ordering::Relaxed) as f64
    }
}

impl Transport for Metered {
    fn bind(&mut self, address: &Address) -> Result<Address, BindError> {
        self.0.bind(address)
    }

    fn unbind(&mut self) {
        self.0.unbind();
    }

    fn dial(&mut self, link: LinkId, address: &Address, id: RoutingId) -> Result<(), DialError> {
        self.0.dial(link, address, id)
    }

    fn hang_up(&mut self, link: LinkId) {
        self.0.hang_up(link);
    }

    fn send(&mut self, route: Route, message: &Bytes) -> Result<(), SendError> {
        self.0.send(route, message)?;
        self.1.fetch_add(message.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<zmesh_transport::transport::Event> {
        self.0.poll_event(cx)
    }

    fn counters(&self) -> Counters {
        self.0.counters()
    }
}
