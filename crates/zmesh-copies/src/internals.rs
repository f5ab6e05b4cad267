//! The methods of public types that only other crates of the workspace may call.

pub use crate::dump::import::ImportInternals as _;
