//! Detects that another cluster has superseded this replica's cluster. This happens when an
//! operator force-recovers from one member's data while the other members are down, and those
//! members later return.
//!
//! The new cluster announces this in a label. A replica that kept serving the old cluster would
//! diverge from the new one, so it stops.

use uuid::Uuid;
use zmesh_mesh::internals::*;
use zmesh_mesh::{Event, Mesh};
use zmesh_protocol::labels::Labels;
use zmesh_protocol::replica::labels::{cluster_label, clusters, former_label};

/// Waits until a peer announces that its cluster has superseded `cluster`, and returns the new
/// cluster's id.
///
/// Cancel safe.
pub(crate) async fn successor(node: &Mesh, name: &str, cluster: Uuid) -> Uuid {
    let former = former_label(name);
    let theirs = cluster_label(name);
    let successor = |labels: &Labels| {
        let is_of_ours = labels.get(&former).is_some_and(|ids| clusters(ids).contains(&cluster));
        labels.get(&theirs).filter(|_| is_of_ours)?.parse::<Uuid>().ok()
    };
    let mut events = node.events();
    let mut found = None;
    loop {
        // Scan all peers at the start and after missed events.
        node.for_each_peer(|_, labels| found = found.or_else(|| successor(labels)));
        while found.is_none() {
            match events.next().await {
                Ok(Some(Event::PeerJoined { peer, .. })) => found = successor(&peer.labels),
                Ok(Some(Event::PeerLabels { labels, .. })) => found = successor(&labels),
                Ok(Some(_)) => {}
                Ok(None) => std::future::pending().await,
                Err(_missed) => break,
            }
        }
        if let Some(found) = found {
            return found;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use uuid::Uuid;
    use zmesh::ErrorCode;
    use zmesh::kv::Kv;
    use zmesh::replica::StopCause;
    use zmesh::testing::TestCluster;
    use zmesh_mesh::internals::*;

    /// An operator force-recovers the cluster, and then the old members return, possibly with a
    /// quorum. Clients must not be served by both clusters.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn replica_of_a_superseded_cluster_stops_and_names_both() {
        let cluster = TestCluster::start(1).await.unwrap();
        let replica = cluster.replica(0);
        let was = replica.cluster().unwrap();
        let by = Uuid::from_u128(7);
        let peer = cluster.client();
        peer.set_system_label("_kv.cluster", Some(by.to_string()));
        let others = Uuid::from_u128(8);
        peer.set_system_label("_kv.former", Some(format!("{others} {was}")));
        let stopped = tokio::time::timeout(Duration::from_secs(60), replica.stopped()).await;
        let stopped = stopped.unwrap();
        assert_eq!(stopped.cause, StopCause::Configuration);
        let both = format!("cluster {by} superseded {was}");
        assert!(stopped.reason.starts_with(&both), "{}", stopped.reason);
        let refused = Kv::local(cluster.node(0), replica).get("k").await.unwrap_err();
        assert_eq!(refused.code(), ErrorCode::OtherCluster);
    }
}
