//! A cluster in this process, and the public interfaces through which the matrix uses it.

use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zmesh::host::Host;
use zmesh::kv::{Guard, Kv};
use zmesh::log::Log;
use zmesh::testing::{TestCluster, TestClusterBuilder};
use zmesh::{Heartbeat, Node};
use zmesh_ports::tcp::Server;
use zmesh_server::internals::*;
use zmesh_server::log::Upkeep;
use zmesh_testkit::waiting::{DEADLINE, until};

/// Compacts topics and relocates records within the time of a test.
const UPKEEP: Upkeep = Upkeep { every: Duration::from_millis(250), slack_bytes: 256 << 10 };

/// A cluster with a store and a log, and its clients.
pub(super) struct Site {
    pub(super) clients: Clients,
    pub(super) cluster: TestCluster,
}

/// The Rust clients and a Redis port of one node.
pub(super) struct Clients {
    pub(super) kv: Kv,
    pub(super) log: Log,
    /// The locks that were acquired, and are held from then on.
    pub(super) guards: Vec<Guard>,
    port: Server,
}

impl Site {
    /// Starts a cluster of one member.
    pub(super) async fn start() -> Self {
        let site = Self::of(TestCluster::builder(1).memory_disks()).await;
        site.clients.kv.state().await.unwrap();
        site
    }

    pub(super) async fn of(builder: TestClusterBuilder) -> Self {
        // No column waits for a silent peer, and quick heartbeats keep a dozen idle clusters busy.
        let cluster = builder.heartbeat(Heartbeat::default()).log_groups(1).start().await.unwrap();
        for member in 0..cluster.nodes() {
            zmesh_server::log::keep(&cluster.log_replicas(member)[0], UPKEEP);
        }
        Self { clients: Clients::of(cluster.client(), None), cluster }
    }

    pub(super) async fn wait_for_level(&self, level: u32) {
        let replicas = || (0..self.cluster.nodes()).flat_map(|it| self.cluster.host(it).replicas());
        let is_agreed = async || replicas().all(|(_, it)| it.agreed_level() == level).then_some(());
        until(&format!("feature level {level}"), is_agreed).await;
    }

    /// Runs a command of the binary against this cluster. Returns its JSON output or its error.
    pub(super) async fn zmesh(&self, words: &[&str]) -> Result<Value, String> {
        let address = self.cluster.node(0).address().unwrap().to_string();
        let output = zmesh(&[words, &["--json", "--connect", &address]].concat()).await?;
        Ok(serde_json::from_str(&output).unwrap())
    }
}

impl Clients {
    /// Creates clients that use the replicas of `host`, if the node has any.
    pub(super) fn of(node: &Node, host: Option<&Host>) -> Self {
        let (kv, log) = Host::clients(host, node);
        let port = Server::redis(node, host, &"tcp://127.0.0.1:0".parse().unwrap(), None).unwrap();
        let kv = kv.with_timeout(DEADLINE);
        let log = log.with_timeout(DEADLINE);
        Self { kv, log, guards: Vec::new(), port }
    }

    /// Runs Redis commands, separated by semicolons, on `key`, for which they have `KEY`. Returns
    /// the words of the replies, or the first error.
    pub(super) async fn redis(&self, key: &str, commands: &str) -> Result<String, String> {
        let mut all = Vec::new();
        for command in commands.replace("KEY", key).split("; ") {
            let mut stream = TcpStream::connect(self.port.address()).await.unwrap();
            stream.write_all(format!("{command}\r\nQUIT\r\n").as_bytes()).await.unwrap();
            let mut reply = String::new();
            let read = tokio::time::timeout(DEADLINE, stream.read_to_string(&mut reply));
            read.await.expect("a reply in time").unwrap();
            if reply.trim_start_matches("+OK\r\n").starts_with('-') {
                return Err(format!("{command}: {reply}"));
            }
            all.push(reply.strip_suffix("\r\n+OK\r\n").unwrap().replace("\r\n", " "));
        }
        Ok(all.join("; "))
    }
}

/// Runs the binary. Returns its standard output, or all its output if it fails.
pub(super) async fn zmesh(words: &[&str]) -> Result<String, String> {
    let mut command = zmesh_testkit::async_command(zmesh_testkit::binary());
    let running = command.args(words).env_clear().kill_on_drop(true).output();
    let run = tokio::time::timeout(DEADLINE, running).await.expect("the command exits").unwrap();
    let [stdout, stderr] = [run.stdout, run.stderr].map(|text| String::from_utf8(text).unwrap());
    if run.status.success() { Ok(stdout) } else { Err(stdout + &stderr) }
}
