//! Shell: The state that the connections of the ZeroMQ port share.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::peer::Peer;
use super::pools::Pools;
use crate::error::Effect;
use crate::kv::Kv;
use crate::log::Log;
use crate::node::Node;
use crate::port::problem::Problem;
use crate::transport::refusal_log::LogLimit;

/// The minimum interval between two warnings of one kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// What all connections use.
pub(super) struct Shared {
    pub(super) node: Node,
    pub(super) kv: Kv,
    pub(super) log: Log,
    pub(super) pools: Pools,
    warnings: Mutex<BTreeMap<&'static str, LogLimit>>,
}

impl Shared {
    pub(super) fn new(node: &Node, (kv, log): (Kv, Log)) -> Self {
        Self { node: node.clone(), kv, log, pools: Pools::default(), warnings: Mutex::default() }
    }

    /// Logs an error that ZeroMQ gives no way to report to the socket.
    pub(super) fn warn(&self, peer: &Peer<'_>, what: &'static str, problem: &Problem) {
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
