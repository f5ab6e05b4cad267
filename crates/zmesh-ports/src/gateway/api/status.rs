//! Shell: Handler for the status of this node, or of all nodes that report one.

use std::time::Duration;

use hyper::{Response, StatusCode};
use serde_json::json;
use tokio::task::JoinSet;

use crate::gateway::mesh::Mesh;
use crate::gateway::problem::Problem;
use crate::gateway::request::Request;
use crate::gateway::response::{self, Body};
use crate::node::RequestError;
use crate::status::{AskError, overview};

/// The timeout for a peer's response.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of peers to query.
const PEERS_MAX: usize = 64;

/// Returns this node's status and, with `all`, that of every peer that has an address.
pub(super) async fn status(mesh: &Mesh, request: &Request) -> Result<Response<Body>, Problem> {
    let own = mesh.overview().await;
    if !request.parameters(&["all"])?.flag("all")? {
        return Ok(response::json(StatusCode::OK, &own));
    }
    let mut queries = JoinSet::new();
    let peers = own.status.peers.iter().filter(|peer| peer.address.is_some());
    for peer in peers.take(PEERS_MAX).map(|peer| peer.node.clone()) {
        let node = mesh.node.clone();
        queries.spawn(async move { (overview(&node, &peer, PEER_TIMEOUT).await, peer) });
    }
    let (mut nodes, mut silent) = (vec![own], Vec::new());
    for (status, peer) in queries.join_all().await {
        match status {
            Ok(status) => nodes.push(status),
            // An embedded node need not serve its status.
            Err(AskError::Request(RequestError::Handler { .. })) => {}
            Err(_) => silent.push(peer),
        }
    }
    nodes.sort_by(|one, other| one.status.node.cmp(&other.status.node));
    silent.sort();
    let all = json!({ "nodes": nodes, "silent": silent, "reachable": mesh.node.reachable() });
    Ok(response::json(StatusCode::OK, &all))
}
