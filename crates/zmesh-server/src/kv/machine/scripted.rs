//! Batches of Redis commands that contain scripts: their preparation, and applying the result.
//!
//! ```text
//! scripted   21 | batch      from a port; as a query, 21 alone is `SCRIPT KILL`
//! prepared   22 | batch      in the log: each script is replaced by its record
//! ```
//!
//! Applying is pure and deterministic. A preparer runs Lua, on the leader only.

use bytes::Bytes;

use super::KvMachine;
use super::redis::batch::{End, Outcome, PREPARED, SCRIPTED};
use super::redis::commands::NO_LUA;
use super::redis::scripts::{Mode, Scripting};
use crate::replica::{Effects, Stage};

#[cfg(feature = "lua")]
mod preparer;
pub(super) mod rehearsal;

pub(super) fn stage(command: &[u8]) -> Stage {
    match command.first().copied() {
        Some(PREPARED) => Stage::Prepared,
        Some(SCRIPTED) => Stage::Unprepared,
        _ => Stage::Plain,
    }
}

impl KvMachine {
    /// Applies a scripted or a prepared batch. The former is in the log only if the leader has no
    /// Lua. None of it runs, so that the port can run the scripts in their place in the pipeline.
    pub(super) fn apply_scripted(
        &mut self,
        revision: u64,
        command: &Bytes,
        effects: &mut Effects,
    ) -> Bytes {
        if stage(command) == Stage::Unprepared {
            return Outcome { end: End::Failed(NO_LUA), ..Outcome::default() }.encode();
        }
        self.apply_batch(revision, &command.slice(1..), Scripting::new(Mode::Replay), effects)
    }

    /// Stops the script that this replica is running. The response is 1 if there was one.
    pub(super) fn kill_script(&self) -> Bytes {
        #[cfg(feature = "lua")]
        if self.interpreter.kill() {
            return Bytes::from_static(&[1]);
        }
        Bytes::from_static(&[0])
    }
}

#[cfg(all(test, feature = "lua"))]
mod tests;
