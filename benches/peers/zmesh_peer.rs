//! zmesh: three member processes, and one client node that all slots share.

use bytes::Bytes;
use zmesh::Node;
use zmesh::kv::Kv;
use zmesh::log::{Log, Record, Topic};
use zmesh::route::Filter;
use zmesh::transport::Kind;
use zmesh_testkit::processes::{DEADLINE, HEARTBEAT, Processes};

use super::{KEYS, Operation, VALUE};

/// The subject of the echo handler of `zmesh serve`.
const ECHO: &str = "zmesh.echo";

pub(crate) struct Cluster {
    slot: Slot,
    /// The leader's Redis port.
    pub(crate) redis_port: u16,
    /// Killed on drop.
    _processes: Processes,
}

#[derive(Clone)]
pub(crate) struct Slot {
    pub(crate) node: Node,
    kv: Kv,
    topic: Topic,
    leader: String,
    /// The number of keys that this slot uses.
    pub(crate) keys: u64,
}

impl Cluster {
    /// Starts three members and a client with the given transport.
    pub(crate) async fn start(kind: Kind, flags: &[&str], redis_ports: [u16; 3]) -> Self {
        let kind_name = kind.to_string();
        let transport = ["--transport", &kind_name];
        let mut processes = Processes::describe(3, &[&transport[..], flags].concat());
        for (number, port) in redis_ports.into_iter().enumerate() {
            processes
                .set_environment(number, [("ZMESH_REDIS", format!("127.0.0.1:{port}").into())]);
            processes.spawn(number).await;
        }
        let builder = Node::builder("client").heartbeat(HEARTBEAT).transport_kind(kind);
        let node = builder.connect(processes.address(0)).start().unwrap();
        node.wait_for_peers(&Filter::any(), 3, DEADLINE).await.unwrap();
        let leader = processes.leader(&node, None).await;
        let (redis_port, leader) = (redis_ports[leader], processes.id(leader).to_owned());
        let kv = Kv::new(&node).with_timeout(DEADLINE);
        let log = Log::new(&node).with_timeout(DEADLINE);
        let topic = log.topic("peers");
        Self {
            slot: Slot { node, kv, topic, leader, keys: KEYS },
            redis_port,
            _processes: processes,
        }
    }

    /// Writes `keys` keys, which the slots then use.
    pub(crate) async fn filled(mut self, keys: u64) -> Self {
        const CONCURRENCY: usize = 256;
        self.slot.keys = keys;
        let fill = |(first, slot): (u64, Slot)| async move {
            for key in (first..keys).step_by(CONCURRENCY) {
                slot.run(Operation::Set, key).await;
            }
        };
        let slots = (0..).zip(std::iter::repeat_n(self.slot(), CONCURRENCY));
        slots.map(fill).collect::<tokio::task::JoinSet<()>>().join_all().await;
        self
    }

    pub(crate) fn slot(&self) -> Slot {
        self.slot.clone()
    }
}

impl Slot {
    pub(crate) async fn run(&self, operation: Operation, key: u64) {
        let (key, value) = (format!("key-{key:012}"), Bytes::from_static(&VALUE));
        match operation {
            Operation::Request => {
                drop(self.node.request_raw(&self.leader, ECHO, value).await.unwrap());
            }
            Operation::Job => panic!("jobs have their own slots"),
            Operation::Pipeline { .. } => panic!("only Redis clients have pipelines"),
            Operation::Set => drop(self.kv.set(key, value).await.unwrap()),
            Operation::Get => drop(self.kv.get(key).await.unwrap()),
            Operation::Append => drop(self.topic.append(Record::new(value)).await.unwrap()),
        }
    }
}
