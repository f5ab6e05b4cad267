//! An in-process cluster of real nodes, for testing programs that use this crate.
//!
//! Every node has its own runtime on a dedicated thread, as it would in its own process. It can
//! therefore be killed in the middle of any operation, and none of its pending work runs
//! afterwards. Sockets, disks and timers are real.
//!
//! Uses only the public API.

pub use zmesh_server::testing::{TestCluster, TestClusterBuilder, TestError};
