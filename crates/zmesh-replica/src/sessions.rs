//! Client sessions, which make writes safe to retry.
//!
//! A client that lost a response cannot know whether its command was applied, and resubmitting
//! could apply it twice. [`Sessions`] is a state machine that wraps another one. It applies a
//! command with a given session and sequence number once, caches the response, and returns it for
//! every resubmission. The cache is part of the replicated state, so it survives leader changes,
//! restarts and snapshots. A response is kept until the client acknowledges it, the session ends, or
//! it [exceeds the memory](responses). After that, a resubmission is rejected rather than applied
//! again.
//!
//! For example, a client increments a counter. Each command has a sequence number, `serial`, and
//! acknowledges the responses below `lowest`:
//!
//! ```text
//! index  submission          counter  kept responses  outcome
//! 10     open                0                        session 10
//! 11     serial 1, lowest 1  1        serial 1: "1"   "1", which is lost with the leader
//! 13     serial 1, lowest 1  1        serial 1: "1"   "1" of index 11: the retry is not applied
//! 14     serial 2, lowest 2  2        serial 2: "2"   "2"
//! 15     serial 1, lowest 1  2        serial 2: "2"   `Stale`: a delayed duplicate
//! ```
//!
//! Had the response been large and evicted, the outcome at index 13 would be `AlreadyApplied`.
//!
//! A client that writes only once uses a [named command](names) instead of opening a session.
//!
//! A session or name with an [owner](super::owner) does not exist for other owners.
//!
//! Pure and deterministic. Invariants: each sequence number of a session is applied at most once; a
//! session's id is the [number](Effects::number) of the command that opened it, and is never
//! reused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::machine::{Alarm, Effects, StateMachine};
use super::owner;
use super::preparation::Stage;
use super::submission::{
    self, CommandId, IDLE_MAX, IDLE_MIN, Inquiry, Outcome, SessionError, Submission,
};
use crate::feature::Feature;

mod cuts;
mod machine;
mod merging;
mod names;
#[allow(missing_docs, reason = "no API")]
mod pins;
mod responses;
mod retention;
mod session;
mod snapshot;
mod standby;

use cuts::Cutting;
use names::{NameCache, NameLimits, NamedResult};
pub use pins::{PinnedCuts, PinnedState};
use responses::{KeptResponse, ResponseCache};
use session::{CachedResponse, ClientSession, Fingerprint, session_timer_id};
use standby::StandbyProgress;
use zmesh_protocol::replica::copy;

use crate::applied_log::{AppliedCommands, AppliedLog, AppliedLogError};

/// How far a [leap](StateMachine::leap) or a promotion raises the assigned numbers: more than a cluster
/// uses in years.
const LEAP: u64 = 1 << 40;
/// The largest response of a named command that is copied.
const COPIED_BYTES_MAX: usize = 1_024;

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
        Self {
            sessions: crate::limit::SESSIONS,
            results: crate::limit::SESSION_RESPONSES,
            result_bytes: crate::limit::SESSION_RESPONSE_BYTES,
        }
    }
}

/// A state machine wrapper that makes commands safe to retry. See the `session` module.
///
/// Its commands are [`Submission`]s and its responses are [`Outcome`]s; queries go directly to the
/// inner state machine. The inner state machine [skips](StateMachine::skip) commands that the session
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
    /// The named commands that have an idempotency key, once `retained_bytes` is set.
    keys: NameCache,
    responses: ResponseCache,
    /// The limit on `responses`, once a leader has [set](retention) it.
    retained_bytes: Option<u64>,
    /// The sum of the sessions' [memory](ClientSession::memory).
    session_bytes: u64,
    /// The offset added to a log index to get the command's [number](Effects::number).
    lift: u64,
    standby: StandbyProgress,
    cutting: Cutting,
}

/// A [`Submission::Numbered`] with its owner.
#[derive(Clone, Copy)]
struct NumberedCommand<'a> {
    owner: u64,
    id: CommandId,
    lowest: u64,
    command: &'a Bytes,
    /// The size up to which its response stays with its id in any case.
    inline_bytes: usize,
}

impl<M> Sessions<M> {
    /// Everything but the inner state machine, which is replaced. The copies share their data.
    fn around<N>(&self, inner: N) -> Sessions<N> {
        Sessions {
            inner,
            limits: self.limits,
            sessions: self.sessions.clone(),
            names: self.names.clone(),
            keys: self.keys.clone(),
            responses: self.responses.clone(),
            retained_bytes: self.retained_bytes,
            session_bytes: self.session_bytes,
            lift: self.lift,
            standby: self.standby.clone(),
            cutting: self.cutting.clone(),
        }
    }
}

impl<M: StateMachine> Sessions<M> {
    /// Wraps a state machine, with default limits.
    pub fn new(inner: M) -> Self {
        Self::with_limits(inner, SessionLimits::default())
    }

