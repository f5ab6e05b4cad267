//! Commands that the leader rewrites before it proposes them.
//!
//! Some commands are too slow or not deterministic enough for every replica to run. The leader runs
//! them on a copy of the state, and proposes a prepared command that repeats their effects. If the
//! state has changed in a way that matters, the prepared command is
//! [stale](super::Effects::reject_as_stale), and the leader prepares it again.
//!
//! Pure.

use bytes::Bytes;

/// Whether a command is rewritten by the leader.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stage {
    /// It is proposed as it is.
    Plain,
    /// It is the result of a [`Preparer`].
    Prepared,
    /// It needs a [`Preparer`].
    Unprepared,
}

/// Prepares commands in sequence on one copy of the state, so that each sees the effects of those
/// before it. It may block. Except for the first command, it may return `None` to end the round.
#[doc(hidden)]
pub type Preparer = Box<dyn FnMut(&Bytes) -> Option<Bytes> + Send>;

/// A round of commands to prepare, on another thread than the replica's.
pub(super) struct Preparation {
    pub(super) preparer: Preparer,
    pub(super) commands: Vec<Bytes>,
}

impl Preparation {
    /// Returns the prepared form of the first commands.
    pub(super) fn run(self) -> Vec<Bytes> {
        self.commands.iter().map_while(self.preparer).collect()
    }
}
