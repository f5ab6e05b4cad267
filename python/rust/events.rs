//! Shell: The events of a node that concern a program, with one join and one leave for each node.

use std::collections::HashSet;

use pyo3::prelude::*;
use zmesh::{Direction, Event, NodeId};

use crate::node::Node;
use crate::source::{Items, Source};

/// The fields of a `zmesh.Event`.
type Fields = (&'static str, String, String);

#[pyfunction]
pub(crate) fn events(node: &Node) -> PyResult<Source> {
    let handle = node.inner.get()?;
    let events = handle.events();
    let linked = handle.peers().into_iter().flat_map(|peer| {
        peer.directions.into_iter().map(move |direction| (peer.node.clone(), Some(direction)))
    });
    let routes = linked.chain(handle.reachable().into_iter().map(|it| (it.node, None))).collect();
    Ok(Source::new(node.inner.engine(), Events { events, routes }))
}

struct Events {
    events: zmesh::Events,
    /// How each node is reached: by a link in some direction, or through another node.
    routes: HashSet<(NodeId, Option<Direction>)>,
}

impl Events {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other events are about single links")]
    fn describe(&mut self, event: Event) -> Option<Fields> {
        let of = |kind, node: NodeId, detail| Some((kind, node.to_string(), detail));
        match event {
            Event::Error { code, message, .. } => {
                Some(("error", String::new(), format!("{code}: {message}")))
            }
            Event::NodeReachable { node, .. } => self.join(node, None),
            Event::NodeUnreachable { node } => self.leave(node, None, "unreachable".to_owned()),
            Event::PeerDroppedTicks { peer, subject, ticks } => {
                of("ticks_dropped", peer, format!("it dropped {ticks}, the last of {subject}"))
            }
            Event::PeerJoined { peer, direction } => self.join(peer.node, Some(direction)),
            Event::PeerLabels { peer, .. } => of("labels", peer, String::new()),
            Event::PeerLeft { peer, direction, reason, .. } => {
                self.leave(peer, Some(direction), reason.to_string())
            }
            Event::TicksDropped { peer, subject, ticks } => of(
                "ticks_dropped",
                peer,
                format!("this node dropped {ticks}, the last of {subject}"),
            ),
            Event::Unlinked(it) => {
                Some(("unlinked", String::new(), format!("{}: {}", it.address, it.cause)))
            }
            _ => None,
        }
    }

    fn join(&mut self, node: NodeId, route: Option<Direction>) -> Option<Fields> {
        let event = (!self.reaches(&node)).then(|| ("joined", node.to_string(), String::new()));
        self.routes.insert((node, route));
        event
    }

    fn leave(&mut self, node: NodeId, route: Option<Direction>, why: String) -> Option<Fields> {
        let was_known = self.routes.remove(&(node.clone(), route));
        (was_known && !self.reaches(&node)).then(|| ("left", node.to_string(), why))
    }

    fn reaches(&self, node: &NodeId) -> bool {
        let routes = [None, Some(Direction::Downstream), Some(Direction::Upstream)];
        routes.into_iter().any(|route| self.routes.contains(&(node.clone(), route)))
    }
}

impl Items for Events {
    type Item = Fields;

    async fn next(&mut self) -> PyResult<Option<Fields>> {
        loop {
            match self.events.next().await {
                Ok(Some(event)) => {
                    if let Some(fields) = self.describe(event) {
                        return Ok(Some(fields));
                    }
                }
                Ok(None) => return Ok(None),
                Err(lagged) => return Ok(Some(("lagged", String::new(), lagged.to_string()))),
            }
        }
    }
}
