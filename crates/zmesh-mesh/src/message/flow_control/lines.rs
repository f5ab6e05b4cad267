//! Shell: Keeps the order of the ticks that wait for a window.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use smol_str::SmolStr;
use zmesh_base::NodeId;

/// The ticks that wait, by peer and subject. Only the first of each line tries again when the node
/// has sent or received something, and tokio's mutex is fair.
#[derive(Debug, Default)]
pub(crate) struct WaitingLines(Mutex<BTreeMap<(NodeId, SmolStr), Line>>);

type Line = Arc<tokio::sync::Mutex<()>>;

impl WaitingLines {
    pub(super) fn of(&self, peer: &NodeId, subject: &SmolStr) -> Line {
        let mut lines = self.0.lock();
        let key = (peer.clone(), subject.clone());
        // Empty lines are removed whenever their number doubles.
        if lines.len() >= 64 && lines.len().is_power_of_two() && !lines.contains_key(&key) {
            lines.retain(|_, line| Arc::strong_count(line) > 1);
        }
        Arc::clone(lines.entry(key).or_default())
    }
}
