//! The Redis and plain TCP ports under load, within a small memory budget.
#![cfg(all(feature = "tcp", feature = "testing"))]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zmesh::log::Record;
use zmesh::route::Filter;
use zmesh::testing::TestCluster;
use zmesh::{Address, Node};
use zmesh_base::memory::Priority;
use zmesh_mesh::internals::*;
use zmesh_ports::tcp::Server;
use zmesh_ports::tcp::kv::Replies;
use zmesh_testkit::waiting::{DEADLINE, until};

const MIB: usize = 1 << 20;

/// A node without a replica that serves Redis, and the cluster behind it.
struct Served {
    cluster: TestCluster,
    node: Node,
    redis: Server,
}

impl Served {
    async fn start(memory_max: usize, passwords: Option<&Path>) -> Self {
        let cluster = TestCluster::builder(1).log_groups(1).start().await.unwrap();
        let node = Node::builder("port").memory_max(memory_max);
        let node = node.connect(cluster.node(0).address().unwrap()).start().unwrap();
        node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
        let redis = Server::redis(&node, None, &anywhere(), passwords).unwrap();
        Self { cluster, node, redis }
    }

    async fn client(&self) -> Client {
        Client::of(&self.redis).await
    }

    fn used(&self, priority: Priority) -> usize {
        self.node.budget().usage(priority).used
    }

    async fn until_nothing_is_reserved(&self) {
        let is_free = || Priority::ALL.iter().all(|priority| self.used(*priority) == 0);
        until("the memory is released", async || is_free().then_some(())).await;
    }
}

fn anywhere() -> Address {
    "tcp://127.0.0.1:0".parse().unwrap()
}

struct Client(BufReader<TcpStream>);

impl Client {
    async fn of(server: &Server) -> Self {
        Self(BufReader::new(TcpStream::connect(server.address()).await.unwrap()))
    }

    async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        timeout(DEADLINE, self.0.write_all(bytes.as_ref())).await.unwrap().unwrap();
    }

    /// Returns the next line, which is empty at the end of the stream.
    async fn line(&mut self) -> String {
        let mut line = String::new();
        timeout(DEADLINE, self.0.read_line(&mut line)).await.unwrap().unwrap();
        line.trim_end().to_owned()
    }

    /// Sends a command and returns the first line of the reply.
    async fn ask(&mut self, words: &[&str]) -> String {
        self.send(command(words)).await;
        self.line().await
    }

    /// Returns the last element of the next array, which has no line breaks; or the error.
    async fn push(&mut self) -> Result<String, String> {
        let mut line = self.line().await;
        let Some(Ok(count)) = line.strip_prefix('*').map(str::parse) else { return Err(line) };
        for _ in 0..count {
            line = self.line().await;
            if line.starts_with('$') {
                line = self.line().await;
            }
        }
        Ok(line)
    }
}

fn command(words: &[&str]) -> String {
    let all: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    format!("*{}\r\n{all}", words.len())
}

/// The port stops retrying at the end of the input, but completes the attempt in flight.
#[tokio::test]
async fn client_that_has_closed_its_sending_side_gets_its_reply() {
    let served = Served::start(64 * MIB, None).await;
    let mut client = served.client().await;
    assert_eq!(client.ask(&["INCR", "n"]).await, ":1");
    client.send(command(&["INCR", "n"])).await;
    client.0.shutdown().await.unwrap();
    assert_eq!(client.line().await, ":2");
}

#[tokio::test]
#[ignore = "full tier: a command waits through an outage for a minute"]
async fn blocked_pop_fails_when_no_replica_is_left() {
    let mut served = Served::start(64 * MIB, None).await;
    let mut worker = served.client().await;
    let mut other = served.client().await;
    worker.send(command(&["BLPOP", "jobs", "0"])).await;
    // The worker is blocked long before another client has timed out.
    assert_eq!(other.ask(&["BLPOP", "other", "2"]).await, "*-1");
    served.cluster.kill(0);
    timeout(2 * DEADLINE, worker.0.fill_buf()).await.unwrap().unwrap();
    let refusal = worker.line().await;
    assert!(refusal.starts_with("-LOADING NO_QUORUM"), "{refusal}");
}

