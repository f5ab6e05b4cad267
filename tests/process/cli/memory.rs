//! `--memory-max`: what a node reports, and that it stays below the limit under load.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zmesh::call::Format;
use zmesh::kv::{Kv, Limits};
use zmesh::route::Filter;
use zmesh::{Call, ErrorCode, Node};
use zmesh_testkit::processes::Processes;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::nodes::Served;

const READERS: usize = 3_000;
const POSTERS: usize = 10;
/// The time in which every client must have the start of an answer, even on a busy machine.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test]
async fn store_limits_follow_the_memory_of_the_smallest_member() {
    let mut processes = Processes::describe(2, &[]);
    processes.set_environment(1, [("ZMESH_MEMORY_MAX", "512MiB".into())]);
    for number in 0..2 {
        processes.spawn(number).await;
    }
    let client = processes.client("client", 0).await;
    let kv = Kv::new(&client);
    let quota = async || kv.usage().await.ok().map(|usage| usage.state.limits.bytes_max >> 20);
    until("a lower quota", async || quota().await.filter(|mib| *mib == 132)).await;
    processes.stop(1).await;
    processes.set_environment(1, [("ZMESH_MEMORY_MAX", "1GiB".into())]);
    processes.spawn(1).await;
    until("a higher quota", async || quota().await.filter(|mib| *mib > 132)).await;
}

#[tokio::test]
async fn explicit_store_limit_that_contradicts_memory_max_is_an_error_at_the_start() {
    let mut processes = Processes::start(1).await;
    let client = processes.client("client", 0).await;
    let kv = Kv::new(&client);
    kv.limits(Limits { bytes_max: 200 << 20, ..Limits::default() }).await.unwrap();
    processes.kill(0).await;
    processes.set_environment(0, [("ZMESH_MEMORY_MAX", "512MiB".into())]);
    let (code, log) = processes.spawn_in_vain(0).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("zmesh kv limits --bytes-max 132MiB --history-bytes-max 33MiB"), "{log}");
}

