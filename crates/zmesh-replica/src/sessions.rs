//! Client sessions, which make writes safe to retry.
//!
//! A client that lost a response cannot know whether its command was applied, and resubmitting
//! could apply it twice. [`Sessions`] is a state machine that wraps another one. It applies a
//! command with a given session and sequence number once, caches the response, and returns it for
//! every resubmission. The cache is part of the replicated state, so it survives leader changes,
//! restarts and snapshots. Responses have no TTL: each is kept until the client acknowledges it or
//! the session ends. After that, a resubmission is rejected rather than applied again.
//!
//! A client that writes only once uses a [named command](names) instead of opening a session.
//!
//! A session or name with an [owner](super::owner) does not exist for other owners.
//!
//! Pure and deterministic. Invariants: each sequence number of a session is applied at most once; a
//! session's id is the [number](Effects::number) of the command that opened it, and is never
//! reused.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::applied_log::AppliedLog;
use super::inspection::Inspector;
use super::machine::{Alarm, Effects, Image, InvalidSnapshot, Machine};
use super::owner;
use super::preparation::{Attempt, Preparer, Stage};
use super::stamp::{Logged, Stamp};
use super::submission::{
    self, CommandId, IDLE_MAX, IDLE_MIN, Inquiry, NUMBER_MAX, Outcome, SessionError, Submission,
};
use crate::feature::Feature;

mod inner_log;
mod names;
mod session;
mod snapshot;

use inner_log::InnerLog;
use names::{NameCache, NamedResult};
use session::{CachedResponse, ClientSession, Fingerprint, session_timer_id};

/// How far a [leap](Machine::leap) raises the assigned numbers: more than a cluster uses in years.
const LEAP: u64 = 1 << 40;
/// The size of a submission without its command.
const ENVELOPE_BYTES_MAX: usize = 25 + owner::PREFIX_BYTES;

/// Limits on session state. They are part of the replicated state machine, so they must be equal on
/// all replicas.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SessionLimits {
    /// Maximum number of sessions [default: 4,096]. Opening another evicts the longest-idle
    /// session. This also sizes the cache of named (sessionless) commands, which holds 16 times as
    /// many responses.
    pub sessions: usize,
    /// Maximum number of cached responses per session [default: 1,024]. At the limit, the session's
    /// new commands are rejected.
    pub results: usize,
    /// Maximum size of the cached responses per session, in bytes [default: 256 KiB]. At the limit,
    /// the session's new commands are rejected until the client acknowledges some responses. From
    /// feature level 4, both limits admit the command with the lowest needed sequence number, so
    /// this one is exceeded by at most two responses. Responses to named commands share 64 times
    /// this budget.
    pub result_bytes: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self { sessions: 4_096, results: 1_024, result_bytes: 256 * 1024 }
    }
}

/// A state machine wrapper that makes commands safe to retry. See the `session` module.
///
/// Its commands are [`Submission`]s and its responses are [`Outcome`]s; queries go directly to the
/// inner state machine. The inner state machine [skips](Machine::skip) commands that the session
/// deduplicated or rejected.
///
/// A session ends when its client closes it, when it is evicted for a new one, or when its idle
/// timeout expires. A timer checks once per timeout period whether a command has arrived since the
/// last check. A session therefore expires after one to two idle periods, or later if the leader
/// changes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Sessions<M> {
    inner: M,
    limits: SessionLimits,
    /// The open sessions by id. Each is shared copy-on-write with snapshots that are being written.
    sessions: BTreeMap<u64, Arc<ClientSession>>,
    /// The cache of named commands, which have no session.
    names: NameCache,
    /// The offset added to a log index to get the command's [number](Effects::number).
    lift: u64,
}

/// A [`Submission::Numbered`] with its owner.
#[derive(Clone, Copy)]
struct NumberedCommand<'a> {
    owner: u64,
    id: CommandId,
    lowest: u64,
    command: &'a Bytes,
}

impl<M: Machine> Sessions<M> {
    /// Wraps a state machine, with default limits.
    pub fn new(inner: M) -> Self {
        Self::with_limits(inner, SessionLimits::default())
    }