    /// Wraps a state machine with custom limits, which must be equal on all replicas.
    pub fn with_limits(inner: M, limits: SessionLimits) -> Self {
        Self {
            inner,
            limits,
            sessions: BTreeMap::new(),
            names: NameCache::default(),
            keys: NameCache::default(),
            responses: ResponseCache::default(),
            retained_bytes: None,
            session_bytes: 0,
            lift: 0,
            standby: StandbyProgress::default(),
            cutting: Cutting::default(),
        }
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
            return match self.named(id, owner) {
                Some(named) if named.owner != owner => Inquiry::Forgotten,
                Some(named) => self.done(named.index, &named.response),
                None if self.names.forgotten() == 0 => Inquiry::NotSeen,
                None => Inquiry::Forgotten,
            };
        }
        let Some(session) = self.session(id.session, owner) else { return Inquiry::Expired };
        if id.serial < session.lowest {
            return Inquiry::Forgotten;
        }
        match session.kept.get(&id.serial) {
            Some(kept) => self.done(kept.index, &kept.response),
            None => Inquiry::NotSeen,
        }
    }

    fn done(&self, index: u64, kept: &KeptResponse) -> Inquiry {
        let response = self.responses.get(index, kept);
        response.map_or(Inquiry::Forgotten, |response| Inquiry::Done { index, response })
    }

    /// What a retry of the command at `index` gets.
    fn repeat(&self, index: u64, kept: &KeptResponse) -> Result<(u64, Bytes), SessionError> {
        Ok((index, self.responses.get(index, kept).ok_or(SessionError::AlreadyApplied)?))
    }

    fn named(&self, id: CommandId, owner: u64) -> Option<&NamedResult> {
        self.keys.find(id, owner).or_else(|| self.names.find(id, owner))
    }

    fn named_either(
        &self,
        id: CommandId,
        alias: Option<CommandId>,
        owner: u64,
    ) -> Option<&NamedResult> {
        self.named(id, owner).or_else(|| self.named(alias?, owner))
    }

    fn name_limits(&self) -> NameLimits {
        NameLimits::new(&self.limits, self.retained_bytes)
    }

    /// Whether a submission repeats a command that was applied.
    fn is_repeated(&self, submission: &Bytes) -> bool {
        let Some(id) = self.command_id(submission) else { return false };
        let (owner, submission) = owner::split(submission);
        let owner = owner.unwrap_or(0);
        if submission::is_name(id) {
            let known = self.named_either(id, submission::alias_of(submission), owner);
            return known.is_some_and(|named| named.owner == owner);
        }
        self.session(id.session, owner).is_some_and(|it| it.kept.contains_key(&id.serial))
    }

    fn session(&self, id: u64, owner: u64) -> Option<&Arc<ClientSession>> {
        self.sessions.get(&id).filter(|session| session.admits(owner))
    }

    fn submit(
        &mut self,
        index: u64,
        owner: u64,
        submission: Submission,
        alias: Option<CommandId>,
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
                self.end_if_idle(session, seen, effects);
                Outcome::Done { index, response: Bytes::new() }
            }
            Submission::Mark => {
                effects.mark();
                Outcome::Done { index, response: Bytes::new() }
            }
            Submission::Numbered { id, lowest, command } => {
                let numbered =
                    NumberedCommand { owner, id, lowest, command: &command, inline_bytes: 0 };
                let result = if submission::is_name(id) && effects.has(Feature::NamedCommands) {
                    self.apply_named(index, numbered, alias, effects)
                } else {
                    // Without the feature, a name is an unknown session, as in earlier builds.
                    self.apply_in_session(index, numbered, effects)
                };
                // A retry returns the index of its first copy, and a refusal returns none.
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
        let NumberedCommand { owner, id, lowest, command, inline_bytes } = numbered;
        let share = self.session_share();
        let session = self.sessions.get_mut(&id.session).filter(|it| it.admits(owner));
        let session = Arc::make_mut(session.ok_or(SessionError::Expired)?);
        session.active = index + self.lift;
        self.session_bytes -= session.memory();
        session.acknowledge(lowest, &mut self.responses);
        self.session_bytes += session.memory();
        if id.serial < session.lowest {
            return Err(SessionError::Stale);
        }
        // A retry may be prepared with a different result, or not at all.
        let is_prepared =
            effects.has(Feature::Scripts) && self.inner.stage(command) != Stage::Plain;
        let body = Fingerprint::of(if is_prepared { &[] } else { command });
        if let Some(kept) = session.kept.get(&id.serial).cloned() {
            return if kept.body == body {
                self.repeat(kept.index, &kept.response)
            } else {
                Err(SessionError::Mismatch)
            };
        }
        // The client can acknowledge nothing until its oldest command completes.
        let is_oldest = effects.has(Feature::OldestCommandAdmission) && id.serial == session.lowest;
        if (session.is_full(lowest, &self.limits) || session.memory() >= share) && !is_oldest {
            return Err(SessionError::Full);
        }
        let response = self.apply_inner(index, command, effects);
        if effects.is_stale {
            return Ok((index, response));
        }
        let kept = match cached(&response, effects) {
            small if small.len() <= inline_bytes => KeptResponse::Inline(small),
            large => {
                let is_pinned = large.len() <= self.pinned_bytes_max();
                self.keep_response(index, large, is_pinned)
            }
        };
        let session = self.sessions.get_mut(&id.session).map(Arc::make_mut);
        let session = session.expect("the inner state machine cannot end a session");
        debug_assert!(id.serial >= session.lowest, "an acknowledged command was applied");
        debug_assert!(!session.kept.contains_key(&id.serial), "a command was applied twice");
        self.session_bytes -= session.memory();
        session.keep(id.serial, CachedResponse { index, body, response: kept });
        self.session_bytes += session.memory();
        Ok((index, response))
    }

    /// Like [`Self::apply_in_session`], for a named command.
    fn apply_named(
        &mut self,
        index: u64,
        numbered: NumberedCommand<'_>,
        alias: Option<CommandId>,
        effects: &mut Effects,
    ) -> Result<(u64, Bytes), SessionError> {
        let NumberedCommand { owner, id, lowest: began, command, .. } = numbered;
        match self.named_either(id, alias, owner) {
            Some(known) if (known.owner, known.began) == (owner, began) => {
                return self.repeat(known.index, &known.response);
            }
            Some(_) => return Err(SessionError::Mismatch),
            None if began < self.names.forgotten() => return Err(SessionError::Expired),
            None => {}
        }
        let response = self.apply_inner(index, command, effects);
        // A standby has the keys of its source, and its refusal must not outlast the promotion.
        if effects.is_stale
            || (submission::is_keyed(began) && self.standby.state.phase.is_standby())
        {
            return Ok((index, response));
        }
        // The copy has no spare capacity, which would add up over many names.
        let kept = cached(&response, effects);
        let kept =
            if kept.len() <= COPIED_BYTES_MAX { Bytes::copy_from_slice(&kept) } else { kept };
        let results = |response: KeptResponse| {
            let result =
                move |id| NamedResult { id, owner, index, began, response: response.clone() };
            alias.into_iter().chain([id]).map(result)
        };
        if self.retained_bytes.is_some() && submission::is_keyed(began) {
            results(self.keep_response(index, kept, false)).for_each(|it| self.keys.push(it));
        } else {
            results(KeptResponse::Inline(kept)).for_each(|it| self.names.push(it));
            self.names.shrink_to(self.name_limits());
        }
        Ok((index, response))
    }

    fn open(&mut self, id: u64, owner: u64, idle: Duration, effects: &mut Effects) {
        while self.sessions.len() >= self.limits.sessions.max(1) {
            self.end_longest_idle(effects);
        }
        let session = ClientSession::new(owner, idle.clamp(IDLE_MIN, IDLE_MAX), id, 0);
        effects.set_alarm(session.alarm(id));
        self.sessions.insert(id, Arc::new(session));
    }

    fn end(&mut self, id: u64, effects: &mut Effects) {
        if let Some(session) = self.sessions.remove(&id) {
            self.session_bytes -= session.memory();
            session.kept.values().for_each(|it| self.responses.release(it.index, &it.response));
            effects.clear_alarm(session_timer_id(id));
        }
    }

    fn end_longest_idle(&mut self, effects: &mut Effects) {
        let longest = self.sessions.iter().min_by_key(|(_, session)| session.active);
        if let Some((&longest, _)) = longest {
            self.end(longest, effects);
        }
    }

    /// Handles a session's idle timer: ends the session if it has had no command since the timer
    /// was set.
    fn end_if_idle(&mut self, id: u64, seen: u64, effects: &mut Effects) {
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
        self.cutting.changed();
        inner.is_awaited = effects.is_awaited;
        inner.pinned_bytes_max = self.pinned_bytes_max();
        let response = change(&mut self.inner, &mut inner);
        effects.is_stale = inner.is_stale;
        effects.cached_response = inner.cached_response;
        effects.count_work(inner.work);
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

/// The response that a retry of the command just applied gets.
fn cached(response: &Bytes, effects: &mut Effects) -> Bytes {
    effects.cached_response.take().unwrap_or_else(|| response.clone())
}

/// Gives each timer of the inner state machine an id of its own.
///
/// Those below 2⁶³ become even. The others become odd, like those of the [sessions](session_timer_id),
/// so they are scattered: a session's id is a log index, and therefore small.
fn inner_timer_id(id: u64) -> u64 {
    const SCATTER: u64 = 0x9E37_79B9_7F4A_7C14;
    let rotated = id.rotate_left(1);
    if rotated.is_multiple_of(2) { rotated } else { rotated ^ SCATTER }
}

/// Wraps a timer of the inner state machine.
fn wrap_timer(alarm: Alarm) -> Alarm {
    let command = Submission::Once { command: alarm.command }.encode();
    Alarm { id: inner_timer_id(alarm.id), command, ..alarm }
}

/// The applied log, as the inner machine sees it.
struct InnerLog<'a>(&'a dyn AppliedLog);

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

#[cfg(test)]
mod tests;
