//! A Raft group as part of a standby: the runs that write to it, and the changes that they stage.
//!
//! A standby must hold a *cut*: the state that its source had at one moment. The changes between two
//! cuts span many commands and several Raft groups, and the mirror process may die after any command.
//! So this is a two-phase commit, which the store decides. A *run* is the time in which one process
//! writes. For example:
//!
//! ```text
//! command                             store            log
//!                                     cut 6            cut 6
//! Stage   run 1, cut 7, to both       cut 6, staged 7  cut 6, staged 7
//! Commit  run 1, cut 7, to the store  cut 7            cut 6, staged 7  the process stalls
//! Begin   run 2, decided 7            cut 7            cut 7
//! Commit  run 1, cut 7, to the log    cut 7            cut 7            refused: `Overtaken`
//! ```
//!
//! Without the store's commit, run 2 would begin with `decided` 6, and both would discard cut 7.
//!
//! Pure and deterministic. Invariants: only the last run changes anything; the changes of a cut are
//! applied in one command, or not at all.

use std::sync::Arc;

use bytes::Bytes;
use zmesh_protocol::codec::{Value, Wire};
use zmesh_protocol::replica::copy::{
    CopiedKey, CopyCommand, CopyVerdict, KeyChanges, StandbyPhase, StandbyState, UNDO_PERIOD,
};

use super::names::{NameCache, NamedResult};
use super::responses::KeptResponse;
use super::{LEAP, Sessions};
use crate::cow::Queue;
use crate::machine::{Copying, Effects, StateMachine};
use crate::submission::{self, CommandId, NUMBER_MAX};

/// The size of the staged changes above which a commit counts as slow.
const SLOW_BYTES: u64 = 1 << 20;

/// The replicated state of a standby's runs, including the staged changes.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct StandbyProgress {
    pub(super) state: StandbyState,
    /// The number of the run's next part.
    pub(super) next_part: u64,
    pub(super) parts: Queue<StagedPart>,
    /// The total size of `parts`.
    pub(super) bytes: u64,
    pub(super) former: Arc<FormerKeys>,
}

/// The idempotency keys from before the first run, and the log time until which they are kept.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub(super) struct FormerKeys {
    until: u64,
    /// The size of the keys.
    pub(super) bytes: u64,
    keys: KeyChanges,
}

/// The data that the commit needs from one [`CopyCommand::Stage`].
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub(super) struct StagedPart {
    index: u64,
    keys: Option<KeyChanges>,
    #[wire(with = Value)]
    residue: Bytes,
}

impl StandbyProgress {
    fn begin_run(&mut self, run: u64, process: u64) {
        debug_assert_eq!(self.state.staged, 0, "a run inherits no staged cut");
        self.state.phase = StandbyPhase::Following;
        self.state.run = run;
        self.state.process = process;
        self.next_part = 0;
    }

    pub(super) fn push(&mut self, part: StagedPart) {
        self.bytes += part.size() as u64;
        self.parts.push_back(part);
    }

    /// Whether a command may apply many changes.
    pub(super) fn is_slow(&self, command: &CopyCommand) -> bool {
        match command {
            CopyCommand::Begin { .. } | CopyCommand::Promote { .. } => true,
            CopyCommand::Commit { .. } => self.bytes > SLOW_BYTES,
            CopyCommand::Close { .. }
            | CopyCommand::Pause { .. }
            | CopyCommand::Resume { .. }
            | CopyCommand::Seal {}
            | CopyCommand::Stage { .. } => false,
        }
    }
}

