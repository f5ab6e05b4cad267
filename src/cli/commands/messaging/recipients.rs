//! The recipients of `zmesh request` and `zmesh tick`, and the delivery to each of them.
//!
//! A command discovers the mesh gradually. So `--all` asks the first node which nodes exist, and
//! accounts for each of them: it is sent the message as soon as it is reached, or named as missed.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use zmesh::route::Filter;
use zmesh::{ErrorCode, NodeId, RequestError};
use zmesh_base::SmallMap;
use zmesh_node::status;

use crate::cli::connect::client::{self, Client, KnownNode, NodePlace};
use crate::cli::output::failure::{Exit, Failure};

/// Selects the recipients of a message.
#[derive(Debug, clap::Args)]
pub(crate) struct RecipientArgs {
    /// Send to this node [default: the node reached by --connect].
    #[arg(long, value_name = "NAME", conflicts_with_all = ["any", "all"])]
    to: Option<NodeId>,
    /// Send to one random node that matches a label filter, such as role=math,cores>=4; "" matches
    /// every node.
    #[arg(long, value_name = "FILTER", conflicts_with = "all")]
    any: Option<Filter>,
    /// Send to every node that matches a label filter, and fail if one of them is not reached.
    #[arg(long, value_name = "FILTER")]
    pub(crate) all: Option<Filter>,
}

/// The result for each recipient.
pub(crate) type Outcomes<T> = BTreeMap<NodeId, Result<T, Missed>>;

/// Why a matching node was not sent the message.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Missed {
    #[error("it does not listen, so this command cannot reach it")]
    DialOnly,
    #[error("it did not respond in time")]
    Silent,
}

impl RecipientArgs {
    /// Runs `send` concurrently for each recipient, with the command's remaining time. There is at
    /// least one outcome.
    pub(crate) async fn send<F>(
        &self,
        client: &Client,
        send: impl Fn(NodeId, Duration) -> F + Clone + Send + 'static,
    ) -> Result<Outcomes<F::Output>, Failure>
    where
        F: Future<Output: Send + 'static> + Send,
    {
        let Some(filter) = &self.all else {
            let node = self.one(client).await?;
            return Ok([(node.clone(), Ok(send(node, client.time_left()).await))].into());
        };
        let mut round = expected(client, filter).await?;
        let mut outcomes = Outcomes::new();
        let began = Instant::now();
        let left = client.time_left();
        while !round.is_empty() {
            let mut tasks = JoinSet::new();
            for (id, place) in round {
                let node = client.node.clone();
                let send = send.clone();
                let left = move || left.saturating_sub(began.elapsed());
                tasks.spawn(async move {
                    let outcome = if place == NodePlace::DialOnly
                        && !client::joins(&node, &id, left().min(client::RELAYED_WITHIN)).await
                    {
                        Err(Missed::DialOnly)
                    } else if client::joins(&node, &id, left()).await {
                        let sending = send(id.clone(), left());
                        Ok(sending.await)
                    } else {
                        Err(Missed::Silent)
                    };
                    (id, outcome)
                });
            }
            outcomes.extend(tasks.join_all().await);
            // The first node may not know every node yet.
            round = joined(client, filter).await;
            round.retain(|id, _| !outcomes.contains_key(id));
        }
        Ok(outcomes)
    }

    async fn one(&self, client: &Client) -> Result<NodeId, Failure> {
        if let Some(id) = &self.to {
            client.joined(id).await?;
            return Ok(id.clone());
        }
        let Some(filter) = &self.any else { return Ok(client.peer.clone()) };
        client.settle().await;
        let mut nodes = client.matching(filter).await?;
        let mut rng = fastrand::Rng::with_seed(client.node.incarnation().0);
        Ok(nodes.swap_remove(rng.usize(..nodes.len())))
    }
}

/// Returns the matching nodes that the first node knows or that have joined; at least one.
async fn expected(
    client: &Client,
    filter: &Filter,
) -> Result<SmallMap<NodeId, NodePlace>, Failure> {
    let known = match status::overview(&client.node, &client.peer, client.time_left()).await {
        Ok(overview) => KnownNode::all(&overview),
        // The node runs a program that does not report its status.
        Err(status::AskError::Request(RequestError::Handler {
            code: ErrorCode::NoHandler,
            ..
        })) => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    let known = known.into_iter().filter(|known| known.matches(filter));
    let mut nodes: SmallMap<_, _> = known.map(|known| (known.node, known.place)).collect();
    nodes.extend(joined(client, filter).await);
    if nodes.is_empty() {
        nodes.extend(
            client.matching(filter).await?.into_iter().map(|id| (id, NodePlace::Listening)),
        );
    }
    Ok(nodes)
}

/// Returns the matching nodes that this command has already reached.
async fn joined(client: &Client, filter: &Filter) -> SmallMap<NodeId, NodePlace> {
    let nodes = client.node.wait_for_peers(filter, 0, Duration::ZERO).await.unwrap_or_default();
    let nodes = nodes.into_iter().filter(|id| !client::is_command(id.as_str()));
    nodes.map(|id| (id, NodePlace::Listening)).collect()
}

/// Returns an error that names the missed nodes, if there are any.
pub(crate) fn missed<T>(outcomes: &Outcomes<T>) -> Option<Failure> {
    let each = |(id, outcome): (&NodeId, &Result<T, Missed>)| {
        outcome.as_ref().err().map(|why| format!("{id} ({why})"))
    };
    let missed: Vec<String> = outcomes.iter().filter_map(each).collect();
    if missed.is_empty() {
        return None;
    }
    let sent = outcomes.len() - missed.len();
    let message = format!(
        "the message was sent to {sent} of {} matching nodes, but not to {}",
        outcomes.len(),
        missed.join(", ")
    );
    // The exit code must not claim that nothing was changed.
    let exit = if sent == 0 { Exit::Unreachable } else { Exit::Unknown };
    let next = if outcomes.values().any(|it| matches!(it, Err(Missed::Silent))) {
        "send it to each node that did not respond with --to NAME"
    } else {
        "select the nodes that listen with a label filter; see `zmesh peers`"
    };
    Some(Failure::coded(exit, ErrorCode::NodeNotFound, message).next(next))
}
