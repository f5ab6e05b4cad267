//! Generates the metrics reference from a cluster in which every metric has a sample.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zmesh::jobs::Jobs;
use zmesh::log::groups::GroupOptions;
use zmesh::log::{Record, Start};
use zmesh::testing::TestCluster;
use zmesh_mesh::internals::*;
use zmesh_node::status::{self, Build};
use zmesh_ports::http::{Gateway, Options};
use zmesh_ports::tcp::{NatsOptions, Server};
use zmesh_testkit::generated::assert_current;
use zmesh_testkit::waiting::{DEADLINE, until};

#[derive(Default)]
struct Metric {
    help: String,
    kind: String,
    labels: BTreeSet<String>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_reference_is_current() {
    let cluster = TestCluster::builder(3).log_groups(1).start().await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    let log = cluster.log().with_timeout(DEADLINE);
    kv.set("_mirror/topics/orders", r#"{"position": null, "end": 0, "told": 0}"#).await.unwrap();
    let topic = log.topic("jobs");
    topic.append(Record::new("one")).await.unwrap();
    topic.cursor("reader").store(0).await.unwrap();
    topic.group("workers").create(Start::First, GroupOptions::default()).await.unwrap();
    // A queue that has stopped, because its only consumer group skips its job.
    let skipped = Jobs::of(&kv, &log.topic("skipped")).into_queue();
    log.topic("skipped").configure_queue(zmesh::log::QueueOptions::JOBS).await.unwrap();
    skipped.enqueue(&()).await.unwrap();
    skipped.topic().group("late").create(Start::End, GroupOptions::default()).await.unwrap();
    cluster.node(0).set_system_label("_backup", Some("idle 1000 0 0".to_owned()));
    let build = status::ask(cluster.client(), cluster.node(0).id(), DEADLINE).await.unwrap().build;
    let ports: Vec<_> = (0..3).map(|member| open_ports(&cluster, member, build.clone())).collect();

    // Only a standby has a lag in seconds.
    let standby = TestCluster::builder(1).log_groups(1).start().await.unwrap();
    let ports = Vec::from_iter(ports.into_iter().chain([open_ports(&standby, 0, build)]));
    let mirror = zmesh::mirror::ClusterMirror::new(cluster.client(), standby.client());
    let mut running = tokio::task::JoinSet::new();
    running.spawn(async move { mirror.run().await });

    let mut metrics = BTreeMap::new();
    until("a sample of every metric", async || {
        for (gateway, [redis, _]) in &ports {
            exchange(redis.address(), "GET key\r\nQUIT\r\n").await;
            let request = "GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n";
            parse(&exchange(gateway.address(), request).await, &mut metrics);
        }
        declared().all(|name| metrics.contains_key(name)).then_some(())
    })
    .await;
    assert_current("docs/reference/metrics.md", &page(&metrics));
}

fn open_ports(cluster: &TestCluster, member: usize, build: Build) -> (Gateway, [Server; 2]) {
    let node = cluster.node(member);
    let host = Some(cluster.host(member));
    let address = "tcp://127.0.0.1:0".parse().unwrap();
    let redis = Server::redis(node, host, &address, None).unwrap();
    let nats = Server::nats(node, &address, NatsOptions::default()).unwrap();
    let data_dir = Some(std::env::temp_dir());
    let options = Options { address, token_file: None, tls: None, data_dir, build };
    let gateway = Gateway::start(node, host, options).unwrap();
    gateway.measure(&redis);
    gateway.measure(&nats);
    (gateway, [redis, nats])
}

async fn exchange(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// The names of all metrics in the source, so that one without a sample cannot be overlooked.
fn declared() -> impl Iterator<Item = &'static str> {
    let sources = [
        include_str!("../../crates/zmesh-ports/src/http/metrics.rs"),
        include_str!("../../crates/zmesh-ports/src/http/metrics/backups.rs"),
        include_str!("../../crates/zmesh-ports/src/http/metrics/memory.rs"),
        include_str!("../../crates/zmesh-ports/src/http/metrics/messaging.rs"),
        include_str!("../../crates/zmesh-ports/src/http/metrics/mirrors.rs"),
    ];
    let strings = sources.into_iter().flat_map(|source| source.split('"'));
    strings.filter(|text| text.starts_with("zmesh_"))
}

fn parse(exposition: &str, metrics: &mut BTreeMap<String, Metric>) {
    let mut name = "";
    let mut help = "";
    let mut kind = "";
    for line in exposition.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            (name, help) = rest.split_once(' ').unwrap();
        } else if line.starts_with("# TYPE ") {
            kind = line.rsplit(' ').next().unwrap();
        } else if line.starts_with("zmesh_") {
            let metric = metrics.entry(name.to_owned()).or_default();
            metric.help = help.to_owned();
            metric.kind = kind.to_owned();
            let labels = line.split(['{', ',']).filter_map(|pair| Some(pair.split_once("=\"")?.0));
            metric.labels.extend(labels.filter(|it| *it != "le").map(|it| format!("`{it}`")));
        }
    }
}

fn page(metrics: &BTreeMap<String, Metric>) -> String {
    let mut page = "# Metrics\n\n`GET /metrics` on the HTTP port returns these. \
        [Monitor](../operating/monitor.md) covers scraping and alerts.\n\n\
        | Metric | Type | Labels | Description |\n|---|---|---|---|\n"
        .to_owned();
    for (name, Metric { help, kind, labels }) in metrics {
        let labels = Vec::from_iter(labels.iter().cloned()).join(", ");
        writeln!(page, "| `{name}` | {kind} | {labels} | {help} |").unwrap();
    }
    page
}
