//! Parallel reads over real links, against mock replicas.

use std::time::Duration;

use zmesh_base::feature::LEVEL_MAX;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::peer_choice::Filter;
use zmesh_protocol::replica::labels;
use zmesh_transport::keys::Role;

use super::*;

const TERM: u64 = 5;
const LONG: Duration = Duration::from_secs(60);

fn replica(name: &str, raft_id: u64) -> zmesh::Node {
    let node = zmesh::Node::builder(name).bind("tcp://127.0.0.1:0").start().unwrap();
    node.set_system_label(labels::LEVEL_LABEL, Some(LEVEL_MAX.to_string()));
    node.set_system_label(&labels::raft_id_label("s"), Some(format!("{raft_id:016x}")));
    node.set_system_label(&labels::cluster_label("s"), Some(uuid::Uuid::max().to_string()));
    node
}

/// Responds with these bytes, or never if `None`.
fn answer(node: &Mesh, subject: &str, bytes: Option<Bytes>) {
    let handler = move |_| {
        let bytes = bytes.clone();
        async move { Ok(if let Some(bytes) = bytes { bytes } else { std::future::pending().await }) }
    };
    node.on_system(subject, Role::Client).concurrent(8).request_raw(handler).unwrap();
}

/// Returns the result of a read when the leader answers a parallel read at `level` and the follower
/// reports the given Raft id and term.
async fn read(level: AckLevel, follower_reply: Option<(u64, u64)>) -> (Bytes, AckLevel) {
    let leader = replica("leader", 1);
    let follower = replica("follower", 2);
    leader.set_system_label(&labels::role_label("s"), Some("leader".to_owned()));
    let applied = |level, response: &'static str| {
        Some(operation::encode(&Applied { index: 9, term: TERM, level, response: response.into() }))
    };
    answer(&leader, "_s.query", applied(AckLevel::Quorum, "usual"));
    answer(&leader, "_s.query.parallel", applied(level, "parallel"));
    let term = follower_reply.map(|(id, term)| operation::encode_term(id, term).to_vec().into());
    answer(&follower, "_s.term", term);
    let node = zmesh::Node::builder("client").connect(leader.address().unwrap());
    let node = node.connect(follower.address().unwrap()).start().unwrap();
    node.wait_for_peers(&Filter::any(), 2, LONG).await.unwrap();
    let client = Client::new(&node, "s").with_timeout(LONG);
    if follower_reply.is_some() {
        // Extend the follower timeout for a busy machine.
        client.shared.parallel.lock().note(Time::ZERO, LONG, true);
    }
    let (_, applied) = client.query("q".into()).await.unwrap();
    (applied.response, applied.level)
}

#[tokio::test]
async fn answer_counts_if_the_follower_is_in_its_term() {
    let same = Some((2, TERM));
    assert_eq!(read(AckLevel::Leader, same).await, ("parallel".into(), AckLevel::Quorum));
    let unsynced = read(AckLevel::LeaderUnsynced, same).await;
    assert_eq!(unsynced, ("parallel".into(), AckLevel::QuorumUnsynced));
}

/// Without the follower's confirmation, a newer leader may have acknowledged writes that the
/// response lacks.
#[tokio::test]
async fn answer_is_discarded_if_the_follower_has_another_term_or_id_or_is_silent() {
    for reply in [Some((2, TERM + 1)), Some((2, 0)), Some((3, TERM)), None] {
        assert_eq!(read(AckLevel::Leader, reply).await.0, "usual", "{reply:?}");
    }
}

#[tokio::test]
async fn leader_that_has_asked_a_quorum_needs_no_follower() {
    assert_eq!(read(AckLevel::Quorum, None).await.0, "parallel");
}

/// If real replicas never confirmed a parallel read, reads would silently take two round trips.
#[tokio::test]
async fn real_replicas_confirm_a_parallel_read() {
    let cluster = zmesh::testing::TestCluster::start(3).await.unwrap();
    let addresses = (0..3).map(|number| cluster.node(number).address().unwrap());
    let node = addresses.fold(zmesh::Node::builder("reader"), |builder, it| builder.connect(it));
    let kv = crate::kv::Kv::new(&node.start().unwrap()).with_timeout(LONG);
    kv.set("k", "v").await.unwrap();
    let client = kv.client();
    let query =
        zmesh_protocol::codec::Row::request(&zmesh_commands::kv::table::GetState {}).unwrap();
    let deadline = client.clock.now() + LONG;
    loop {
        let route = client.route(deadline).await.unwrap();
        let read = client.read_in_parallel(&route, &query, deadline).await;
        // Only a confirmed read causes no backoff.
        let is_enabled = client.shared.parallel.lock().plan(client.clock.now()).is_some();
        if matches!(read, Ok(Some(_))) && is_enabled {
            return;
        }
        assert!(client.clock.now() < deadline, "{read:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
