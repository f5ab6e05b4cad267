//! The store and a topic over plain TCP, as minimal clients use them.
#![cfg(all(feature = "tcp", feature = "testing"))]

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zmesh::Address;
use zmesh::testing::TestCluster;
use zmesh_ports::tcp::Server;
use zmesh_ports::tcp::kv::Replies;
use zmesh_ports::tcp::log::{Code, Options};
use zmesh_testkit::rerun_in_own_process;

const DEADLINE: Duration = Duration::from_secs(60);
const GET: u8 = 0;
const SET: u8 = 1;
const CLEAR: u8 = 2;
const PING: u8 = 3;

fn anywhere() -> Address {
    "tcp://127.0.0.1:0".parse().unwrap()
}

async fn cluster(nodes: usize) -> TestCluster {
    TestCluster::builder(nodes).log_groups(1).start().await.unwrap()
}

fn serve_kv(cluster: &TestCluster, replies: Replies) -> Server {
    Server::kv(cluster.client(), None, &anywhere(), replies).unwrap()
}

fn serve_log(cluster: &TestCluster) -> Server {
    Server::log(cluster.client(), None, &anywhere(), Options::default()).unwrap()
}

/// Reads `bytes` bytes, or fewer if the connection is closed.
async fn read(stream: &mut TcpStream, bytes: usize) -> Vec<u8> {
    let mut found = Vec::new();
    let mut part = stream.take(bytes as u64);
    // A rejected client may also see a connection reset.
    let _reset = timeout(DEADLINE, part.read_to_end(&mut found)).await.expect("a response");
    found
}

/// Encodes a store request with `command_bytes` zero bytes before the command.
fn request(command_bytes: usize, command: u8, texts: &[&[u8]]) -> Vec<u8> {
    let mut out = vec![0; command_bytes];
    out.push(command);
    for text in texts {
        out.extend_from_slice(&u32::try_from(text.len()).unwrap().to_be_bytes());
        out.extend_from_slice(text);
    }
    out
}

/// Reads the status and text of a store response, or `None` at the end of the stream.
async fn answer(stream: &mut TcpStream) -> Option<(u8, Vec<u8>)> {
    let head = read(stream, 6).await;
    let bytes = u32::from_be_bytes(head.get(2..)?.try_into().ok()?);
    assert_eq!(head[0], 0);
    Some((head[1], read(stream, bytes as usize).await))
}

async fn ask(stream: &mut TcpStream, command: u8, texts: &[&[u8]]) -> (u8, Vec<u8>) {
    stream.write_all(&request(4, command, texts)).await.unwrap();
    answer(stream).await.expect("a response")
}

/// Sends a log packet and returns the response. The type is `None` at the end of the stream.
async fn packet(stream: &mut TcpStream, kind: u8, payload: &[u8]) -> (Option<u8>, Vec<u8>) {
    let mut out = BytesMut::new();
    out.put_u32_le(u32::try_from(payload.len()).unwrap() + 1);
    out.put_u8(kind);
    out.put_slice(payload);
    stream.write_all(&out).await.unwrap();
    let head = read(stream, 5).await;
    let Some(bytes) = head.get(..4) else { return (None, head) };
    let bytes = u32::from_le_bytes(bytes.try_into().unwrap()) as usize;
    (Some(head[4]), read(stream, bytes - 1).await)
}

fn record(value: &str) -> Vec<u8> {
    let mut out = vec![0xff; 4];
    out.put_i32_le(i32::try_from(value.len()).unwrap());
    out.extend_from_slice(value.as_bytes());
    out
}

/// The example clients in the documentation run and print the documented output.
#[tokio::test]
#[ignore = "full tier: needs python3"]
async fn documented_clients_work() {
    let cluster = cluster(1).await;
    let document = include_str!("../../docs/reference/tcp.md");
    let block = |kind: &str, name: &str| {
        let (_, block) = document.split_once(&format!("\n```{kind} {name}\n")).unwrap();
        block.split_once("```").unwrap().0.to_owned()
    };
    let kv = serve_kv(&cluster, Replies::Blog);
    let log = serve_log(&cluster);
    for (name, port, server) in [("kv", "6555", &kv), ("log", "9000", &log)] {
        let client = block("python", name);
        assert!(client.contains(port) && client.lines().filter(|it| !it.is_empty()).count() < 14);
        let client = client.replace(port, &server.address().port().to_string());
        let run = move || Command::new("python3").args(["-c", &client]).output().unwrap();
        let ended = tokio::task::spawn_blocking(run).await.unwrap();
        let printed = String::from_utf8(ended.stdout).unwrap();
        let errors = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(printed, block("text", name), "{name}: {errors}");
    }
}

