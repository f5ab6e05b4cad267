//! Shell: Nodes that support only an earlier feature level, for tests of upgrades.

use std::sync::Arc;

use zmesh_replica::FEATURE_LEVEL;

use super::{TestCluster, TestClusterBuilder};

impl TestClusterBuilder {
    /// Limits the feature level that a node supports, until it is
    /// [upgraded](TestCluster::upgrade).
    pub fn feature_level(mut self, level: u32) -> Self {
        self.config.level = level;
        self
    }
}

impl TestCluster {
    /// Makes each node support the newest feature level from its next start.
    pub fn upgrade(&mut self) {
        Arc::make_mut(&mut self.config).level = FEATURE_LEVEL;
    }
}
