//! Batches of Redis commands that contain scripts: their preparation, and applying the result.
//!
//! Applying is pure and deterministic. A preparer runs Lua, on the leader only.

use bytes::Bytes;

use super::batch::{BatchEnd, Outcome};
use super::commands::NO_LUA;
use crate::codec::Row;
use crate::kv::table::{RunPrepared, RunScripted, RunSpooledPrepared, RunSpooledScripted};
use crate::replica::Stage;

#[cfg(feature = "lua")]
mod preparer;
pub(crate) mod rehearsal;

pub(crate) fn stage(command: &[u8]) -> Stage {
    if RunPrepared::matches(command) || RunSpooledPrepared::matches(command) {
        Stage::Prepared
    } else if RunScripted::matches(command) || RunSpooledScripted::matches(command) {
        Stage::Unprepared
    } else {
        Stage::Plain
    }
}

/// The response to a scripted batch, which is in the log only if the leader has no Lua. None of it
/// runs, so that the port can run the scripts in their place in the pipeline.
pub(crate) fn unprepared() -> Bytes {
    Outcome { end: BatchEnd::Failed(NO_LUA), ..Outcome::default() }.encode()
}

#[cfg(all(test, feature = "lua"))]
mod tests;
