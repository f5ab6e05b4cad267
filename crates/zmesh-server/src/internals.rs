//! The methods of public types that only other crates of the workspace may call.

pub use crate::host::HostInternals as _;
pub use crate::testing::TestClusterBuilderInternals as _;
pub use crate::testing::power::TestClusterInternals as _;