/// Clients written for either reply format get the replies they expect.
#[tokio::test]
async fn both_kinds_of_clients_are_served() {
    let cluster = cluster(1).await;
    let blog = serve_kv(&cluster, Replies::Blog);
    let code = serve_kv(&cluster, Replies::Code);
    for (server, command_bytes, status, set, cleared) in [
        (&blog, 4, [b'0', b'1'], "OK", "OK"),
        (&blog, 2, [b'0', b'1'], "OK", "OK"),
        (&code, 2, [0, 1], "k", "v"),
        (&code, 4, [0, 1], "k", "v"),
    ] {
        let mut client = TcpStream::connect(server.address()).await.unwrap();
        for (command, texts, status, expected) in [
            (GET, vec!["k"], status[1], "Key not found"),
            (SET, vec!["k", "v"], status[0], set),
            (GET, vec!["k"], status[0], "v"),
            (CLEAR, vec!["k"], status[0], cleared),
            (PING, vec![""], status[0], "PONG"),
            (PING, vec!["hello"], status[0], "hello"),
            (SET, vec!["k", ""], status[0], set),
            (GET, vec!["k"], status[0], ""),
            (CLEAR, vec!["k"], status[0], if set == "OK" { "OK" } else { "" }),
        ] {
            let texts: Vec<_> = texts.iter().map(|text| text.as_bytes()).collect();
            client.write_all(&request(command_bytes, command, &texts)).await.unwrap();
            let expected = (status, expected.as_bytes().to_vec());
            assert_eq!(answer(&mut client).await, Some(expected), "{command} {texts:?}");
        }
    }
}

