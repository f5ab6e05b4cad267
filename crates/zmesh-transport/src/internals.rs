//! The methods of public types that only other crates of the workspace may call.

pub use crate::keys::allow::AllowListInternals as _;
pub use crate::transport::memory::NetworkInternals as _;
