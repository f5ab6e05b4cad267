//! The methods of public types that only other crates of the workspace may call.

pub use crate::access::AccessInternals as _;
pub use crate::builder::BuilderInternals as _;
pub use crate::node::NodeInternals as _;
pub use crate::publish::NodeInternals as _;