/// TCP has no message boundaries: requests arrive fragmented or pipelined.
#[tokio::test]
async fn requests_may_be_fragmented_or_pipelined() {
    let cluster = cluster(1).await;
    let server = serve_kv(&cluster, Replies::Blog);
    let mut client = TcpStream::connect(server.address()).await.unwrap();
    client.set_nodelay(true).unwrap();
    for byte in request(2, SET, &[b"colour", b"green"]) {
        client.write_all(&[byte]).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert_eq!(answer(&mut client).await, Some((b'0', b"OK".to_vec())));
    let number = |number: u32| number.to_string().into_bytes();
    let all: Vec<u8> = (0..100)
        .flat_map(|at| [request(2, SET, &[b"n", &number(at)]), request(2, GET, &[b"n"])].concat())
        .collect();
    client.write_all(&all).await.unwrap();
    for at in 0..100 {
        assert_eq!(answer(&mut client).await, Some((b'0', b"OK".to_vec())));
        assert_eq!(answer(&mut client).await, Some((b'0', number(at))), "out of order");
    }
}

/// The largest value round-trips, and a larger one is refused before its body is read.
#[tokio::test]
async fn limits_are_reported() {
    let cluster = cluster(1).await;
    let server = serve_kv(&cluster, Replies::Blog);
    let mut client = TcpStream::connect(server.address()).await.unwrap();
    let large = vec![7; zmesh_commands::kv::VALUE_BYTES_MAX - 4_096];
    // Retry, since a busy disk may exceed the server's timeout.
    let set = async { while ask(&mut client, SET, &[b"large", &large]).await.0 != b'0' {} };
    timeout(DEADLINE, set).await.expect("the largest value is accepted");
    assert!(ask(&mut client, GET, &[b"large"]).await == (b'0', large));
    let (status, message) = ask(&mut client, GET, &[b""]).await;
    let message = String::from_utf8(message).unwrap();
    assert!(status == b'1' && message.ends_with("(nothing was done)"), "{message}");

    for (sent, expected) in [
        (&b"\0\0\0\0\x01\0\0\0\x01k\xff\xff\xff\xff"[..], "a value must be at most 8388608 bytes"),
        (b"\0\0\0\0\x02\0\x01\0\0", "a key must be at most 4096 bytes"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", "Unknown command number"),
    ] {
        let mut client = TcpStream::connect(server.address()).await.unwrap();
        client.write_all(sent).await.unwrap();
        client.write_all(&[0; 10_000]).await.unwrap();
        let (status, message) = answer(&mut client).await.unwrap();
        let message = String::from_utf8(message).unwrap();
        assert!(status == b'1' && message.contains(expected), "{message}");
        assert_eq!(answer(&mut client).await, None, "still open after {expected}");
    }
}

/// A thousand clients share one thread, and idle or non-reading clients block no others.
#[tokio::test]
async fn thousand_clients_share_a_thread() {
    // The descriptor limit and the list of threads are process-wide.
    if rerun_in_own_process() {
        return;
    }
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, rustix::process::Rlimit { current: limit.maximum, ..limit })
        .unwrap();
    let cluster = cluster(1).await;
    let server = serve_kv(&cluster, Replies::Blog);
    let connect = async || TcpStream::connect(server.address()).await.unwrap();
    let mut silent = connect().await;
    silent.write_all(&[0, 0, 0]).await.unwrap();
    let mut greedy = connect().await;
    let large = vec![7; 1 << 20];
    assert_eq!(ask(&mut greedy, SET, &[b"large", &large]).await.0, b'0');
    greedy.write_all(&request(4, GET, &[b"large"]).repeat(100)).await.unwrap();

    let mut clients = Vec::new();
    for _ in 0..1_000 {
        clients.push(connect().await);
    }
    for (number, client) in clients.iter_mut().enumerate() {
        let value = number.to_string();
        let set = request(4, SET, &[value.as_bytes(), value.as_bytes()]);
        client.write_all(&set).await.unwrap();
    }
    for client in &mut clients {
        assert_eq!(answer(client).await, Some((b'0', b"OK".to_vec())));
    }
    assert_eq!(server.traffic().connections(), 1_002);
    let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    let names = threads.filter_map(|it| std::fs::read_to_string(it.path().join("comm")).ok());
    assert!(
        names.filter(|name| name.starts_with("zmesh-tcp-kv")).count() <= 2,
        "tests run concurrently"
    );
    for number in [0, 999] {
        let value = cluster.kv().get(number.to_string()).await.unwrap().unwrap().value;
        assert_eq!(value, number.to_string());
    }
    drop((silent, greedy));
}

#[tokio::test]
async fn errors_of_the_log_have_their_codes() {
    let cluster = cluster(1).await;
    let server = serve_log(&cluster);
    let mut client = TcpStream::connect(server.address()).await.unwrap();
    let offset = |offset: u64| offset.to_le_bytes().to_vec();
    let error = |(kind, payload): (Option<u8>, Vec<u8>), code: Code, words: &str| {
        let message = String::from_utf8_lossy(&payload[5..]).into_owned();
        assert_eq!((kind, payload[0]), (Some(0xff), code as u8), "{message}");
        assert!(message.contains(words), "{message}");
    };
    let read = async |client: &mut TcpStream, at: u64| packet(client, 0x03, &offset(at)).await;
    error(read(&mut client, 0).await, Code::InvalidOffset, "nothing was done");
    for number in 0..3 {
        let appended = packet(&mut client, 0x01, &record(&format!("r{number}"))).await;
        assert_eq!(appended, (Some(0x02), offset(number)));
    }
    assert_eq!(read(&mut client, 1).await, (Some(0x04), record("r1")));
    error(read(&mut client, 3).await, Code::InvalidOffset, "the end offset is 3");
    cluster.log().topic("log").trim(1).await.unwrap();
    error(read(&mut client, 0).await, Code::RecordNotFound, "the oldest retained offset is 1");
    // An invalid packet does not affect the next one.
    error(packet(&mut client, 0x01, b"?").await, Code::InvalidMessage, "exactly one record");
    error(packet(&mut client, 0x20, &[0; 16]).await, Code::InvalidMessage, "over the mesh");
    error(packet(&mut client, 0x77, b"").await, Code::InvalidMessage, "not a request type");
    assert_eq!(read(&mut client, 2).await, (Some(0x04), record("r2")));
    client.write_all(&[0; 4]).await.unwrap();
    let (kind, _) = packet(&mut client, 0x03, &offset(2)).await;
    assert_eq!(kind, Some(0xff), "a zero length makes the next packet boundary unknown");
}

/// Acknowledged writes are stored exactly once, and every error states whether it had an effect.
#[tokio::test]
async fn no_write_is_lost_when_the_leader_fails() {
    let mut cluster = cluster(3).await;
    let kv = serve_kv(&cluster, Replies::Blog);
    let log = serve_log(&cluster);
    let store_leader = cluster.leader().await.unwrap();
    let mut store = TcpStream::connect(kv.address()).await.unwrap();
    let mut topic = TcpStream::connect(log.address()).await.unwrap();
    let assert_effect_stated = |message: &[u8]| {
        let message = String::from_utf8_lossy(message).into_owned();
        let endings = ["(nothing was done)", "(it may have been done)"];
        assert!(endings.iter().any(|known| message.ends_with(known)), "{message}");
    };
    let mut values = Vec::new();
    let mut records = Vec::new();
    for number in 0..300_u32 {
        if number == 100 {
            cluster.kill(store_leader);
        }
        if number == 200 {
            cluster.restart(store_leader).await.unwrap();
            let leader = cluster.log_leader(0).await.unwrap();
            cluster.kill(leader);
        }
        let name = format!("k{number}");
        let value = format!("r{number}");
        match ask(&mut store, SET, &[name.as_bytes(), value.as_bytes()]).await {
            (b'0', _) => values.push((name, value.clone())),
            (_, message) => assert_effect_stated(&message),
        }
        match packet(&mut topic, 0x01, &record(&value)).await {
            (Some(0x02), offset) => records.push((offset, value)),
            (_, payload) => assert_effect_stated(&payload[5..]),
        }
    }
    assert!(values.len() > 250 && records.len() > 250, "hardly anything was written");
    for (name, value) in values {
        assert_eq!(ask(&mut store, GET, &[name.as_bytes()]).await.1, value.as_bytes());
    }
    for (offset, value) in &records {
        assert_eq!(packet(&mut topic, 0x03, offset).await, (Some(0x04), record(value)));
    }
    let end = cluster.log().topic("log").end().await.unwrap();
    assert!(end <= 300, "{end} records of 300: some were appended twice");
}

/// Any node serves any client, unless redirects to the leader are enabled.
#[tokio::test]
async fn clients_are_redirected_to_the_leader_if_enabled() {
    let cluster = cluster(3).await;
    let leader = cluster.log_leader(0).await.unwrap();
    let serve = |number: usize, redirect: bool| {
        let node = cluster.node(number);
        let host = cluster.host(number);
        let options = Options { redirect, ..Options::default() };
        Server::log(node, Some(host), &anywhere(), options).unwrap()
    };
    let follower = (leader + 1) % 3;
    let forwarding = serve(follower, false);
    let direct = serve(follower, true);
    let append = async |address: SocketAddr, value: &str| {
        packet(&mut TcpStream::connect(address).await.unwrap(), 0x01, &record(value)).await
    };
    let appended = |offset: u64| (Some(0x02), offset.to_le_bytes().to_vec());
    assert_eq!(append(forwarding.address(), "a").await, appended(0));
    assert_eq!(append(direct.address(), "b").await, appended(1), "the leader has no TCP server");

    let at_leader = serve(leader, true);
    let expected = at_leader.address().to_string();
    let redirected = async || {
        let (kind, payload) = append(direct.address(), "c").await;
        (kind == Some(0xff)).then_some(payload)
    };
    let payload = timeout(DEADLINE, async {
        loop {
            // The follower has to learn the leader's TCP address first.
            if let Some(payload) = redirected().await {
                return payload;
            }
        }
    });
    let payload = payload.await.expect("the client is redirected");
    assert_eq!((payload[0], &payload[5..]), (Code::NotLeader as u8, expected.as_bytes()));
    let (kind, _) = append(expected.parse().unwrap(), "d").await;
    assert_eq!(kind, Some(0x02));
    at_leader.stop().await;
}

/// A request that was received is answered even if the server is stopping.
#[tokio::test]
async fn server_sends_pending_responses_before_it_stops() {
    let cluster = cluster(1).await;
    let server = serve_kv(&cluster, Replies::Blog);
    let mut client = TcpStream::connect(server.address()).await.unwrap();
    let idle = TcpStream::connect(server.address()).await.unwrap();
    client.write_all(&request(4, SET, &[b"last", b"words"])).await.unwrap();
    while cluster.kv().get("last").await.unwrap().is_none() {}
    timeout(Duration::from_secs(5), server.stop()).await.expect("stop ignores idle clients");
    assert_eq!(answer(&mut client).await, Some((b'0', b"OK".to_vec())));
    assert_eq!(answer(&mut client).await, None);
    drop(idle);
}
