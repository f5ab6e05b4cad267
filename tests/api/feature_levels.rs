//! What the feature levels that members announce mean for their cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh::kv::KvMachine;
use zmesh::replica::{Replica, ReplicaError, ReplicaSettings};
use zmesh::transport::memory::Network;
use zmesh::{Address, Node};
use zmesh_base::feature::LEVEL_FLOOR;
use zmesh_member::internals::*;
use zmesh_mesh::internals::*;
use zmesh_protocol::replica::labels::{LEVEL_LABEL, raft_id_label};
use zmesh_replica::FEATURE_LEVEL;
use zmesh_storage::wal::MemoryDisk;
use zmesh_testkit::waiting::{DEADLINE, until};
use zmesh_transport::transport::Options;

const SERVICE: &str = "service";

/// Starts nodes that are connected with each other.
fn nodes<const COUNT: usize>() -> [Node; COUNT] {
    let network = Network::new(1);
    let address = |number: usize| Address::tcp("memory", 7_000 + u16::try_from(number).unwrap());
    std::array::from_fn(|number| {
        let transport = network.transport(Options::default());
        let builder = Node::builder(format!("n{number}").as_str()).transport(transport);
        let builder = (0..number).map(address).fold(builder, |builder, to| builder.connect(to));
        builder.bind(address(number)).start().unwrap()
    })
}

fn replica(node: &Node, members: &[Node]) -> Replica {
    let members: Vec<_> = members.iter().map(|member| member.id().clone()).collect();
    let mut settings = ReplicaSettings::new("/data", members);
    settings.wal.segment_bytes = 1 << 20;
    settings.wal.reserve_bytes = 0;
    Replica::start_on(Arc::new(MemoryDisk::new()), node, SERVICE, settings, KvMachine::new())
}

/// The third member has announced its Raft id, but has not formed the cluster yet.
#[tokio::test(start_paused = true)]
async fn first_command_of_a_new_cluster_has_the_level_of_its_oldest_member() {
    for level in [LEVEL_FLOOR, FEATURE_LEVEL] {
        let nodes = nodes::<3>();
        nodes[2].set_system_label(LEVEL_LABEL, Some(level.to_string()));
        nodes[2].set_system_label(&raft_id_label(SERVICE), Some("3".to_owned()));
        let replicas = [replica(&nodes[0], &nodes), replica(&nodes[1], &nodes)];
        let leader = replicas[0].ready(DEADLINE).await.unwrap();
        let leader = &replicas[usize::from(leader != *nodes[0].id())];
        leader.propose(Bytes::from_static(b"first"), DEADLINE).await.unwrap();
        assert_eq!(leader.agreed_level(), level);
    }
}

#[tokio::test(start_paused = true)]
async fn member_below_the_floor_counts_in_no_quorum_until_it_is_upgraded() {
    let nodes = nodes::<2>();
    let announce = |level: u32| nodes[1].set_system_label(LEVEL_LABEL, Some(level.to_string()));
    let replicas = [replica(&nodes[0], &nodes), replica(&nodes[1], &nodes)];
    until("the cluster forms", async || replicas[1].cluster()).await;
    announce(LEVEL_FLOOR - 1);
    assert_eq!(replicas[0].ready(Duration::from_secs(10)).await, Err(ReplicaError::NoQuorum));

    announce(FEATURE_LEVEL);
    replicas[0].ready(DEADLINE).await.unwrap();
}
