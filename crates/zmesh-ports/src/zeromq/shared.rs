//! Shell: The state that the connections of the ZeroMQ port share.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use zmesh_base::SmallMap;
use zmesh_node::Node;

use super::peer::ZmqPeer;
use super::pools::Pools;
use crate::access::Identity;
use crate::error::Effect;
use crate::kv::Kv;
use crate::log::Log;
use crate::port::problem::Problem;
use crate::transport::refusal_log::{LogLimit, RefusalLog};

/// The minimum interval between two warnings of one kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// What the connections of one identity use. The handles act on its behalf.
pub(super) struct Shared {
    pub(super) node: Node,
    pub(super) kv: Kv,
    pub(super) log: Log,
    pub(super) pools: Arc<Pools>,
    pub(super) refusals: Arc<Mutex<RefusalLog>>,
    warnings: Arc<Mutex<SmallMap<&'static str, LogLimit>>>,
}

impl Shared {
    pub(super) fn new(node: &Node, kv: Kv, log: Log) -> Self {
        let (pools, refusals, warnings) = Default::default();
        Self { node: node.clone(), kv, log, pools, refusals, warnings }
    }

    pub(super) fn on_behalf_of(&self, identity: &Identity) -> Self {
        Self {
            node: self.node.on_behalf_of(identity.clone()),
            kv: self.kv.on_behalf_of(identity.clone()),
            log: self.log.on_behalf_of(identity.clone()),
            pools: Arc::clone(&self.pools),
            refusals: Arc::clone(&self.refusals),
            warnings: Arc::clone(&self.warnings),
        }
    }

    /// Logs an error that ZeroMQ gives no way to report to the socket.
    pub(super) fn warn(&self, peer: &ZmqPeer<'_>, what: &'static str, problem: &Problem) {
        if let Some(times) = self.warnings.lock().entry(what).or_default().count(WARNING_INTERVAL) {
            let Problem { code, message, .. } = problem;
            tracing::warn!(address = peer.address, %code, reason = message, times, "{what}");
        }
    }
}

/// Returns the label of a result in metrics.
pub(super) fn outcome<T>(result: &Result<T, Problem>) -> &'static str {
    match result {
        Ok(_) => "ok",
        Err(Problem { effect: Effect::None, .. }) => "refused",
        Err(Problem { effect: Effect::Unknown, .. }) => "unknown",
    }
}
