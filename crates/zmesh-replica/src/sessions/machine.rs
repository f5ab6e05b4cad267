//! [`Sessions`] as a state machine: each method unwraps submissions for the inner one, and wraps the
//! commands that it returns.
//!
//! Pure and deterministic.

use std::io::Read;
use std::ops::RangeInclusive;

use bytes::Bytes;
use zmesh_protocol::codec::Wire;
use zmesh_protocol::replica::copy::CopyCommand;

use super::names::KEY_BYTES;
use super::retention::Retain;
use super::session::ClientSession;
use super::{InnerLog, LEAP, Sessions, snapshot, wrap_timer};
use crate::account::{DiskUse, Footprint, Growth, Horizon, StatePart};
use crate::applied_log::AppliedLog;
use crate::feature::Feature;
use crate::inspection::Inspector;
use crate::machine::{Alarm, Copying, Effects, Image, InvalidSnapshot, StateMachine, Watchable};
use crate::preparation::{Attempt, Preparer, Stage};
use crate::stamp::{Logged, Stamp};
use crate::submission::{self, CommandId, Inquiry, NUMBER_MAX, Outcome, SessionError, Submission};
use crate::{merged, owner};

/// The size of a submission without its command.
const ENVELOPE_BYTES_MAX: usize = 41 + owner::PREFIX_BYTES;

impl<M: StateMachine> Sessions<M> {
    /// The commands of the inner machine in an entry.
    fn commands(&self, entry: &Bytes) -> impl Iterator<Item = Bytes> {
        let merged = self.merged_commands(entry).map(|(_, command)| entry.slice_ref(command));
        submission::command_of(entry).into_iter().chain(merged)
    }
}

// A method that is left out would silently get the default instead of the inner machine's.
#[deny(clippy::missing_trait_methods)]
impl<M: StateMachine> StateMachine for Sessions<M> {
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes {
        if let Some((stamp, submission)) = Stamp::detach(command) {
            if !effects.has(Feature::LogTime) {
                // Respond exactly like builds that do not support stamps.
                self.skip(index, command);
                return Outcome::Refused(SessionError::Malformed).encode();
            }
            self.with_inner(effects, |inner, effects| inner.advance(stamp, effects));
            if submission.is_empty() {
                self.with_inner(effects, |inner, effects| inner.tick(index, effects));
                return Outcome::Done { index, response: Bytes::new() }.encode();
            }
        }
        if let Some(submissions) = merged::submissions(command)
            && effects.has(Feature::MergedOperations)
        {
            return self.apply_merged(index, command, submissions, effects);
        }
        if let Some(retain) =
            Retain::decode(command).filter(|_| effects.has(Feature::RetryRetention))
        {
            self.retain(retain, effects);
            return Outcome::Done { index, response: Bytes::new() }.encode();
        }
        if let Some(command) = CopyCommand::of(command)
            && effects.has(Feature::ClusterCopies)
            && self.takes_cuts()
        {
            let response = self.apply_copy(index, command, effects).to_bytes();
            return Outcome::Done { index, response }.encode();
        }
        let (owner, bare) = owner::split(command);
        let alias = submission::alias_of(bare);
        let outcome = match Submission::decode(command) {
            // Builds without aliases cannot decode the submission.
            Ok(_) if alias.is_some() && !effects.has(Feature::KeyAliases) => {
                Outcome::Refused(SessionError::Malformed)
            }
            // Respond exactly like builds that do not support owners.
            Ok(_) if owner.is_some() && !effects.has(Feature::Permissions) => {
                self.skip(index, command);
                Outcome::Refused(SessionError::Malformed)
            }
            Ok(submission) => self.submit(index, owner.unwrap_or(0), submission, alias, effects),
            Err(error) => Outcome::Refused(error),
        };
        outcome.encode()
    }

    fn skip(&mut self, index: u64, command: &Bytes) {
        if let Some(command) = submission::command_of(command) {
            self.inner.skip(index, &command);
        }
    }

