//! zmesh: three member processes with default settings, and client nodes in this process.

use std::io::Write as _;
use std::path::PathBuf;

use bytes::Bytes;
use tempfile::NamedTempFile;
use zmesh::Node;
use zmesh::kv::Kv;
use zmesh::log::{Log, Record, Topic};
use zmesh::route::Filter;
use zmesh::transport::Kind;
use zmesh_testkit::processes::{DEADLINE, Processes};

use super::cases::{Operation, Peer, VALUE, batch_keys, key_name};
use super::connection::{Certificate, Endpoint, HOST, SECRET};

/// The subject of the echo handler of `zmesh serve`.
const ECHO: &str = "zmesh.echo";
const RESPONDER: &str = "responder";

pub(crate) struct Cluster {
    processes: Processes,
    transport: Kind,
    /// The member that leads the store.
    leader: usize,
    /// Members reload the file while they run.
    _secret: NamedTempFile,
}

#[derive(Clone)]
pub(crate) struct Slot {
    pub(crate) node: Node,
    kv: Kv,
    topic: Topic,
    /// The node that gets the requests.
    server: String,
}

/// The members' binary: `$ZMESH`, or else this build.
pub(crate) fn binary() -> PathBuf {
    let Some(path) = std::env::var_os("ZMESH") else { return zmesh_testkit::binary() };
    std::fs::canonicalize(&path).unwrap_or_else(|error| panic!("ZMESH={path:?}: {error}"))
}

impl Cluster {
    /// Starts the members, with the port that `peer` uses. With a certificate, they have keys and
    /// the port has TLS.
    pub(crate) async fn start(peer: Peer, transport: Kind, tls: Option<&Certificate>) -> Self {
        let mut secret = NamedTempFile::new().unwrap();
        writeln!(secret, "{SECRET}").unwrap();
        let mut flags = vec![format!("--transport={transport}")];
        if let Some((port, credential)) = port_of(peer) {
            flags.push(format!("--{port}={HOST}:0"));
            flags.push(format!("--{port}-{credential}-file={}", secret.path().display()));
            if let Some([cert, key]) = tls.map(Certificate::files) {
                flags.extend([format!("--{port}-cert={cert}"), format!("--{port}-key={key}")]);
            }
        }
        let flags: Vec<_> = flags.iter().map(String::as_str).collect();
        let mut processes = Processes::describe(3, &flags);
        processes.has_default_heartbeat = true;
        if tls.is_some() {
            processes.generate_keys();
        }
        for number in 0..processes.count() {
            processes.set_build(number, Some(binary()));
            processes.spawn(number).await;
        }
        let observer = client(&processes, transport).await;
        let leader = processes.leader(&observer, None).await;
        Self { processes, transport, leader, _secret: secret }
    }

    /// The leader's port that `peer` uses, if it uses one.
    pub(crate) fn endpoint(&self, peer: Peer, tls: Option<&Certificate>) -> Option<Endpoint> {
        let prefix = format!("{}={HOST}:", port_of(peer)?.0);
        let mut fields = self.processes.ready_line(self.leader).split_whitespace();
        let port = fields.find_map(|field| field.strip_prefix(&prefix)).unwrap();
        Some(Endpoint::new(port.parse().unwrap(), tls))
    }

    /// Starts a client node.
    pub(crate) async fn connect(&self) -> Slot {
        let node = client(&self.processes, self.transport).await;
        let kv = Kv::new(&node).with_timeout(DEADLINE);
        let topic = Log::new(&node).with_timeout(DEADLINE).topic("peers");
        Slot { node, kv, topic, server: self.processes.id(self.leader).to_owned() }
    }

    /// Starts a client node, and a responder that it reaches through a member.
    pub(crate) async fn connect_relayed(&self) -> Slot {
        let slot = Slot { server: RESPONDER.to_owned(), ..self.connect().await };
        let builder = self.processes.client_builder(RESPONDER, 0).transport_kind(self.transport);
        let caller = slot.node.weak();
        let respond = async move {
            let node = builder.start().unwrap();
            node.on(ECHO).concurrent(1_024).request_raw(|call| async { Ok(call.payload) }).unwrap();
            caller.stopped().await;
        };
        std::thread::spawn(move || zmesh_testkit::bench::runtime().block_on(respond));
        let responder = Filter::predicate(|it| it.node.as_str() == RESPONDER);
        slot.node.wait_for_peers(&responder, 1, DEADLINE).await.unwrap();
        slot
    }

    /// Kills the members, and then deletes their data.
    pub(crate) async fn stop(mut self) {
        for number in 0..self.processes.count() {
            self.processes.kill(number).await;
        }
    }
}

/// Starts a node that is given every member's address, which saves the wait for gossip.
async fn client(members: &Processes, transport: Kind) -> Node {
    let name = format!("client-{:08x}", fastrand::Rng::new().u32(..));
    let builder = members.client_builder(&name, 0).transport_kind(transport);
    let node = builder.connect(members.address(1)).connect(members.address(2)).start().unwrap();
    node.wait_for_peers(&Filter::any(), members.count(), DEADLINE).await.unwrap();
    node
}

/// The name of the port that `peer` uses, and what its flags call a client's secret.
fn port_of(peer: Peer) -> Option<(&'static str, &'static str)> {
    let nats = ("nats", "token");
    let redis = ("redis", "password");
    let ports = [(Peer::NatsPort, nats), (Peer::ReadsLast, redis), (Peer::RedisPort, redis)];
    ports.into_iter().find_map(|(user, port)| (user == peer).then_some(port))
}

impl Slot {
    pub(crate) async fn run(&self, operation: Operation, mut key: impl FnMut() -> u64) {
        let value = Bytes::from_static(&VALUE);
        match operation {
            Operation::Append => drop(self.topic.append(Record::new(value)).await.unwrap()),
            Operation::Get => assert!(self.kv.get(key_name(key())).await.unwrap().is_some()),
            Operation::GetMany => {
                let entries = self.kv.get_many(batch_keys(key)).await.unwrap();
                assert!(entries.iter().all(Option::is_some));
            }
            Operation::Request(payload) => {
                let reply = self.node.request_raw(&self.server, ECHO, payload).await.unwrap();
                assert_eq!(reply.len(), payload.len());
            }
            Operation::Set => drop(self.kv.set(key_name(key()), value).await.unwrap()),
            Operation::SetMany => {
                let pairs: Vec<_> =
                    batch_keys(key).into_iter().map(|key| (key, &VALUE[..])).collect();
                self.kv.set_many(pairs).await.unwrap();
            }
            Operation::Job | Operation::Pipeline(_) => panic!("no case for a node"),
        }
    }
}
