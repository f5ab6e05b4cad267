//! What other crates of the workspace need. This is no API: any release may change it.

pub use crate::transport::cause::{KEY_NOT_ALLOWED, bind_error_kind};
