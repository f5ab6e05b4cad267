//! Shell: The status of this node, or of all that tell theirs.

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

/// Time for the others to answer.
const WITHIN: Duration = Duration::from_secs(1);
/// The most that are asked.
const ASKED_MAX: usize = 64;

/// The status of this node; with `all`, also that of its peers that have an address.
pub(super) async fn status(mesh: &Mesh, request: &Request) -> Result<Response<Body>, Problem> {
    let own = mesh.overview().await;
    if !request.parameters(&["all"])?.flag("all")? {
        return Ok(response::json(StatusCode::OK, &own));
    }
    let mut asked = JoinSet::new();
    let peers = own.status.peers.iter().filter(|peer| peer.address.is_some());
    for peer in peers.take(ASKED_MAX).map(|peer| peer.node.clone()) {
        let node = mesh.node.clone();
        asked.spawn(async move { (overview(&node, &peer, WITHIN).await, peer) });
    }
    let (mut nodes, mut silent) = (vec![own], Vec::new());
    for (status, peer) in asked.join_all().await {
        match status {
            Ok(status) => nodes.push(status),
            // Programs with a node of their own need not tell theirs.
            Err(AskError::Request(RequestError::Handler { .. })) => {}
            Err(_) => silent.push(peer),
        }
    }
    nodes.sort_by(|one, other| one.status.node.cmp(&other.status.node));
    silent.sort();
    let all = json!({ "nodes": nodes, "silent": silent, "reachable": mesh.node.reachable() });
    Ok(response::json(StatusCode::OK, &all))
}
