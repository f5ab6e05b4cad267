//! Dumps, restores and mirrors treat a key as one unit, with its type, elements and expiry.
#![cfg(all(feature = "tcp", feature = "testing"))]

mod dumps;
mod flushes;
mod mirrors;
mod restores;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zmesh::dump::Export;
use zmesh::kv::{Error, KeyRange, Kind, Kv};
use zmesh::testing::TestCluster;
use zmesh_ports::tcp::Server;
use zmesh_replica::FEATURE_LEVEL;
use zmesh_testkit::waiting::{DEADLINE, until};

/// Creates a key of every type under `app:`.
const EVERY_TYPE: &str = "SET app:plain v; SET app:token t EX 1000; HSET app:user name ann age 7; \
    EXPIRE app:user 2000; LPUSH app:jobs 1 2 3; SADD app:admins ann bob; \
    ZADD app:board 0.1 ann -inf bob 1e300 cy; XADD app:events 1-1 f v; XADD app:events 2-1 f w; \
    XGROUP CREATE app:events g 0; XREADGROUP GROUP g c COUNT 1 STREAMS app:events >";

/// Reads everything that [`EVERY_TYPE`] creates, through the Redis port.
const READ_EVERY_TYPE: &str = "MGET app:plain app:token; PEXPIRETIME app:token; HGETALL app:user; \
    HLEN app:user; PEXPIRETIME app:user; LRANGE app:jobs 0 -1; SMEMBERS app:admins; \
    SCARD app:admins; ZRANGE app:board 0 -1 WITHSCORES; ZSCORE app:board ann; ZCARD app:board; \
    XINFO STREAM app:events; XINFO GROUPS app:events; XPENDING app:events g";

/// A cluster of one member with a Redis port.
struct Store {
    cluster: TestCluster,
    port: Server,
    kv: Kv,
}

impl Store {
    async fn start() -> Self {
        let store = Self::at_level(FEATURE_LEVEL).await;
        let newest = zmesh_base::feature::Feature::SparingFlush;
        zmesh_node::__private::require(&store.kv, newest).await.unwrap();
        store
    }

    async fn at_level(level: u32) -> Self {
        let builder = TestCluster::builder(1).memory_disks().log_groups(1);
        let cluster = builder.feature_level(level).start().await.unwrap();
        let address = "tcp://127.0.0.1:0".parse().unwrap();
        let port = Server::redis(cluster.node(0), Some(cluster.host(0)), &address, None).unwrap();
        let kv = cluster.kv().with_timeout(DEADLINE);
        until("the level", async || (cluster.replica(0).agreed_level() == level).then_some(()))
            .await;
        Self { cluster, port, kv }
    }

    /// Runs Redis commands, separated by semicolons, and returns their replies.
    async fn redis(&self, commands: &str) -> String {
        let replies = self.try_redis(commands).await;
        assert!(!replies.contains("-ERR") && !replies.contains("-WRONG"), "{replies}");
        replies
    }

    /// Like [`redis`](Self::redis), for commands that may fail.
    async fn try_redis(&self, commands: &str) -> String {
        let mut stream = TcpStream::connect(self.port.address()).await.unwrap();
        let request = format!("{}\r\nQUIT\r\n", commands.replace("; ", "\r\n"));
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut replies = String::new();
        stream.read_to_string(&mut replies).await.unwrap();
        replies
    }

    /// Runs a command with the arguments that `more` gives for each number, many at a time.
    async fn fill(&self, command: &str, count: usize, more: fn(usize) -> String) {
        for start in (0..count).step_by(1_000) {
            let words: Vec<_> = (start..count.min(start + 1_000)).map(more).collect();
            self.redis(&format!("{command} {}", words.join(" "))).await;
        }
    }

    fn export(&self) -> Export {
        Export::new(self.cluster.client(), "zmesh")
    }

    /// The lines of a dump of `app:`, without the first and the last.
    async fn content(&self) -> Vec<String> {
        let dump = dumped(self.export().range(KeyRange::prefix("app:"))).await;
        let lines: Vec<_> = str::from_utf8(&dump).unwrap().lines().map(str::to_owned).collect();
        lines[1..lines.len() - 1].to_vec()
    }
}

async fn dumped(export: Export) -> Vec<u8> {
    let mut dump = Vec::new();
    export.write(&mut dump, &mut |_, _, _| {}).await.unwrap();
    dump
}

#[tokio::test]
async fn batches_treat_a_collection_as_one_key() {
    let store = Store::start().await;
    store.redis(EVERY_TYPE).await;
    let kv = &store.kv;
    let keys = ["app:plain", "app:user", "app:jobs"];
    let error = Error::Collection { key: "app:user".into(), kind: Kind::Hash };
    assert_eq!(kv.get_many(keys).await, Err(error));
    let found = kv.get_many(keys).with_attributes().await.unwrap();
    let shapes = Vec::from_iter(found.iter().flatten().map(|(_, it)| (it.kind, it.length)));
    assert_eq!(shapes, [(Kind::String, 0), (Kind::Hash, 2), (Kind::List, 3)]);

    kv.set_many([("app:user", "ann")]).await.unwrap();
    assert_eq!(store.redis("GET app:user; TTL app:user").await, "$3\r\nann\r\n:-1\r\n+OK\r\n");
    assert_eq!(kv.clear_many(keys).await, Ok(3));
    assert_eq!(kv.get_many(keys).await, Ok(vec![None; 3]));
}