#[tokio::test]
#[ignore = "full tier: writes a gigabyte"]
async fn store_compacts_or_refuses_before_the_node_reaches_its_limit() {
    let served = Served::start(&["--memory-max", "512MiB", "--data-dir", "data"]);
    let socket = format!("ipc://{}", served.dir().join("socket").display());
    let rust = Node::builder("rust").connect(socket).start().unwrap();
    let kv = Kv::new(&rust).with_timeout(ANSWER_TIMEOUT);
    let value = Bytes::from(vec![b'x'; 8_000_000]);
    for number in 0..120_usize {
        let set = kv.set(format!("k{}", number.saturating_sub(60)), value.clone()).await;
        let is_full = set.as_ref().is_err_and(|it| it.code() == ErrorCode::QuotaExceeded);
        assert!(if number < 77 { set.is_ok() } else { is_full }, "{number}: {set:?}");
    }
    assert!(peak_mib(served.pid()) < 512);
    let raised = served.run(&["kv", "limits", "--bytes-max", "1GiB"]);
    assert!(raised.stderr.contains("--memory-max"), "{raised:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: opens thousands of connections"]
async fn node_stays_below_its_limit_under_every_heavy_load() {
    zmesh_base::platform::process::raise_descriptor_limit();
    let flags = "--memory-max 512MiB --data-dir data --http 127.0.0.1:0 --redis 127.0.0.1:0 \
                 --tcp-kv 127.0.0.1:0";
    let served = Served::start(&Vec::from_iter(flags.split(' ')));
    let socket = format!("ipc://{}", served.dir().join("socket").display());
    let rust = Node::builder("rust").connect(socket).start().unwrap();
    // A map whose key is a map, 30 levels deep.
    let nested = Bytes::from([&[0x81; 30][..], b"\xa1\"", &[0; 30]].concat());
    let reply = move |_: Call| std::future::ready(Ok((Format::MessagePack, nested.clone())));
    rust.on("nested").request_call(reply).unwrap();
    rust.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    let kv = Kv::new(&rust).with_timeout(ANSWER_TIMEOUT);
    kv.set("big", vec![b'x'; 8_000_000]).await.unwrap();

    let check = |what: &str| {
        let peak = peak_mib(served.pid());
        println!("{what}: peak {peak} MiB");
        assert!(peak < 512, "{what}: the node had {peak} MiB");
    };
    let read = async |_| kv.get("big").await.unwrap().unwrap().value.len();
    assert_eq!(join_all((0..READERS).map(read)).await, [8_000_000; READERS]);
    check("native readers");
    for (port, request, success) in reads() {
        let answers = load(served.ready_field(port), &request, READERS).await;
        let served = answers.iter().filter(|answer| answer.starts_with(success)).count();
        check(&format!("{port} {served} of {READERS} readers served"));
        assert!(served > 0, "{port} {}", answers[0].escape_ascii());
    }
    let http = served.ready_field("http=");
    for (path, request) in posts() {
        let answers = load(http, &request, POSTERS).await;
        let statuses = answers.iter().map(|it| it.get(9..12).map(String::from_utf8_lossy));
        check(&format!("{path} {:?}", Vec::from_iter(statuses)));
        assert!(answers.iter().all(|answer| answer.starts_with(b"HTTP/1.1 ")), "{path}");
    }
    let live = load(http, b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n", 1).await;
    assert!(live[0].starts_with(b"HTTP/1.1 200"));
}

#[test]
#[ignore = "full tier: starts many nodes"]
fn mesh_clients_that_stop_reading_hold_no_copy_of_their_own() {
    let served = Served::start(&["--memory-max", "512MiB", "--data-dir", "data"]);
    let socket = format!("ipc://{}", served.dir().join("socket").display());
    let mut before = 0;
    // A client reads only while its runtime runs.
    let stalled = Vec::from_iter((0..30).map(|number| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let node = runtime.block_on(async {
            let node = Node::builder(format!("c{number}")).connect(&*socket).start().unwrap();
            let kv = Kv::new(&node).with_timeout(ANSWER_TIMEOUT);
            if number == 0 {
                kv.set("big", vec![b'x'; 8_000_000]).await.unwrap();
                before = peak_mib(served.pid());
            }
            kv.get("absent").await.unwrap();
            tokio::spawn(async move { kv.get("big").await });
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            node
        });
        (node, runtime)
    }));
    let growth = peak_mib(served.pid()) - before;
    println!("{} clients: {growth} MiB", stalled.len());
    assert!(growth < 100, "{growth} MiB");
}

/// For each way to read the large value: the port, the request, and the start of a success.
fn reads() -> [(&'static str, Vec<u8>, &'static [u8]); 4] {
    let get = |accept| {
        format!("GET /v1/keys/big HTTP/1.1\r\nHost: localhost\r\nAccept: {accept}\r\n\r\n")
    };
    [
        ("http=", get("application/octet-stream").into(), b"HTTP/1.1 200"),
        ("http=", get("application/json").into(), b"HTTP/1.1 200"),
        ("redis=", b"GET big\r\n".into(), b"$8000000"),
        ("tcp_kv=", b"\0\0\0\0\0\0\0\0\x03big".into(), b"\x000"),
    ]
}

/// Requests within the size limit whose parsed or converted form would be far larger.
fn posts() -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    let list = |item: &str, mib: usize| vec![item; (mib << 20) / (item.len() + 1) - 9].join(",");
    let baggage = format!("baggage: a={}\r\n", "b".repeat(7_990));
    let posts = [
        ("/v1/publications/a", String::new(), format!("[{}]", list(r#"{"x":1}"#, 16))),
        ("/v1/topics/t/records", baggage, format!("[{}]", list(r#"{"value":""}"#, 3))),
        ("/v1/topics/t/records", String::new(), format!("[{}]", list(r#"{"value":""}"#, 16))),
        (
            "/v1/transactions",
            String::new(),
            format!(r#"{{"then":[{}]}}"#, list(r#"{"get":"a"}"#, 15)),
        ),
        ("/v1/requests/nested?to=rust", String::new(), "null".to_owned()),
    ];
    posts.into_iter().map(|(path, headers, body)| {
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n\
             {headers}Content-Length: {}\r\n\r\n{body}",
            body.len(),
        );
        (path, request.into())
    })
}

/// Sends a request on each of many connections, and returns the first bytes of the answers. They
/// are empty for a client that was turned away. One client in ten stays connected without reading
/// more.
async fn load(address: &str, request: &[u8], clients: usize) -> Vec<Vec<u8>> {
    let mut connections = Vec::new();
    for _ in 0..clients {
        connections.push(TcpStream::connect(address).await.unwrap());
    }
    let ask = async |(number, mut connection): (usize, TcpStream)| {
        let mut answer = vec![0; 256];
        // A refusal may close the connection before the request is complete.
        let _refused = connection.write_all(request).await;
        let bytes = connection.read(&mut answer).await.unwrap_or(0);
        answer.truncate(bytes);
        (answer, number.is_multiple_of(10).then_some(connection))
    };
    let answers = timeout(ANSWER_TIMEOUT, join_all(connections.into_iter().enumerate().map(ask)));
    answers.await.expect("an answer for every client").into_iter().map(|it| it.0).collect()
}

pub(super) fn peak_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a live node");
    peak.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1_024
}
