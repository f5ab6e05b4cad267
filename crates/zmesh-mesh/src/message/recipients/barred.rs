//! The nodes that match the filter of a message, but may not serve its subject.
//!
//! Pure. Invariant: they are in the order of their ids.

use zmesh_base::NodeId;

/// A set whose memory is reused from one message to the next.
#[derive(Default)]
pub(crate) struct BarredNodes(Vec<NodeId>);

impl BarredNodes {
    /// Replaces the set with `nodes`, which are in the order of their ids.
    pub(crate) fn refill<'a>(&mut self, nodes: impl Iterator<Item = &'a NodeId>) {
        self.0.clear();
        self.0.extend(nodes.cloned());
        debug_assert!(self.0.is_sorted());
    }

    #[inline]
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    #[inline]
    pub(crate) fn contains(&self, node: &NodeId) -> bool {
        self.0.binary_search(node).is_ok()
    }

    pub(crate) fn first(&self) -> Option<&NodeId> {
        self.0.first()
    }
}
