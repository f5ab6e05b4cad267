//! What the Redis ports of several members do together.
#![cfg(all(feature = "tcp", feature = "testing"))]

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zmesh::kv::Limits;
use zmesh::testing::TestCluster;
use zmesh_base::feature::Feature;
use zmesh_ports::tcp::{RedisOptions, Security, Server};
use zmesh_server::internals::*;
use zmesh_storage::wal::Disk;
use zmesh_testkit::waiting::{DEADLINE, until};

mod failover;
mod operations;
#[cfg(feature = "lua")]
mod scripts;

/// Three members, each with a Redis port.
struct Mesh {
    cluster: TestCluster,
    ports: Vec<Server>,
}

struct Client(BufReader<TcpStream>);

impl Mesh {
    async fn start() -> Self {
        Self::with_options(&RedisOptions::default()).await
    }

    async fn with_options(options: &RedisOptions) -> Self {
        let cluster = TestCluster::builder(3).memory_disks().start().await.unwrap();
        let kv = cluster.kv().with_timeout(DEADLINE);
        zmesh_node::__private::require(&kv, Feature::SparingFlush).await.unwrap();
        let address = "tcp://127.0.0.1:0".parse().unwrap();
        let port = |at| {
            let node = cluster.node(at);
            let host = Some(cluster.host(at));
            Server::redis_with_options(node, host, &address, &Security::default(), options.clone())
        };
        let ports = (0..3).map(|at| port(at).unwrap()).collect();
        Self { cluster, ports }
    }

    async fn client(&self, at: usize) -> Client {
        Client(BufReader::new(TcpStream::connect(self.ports[at % 3].address()).await.unwrap()))
    }

    /// Sends a command from a new client, and waits until it blocks.
    async fn blocked(&self, at: usize, command: &str) -> Client {
        let mut client = self.client(at).await;
        let id = client.call("CLIENT ID").await;
        client.send(command).await;
        until("the client blocks", async || {
            let list = self.client(at).await.call("CLIENT LIST").await;
            let own = list.split(&format!("id={id} ")).nth(1)?;
            own.split(" db=").next()?.ends_with("flags=b").then_some(())
        })
        .await;
        client
    }

    async fn entries(&self) -> u64 {
        let client = self.cluster.kv().with_timeout(DEADLINE);
        client.set("probe", "").await.unwrap().revision
    }
}

impl Client {
    /// The lines of a section of `INFO`.
    async fn info(&mut self, section: &str) -> Vec<String> {
        self.send(&format!("INFO {section}")).await;
        let mut lines = Vec::new();
        while lines.last().is_none_or(|line: &String| !line.is_empty()) {
            lines.push(self.line().await);
        }
        lines
    }

    async fn send(&mut self, command: &str) {
        self.0.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        while !line.ends_with("\r\n") {
            let read = timeout(DEADLINE, self.0.read_line(&mut line)).await.unwrap().unwrap();
            assert!(read > 0, "the connection has ended");
        }
        line.trim_end_matches("\r\n").to_owned()
    }

    /// The values in the next reply, separated by spaces.
    async fn read(&mut self) -> String {
        let mut left = 1;
        let mut values = Vec::new();
        while left > 0 {
            let line = self.line().await;
            match (line.split_at(1), line.ends_with("-1")) {
                (("$" | "*", _), true) => values.push("nil".to_owned()),
                (("*", count), _) => left += count.parse::<usize>().unwrap(),
                (("$", _), _) => values.push(self.line().await),
                ((_, value), _) => values.push(value.to_owned()),
            }
            left -= 1;
        }
        values.join(" ")
    }

    /// Runs commands, separated by semicolons, and returns the last reply.
    async fn call(&mut self, commands: &str) -> String {
        let mut reply = String::new();
        for command in commands.split("; ") {
            self.send(command).await;
            reply = self.read().await;
        }
        reply
    }
}

