//! What a state machine offers so that a whole cluster can be copied.
//!
//! Pure.

use std::any::Any;

use bytes::Bytes;
use zmesh_protocol::replica::copy::CopyVerdict;

use super::Effects;
use crate::applied_log::AppliedLog;

/// A state machine that can be the source of a standby, and a standby.
pub trait Copying: Any + Send + Sync {
    /// A copy of the state, which must be cheap.
    fn pin(&self) -> Box<dyn Copying>;

    /// Answers a query of a pinned copy, for which time stands still.
    fn query_pinned(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes;

    /// Becomes a standby: from now on, only commits change what is copied.
    fn stand_by(&mut self);

    /// Checks the changes in the entry at `index`, and returns what their commit needs.
    ///
    /// # Errors
    ///
    /// Why they are refused, given that `staged_bytes` are waiting already.
    fn stage_changes(
        &mut self,
        index: u64,
        changes: &Bytes,
        staged_bytes: u64,
    ) -> Result<Bytes, CopyVerdict>;

    /// Applies what was staged at these indexes, and forgets all that was staged. Returns false if
    /// something did not fit.
    fn commit_changes(
        &mut self,
        parts: &mut dyn Iterator<Item = (u64, Bytes)>,
        effects: &mut Effects,
    ) -> bool;

    /// Stops being a standby, with the command at `index`. An undo brings back what no client can.
    fn promote(&mut self, index: u64, is_undo: bool, effects: &mut Effects);
}
