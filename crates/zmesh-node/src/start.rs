//! Shell: Starts a node, with what every node does from then on: it takes part in publishing and in what connects
//! sites, and tells its status.

use crate::node::{Builder, Node, StartError};
use crate::{publish, site, status};

impl Builder {
    /// Starts the node on the current tokio runtime.
    ///
    /// Returns once it listens; links to peers come up in the background.
    ///
    /// # Errors
    ///
    /// [`StartError`]: nothing was started. Outside a tokio runtime it is
    /// [`NoRuntime`](StartError::NoRuntime).
    pub fn start(self) -> Result<Node, StartError> {
        let transport = self.kind();
        let mut builder = self.transport_kind(transport);
        let sites = std::mem::take(&mut builder.sites);
        let hubs = site::hubs(&builder, &sites)?;
        let node = builder.start_node()?;
        let handled = site::take_part(&node, hubs, sites)
            .and_then(|()| publish::take_part(&node))
            .and_then(|()| status::introduce(&node, transport));
        debug_assert!(handled.is_ok(), "nobody else handles these subjects");
        Ok(node)
    }
}