    /// Wraps a state machine with custom limits, which must be equal on all replicas.
    pub fn with_limits(inner: M, limits: SessionLimits) -> Self {
        let (sessions, names) = (BTreeMap::new(), NameCache::default());
        Self { inner, limits, sessions, names, lift: 0 }
    }

    /// The inner machine.
    pub fn inner(&self) -> &M {
        &self.inner
    }

    /// The number of open sessions.
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether no session is open.
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Looks up the outcome of a command in the applied state, which does not cover commands in
    /// progress.
    pub fn inquire_into(&self, id: CommandId) -> Inquiry {
        self.look_up(id, 0)
    }

    fn look_up(&self, id: CommandId, owner: u64) -> Inquiry {
        if submission::is_name(id) {
            return match self.names.find(id, owner) {
                Some(named) if named.owner != owner => Inquiry::Forgotten,
                Some(NamedResult { index, response, .. }) => {
                    Inquiry::Done { index: *index, response: response.clone() }
                }
                None if self.names.forgotten() == 0 => Inquiry::NotSeen,
                None => Inquiry::Forgotten,
            };
        }
        let Some(session) = self.session(id.session, owner) else { return Inquiry::Expired };
        if id.serial < session.lowest {
            return Inquiry::Forgotten;
        }
        match session.kept.get(&id.serial) {
            Some(kept) => Inquiry::Done { index: kept.index, response: kept.response.clone() },
            None => Inquiry::NotSeen,
        }
    }

    fn session(&self, id: u64, owner: u64) -> Option<&Arc<ClientSession>> {
        self.sessions.get(&id).filter(|session| session.admits(owner))
    }

    fn submit(
        &mut self,
        index: u64,
        owner: u64,
        submission: Submission,
        effects: &mut Effects,
    ) -> Outcome {
        match submission {
            // Respond exactly like builds that do not support this submission.
            Submission::Above { .. } if !effects.has(Feature::RaisedNumbers) => {
                Outcome::Refused(SessionError::Malformed)
            }
            Submission::Above { number } => {
                self.lift = self.lift.max(number.saturating_sub(index));
                Outcome::Done { index, response: Bytes::new() }
            }
            Submission::End { session } => {
                if self.session(session, owner).is_some() {
                    self.end(session, effects);
                }
                Outcome::Done { index, response: Bytes::new() }
            }
            Submission::Expire { session, seen } => {
                self.expire(session, seen, effects);
                Outcome::Done { index, response: Bytes::new() }
            }
            Submission::Mark => {
                effects.mark();
                Outcome::Done { index, response: Bytes::new() }
            }
            Submission::Numbered { id, lowest, command } => {
                let numbered = NumberedCommand { owner, id, lowest, command: &command };
                let result = if submission::is_name(id) && effects.has(Feature::NamedCommands) {
                    self.apply_named(index, numbered, effects)
                } else {
                    // Without the feature, a name is an unknown session, as in earlier builds.
                    self.apply_in_session(index, numbered, effects)
                };
                if result.as_ref().map(|(applied, _)| *applied) != Ok(index) {
                    self.inner.skip(index, &command);
                }
                match result {
                    Ok((index, response)) => Outcome::Done { index, response },
                    Err(error) => Outcome::Refused(error),
                }
            }
            Submission::Once { command } => {
                let response = self.apply_inner(index, &command, effects);
                Outcome::Done { index, response }
            }
            Submission::Open { idle } => {
                let id = index + self.lift;
                self.open(id, owner, idle, effects);
                Outcome::Done { index: id, response: Bytes::new() }
            }
        }
    }

