//! Shell: Starts a node and its built-in services: calls, pub/sub, inter-site routing and status.

use zmesh_client::replica;
use zmesh_mesh::{Builder, Node, StartError, call, site};

use crate::join::renewal::{HeldToken, KeyOrigin};
use crate::{access, publish, status};

impl Builder {
    /// Starts the node on the current tokio runtime.
    ///
    /// Returns once the node is listening; links to peers come up in the background.
    ///
    /// # Errors
    ///
    /// [`StartError`]: nothing was started. Outside a tokio runtime it is
    /// [`NoRuntime`](StartError::NoRuntime).
    pub fn start(self) -> Result<Node, StartError> {
        let transport = self.kind();
        let mut builder = self.transport_kind(transport);
        builder.choose_address();
        let token = builder.apply_token()?;
        let sites = std::mem::take(&mut builder.sites);
        let hubs = site::hubs(&builder, &sites)?;
        let policy_file = builder.policy_file.take();
        let token_file = builder.token_file.take();
        let (node, driver) = builder.build_node()?;
        node.attach(std::sync::Arc::new(zmesh_client::jobs::CheckedQueues::default()));
        replica::Locators::attach(&node);
        let handled = access::start_service(&node, policy_file)
            .and_then(|()| site::start_service(&node, hubs, sites))
            .and_then(|()| publish::start_service(&node))
            .and_then(|()| call::start_service(&node))
            .and_then(|()| status::serve_default(&node, transport));
        debug_assert!(handled.is_ok(), "no other handler is registered for these subjects");
        // On another thread, the driver could answer a peer before a service has its handlers. The
        // peer would conclude that this node lacks the service, and never ask again.
        tokio::spawn(driver);
        if let Some((token, is_temporary, seeds)) = token {
            let keys = if is_temporary { KeyOrigin::Generated } else { KeyOrigin::Given };
            HeldToken { token, file: token_file, seeds, keys }.maintain(&node);
        }
        Ok(node)
    }
}