    fn query(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes {
        self.answer_copy(query, past).unwrap_or_else(|| self.inner.query(query, &InnerLog(past)))
    }

    fn poll_query(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        self.answer_copy(query, past).or_else(|| self.inner.poll_query(query, &InnerLog(past)))
    }

    fn prefetch_commands(&self, commands: &mut dyn Iterator<Item = Bytes>) {
        let mut inner = commands.flat_map(|entry| Vec::from_iter(self.commands(&entry)));
        self.inner.prefetch_commands(&mut inner);
    }

    fn prefetch_queries(&self, queries: &mut dyn Iterator<Item = Bytes>) {
        self.inner.prefetch_queries(queries);
    }

    fn log_floor(&self) -> Option<u64> {
        self.inner.log_floor().into_iter().chain(self.cutting.cuts.log_floor()).min()
    }

    fn log_bytes_since(&self, index: u64) -> u64 {
        self.inner.log_bytes_since(index)
    }

    fn is_barrier(&self, submission: &Bytes) -> bool {
        submission::command_of(submission).is_some_and(|command| self.inner.is_barrier(&command))
    }

    fn last_barrier(&self) -> Option<u64> {
        self.inner.last_barrier()
    }

    fn may_answer(&self, query: &Bytes) -> bool {
        self.inner.may_answer(query)
    }

    fn watchable(&self) -> Option<&dyn Watchable> {
        self.inner.watchable()
    }

    fn command_id(&self, command: &Bytes) -> Option<CommandId> {
        match Submission::decode(command) {
            Ok(Submission::Numbered { id, .. }) => Some(id),
            _ => None,
        }
    }

    /// Its own commands are entries.
    fn is_mergeable(&self, _command: &[u8]) -> bool {
        false
    }

    fn merged_ids(&self, entry: &[u8]) -> Option<RangeInclusive<CommandId>> {
        let ids = self.merged_commands(entry).map(|(id, _)| (id, id));
        let (first, last) = ids.reduce(|all, it| (all.0.min(it.0), all.1.max(it.1)))?;
        Some(first..=last)
    }

    fn inquire(&self, id: CommandId, is_in_flight: bool) -> Bytes {
        self.inquire_as(id, 0, is_in_flight)
    }

    fn inquire_as(&self, id: CommandId, owner: u64, is_in_flight: bool) -> Bytes {
        let known = self.look_up(id, owner);
        let is_unknown_name = submission::is_name(id) && self.named(id, owner).is_none();
        if is_in_flight && (is_unknown_name || known == Inquiry::NotSeen) {
            return Inquiry::InProgress.encode();
        }
        // The client knows its start index, so it can tell whether its name may have been evicted.
        if is_unknown_name {
            submission::encode_unknown_name(self.names.forgotten())
        } else {
            known.encode()
        }
    }

    /// The inner machine's inspector would not understand submissions. A replica takes it before it
    /// wraps the machine.
    fn inspector(&self) -> Option<&'static dyn Inspector> {
        None
    }

    /// Stamps arrive through [`apply`](Self::apply), which passes them on.
    fn advance(&mut self, _stamp: Stamp, _effects: &mut Effects) {}

    /// So do ticks.
    fn tick(&mut self, _index: u64, _effects: &mut Effects) {}

    fn alarms(&self) -> Vec<Alarm> {
        let own = self.sessions.iter().map(|(id, session)| session.alarm(*id));
        self.inner.alarms().into_iter().map(wrap_timer).chain(own).collect()
    }

    fn log_time(&self) -> Option<Logged> {
        self.inner.log_time()
    }

    fn takes_stamps(&self) -> bool {
        self.inner.log_time().is_some()
    }

    fn may_start_ttl(&self, command: &Bytes) -> bool {
        self.commands(command).any(|command| self.inner.may_start_ttl(&command))
    }

    fn stage(&self, command: &Bytes) -> Stage {
        match submission::command_of(command)
            .map_or(Stage::Plain, |command| self.inner.stage(&command))
        {
            Stage::Unprepared if self.is_repeated(command) => Stage::Plain,
            stage @ (Stage::Plain | Stage::Prepared | Stage::Unprepared) => stage,
        }
    }

    fn preparer(&self, now: u64, bytes_max: usize) -> Preparer {
        let mut prepare = self.inner.preparer(now, bytes_max.saturating_sub(ENVELOPE_BYTES_MAX));
        Box::new(move |submission, is_trial| {
            // The command is the last field of a submission.
            let command = submission::command_of(submission).unwrap_or_default();
            let envelope = &submission[..submission.len() - command.len()];
            Some(match prepare(&command, is_trial)? {
                Attempt::Interrupted => Attempt::Interrupted,
                Attempt::Prepared(it) => Attempt::Prepared([envelope, &it].concat().into()),
            })
        })
    }

    fn interrupt_preparer(&self) {
        self.inner.interrupt_preparer();
    }

    fn refusal(&self, submission: &Bytes) -> Option<Bytes> {
        let (owner, submission) = owner::split(submission);
        let (id, lowest, _) = submission::numbered(submission)?;
        let session = self.session(id.session, owner.unwrap_or(0))?;
        let is_refused =
            id.serial > lowest.max(session.lowest) && session.is_full(lowest, &self.limits);
        is_refused.then(|| Outcome::Refused(SessionError::Full).encode())
    }

    fn split(&self, submission: &mut Bytes) -> Vec<Bytes> {
        let mut command = submission::command_of(submission).unwrap_or_default();
        let envelope = submission.slice(..submission.len() - command.len());
        let parts = self.inner.split(&mut command);
        *submission = [envelope, command].concat().into();
        parts.into_iter().map(|command| Submission::Once { command }.encode()).collect()
    }

