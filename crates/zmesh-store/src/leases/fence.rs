//! Fencing: a fenced write is rejected once another client may hold the lock.
//!
//! Pure. The fencing token is the creation revision of the lock's key, so it is never reused. The
//! check is atomic with the write, so the lock cannot change hands in between.

use crate::rows::version::Version;

/// Whether the lock's key still exists and was created with this fencing token.
pub(crate) fn is_held(present: Option<&Version>, token: u64) -> bool {
    present.is_some_and(|it| it.created == token)
}
