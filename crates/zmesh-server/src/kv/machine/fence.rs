//! Fencing: a write under a lock is refused once somebody else may hold the lock.
//!
//! Pure. The token is the revision at which the key of the lock was created, so it never comes again. The write
//! and this check are one step, so nobody can take the lock in between.

use super::version::Version;

/// Whether the key of a lock is still the one that was created with this token.
pub(super) fn is_held(present: Option<&Version>, token: u64) -> bool {
    present.is_some_and(|it| it.created == token)
}
