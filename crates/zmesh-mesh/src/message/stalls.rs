//! Shell: Lets a watcher find the peers that do not answer its requests, and abandon those
//! requests.
//!
//! The watcher inspects the node's table of requests, so a watched request needs no timer or lock
//! of its own.

mod mark;

use zmesh_base::{NodeId, RequestId, Time, internals};
use zmesh_protocol::labels::Labels;

pub use self::mark::{Kind, RequestMark};
use crate::core::Core;
use crate::mesh::Mesh;
use crate::shared::Ticket;

/// The traffic between one watcher and one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatchedTraffic {
    /// When anything last arrived from the node.
    pub heard: Time,
    /// The send time of the oldest request in flight, other than long polls.
    pub oldest: Option<Time>,
    /// The number of requests in flight, including long polls.
    pub requests: usize,
    /// The total size of their payloads, in KiB.
    pub kib: u32,
}

#[internals]
impl Mesh {
    /// Like [`for_each_peer`](Self::for_each_peer), but includes this node, last.
    #[internal]
    pub(crate) fn for_each_node(&self, mut see: impl FnMut(&NodeId, &Labels)) -> u64 {
        self.handle.shared.read(|core| {
            nodes(core).for_each(|(node, labels)| see(node, labels));
            core.peers().revision()
        })
    }

    /// Returns the [revision](Self::peers_revision), and the traffic of `watcher` with each node,
    /// including this one, for whose labels `select` returns a value. `select` must not call the
    /// node.
    #[internal]
    pub(crate) fn survey<V>(
        &self,
        watcher: u32,
        select: impl Fn(&Labels) -> Option<V>,
    ) -> (u64, Vec<(NodeId, V, WatchedTraffic)>) {
        self.handle.shared.with(|core, now| {
            let selected = nodes(core).filter_map(|(node, labels)| {
                let value = select(labels)?;
                let heard = if node == self.id() { now } else { core.heard(node) };
                Some((node.clone(), value, WatchedTraffic { heard, ..WatchedTraffic::default() }))
            });
            let mut selected: Vec<_> = selected.collect();
            for (_, to, sent, mark) in marked(core, watcher) {
                let Some((.., traffic)) = selected.iter_mut().find(|entry| entry.0 == *to) else {
                    continue;
                };
                traffic.requests += 1;
                traffic.kib = traffic.kib.saturating_add(mark.kib.into());
                if mark.kind != Kind::LongPoll {
                    traffic.oldest = zmesh_base::earliest(traffic.oldest, Some(sent));
                }
            }
            (core.peers().revision(), selected)
        })
    }

    /// Times out the requests that `watcher` sent to `peer` up to `until` and that may be repeated.
    #[internal]
    pub(crate) fn abandon(&self, watcher: u32, peer: &NodeId, until: Time) {
        self.handle.shared.with(|core, now| {
            let due = marked(core, watcher).filter(|(_, to, sent, mark)| {
                *to == peer && *sent <= until && mark.kind != Kind::Once
            });
            let mut due: Vec<_> = due.map(|(request, _, sent, _)| (sent, request)).collect();
            // The callers retry in the order in which they are woken.
            due.sort_unstable();
            for (sent, request) in due {
                core.abandon(now, request, sent);
            }
        });
    }
}

/// The peers and then this node, with their labels.
fn nodes(core: &Core<Ticket>) -> impl Iterator<Item = (&NodeId, &Labels)> {
    let own = core.identity();
    core.peers().announcing().chain([(&own.node, &own.labels)])
}

/// The requests in flight of one watcher, each with its recipient and send time.
fn marked(
    core: &Core<Ticket>,
    watcher: u32,
) -> impl Iterator<Item = (RequestId, &NodeId, Time, RequestMark)> {
    core.own_requests().filter_map(move |(request, to, sent, ticket)| {
        let Ticket::Watched(_, mark) = ticket else { return None };
        (mark.watcher == watcher).then_some((request, to, sent, *mark))
    })
}
