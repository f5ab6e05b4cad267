//! What the handler of a tick may return.
//!
//! Pure.

use crate::error::HandlerError;

/// What the handler of a tick returns: nothing, or a result whose error is logged.
pub trait TickOutcome: Sized {
    /// The error, if the handler has failed.
    fn into_error(self) -> Option<HandlerError> {
        None
    }
}

impl TickOutcome for () {}

impl TickOutcome for Result<(), HandlerError> {
    fn into_error(self) -> Option<HandlerError> {
        self.err()
    }
}

/// A handler that ends in `todo!()` or `loop`.
impl TickOutcome for <fn() -> ! as Returns>::Type {}

/// Names the type `!`, which stable Rust allows only as a return type.
pub trait Returns {
    /// What the function returns.
    type Type;
}

impl<T> Returns for fn() -> T {
    type Type = T;
}
