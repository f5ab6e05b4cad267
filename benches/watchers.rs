//! The effect of 1,000 HTTP watchers and one metrics scrape per second on the store's write
//! throughput.
//!
//! There are three processes, and one client with 64 concurrent SETs over 10,000 keys. Each watcher
//! has a connection to the leader and watches a separate key within that key range. One watched key
//! changes every 10 ms, with or without watchers, and every change must be delivered. Rounds with
//! and without watchers alternate.
//!
//! `cargo bench --bench watchers`, with `-- --test` for a quick run.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};
use zmesh::kv::Kv;
use zmesh_testkit::bench;
use zmesh_testkit::processes::{DEADLINE, Processes};

const WATCHERS: u32 = 1_000;
const KEYS: u32 = 10_000;
const VALUE: &[u8] = &[b'v'; 128];

#[tokio::main(flavor = "current_thread")]
async fn main() {
    zmesh_transport::transport::libzmq::check_descriptors();
    let rounds = if bench::is_test() { 1 } else { 31 };
    let mut processes = Processes::describe(3, &[]);
    let mut gateways = Vec::new();
    for number in 0..3 {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        processes.set_environment(number, [("ZMESH_HTTP", address.to_string().into())]);
        processes.spawn(number).await;
        gateways.push(address);
    }
    let node = processes.client("client", 0).await;
    let kv = Kv::new(&node).with_timeout(DEADLINE);
    let mut results = Vec::new();
    for round in 0..rounds {
        let gateway = gateways[processes.leader(&node, None).await];
        let mut rates = [0.0; 2];
        for at in [round % 2, 1 - round % 2] {
            rates[at] = if at == 0 { write(&kv).await.0 } else { watched(&kv, gateway).await };
        }
        results.push((rates[1] / rates[0], rates[0]));
    }
    results.sort_by(|one, other| one.0.total_cmp(&other.0));
    let [(low, _), (ratio, baseline), (high, _)] = [1, 2, 3].map(|part| results[rounds * part / 4]);
    println!(
        "SETs with {WATCHERS} watchers, relative to none ({baseline:.0}/s), in {rounds} rounds:"
    );
    println!("median {ratio:.3}, quartiles {low:.3} and {high:.3}");
}

fn watched_key(number: u32) -> String {
    format!("key-{:011}w", number % WATCHERS)
}

/// Writes for one second. Returns the SETs per second, and the number of writes to watched keys.
async fn write(kv: &Kv) -> (f64, u32) {
    // Exclude the cost of opening and closing connections.
    sleep(Duration::from_millis(100)).await;
    let began = Instant::now();
    let mut writers = JoinSet::new();
    let is_running = move || began.elapsed() < Duration::from_secs(1);
    for seed in 0..64 {
        let kv = kv.clone();
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut count = 0;
        writers.spawn(async move {
            while is_running() {
                kv.set(format!("key-{:012}", rng.u32(..KEYS)), VALUE).await.unwrap();
                count += 1;
            }
            count
        });
    }
    let mut ticker = interval(Duration::from_millis(10));
    let mut changes = 0;
    while is_running() {
        kv.set(watched_key(changes * 7), VALUE).await.unwrap();
        changes += 1;
        ticker.tick().await;
    }
    (f64::from(writers.join_all().await.into_iter().sum::<u32>()), changes)
}

async fn watched(kv: &Kv, gateway: SocketAddr) -> f64 {
    let arrived = Arc::new(Semaphore::new(0));
    let mut tasks = JoinSet::new();
    for number in 0..WATCHERS {
        let path = format!("/v1/keys/{}", watched_key(number));
        let mut lines = get(gateway, &path, "text/event-stream").await;
        let arrived = arrived.clone();
        tasks.spawn(async move {
            while let Some(line) = lines.next_line().await.unwrap() {
                arrived.add_permits(line.contains("\"event\":\"set\"").into());
            }
        });
    }
    let scrape = async {
        sleep(Duration::from_millis(500)).await;
        let mut lines = get(gateway, "/metrics", "*/*").await;
        while lines.next_line().await.unwrap().is_some() {}
    };
    let ((rate, changes), ()) = tokio::join!(write(kv), scrape);
    drop(timeout(DEADLINE, arrived.acquire_many(changes)).await.expect("every change arrives"));
    rate
}

async fn get(gateway: SocketAddr, path: &str, accept: &str) -> Lines<BufReader<TcpStream>> {
    let mut stream = TcpStream::connect(gateway).await.unwrap();
    let head = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\nAccept: {accept}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    let status = lines.next_line().await.unwrap().unwrap();
    assert!(status.ends_with("200 OK"), "{path}: {status}");
    lines
}