/// The budget has space for three copies, and none of the clients reads beyond the header.
#[tokio::test]
async fn readers_of_one_value_share_its_bytes() {
    let served = Served::start(128 * MIB, None).await;
    let kv = served.cluster.kv();
    let value = vec![7; 7_000_000];
    until("the value is set", async || kv.set("big", value.clone()).await.ok()).await;
    let simple = Server::kv(&served.node, None, &anywhere(), Replies::Code).unwrap();
    let mut readers = Vec::new();
    for _ in 0..8 {
        let mut redis = served.client().await;
        let mut plain = Client::of(&simple).await;
        assert_eq!(redis.ask(&["GET", "big"]).await, "$7000000");
        plain.send(b"\0\0\0\0\0\0\x03big").await;
        let head = (plain.0.read_u16().await.unwrap(), plain.0.read_u32().await.unwrap());
        assert_eq!(head, (0, 7_000_000));
        readers.extend([redis, plain]);
    }
    assert!(served.used(Priority::Reply) < 15_000_000, "one copy for each protocol");
    for mut reader in readers.into_iter().step_by(5) {
        let mut found = vec![0; value.len()];
        reader.0.read_exact(&mut found).await.unwrap();
        assert!(found == value);
    }
    served.until_nothing_is_reserved().await;
}

#[tokio::test]
async fn a_reply_that_does_not_fit_is_an_error_and_small_commands_still_work() {
    let served = Served::start(64 * MIB, None).await;
    let mut client = served.client().await;
    assert_eq!(client.ask(&["SET", "big", &"x".repeat(100_000)]).await, "+OK");
    let budget = served.node.budget();
    let mut held = Vec::new();
    for priority in Priority::ALL {
        held.extend(std::iter::from_fn(|| budget.try_reserve(4 << 10, *priority).ok()));
    }
    let refusal = client.ask(&["GET", "big"]).await;
    assert!(refusal.starts_with("-LOADING") && refusal.contains("memory budget"), "{refusal}");
    assert_eq!(client.ask(&["STRLEN", "big"]).await, ":100000");
    assert_eq!(served.client().await.ask(&["SET", "small", "1"]).await, "+OK");
}

#[tokio::test]
async fn range_of_a_topic_keeps_its_order_across_pages_and_is_charged() {
    let served = Served::start(64 * MIB, None).await;
    let topic = served.cluster.log().topic("t");
    let value = |offset| "v".repeat(if offset % 1_200 == 7 { 70_000 } else { 1 });
    for batch in 0..6 {
        let records = (0..500).map(|at| Record::new(value(batch * 500 + at)));
        topic.append_batch(records.collect()).await.unwrap();
    }
    let mut client = served.client().await;
    for (name, from, to) in [("XRANGE", "-", "+"), ("XREVRANGE", "+", "-")] {
        assert_eq!(client.ask(&[name, "zmesh:t", from, to]).await, "*3000");
        for offset in (0..3_000).map(|at| if from == "-" { at } else { 2_999 - at }) {
            assert_eq!(client.line().await, "*2");
            client.line().await;
            assert_eq!(client.line().await, format!("{offset}-1"));
            assert!(client.push().await == Ok(value(offset)));
        }
    }
    served.until_nothing_is_reserved().await;
    let budget = served.node.budget();
    let rest = || budget.try_reserve(4_096, Priority::Reply).ok();
    let _all: Vec<_> = std::iter::from_fn(rest).collect();
    let refusal = client.ask(&["XRANGE", "zmesh:t", "500", "+", "COUNT", "400"]).await;
    assert!(refusal.contains("memory budget for replies"), "{refusal}");
}

