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
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stage {
    /// It is proposed as it is.
    Plain,
    /// It is the result of a [`Preparer`].
    Prepared,
    /// It needs a [`Preparer`].
    Unprepared,
}

/// What a [`Preparer`] made of a command.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Attempt {
    /// The command was on trial, and too slow. It has not changed the copy.
    Interrupted,
    /// The command to propose.
    Prepared(Bytes),
}

/// Prepares commands in sequence on one copy of the state, so that each sees the effects of those
/// before it. It may block, but only briefly if the flag puts the command on trial. Except for the
/// first command, it may return `None` to end the round.
pub type Preparer = Box<dyn FnMut(&Bytes, bool) -> Option<Attempt> + Send>;

/// A round of commands to prepare, on another thread than the replica's.
pub(super) struct Preparation {
    pub(super) preparer: Preparer,
    pub(super) commands: Vec<Bytes>,
    pub(super) is_trial: bool,
}

impl Preparation {
    /// Attempts the first commands.
    pub(super) fn run(mut self) -> Vec<Attempt> {
        self.commands.iter().map_while(|command| (self.preparer)(command, self.is_trial)).collect()
    }
}
