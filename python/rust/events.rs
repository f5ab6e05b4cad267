//! Shell: The events of a node that concern a program, with one join and one leave for each node.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use pyo3::prelude::*;
use zmesh::{Direction, Event, Lagged, LeaveReason, NodeId};

use crate::node::Node;
use crate::source::{Items, Source};

/// The fields of a `zmesh.Event`.
type Fields = (&'static str, String, String, Option<&'static str>);

#[pyfunction]
pub(crate) fn events(node: &Node) -> PyResult<Source> {
    let handle = node.inner.get()?;
    let events = handle.events();
    let linked = handle.peers().into_iter().map(|peer| (peer.node, Reach::Links(peer.directions)));
    let remote = handle.reachable().into_iter().map(|it| (it.node, Reach::Relay(None)));
    let nodes = linked.chain(remote).collect();
    Ok(Source::new(node.inner.engine(), Events { events, peeked: None, nodes }))
}

struct Events {
    events: zmesh::Events,
    peeked: Option<Result<Option<Event>, Lagged>>,
    nodes: HashMap<NodeId, Reach>,
}

/// How a node is reached.
enum Reach {
    Links(Vec<Direction>),
    /// A relay offers a node for a moment after its goodbye, which came on a link of this direction.
    Relay(Option<Direction>),
}

impl Events {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other events are about single links")]
    async fn describe(&mut self, event: Event) -> Option<Fields> {
        let of = |kind, node: NodeId, detail| Some((kind, node.to_string(), detail, None));
        match event {
            Event::Error { code, message, .. } => {
                Some(("error", String::new(), format!("{code}: {message}"), None))
            }
            Event::NodeReachable { node, .. } if self.nodes.contains_key(&node) => None,
            Event::NodeReachable { node, .. } => {
                self.nodes.insert(node.clone(), Reach::Relay(None));
                of("joined", node, String::new())
            }
            Event::NodeUnreachable { node } => match self.nodes.remove(&node)? {
                Reach::Relay(Some(direction)) => Some(left(&node, LeaveReason::Goodbye, direction)),
                Reach::Links(_) | Reach::Relay(None) => of("left", node, "unreachable".to_owned()),
            },
            Event::PeerDroppedTicks { peer, subject, ticks } => {
                of("ticks_dropped", peer, format!("it dropped {ticks}, the last of {subject}"))
            }
            Event::PeerJoined { peer, direction } => self.join(peer.node, direction),
            Event::PeerLabels { peer, .. } => of("labels", peer, String::new()),
            Event::PeerLeft { peer, direction, reason, .. } => {
                self.leave(peer, direction, reason).await
            }
            Event::TicksDropped { peer, subject, ticks } => of(
                "ticks_dropped",
                peer,
                format!("this node dropped {ticks}, the last of {subject}"),
            ),
            Event::Unlinked(it) => {
                Some(("unlinked", String::new(), format!("{}: {}", it.address, it.cause), None))
            }
            _ => None,
        }
    }

    fn join(&mut self, node: NodeId, direction: Direction) -> Option<Fields> {
        let before = self.nodes.remove(&node);
        let joined = ("joined", node.to_string(), String::new(), Some(name(direction)));
        let event = before.is_none().then_some(joined);
        let mut links = if let Some(Reach::Links(links)) = before { links } else { Vec::new() };
        links.push(direction);
        self.nodes.insert(node, Reach::Links(links));
        event
    }

    async fn leave(
        &mut self,
        node: NodeId,
        direction: Direction,
        why: LeaveReason,
    ) -> Option<Fields> {
        let Some(Reach::Links(links)) = self.nodes.get_mut(&node) else { return None };
        links.retain(|it| *it != direction);
        if !links.is_empty() {
            return None;
        }
        // If a relay takes over, that is the very next event. Peeking at it never waits.
        let mut next = pin!(self.events.next());
        if let Poll::Ready(next) = poll_fn(|cx| Poll::Ready(next.as_mut().poll(cx))).await {
            self.peeked = Some(next);
        }
        if matches!(&self.peeked, Some(Ok(Some(Event::NodeReachable { node: it, .. }))) if *it == node)
        {
            self.nodes
                .insert(node, Reach::Relay((why == LeaveReason::Goodbye).then_some(direction)));
            return None;
        }
        self.nodes.remove(&node);
        Some(left(&node, why, direction))
    }
}

fn left(node: &NodeId, reason: LeaveReason, direction: Direction) -> Fields {
    ("left", node.to_string(), reason.to_string(), Some(name(direction)))
}

const fn name(direction: Direction) -> &'static str {
    match direction {
        Direction::Downstream => "downstream",
        Direction::Upstream => "upstream",
    }
}

impl Items for Events {
    type Item = Fields;

    async fn next(&mut self) -> PyResult<Option<Fields>> {
        loop {
            let next = match self.peeked.take() {
                Some(peeked) => peeked,
                None => self.events.next().await,
            };
            match next {
                Ok(Some(event)) => {
                    if let Some(fields) = self.describe(event).await {
                        return Ok(Some(fields));
                    }
                }
                Ok(None) => return Ok(None),
                Err(lagged) => {
                    return Ok(Some(("lagged", String::new(), lagged.to_string(), None)));
                }
            }
        }
    }
}