#[tokio::test]
async fn blocked_and_watching_clients_hold_no_memory_of_requests() {
    let served = Served::start(64 * MIB, None).await;
    let keys: Vec<_> = (0..3_000).map(|number| format!("key{number}")).collect();
    let keys: Vec<_> = keys.iter().map(String::as_str).collect();
    let mut watching = served.client().await;
    let mut blocked = served.client().await;
    assert_eq!(watching.ask(&[&["WATCH"], &keys[..]].concat()).await, "+OK");
    let watched = served.used(Priority::Subscription);
    assert!(watched > 0);
    blocked.send(command(&[&["BLPOP"], &keys[..], &["0"]].concat())).await;
    let is_idle =
        || served.used(Priority::Subscription) > watched && served.used(Priority::Request) == 0;
    until("both are idle", async || is_idle().then_some(())).await;
    assert_eq!(served.client().await.ask(&["RPUSH", "key9", "job"]).await, ":1");
    assert_eq!(blocked.push().await.unwrap(), "job");
    assert_eq!(watching.ask(&["UNWATCH"]).await, "+OK");
    served.until_nothing_is_reserved().await;
}

/// Neither is large on the wire, compared to what it takes in memory.
#[tokio::test]
async fn many_arguments_and_long_transactions_are_charged() {
    let served = Served::start(16 * MIB, None).await;
    let mut client = served.client().await;
    let words: Vec<_> = ["DEL"].into_iter().chain(std::iter::repeat_n("", 50_000)).collect();
    let refusal = client.ask(&words).await;
    assert!(refusal.contains("memory budget") && refusal.ends_with("(nothing was done)"));

    let mut client = served.client().await;
    client.send("MULTI\r\n".to_owned() + &"INCR n\r\n".repeat(10_000) + "EXEC\r\n").await;
    let mut replies = Vec::new();
    for _ in 0..10_002 {
        replies.push(client.line().await);
    }
    assert!(replies[10_000].contains("memory budget"), "{}", replies[10_000]);
    assert!(replies[10_001].starts_with("-EXECABORT"), "{}", replies[10_001]);
    served.until_nothing_is_reserved().await;
}

#[tokio::test]
async fn clients_without_the_password_take_no_memory_from_those_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let password = "0123456789abcdef";
    let file = dir.path().join("passwords");
    fs::write(&file, password).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let served = Served::start(16 * MIB, Some(&file)).await;
    let mut others = Vec::new();
    for _ in 0..50 {
        others.push(served.client().await);
        others.last_mut().unwrap().send("*2\r\n$4\r\nAUTH\r\n$16000\r\n").await;
    }
    let is_full = || served.node.budget().usage(Priority::Anonymous).waiting > 0;
    until("their share is exhausted", async || is_full().then_some(())).await;
    assert_eq!(served.used(Priority::Request), 0);

    let mut client = served.client().await;
    client.send(command(&["AUTH", password]) + &command(&["SET", "k", &"x".repeat(MIB)])).await;
    assert_eq!([client.line().await, client.line().await], ["+OK", "+OK"]);
    let mut other = served.client().await;
    other.send("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8000000\r\n").await;
    assert!(other.line().await.starts_with("-NOAUTH"));
}

/// The commands behind the first arrive while its reply is being sent.
#[tokio::test]
async fn a_pipeline_is_answered_although_its_client_reads_only_afterwards() {
    let served = Served::start(512 * MIB, None).await;
    let mut client = served.client().await;
    assert_eq!(client.ask(&["SET", "big", &"x".repeat(6 * MIB)]).await, "+OK");
    assert!(client.ask(&["GET", "big"]).await.starts_with('$'));
    client.send(command(&["ECHO", &"y".repeat(5_000)]).repeat(2_000) + "STRLEN big\r\n").await;
    assert_eq!(client.line().await.len(), 6 * MIB);
    for _ in 0..2_000 {
        assert_eq!((client.line().await.len(), client.line().await.len()), (5, 5_000));
    }
    assert_eq!(client.line().await, format!(":{}", 6 * MIB));
    served.until_nothing_is_reserved().await;
}