    /// Applies a command unless it was applied before. Returns its log index, and the response.
    fn apply_in_session(
        &mut self,
        index: u64,
        numbered: NumberedCommand<'_>,
        effects: &mut Effects,
    ) -> Result<(u64, Bytes), SessionError> {
        let NumberedCommand { owner, id, lowest, command } = numbered;
        let session = self.sessions.get_mut(&id.session).filter(|it| it.admits(owner));
        let session = Arc::make_mut(session.ok_or(SessionError::Expired)?);
        session.active = index + self.lift;
        session.acknowledge(lowest);
        if id.serial < session.lowest {
            return Err(SessionError::Stale);
        }
        // A retry may be prepared with a different result, or not at all.
        let is_prepared =
            effects.has(Feature::Scripts) && self.inner.stage(command) != Stage::Plain;
        let body = Fingerprint::of(if is_prepared { &[] } else { command });
        if let Some(kept) = session.kept.get(&id.serial) {
            let same = kept.body == body;
            return if same {
                Ok((kept.index, kept.response.clone()))
            } else {
                Err(SessionError::Mismatch)
            };
        }
        let limits = self.limits;
        let is_full =
            session.kept.len() >= limits.results || session.kept_bytes >= limits.result_bytes;
        // The client can acknowledge nothing until its oldest command completes.
        let is_oldest = effects.has(Feature::OldestCommandAdmission) && id.serial == session.lowest;
        if is_full && !is_oldest {
            return Err(SessionError::Full);
        }
        let response = self.apply_inner(index, command, effects);
        if effects.is_stale {
            return Ok((index, response));
        }
        let session = self
            .sessions
            .get_mut(&id.session)
            .expect("the inner state machine cannot end a session");
        let kept = CachedResponse { index, body, response: cached(&response, effects) };
        Arc::make_mut(session).keep(id.serial, kept);
        Ok((index, response))
    }

    /// Like [`Self::apply_in_session`], for a named command.
    fn apply_named(
        &mut self,
        index: u64,
        numbered: NumberedCommand<'_>,
        effects: &mut Effects,
    ) -> Result<(u64, Bytes), SessionError> {
        let NumberedCommand { owner, id, lowest: began, command } = numbered;
        if let Some(known) = self.names.recall(id, owner, began)? {
            return Ok((known.index, known.response.clone()));
        }
        let response = self.apply_inner(index, command, effects);
        if !effects.is_stale {
            let named =
                NamedResult { id, owner, index, began, response: cached(&response, effects) };
            self.names.keep(named, &self.limits);
        }
        Ok((index, response))
    }

    fn open(&mut self, id: u64, owner: u64, idle: Duration, effects: &mut Effects) {
        while self.sessions.len() >= self.limits.sessions.max(1) {
            let longest = self.sessions.iter().min_by_key(|(_, session)| session.active);
            let Some((&longest, _)) = longest else { break };
            self.end(longest, effects);
        }
        let session = ClientSession {
            owner,
            idle: idle.clamp(IDLE_MIN, IDLE_MAX),
            active: id,
            lowest: 0,
            kept: BTreeMap::new(),
            kept_bytes: 0,
        };
        effects.set_alarm(session.alarm(id));
        self.sessions.insert(id, Arc::new(session));
    }

    fn end(&mut self, session: u64, effects: &mut Effects) {
        if self.sessions.remove(&session).is_some() {
            effects.clear_alarm(session_timer_id(session));
        }
    }

    /// Handles a session's idle timer: ends the session if it has had no command since the timer
    /// was set.
    fn expire(&mut self, id: u64, seen: u64, effects: &mut Effects) {
        match self.sessions.get(&id) {
            Some(session) if session.active != seen => effects.set_alarm(session.alarm(id)),
            Some(_) => self.end(id, effects),
            // The session has already ended, and its timer was cleared.
            None => {}
        }
    }

    fn apply_inner(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes {
        self.with_inner(effects, |inner, effects| inner.apply(index, command, effects))
    }

    /// Changes the inner state machine, and translates its effects.
    fn with_inner<T>(
        &mut self,
        effects: &mut Effects,
        change: impl FnOnce(&mut M, &mut Effects) -> T,
    ) -> T {
        let mut inner = Effects { lift: self.lift, ..Effects::at_level(effects.level()) };
        inner.is_awaited = effects.is_awaited;
        let response = change(&mut self.inner, &mut inner);
        (effects.is_stale, effects.cached_response) = (inner.is_stale, inner.cached_response);
        if inner.marked {
            effects.mark();
        }
        for (id, alarm) in inner.alarms {
            match alarm {
                Some(alarm) => effects.set_alarm(wrap_timer(alarm)),
                None => effects.clear_alarm(inner_timer_id(id)),
            }
        }
        response
    }
}

// A method that is left out would silently get the default instead of the inner machine's.
#[deny(clippy::missing_trait_methods)]
impl<M: Machine> Machine for Sessions<M> {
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
        let (owner, _) = owner::detach(command);
        let outcome = match Submission::decode(command) {
            // Respond exactly like builds that do not support owners.
            Ok(_) if owner.is_some() && !effects.has(Feature::Permissions) => {
                self.skip(index, command);
                Outcome::Refused(SessionError::Malformed)
            }
            Ok(submission) => self.submit(index, owner.unwrap_or(0), submission, effects),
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
        self.inner.query(query, &InnerLog(past))
    }

