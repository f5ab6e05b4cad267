//! Shell: Has the other ports learn of a stream's subjects before its client does.
//!
//! Each port follows the log anyway, but a client could publish there before it has caught up.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinSet;
use zmesh_base::erased;
use zmesh_mesh::HandlerId;
use zmesh_node::__private::NatsStreamsRequest;
use zmesh_node::Node;

use super::catalog::StreamCatalog;
use crate::nats::info::ClientTransport;

/// How long a change waits for a port that does not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns when the other ports have refreshed their streams, or are late.
#[erased]
pub(super) async fn announce(node: &Node) {
    let ports =
        node.peers().into_iter().filter(|it| it.labels.contains_key(ClientTransport::Tcp.label()));
    let requests = ports.map(|port| {
        let node = node.clone();
        async move { NatsStreamsRequest::send(&node, &port.node, ANSWER_TIMEOUT).await }
    });
    JoinSet::from_iter(requests).join_all().await;
}

/// Answers the announcements of other ports until it is dropped.
pub(super) struct AnnouncementHandler {
    node: Node,
    id: HandlerId,
}

impl AnnouncementHandler {
    /// The refreshes run on the current runtime. Only the first port of a node gets a handler.
    pub(super) fn start(node: &Node, catalog: &Arc<StreamCatalog>) -> Option<Self> {
        let runtime = Handle::current();
        let catalog = Arc::clone(catalog);
        let id = NatsStreamsRequest::serve(node, move || {
            let catalog = Arc::clone(&catalog);
            let refresh = runtime.spawn(async move { catalog.try_refresh().await });
            async { drop(refresh.await) }
        });
        Some(Self { node: node.clone(), id: id.ok()? })
    }
}

impl Drop for AnnouncementHandler {
    fn drop(&mut self) {
        self.node.remove_handler(self.id);
    }
}