impl<M: StateMachine> Sessions<M> {
    pub(super) fn apply_copy(
        &mut self,
        index: u64,
        command: CopyCommand,
        effects: &mut Effects,
    ) -> CopyVerdict {
        use StandbyPhase::{Following, Independent, Promoted, Sealed};
        let StandbyState { phase, run: last, process: owner, .. } = self.standby.state;
        // The snapshot format of a standby includes the retention limit, so a leader must have set
        // the limit first.
        let is_ready = self.retained_bytes.is_some();
        match command {
            CopyCommand::Pause { cut, .. } => self.begin_pause(index, cut),
            CopyCommand::Resume { cut } => self.end_pause(index, cut),
            // A retried `Begin` must not discard the changes that its run has staged since.
            CopyCommand::Begin { run, process, .. }
                if (run, process, phase) == (last, owner, Following) => {}
            CopyCommand::Begin { run, process, decided, note }
                if run > last
                    && run < NUMBER_MAX
                    && is_ready
                    && matches!(phase, Following | Independent) =>
            {
                let verdict = self.settle(index, decided, effects);
                if phase == Independent {
                    self.change_copy(effects, |machine, _| machine.stand_by());
                    self.standby.state.cut = decided;
                    self.standby.former = self.former_keys().into();
                }
                self.standby.begin_run(run, process);
                // An existing standby keeps its note, because the previous run may have committed a
                // newer one since the caller read it.
                self.store_notes(Some(&note).filter(|_| phase == Independent), None);
                return verdict;
            }
            CopyCommand::Stage { run, part, cut, keys, changes }
                if (run, phase) == (last, Following) =>
            {
                return self.stage_part(index, [part, cut], keys, &changes, effects);
            }
            CopyCommand::Commit { run, cut, note, memo } if (run, phase) == (last, Following) => {
                let StandbyState { cut: committed, staged, .. } = self.standby.state;
                // A delayed commit of an earlier cut must not bring back its note.
                if cut >= committed {
                    self.standby.state.cut = cut;
                    self.store_notes(Some(&note), Some(&memo));
                }
                if staged == cut {
                    return self.settle(index, cut, effects);
                }
            }
            CopyCommand::Seal {} if phase == Following => {
                // The store has not committed its staged cut, so that cut is discarded.
                self.settle(index, 0, effects);
                self.standby.state.phase = Sealed;
                self.standby.state.run = last + 1;
            }
            CopyCommand::Seal {} => {}
            CopyCommand::Promote { run, decided, above, is_undo }
                if run >= last && run < NUMBER_MAX && is_ready =>
            {
                let verdict = self.settle(index, decided, effects);
                self.standby.state.run = run;
                if phase.is_standby() {
                    self.lift_numbers(index, above);
                    self.promote(index, is_undo, effects);
                    // Only the store is ever sealed. It stays `Promoted` until `Close`, so that an
                    // interrupted promotion is resumed.
                    self.standby.state.phase = if phase == Sealed { Promoted } else { Independent };
                }
                return verdict;
            }
            CopyCommand::Close { run } if run == last && !phase.is_standby() => {
                self.standby.state = StandbyState { run, ..StandbyState::default() };
            }
            CopyCommand::Begin { .. }
            | CopyCommand::Close { .. }
            | CopyCommand::Commit { .. }
            | CopyCommand::Promote { .. }
            | CopyCommand::Stage { .. } => return CopyVerdict::Overtaken,
        }
        CopyVerdict::Done
    }

    /// Makes the numbers that are assigned after `index` exceed both `above` and all numbers that
    /// this Raft group has assigned before.
    fn lift_numbers(&mut self, index: u64, above: u64) {
        let number = above.max(index + self.lift).saturating_add(LEAP).min(NUMBER_MAX);
        self.lift = self.lift.max(number.saturating_sub(index));
    }

    fn former_keys(&self) -> FormerKeys {
        let added = super::pins::copied_keys(&self.keys, &self.responses, 0).collect();
        let keys = KeyChanges { replaces: true, added, kept: None };
        let until = self.inner.log_time().unwrap_or_default().time + UNDO_PERIOD.as_secs() * 1_000;
        FormerKeys { until, bytes: keys.size() as u64, keys }
    }

    fn promote(&mut self, index: u64, is_undo: bool, effects: &mut Effects) {
        debug_assert_eq!(self.standby.state.staged, 0, "a promotion leaves no staged cut");
        let former = std::mem::take(&mut self.standby.former);
        if is_undo {
            self.change_keys(index, &former.keys);
        }
        self.change_copy(effects, |machine, effects| machine.promote(index, is_undo, effects));
    }

