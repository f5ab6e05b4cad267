//! Shell: Handler for the status of this node, or of all nodes that report one.

use std::time::Duration;

use hyper::{Response, StatusCode};
use serde_json::json;
use tokio::task::JoinSet;
use zmesh_base::erased;
use zmesh_mesh::RequestError;

use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::http::response::{self, Body};
use crate::id::NodeId;
use crate::kv::Usage;
use crate::status::{AskError, overview};

/// The timeout for a peer's response.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of peers to query.
const PEERS_MAX: usize = 64;

/// Returns this node's status and, with `all`, that of every peer that has an address.
#[erased]
pub(super) async fn status(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    let rights = request.credentials.rights();
    let own = mesh.overview().await.seen_with(&rights);
    if !request.query()?.flag("all")? {
        return Ok(response::json(StatusCode::OK, &own));
    }
    let mut queries = JoinSet::new();
    let peers = own.status.peers.iter().filter(|peer| peer.address.is_some());
    for peer in peers.take(PEERS_MAX).map(|peer| peer.node.clone()) {
        let node = mesh.own.node.clone();
        queries.spawn(async move { (overview(&node, &peer, PEER_TIMEOUT).await, peer) });
    }
    let mut nodes = vec![own];
    let mut silent = Vec::new();
    for (status, peer) in queries.join_all().await {
        match status {
            Ok(status) => nodes.push(status.seen_with(&rights)),
            // An embedded node need not serve its status.
            Err(AskError::Request(RequestError::Handler { .. })) => {}
            Err(_) => silent.push(peer),
        }
    }
    nodes.sort_by(|one, other| one.status.node.cmp(&other.status.node));
    silent.sort();
    let store = usage(mesh, &silent).await;
    let reachable = mesh.node.reachable();
    let all = json!({ "nodes": nodes, "silent": silent, "reachable": reachable, "store": store });
    Ok(response::json(StatusCode::OK, &all))
}

/// Returns the store's usage according to this node's replica, or else to one that is not `silent`.
async fn usage(mesh: &Mesh, silent: &[NodeId]) -> Option<Usage> {
    if let Some(usage) = mesh.local_usage().await {
        return Some(usage);
    }
    let replica = mesh.kv.client().replicas().into_iter().find(|it| !silent.contains(it))?;
    mesh.own.kv.clone().with_timeout(PEER_TIMEOUT).usage_stale(&replica).await.ok()
}
