//! The operations that a state machine provides so that a whole cluster can be copied.
//!
//! Pure.

use std::any::Any;

use bytes::Bytes;
use zmesh_protocol::replica::copy::CopyVerdict;

use super::Effects;
use crate::applied_log::AppliedLog;

/// A state machine that can be both the source of a standby and a standby itself.
pub trait Copying: Any + Send + Sync {
    /// Clones the state for a cut. Commands wait meanwhile, so this must be cheap.
    fn pin(&self) -> Box<dyn Copying>;

    /// Answers a query of a pinned copy, for which time stands still.
    fn query_pinned(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes;

    /// Becomes a standby: until the promotion, only commits change the copied state.
    fn stand_by(&mut self);

    /// Checks the changes in the entry at `index`, and returns the data that their commit needs.
    ///
    /// # Errors
    ///
    /// The reason why the changes are refused. `staged_bytes` is the size of the changes that are
    /// already staged, which count towards any limit.
    fn stage_changes(
        &mut self,
        index: u64,
        changes: &Bytes,
        staged_bytes: u64,
    ) -> Result<Bytes, CopyVerdict>;

    /// Applies the staged `parts`, each given with the index of its entry, and forgets all staged
    /// changes. Returns false if a change did not fit.
    fn commit_changes(
        &mut self,
        parts: &mut dyn Iterator<Item = (u64, Bytes)>,
        effects: &mut Effects,
    ) -> bool;

    /// Stops being a standby, with the command at `index`. An undo also restores the replaced
    /// state that no client can write back.
    fn promote(&mut self, index: u64, is_undo: bool, effects: &mut Effects);
}