    fn stage_part(
        &mut self,
        index: u64,
        [part, cut]: [u64; 2],
        keys: Option<KeyChanges>,
        changes: &Bytes,
        effects: &mut Effects,
    ) -> CopyVerdict {
        let StandbyProgress { ref state, next_part, bytes, .. } = self.standby;
        debug_assert!(state.phase == StandbyPhase::Following, "only a run stages changes");
        // A retry of a part that is already staged.
        if part < next_part {
            return CopyVerdict::Done;
        }
        // Parts have no gaps, and all belong to one new cut. `staged` is 0 before the first.
        if part > next_part || cut <= state.cut || ![0, cut].contains(&state.staged) {
            return CopyVerdict::Mismatch;
        }
        let staged = self.change_copy(effects, |machine, _| {
            if changes.is_empty() {
                Ok(Bytes::new())
            } else {
                machine.stage_changes(index, changes, bytes)
            }
        });
        let residue = match staged.unwrap_or(Err(CopyVerdict::Mismatch)) {
            Ok(residue) => residue,
            Err(verdict) => return verdict,
        };
        // Re-encoding copies the bytes, so that the part does not keep the command's whole frame in
        // memory.
        let part = StagedPart::from_bytes(StagedPart { index, keys, residue }.to_bytes());
        self.standby.push(part.expect("it was just encoded"));
        self.standby.next_part = next_part + 1;
        self.standby.state.staged = cut;
        CopyVerdict::Done
    }

    /// Applies the staged changes if their cut is at most `decided`, and otherwise discards them.
    fn settle(&mut self, index: u64, decided: u64, effects: &mut Effects) -> CopyVerdict {
        let cut @ 1.. = std::mem::take(&mut self.standby.state.staged) else {
            return CopyVerdict::Done;
        };
        let mut parts = std::mem::take(&mut self.standby.parts);
        if cut > decided {
            parts = Queue::default();
        } else {
            self.standby.state.cut = cut;
            effects.count_work(self.standby.bytes);
        }
        self.standby.bytes = 0;
        // Drops the former idempotency keys once the time for an undo has passed. `until` is 0 if
        // none are kept.
        if (1..self.inner.log_time().unwrap_or_default().time).contains(&self.standby.former.until)
        {
            self.standby.former = Arc::default();
        }
        parts.iter().filter_map(|it| it.keys.as_ref()).for_each(|it| self.change_keys(index, it));
        // Each part is freed as it is applied.
        let mut residues =
            std::iter::from_fn(|| parts.pop_front()).map(|it| (it.index, it.residue));
        match self.change_copy(effects, |it, effects| it.commit_changes(&mut residues, effects)) {
            Some(true) => CopyVerdict::Done,
            Some(false) | None => CopyVerdict::Full,
        }
    }

    fn change_keys(&mut self, index: u64, changes: &KeyChanges) {
        if changes.replaces {
            self.drop_keys(0);
            self.keys = NameCache::default();
        }
        for CopiedKey { name, owner, content, response } in &changes.added {
            let id = CommandId { session: name[0], serial: name[1] };
            if submission::is_name(id) && self.keys.find(id, *owner).is_none() {
                let copy = |it: &Bytes| KeptResponse::Inline(Bytes::copy_from_slice(it));
                let response = response.as_ref().map_or(KeptResponse::Cached(0), copy);
                self.keys.push(NamedResult { id, owner: *owner, index, began: *content, response });
            }
        }
        changes.kept.into_iter().for_each(|kept| self.drop_keys(kept));
    }

    fn drop_keys(&mut self, kept: u64) {
        while self.keys.len() as u64 > kept
            && let Some(key) = self.keys.pop()
        {
            self.responses.release(key.index, &key.response);
        }
    }

    /// Records contact with the run's process, and stores the note and the memo unless they are
    /// empty.
    fn store_notes(&mut self, note: Option<&Bytes>, memo: Option<&Bytes>) {
        let state = &mut self.standby.state;
        let time = self.inner.log_time().unwrap_or_default();
        state.heard = time.time.saturating_sub(time.ahead);
        for (stored, text) in [(&mut state.note, note), (&mut state.memo, memo)] {
            if let Some(text) = text.filter(|text| !text.is_empty()) {
                *stored = Bytes::copy_from_slice(text);
            }
        }
    }

    fn change_copy<T>(
        &mut self,
        effects: &mut Effects,
        change: impl FnOnce(&mut dyn Copying, &mut Effects) -> T,
    ) -> Option<T> {
        self.with_inner(effects, |inner, effects| Some(change(inner.copying_mut()?, effects)))
    }
}
