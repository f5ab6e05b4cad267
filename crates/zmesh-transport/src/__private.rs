//! What other crates of the workspace need. This is no API: any release may change it.

pub use crate::keys::sealed::SealedKey;
pub use crate::transport::cause::{KEY_NOT_ALLOWED, OTHER_KEY, bind_error_kind};
pub use crate::transport::native::lookup::look_up;