    fn poll_query(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        self.inner.poll_query(query, &InnerLog(past))
    }

    fn prefetch_commands(&self, commands: &mut dyn Iterator<Item = Bytes>) {
        self.inner.prefetch_commands(&mut commands.filter_map(|it| submission::command_of(&it)));
    }

    fn prefetch_queries(&self, queries: &mut dyn Iterator<Item = Bytes>) {
        self.inner.prefetch_queries(queries);
    }

    fn log_floor(&self) -> Option<u64> {
        self.inner.log_floor()
    }

    fn may_answer(&self, query: &Bytes, since: u64) -> bool {
        self.inner.may_answer(query, since)
    }

    fn command_id(&self, command: &Bytes) -> Option<CommandId> {
        match Submission::decode(command) {
            Ok(Submission::Numbered { id, .. }) => Some(id),
            _ => None,
        }
    }

    fn inquire(&self, id: CommandId, is_in_flight: bool) -> Bytes {
        self.inquire_as(id, 0, is_in_flight)
    }

    fn inquire_as(&self, id: CommandId, owner: u64, is_in_flight: bool) -> Bytes {
        let known = self.look_up(id, owner);
        let is_unknown_name = submission::is_name(id) && self.names.find(id, owner).is_none();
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
        submission::command_of(command).is_some_and(|command| self.inner.may_start_ttl(&command))
    }

    fn stage(&self, command: &Bytes) -> Stage {
        let owner = || owner::detach(command).0.unwrap_or(0);
        let is_applied = |id| matches!(self.look_up(id, owner()), Inquiry::Done { .. });
        match submission::command_of(command)
            .map_or(Stage::Plain, |command| self.inner.stage(&command))
        {
            Stage::Unprepared if self.command_id(command).is_some_and(is_applied) => Stage::Plain,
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

    fn next_timer(&self, after: u64) -> Option<u64> {
        self.inner.next_timer(after)
    }

    fn mark(&self) -> Option<Bytes> {
        Some(Submission::Mark.encode())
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
        self.names.is_long_ago(index, &self.limits)
    }

    fn snapshot(&self) -> Image {
        let (sessions, inner) = (self.sessions.clone(), self.inner.snapshot());
        let (lift, forgotten, names) = (self.lift, self.names.forgotten(), self.names.kept());
        Box::new(move |out| {
            snapshot::write(lift, forgotten, &names, &sessions, out)?;
            inner(out)
        })
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        let (lift, names, sessions) = snapshot::read(snapshot, &self.limits)?;
        self.inner.restore(snapshot)?;
        (self.lift, self.names, self.sessions) = (lift, names, sessions);
        Ok(())
    }
}

/// The response that a retry of the command just applied gets.
fn cached(response: &Bytes, effects: &mut Effects) -> Bytes {
    effects.cached_response.take().unwrap_or_else(|| response.clone())
}

/// See [`session_timer_id`].
fn inner_timer_id(id: u64) -> u64 {
    debug_assert!(id <= u64::MAX / 2, "timer ids of a state machine are below 2^63");
    id.wrapping_mul(2)
}

/// Wraps a timer of the inner state machine.
fn wrap_timer(alarm: Alarm) -> Alarm {
    let command = Submission::Once { command: alarm.command }.encode();
    Alarm { id: inner_timer_id(alarm.id), command, ..alarm }
}

#[cfg(test)]
mod tests;
