//! The methods of public types that only other crates of the workspace may call.

pub use crate::host::HostInternals as _;
#[cfg(feature = "testing")]
pub use crate::testing::TestClusterBuilderInternals as _;
#[cfg(feature = "testing")]
pub use crate::testing::power::TestClusterInternals as _;
