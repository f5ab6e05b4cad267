//! Shell: Asks a peer for the subscriptions of a node that does not send them.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::NodeId;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::peers::REFUSES_LABEL;

use super::{Publishing, Service};
use crate::publish::publisher::LinkedNode;
use crate::publish::wire::{Interest, LOOKUP};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Looks up the subscriptions of `silent`, and wakes the messages that wait for them.
pub(super) async fn look_up(node: Mesh, silent: NodeId, link: LinkedNode) {
    let found = ask_relay(&node, &silent, link).await;
    let service = Service::of(&node);
    let mut publishing = service.publishing.lock();
    let now = service.clock.now();
    service.refresh(&node, now, &mut publishing);
    let Publishing { table, links, .. } = &mut *publishing;
    let current = links.nodes.get(&silent);
    if let Some(current) = current.filter(|it| it.incarnation == link.incarnation) {
        table.looked_up(now, &silent, *current, found);
        Service::start_delivery(&node, &mut publishing);
        service.schedule_delivery(&mut publishing);
    }
    service.changed.notify_waiters();
}

/// A node that pauses completes no handshake, so it is reached through a relay.
async fn ask_relay(node: &Mesh, silent: &NodeId, link: LinkedNode) -> Option<Interest> {
    let mut routes = node.reachable().into_iter();
    let route = routes.find(|it| it.node == *silent && !it.labels.contains_key(REFUSES_LABEL))?;
    let incarnation = Bytes::copy_from_slice(&link.incarnation.0.to_le_bytes());
    let request = node.system_request(&route.via, LOOKUP, incarnation).timeout(LOOKUP_TIMEOUT);
    Interest::decode(request.await.ok()?).ok()
}