#[tokio::test]
async fn each_job_goes_to_the_oldest_worker_of_any_member_and_wakes_no_other() {
    let mesh = Mesh::start().await;
    let mut producer = mesh.client(0).await;
    producer.call("XGROUP CREATE stream g $ MKSTREAM").await;
    for (wait, push) in [
        ("BLMOVE list own:N LEFT LEFT 0", "RPUSH list jobN"),
        ("BZPOPMIN other set 0", "ZADD set 1 jobN"),
        ("XREADGROUP GROUP g cN BLOCK 0 STREAMS stream >", "XADD stream * f jobN"),
    ] {
        let numbered = |text: &str, number: usize| {
            text.replace(":N", &format!(":{number}"))
                .replace("cN", &format!("c{number}"))
                .replace("jobN", &format!("job{number}"))
        };
        let mut workers = Vec::new();
        for number in 0..12 {
            workers.push(mesh.blocked(number + number / 4, &numbered(wait, number)).await);
        }
        let before = mesh.entries().await;
        for (number, worker) in workers.iter_mut().enumerate().take(6) {
            producer.call(&numbered(push, number)).await;
            assert!(worker.read().await.contains(&format!("job{number}")), "{wait}");
        }
        let entries = mesh.entries().await - before;
        assert!(entries <= 6 * 4, "{entries} entries for {wait}");
    }
}

#[tokio::test]
async fn job_passes_over_workers_that_have_left_or_whose_member_has_failed() {
    let mut mesh = Mesh::start().await;
    let leader = mesh.cluster.leader().await.unwrap();
    let _stranded = mesh.blocked(leader, "BLPOP jobs 0").await;
    let gone = mesh.blocked(leader + 1, "BLPOP jobs 0").await;
    let mut last = mesh.blocked(leader + 2, "BLPOP jobs 0").await;
    assert_eq!(mesh.client(leader + 2).await.call("BLPOP jobs 0.01").await, "nil");
    mesh.cluster.kill(leader);
    drop(gone);
    assert_eq!(mesh.client(leader + 1).await.call("RPUSH jobs one").await, "1");
    assert_eq!(last.read().await, "jobs one");
}

#[tokio::test]
async fn database_is_kept_by_transactions_and_by_blocked_commands() {
    let mesh = Mesh::start().await;
    let mut client = mesh.client(0).await;
    let mut worker = mesh.client(1).await;
    worker.call("SELECT 2").await;
    worker.send("BLPOP jobs 0").await;
    let both = client.call("MULTI; RPUSH jobs a; SELECT 2; RPUSH jobs b; SET k v; EXEC").await;
    assert_eq!((both.as_str(), worker.read().await.as_str()), ("1 OK 1 OK", "jobs b"));
    assert_eq!(client.call("KEYS *").await, "k");
    let stored = mesh.cluster.kv().get(&b"\xffredis/~db2/k"[..]).await.unwrap();
    assert_eq!(stored.unwrap().value, "v");
}

#[tokio::test]
async fn notifications_of_all_members_arrive_once_and_in_order_through_a_failover() {
    let mut mesh = Mesh::start().await;
    let leader = mesh.cluster.leader().await.unwrap();
    let mut subscriber = mesh.client(leader + 1).await;
    let mut writer = mesh.client(leader + 2).await;
    subscriber.call("PSUBSCRIBE __keyspace@0__:*").await;
    let mut first = mesh.client(leader).await;
    assert_eq!(first.call("CONFIG SET notify-keyspace-events KA; SET k 1").await, "OK");
    assert_eq!(writer.call("CONFIG GET notify-keyspace-events").await, "notify-keyspace-events AK");
    mesh.cluster.kv().with_timeout(DEADLINE).clear("k").await.unwrap();
    mesh.cluster.kill(leader);
    writer.call("PSETEX k 1 v").await;
    for event in ["set", "del", "set", "expire", "expired"] {
        let expected = format!("pmessage __keyspace@0__:* __keyspace@0__:k {event}");
        assert_eq!(subscriber.read().await, expected);
    }
}

/// Only the leader runs the last reads, so after a failover the port may have to send them again.
#[tokio::test]
async fn mixed_pipelines_are_answered_in_order_through_a_failover() {
    let mut mesh = Mesh::start().await;
    let leader = mesh.cluster.leader().await.unwrap();
    let mut client = mesh.client(leader + 1).await;
    client.call("SET n 0").await;
    for before in 0..6 {
        client.send("GET n\r\nINCR n\r\nGET n\r\nMGET n").await;
        if before == 3 {
            mesh.cluster.kill(leader);
        }
        for expected in [before, before + 1, before + 1, before + 1] {
            assert_eq!(client.read().await, expected.to_string());
        }
    }
}