    fn next_timer(&self, after: u64) -> Option<u64> {
        self.inner.next_timer(after)
    }

    fn mark(&self) -> Option<Bytes> {
        Some(Submission::Mark.encode())
    }

    /// The sessions themselves do the copying.
    fn copying(&self) -> Option<&dyn Copying> {
        None
    }

    fn copying_mut(&mut self) -> Option<&mut dyn Copying> {
        None
    }

    fn takes_cuts(&self) -> bool {
        self.inner.copying().is_some()
    }

    fn format(&self) -> u32 {
        self.inner.format()
    }

    fn leap(&self, index: u64) -> Option<Bytes> {
        let number = index.saturating_add(self.lift).saturating_add(LEAP).min(NUMBER_MAX);
        Some(Submission::Above { number }.encode())
    }

    fn recovered(&self) -> Option<Bytes> {
        self.inner.recovered().map(|command| Submission::Once { command }.encode())
    }

    fn is_long_ago(&self, index: u64) -> bool {
        self.names.is_long_ago(index, self.name_limits())
    }

    fn footprint(&self) -> Footprint {
        let mut footprint = self.inner.footprint();
        let sessions = ClientSession::base_memory(self.sessions.len()) + self.session_bytes;
        footprint.add(StatePart::Sessions, sessions + self.names.memory() + self.responses.bytes());
        footprint.add(StatePart::IdempotencyKeys, self.keys.memory());
        footprint.add(StatePart::Sessions, self.standby.bytes + self.standby.former.bytes);
        footprint
    }

    fn growth(&self, submission: &Bytes) -> Option<Growth> {
        let (command, has_key) = match Submission::decode(submission).ok()? {
            Submission::Numbered { id, lowest, command } => {
                (command, submission::is_name(id) && submission::is_keyed(lowest))
            }
            Submission::Once { command } => (command, false),
            Submission::Above { .. }
            | Submission::End { .. }
            | Submission::Expire { .. }
            | Submission::Mark
            | Submission::Open { .. } => return None,
        };
        let is_kept = has_key && self.retained_bytes.is_some();
        let names = 1 + u64::from(submission::alias_of(owner::split(submission).1).is_some());
        let key = is_kept.then(|| Growth::new(StatePart::IdempotencyKeys, names * KEY_BYTES));
        let all = self.inner.growth(&command).into_iter().chain(key);
        let growth = all.reduce(|inner, key| Growth::new(inner.part, inner.bytes + key.bytes));
        growth.filter(|_| !self.is_repeated(submission))
    }

    fn disk_use(&self, submission: &Bytes) -> DiskUse {
        match submission::command_of(submission) {
            // A client must be able to learn the outcome of a command.
            Some(_) if self.is_repeated(submission) => DiskUse::Transient,
            Some(command) => self.inner.disk_use(&command),
            // A client needs a session in order to free space.
            None if matches!(Submission::decode(submission), Ok(Submission::Open { .. })) => {
                DiskUse::Frees
            }
            None => match CopyCommand::of(submission) {
                Some(CopyCommand::Stage { changes, .. }) => self.inner.disk_use(&changes),
                // A cluster with a full disk can still be copied, and promoted.
                Some(_) => DiskUse::Frees,
                None => DiskUse::Transient,
            },
        }
    }

    fn expire(&self, horizon: &Horizon) -> Option<Bytes> {
        let inner = || Some(Submission::Once { command: self.inner.expire(horizon)? }.encode());
        self.next_retain(horizon).map(Retain::encode).or_else(inner)
    }

    fn is_slow(&self, submission: &Bytes) -> bool {
        let is_step = Stamp::detach(submission).is_some_and(|(stamp, _)| stamp.step.is_some());
        let is_slow =
            |command: Bytes| self.inner.is_slow(&command) && !self.is_repeated(submission);
        (is_step && self.inner.is_slow(&Bytes::new()))
            || self.commands(submission).any(is_slow)
            || CopyCommand::of(submission).is_some_and(|command| self.standby.is_slow(&command))
    }

    fn is_slow_query(&self, query: &Bytes) -> bool {
        self.inner.is_slow_query(query)
    }

    fn fork(&self) -> Option<Self> {
        Some(self.around(self.inner.fork()?))
    }

    fn snapshot(&self) -> Image {
        let own = self.around(());
        let inner = self.inner.snapshot();
        Box::new(move |out| {
            snapshot::write(&own, out)?;
            drop(own);
            inner(out)
        })
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        let own = snapshot::read(snapshot, self.limits)?;
        self.inner.restore(snapshot)?;
        self.lift = own.lift;
        self.names = own.names;
        self.sessions = own.sessions;
        self.keys = own.keys;
        self.responses = own.responses;
        self.retained_bytes = own.retained_bytes;
        self.session_bytes = own.session_bytes;
        self.standby = own.standby;
        self.cutting.changed();
        Ok(())
    }
}