#[tokio::test]
async fn a_subscriber_gets_one_publishers_messages_in_order_across_channels() {
    let served = Served::start(64 * MIB, None).await;
    let mut subscriber = served.client().await;
    let mut publisher = served.client().await;
    subscriber.send("SUBSCRIBE gone data done\r\nPSUBSCRIBE log.*\r\nUNSUBSCRIBE gone\r\n").await;
    for count in [":1", ":2", ":3", ":4", ":3"] {
        assert_eq!(subscriber.push().await.unwrap(), count);
    }
    let channels = ["data", "done", "log.a", "gone"].into_iter().cycle();
    let all = channels.zip(0..400).map(|(channel, n)| format!("PUBLISH {channel} {n}\r\n"));
    publisher.send(all.collect::<String>()).await;
    for number in (0..400).filter(|number| number % 4 != 3) {
        assert_eq!(subscriber.push().await.unwrap(), number.to_string());
    }
}

#[tokio::test]
async fn a_subscriber_may_lag_by_32_mb_and_is_notified_beyond_that() {
    let served = Served::start(512 * MIB, None).await;
    let mut subscriber = served.client().await;
    let mut publisher = served.client().await;
    subscriber.send("SUBSCRIBE news\r\n").await;
    subscriber.push().await.unwrap();
    let message = "x".repeat(MIB);
    for _ in 0..32 {
        assert_eq!(publisher.ask(&["PUBLISH", "news", &message]).await, ":1");
    }
    for _ in 0..32 {
        assert!(subscriber.push().await.unwrap() == message);
    }
    for _ in 0..80 {
        publisher.ask(&["PUBLISH", "news", &message]).await;
    }
    let error = until("the error", async || subscriber.push().await.err()).await;
    assert!(error.starts_with("-ERR the subscriber is too slow"), "{error}");
    served.until_nothing_is_reserved().await;
}

#[tokio::test]
async fn a_publisher_that_vanishes_disconnects_no_subscriber() {
    let mut served = Served::start(64 * MIB, None).await;
    let mut subscriber = served.client().await;
    subscriber.send("SUBSCRIBE news\r\n").await;
    subscriber.push().await.unwrap();
    let mut witness = served.node.subscribe("news").await.unwrap();
    served.cluster.node(0).publish_raw("news", "first").await.unwrap();
    assert_eq!(subscriber.push().await.unwrap(), "first");
    witness.next().await.unwrap();
    served.cluster.kill(0);
    served.cluster.restart(0).await.unwrap();
    assert!(timeout(DEADLINE, witness.next()).await.unwrap().unwrap_err().is_possible_gap());
    served.client().await.ask(&["PUBLISH", "news", "second"]).await;
    assert_eq!(subscriber.push().await.unwrap(), "second");
}

#[tokio::test]
async fn a_payload_is_converted_to_json_only_within_the_budget() {
    let served = Served::start(16 * MIB, None).await;
    let mut subscriber = served.client().await;
    subscriber.send("SUBSCRIBE news\r\n").await;
    subscriber.push().await.unwrap();
    served.node.publish("news", &(1, "a")).await.unwrap();
    assert_eq!(subscriber.push().await.unwrap(), r#"[1,"a"]"#);
    served.node.publish("news", &vec![false; 1_000_000]).await.unwrap();
    assert!(subscriber.push().await.unwrap_err().contains("memory budget"));
}

#[tokio::test]
async fn reset_clears_the_name_of_the_client() {
    let served = Served::start(64 * MIB, None).await;
    let mut client = served.client().await;
    assert_eq!(client.ask(&["CLIENT", "SETNAME", "ann"]).await, "+OK");
    assert_eq!(client.ask(&["RESET"]).await, "+RESET");
    assert_eq!(client.ask(&["CLIENT", "GETNAME"]).await, "$-1");
}
