//! Pins the state at the cuts that this replica's node is taking.
//!
//! Pure. Nothing here is replicated. Invariant: a state is pinned only if it did not change between
//! the cut's pause and its resume.

use bytes::Bytes;
use zmesh_protocol::codec::Wire;
use zmesh_protocol::replica::copy::{self, CopyQuery};

use super::pins::{PinnedCuts, PinnedState};
use super::{InnerLog, Sessions};
use crate::applied_log::AppliedLog;
use crate::machine::StateMachine;

#[derive(Clone, Debug, Default)]
pub(super) struct Cutting {
    pub(super) cuts: PinnedCuts,
    /// The expected cuts whose pause has begun, and has seen no change so far.
    intact: Vec<u64>,
    /// The index of the first pause after the last change.
    still_since: Option<u64>,
}

impl Cutting {
    /// Records that the state may have changed.
    #[inline]
    pub(super) fn changed(&mut self) {
        self.intact.clear();
        self.still_since = None;
    }
}

impl<M: StateMachine> Sessions<M> {
    /// Pins the cuts that `cuts` expects.
    pub(crate) fn pinning(self, cuts: PinnedCuts) -> Self {
        Self { cutting: Cutting { cuts, ..Cutting::default() }, ..self }
    }

    pub(super) fn begin_pause(&mut self, index: u64, cut: u64) {
        let Cutting { cuts, intact, still_since } = &mut self.cutting;
        intact.extend(cuts.begin(cut).then_some(cut));
        still_since.get_or_insert(index);
    }

    pub(super) fn end_pause(&mut self, index: u64, cut: u64) {
        debug_assert!(
            self.cutting.intact.is_empty() || self.cutting.still_since.is_some(),
            "a change invalidates every pause"
        );
        let machine = self.inner.copying().filter(|_| self.cutting.intact.contains(&cut));
        let state = machine.map(|machine| PinnedState {
            index,
            number: index + self.lift,
            standby: self.standby.state.clone(),
            machine: machine.pin(),
            keys: self.keys.clone(),
            responses: self.responses.clone(),
            log_floor: self.inner.log_floor(),
        });
        self.cutting.intact.retain(|other| *other != cut);
        self.cutting.cuts.finish(cut, state);
    }

    /// Answers a query if it is a [`CopyQuery`].
    #[inline]
    pub(super) fn answer_copy(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        Some(match CopyQuery::of(query).filter(|_| self.inner.copying().is_some())? {
            CopyQuery::State {} => copy::state_response(&self.standby.state),
            CopyQuery::StillSince {} => self.cutting.still_since.to_bytes(),
            CopyQuery::AtCut { cut, query } => {
                let pinned = self.cutting.cuts.get(cut);
                pinned
                    .map(|it| it.machine.query_pinned(&query, &InnerLog(past)))
                    .unwrap_or_default()
            }
        })
    }
}

impl Eq for Cutting {}

impl PartialEq for Cutting {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
