//! `zmesh peers`: lists a node's peers, the nodes that it reaches through others, and its missing
//! links.

use serde::Serialize;
use zmesh::{Direction, Incarnation, NodeId, RelayReason, Unlinked};
use zmesh_node::status::{self, Overview, Peer, RemoteNode};

use super::unlinked;
use crate::cli::connect::client::Client;
use crate::cli::output::TableRow;
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context};

/// Arguments of `zmesh peers`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The node whose peers to list, such as a service [default: the connected node].
    node: Option<NodeId>,
    #[command(flatten)]
    connect: Connect,
}

/// Prints one record per peer of the connected node, excluding this command, followed by the
/// remote nodes and the addresses that the node has no link to.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let client = Client::connect(&args.connect).await?;
    let own = client.node.id().clone();
    let overview = async {
        let of = args.node.as_ref().unwrap_or(&client.peer);
        client.joined(of).await?;
        Ok::<_, Failure>(status::overview(&client.node, of, client.time_left()).await?)
    };
    let overview = overview.await;
    client.close().await;
    let Overview { mut status, unlinked, remote, .. } = overview?;
    status.peers.retain(|peer| peer.node != own);
    let peers = status.peers.iter().cloned();
    let mut rows: Vec<_> = peers.map(|peer| Row { peer, unlinked: None, route: None }).collect();
    rows.extend(remote.into_iter().map(Row::remote));
    if context.out.is_json() {
        rows.extend(unlinked.iter().map(Row::missing));
    }
    context.out.table_or_json(&rows)?;
    if context.out.is_json() {
        Ok(())
    } else {
        unlinked::print(unlinked.iter().map(|link| (&status.node, link)), context.out)
    }
}

#[derive(Debug, Serialize)]
struct Row {
    #[serde(flatten)]
    peer: Peer,
    /// The reason why there is no link.
    #[serde(skip_serializing_if = "Option::is_none")]
    unlinked: Option<String>,
    #[serde(flatten)]
    route: Option<RemoteRoute>,
}

/// How a remote node is reached.
#[derive(Debug, Serialize)]
struct RemoteRoute {
    via: NodeId,
    hops: u8,
    reason: Option<RelayReason>,
}

impl Row {
    fn remote(remote: RemoteNode) -> Self {
        let RemoteNode { node, incarnation, via, hops, labels, in_flight, reason, .. } = remote;
        let address = None;
        let directions = Vec::new();
        let peer = Peer { node, incarnation, address, directions, labels, in_flight, queued: 0 };
        Self { peer, unlinked: None, route: Some(RemoteRoute { via, hops, reason }) }
    }

    /// Builds the row for an address without a link. The peer fields get placeholder values,
    /// because programs that parse the output expect them.
    fn missing(unlinked: &Unlinked) -> Self {
        let peer = Peer {
            node: NodeId::new("-").expect("a dash is a valid node id"),
            incarnation: Incarnation::UNKNOWN.to_string(),
            address: Some(unlinked.address.clone()),
            directions: Vec::new(),
            labels: Default::default(),
            in_flight: 0,
            queued: 0,
        };
        Self { peer, unlinked: Some(unlinked.cause.clone()), route: None }
    }
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] =
        &["node", "address", "direction", "route", "queued", "in flight", "labels"];

    fn cells(&self) -> Vec<String> {
        let peer = &self.peer;
        let address = peer.address.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string);
        let directions: Vec<_> = peer.directions.iter().map(|way| direction(*way)).collect();
        // System labels are omitted from the table.
        let labels = peer.labels.iter().filter(|(name, _)| !name.starts_with('_'));
        let labels: Vec<_> = labels.map(|(name, value)| format!("{name}={value}")).collect();
        vec![
            peer.node.to_string(),
            address,
            self.route
                .as_ref()
                .map_or_else(|| directions.join("+"), |it| format!("via {}", it.via)),
            match self.route.as_ref().map(|it| it.reason) {
                None => "direct".to_owned(),
                Some(None) => "relayed".to_owned(),
                Some(Some(reason)) => format!("relayed: {reason}"),
            },
            peer.queued.to_string(),
            peer.in_flight.to_string(),
            if labels.is_empty() { "-".to_owned() } else { labels.join(",") },
        ]
    }
}

const fn direction(direction: Direction) -> &'static str {
    match direction {
        Direction::Downstream => "down",
        Direction::Upstream => "up",
    }
}
