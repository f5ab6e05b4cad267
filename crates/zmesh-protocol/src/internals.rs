//! The methods of public types that only other crates of the workspace may call.

pub use crate::access::policy::PolicyInternals as _;
pub use crate::access::rights::RightsInternals as _;
pub use crate::headers::HeadersInternals as _;
pub use crate::join::token::TokenInternals as _;