#[tokio::test]
async fn pipeline_to_a_full_store_takes_log_space_in_proportion_to_its_length() {
    let mesh = Mesh::start().await;
    let disk = mesh.cluster.disk(0).unwrap();
    let dir = mesh.cluster.data_dir(0);
    let limits = Limits { bytes_max: 1, ..Limits::default() };
    mesh.cluster.kv().with_timeout(DEADLINE).limits(limits).await.unwrap();
    let mut client = mesh.client(0).await;
    let files = disk.list(dir).unwrap();
    client.send(&vec![format!("SET key {}", "v".repeat(100)); 500].join("\r\n")).await;
    for _ in 0..500 {
        assert!(client.read().await.starts_with("OOM"));
    }
    assert_eq!(disk.list(dir).unwrap(), files, "the log has needed another segment");
}

/// The clients of a port share a session, whose cached responses are limited to 256 KiB.
#[tokio::test]
async fn large_replies_before_writes_do_not_block_the_port() {
    let mesh = Mesh::start().await;
    mesh.client(0).await.call("SETRANGE large 99999 x").await;
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..16 {
        let mut client = mesh.client(0).await;
        clients.spawn(async move {
            for count in 1..=8 {
                client.send(&format!("GET large\r\nINCR count-{number}")).await;
                let value = client.read().await;
                assert!(value.len() == 100_000, "{value:.100}");
                assert_eq!(client.read().await, count.to_string());
            }
        });
    }
    clients.join_all().await;
}

#[tokio::test]
async fn move_notifies_its_push_first_and_an_unchanged_bit_notifies_nothing() {
    let mesh = Mesh::start().await;
    let mut subscriber = mesh.client(0).await;
    let mut writer = mesh.client(1).await;
    writer.call("RPUSH a 1; SETBIT bits 1 1; CONFIG SET notify-keyspace-events KA").await;
    subscriber.call("PSUBSCRIBE __keyspace@0__:*").await;
    writer.call("SETBIT bits 1 1; LMOVE a b LEFT RIGHT").await;
    for event in ["b rpush", "a lpop", "a del"] {
        let expected = format!("pmessage __keyspace@0__:* __keyspace@0__:{event}");
        assert_eq!(subscriber.read().await, expected);
    }
}

#[tokio::test]
async fn shard_channels_are_apart_from_channels_and_patterns() {
    let mesh = Mesh::start().await;
    let mut subscriber = mesh.client(0).await;
    let mut publisher = mesh.client(1).await;
    assert_eq!(publisher.call("PUBLISH news early").await, "0");
    assert_eq!(subscriber.call("PSUBSCRIBE n*; SSUBSCRIBE news").await, "ssubscribe news 1");
    until("both subscriptions", async || {
        (publisher.call("PUBSUB SHARDNUMSUB news").await == "news 1").then_some(())
    })
    .await;
    assert_eq!(publisher.call("SPUBLISH news a").await, "1");
    assert_eq!(publisher.call("PUBLISH news b; PUBSUB CHANNELS").await, "");
    assert_eq!(subscriber.read().await, "smessage news a");
    assert_eq!(subscriber.read().await, "pmessage n* news b");
}

#[tokio::test]
async fn wait_counts_only_the_replicas_that_have_the_write() {
    let mut mesh = Mesh::start().await;
    let leader = mesh.cluster.leader().await.unwrap();
    let mut client = mesh.client(leader).await;
    assert_eq!(client.call("SET k 1; WAIT 2 0").await, "2");
    mesh.cluster.kill((leader + 1) % 3);
    assert_eq!(client.call("SET k 2; WAITAOF 1 1 0").await, "1 1");
    assert_ne!(client.call("WAIT 2 50").await, "2");
}

#[tokio::test]
async fn info_counts_the_reads_of_its_port() {
    let mesh = Mesh::start().await;
    let mut client = mesh.client(0).await;
    client.call("SET k 1; MGET k a b; SCARD s; INCR k; SCAN 1").await;
    let lines = client.info("stats").await;
    for field in ["total_commands_processed:5", "keyspace_hits:1", "keyspace_misses:3"] {
        assert!(lines.iter().any(|line| line == field), "{field} in {lines:?}");
    }
}

