//! The applied log without the envelopes of sessions.
//!
//! Pure.

use zmesh_protocol::replica::copy;

use crate::applied_log::{AppliedCommands, AppliedLog, AppliedLogError};
use crate::submission;

/// The applied log, as the inner machine sees it.
pub(super) struct InnerLog<'a>(pub(super) &'a dyn AppliedLog);

#[deny(clippy::missing_trait_methods)]
impl AppliedLog for InnerLog<'_> {
    fn commands(&self, from: u64, bytes_max: u64) -> Result<AppliedCommands, AppliedLogError> {
        let AppliedCommands { commands, next } = self.0.commands(from, bytes_max)?;
        let inside = commands.into_iter();
        let inside = inside.filter_map(|(index, bytes)| {
            Some((index, submission::command_of(&bytes).or_else(|| copy::staged_changes(&bytes))?))
        });
        Ok(AppliedCommands { commands: inside.collect(), next })
    }

    fn now(&self) -> Option<u64> {
        self.0.now()
    }

    fn depends_on_now(&self) {
        self.0.depends_on_now();
    }
}