#[tokio::test]
async fn statistics_start_again_after_resetstat() {
    let mesh = Mesh::start().await;
    let mut client = mesh.client(0).await;
    assert_eq!(client.call("SET k v; INCR k; GET k; CONFIG RESETSTAT").await, "OK");
    client.call("LLEN k; LLEN").await;
    let commands = client.info("commandstats").await.join(" ");
    assert!(commands.contains("rejected_calls=1,failed_calls=1"), "{commands}");
    assert!(!commands.contains("cmdstat_incr"), "{commands}");
    let errors = client.info("errorstats").await;
    assert_eq!(errors[2..4], ["errorstat_ERR:count=1", "errorstat_WRONGTYPE:count=1"]);
}

#[tokio::test]
async fn client_unblock_ends_a_wait_as_a_timeout_or_with_an_error() {
    let mesh = Mesh::start().await;
    let mut worker = mesh.client(0).await;
    let mut operator = mesh.client(0).await;
    let id = worker.call("CLIENT ID").await;
    assert_eq!(operator.call(&format!("CLIENT UNBLOCK {id}")).await, "0");
    for (reason, reply) in [("TIMEOUT", "nil"), ("ERROR", "UNBLOCKED")] {
        worker.send("BLPOP jobs 0").await;
        let command = format!("CLIENT UNBLOCK {id} {reason}");
        until("the worker is unblocked", async || {
            (operator.call(&command).await == "1").then_some(())
        })
        .await;
        assert!(worker.read().await.starts_with(reply));
    }
}

#[tokio::test]
async fn blocked_client_outlasts_a_key_of_another_type() {
    let mesh = Mesh::start().await;
    let mut producer = mesh.client(0).await;
    let mut worker = mesh.blocked(0, "BLPOP jobs 0").await;
    producer.call("XGROUP CREATE jobs g $ MKSTREAM").await;
    let mut consumer = mesh.blocked(0, "XREADGROUP GROUP g c BLOCK 0 STREAMS jobs >").await;
    producer.call("SET jobs text").await;
    assert!(consumer.read().await.starts_with("WRONGTYPE"));
    producer.call("DEL jobs; RPUSH jobs a").await;
    assert_eq!(worker.read().await, "jobs a");
}

#[tokio::test]
async fn getkeys_finds_the_keys_among_the_arguments() {
    let mesh = Mesh::start().await;
    let mut client = mesh.client(0).await;
    for (command, keys) in [
        ("SET a 1", "a"),
        ("MSET a 1 b 2", "a b"),
        ("BLPOP a b 0", "a b"),
        ("EVAL text 1 a 2", "a"),
        ("ZUNIONSTORE a 1 b WEIGHTS 2", "a b"),
        ("SORT a BY store STORE c STORE b", "a b"),
        ("XREAD COUNT 1 STREAMS a b 0 0", "a b"),
        ("PING", "ERR The command has no key arguments"),
        ("LMPOP 9 a LEFT", "ERR Invalid arguments specified for command"),
    ] {
        assert_eq!(client.call(&format!("COMMAND GETKEYS {command}")).await, keys);
    }
}

#[tokio::test]
async fn group_counts_the_entries_read_and_has_no_lag_before_a_deleted_entry() {
    let mesh = Mesh::start().await;
    let mut client = mesh.client(0).await;
    client.call("XADD s 1 f v; XADD s 2 f v; XADD s 3 f v; XADD s 4 f v").await;
    for (command, progress) in [
        ("XGROUP CREATE s g 0", "entries-read nil lag 4"),
        ("XREADGROUP GROUP g c COUNT 2 STREAMS s >", "entries-read 2 lag 2"),
        ("XDEL s 3", "entries-read 2 lag nil"),
        ("XREADGROUP GROUP g c STREAMS s >", "entries-read 4 lag 0"),
        ("XGROUP SETID s g $ ENTRIESREAD 3", "entries-read 3 lag 1"),
    ] {
        let groups = client.call(&format!("{command}; XINFO GROUPS s")).await;
        assert!(groups.ends_with(progress), "{groups} after {command}");
    }
}
