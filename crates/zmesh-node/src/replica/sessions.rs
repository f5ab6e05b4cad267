//! Sessions: what makes a write safe to retry.
//!
//! A client whose answer was lost cannot know whether its command was applied; submitting it again could
//! apply it twice. [`Sessions`] wraps any machine and is a machine itself: it applies a command that carries
//! a session and a serial once, keeps the response, and answers every further submission with that. Since
//! this is part of the replicated state, it survives a change of leader, a restart and a snapshot. Responses
//! do not expire after a fixed time: each is kept until the client no longer wants it or the session ends.
//! After that, another submission is refused instead of applied again.
//!
//! A client that writes once has [a name](names) for its command instead, and opens no session.
//!
//! Pure and deterministic. Invariants: each serial of a session is applied at most once; the id of a session
//! is the number of the command that opened it, which no other session ever has.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::applied_log::{AppliedCommands, AppliedLog, AppliedLogError};
use super::machine::{Alarm, Effects, Image, InvalidSnapshot, Machine};
use crate::replica::submission::CommandId;

mod names;
mod snapshot;

use names::{Named, Names};

use super::submission::{
    IDLE_MAX, IDLE_MIN, Inquiry, NAMES_LEVEL, NUMBER_MAX, Outcome, SessionError, Submission,
};

/// By how much a [leap](Machine::leap) raises the numbers: more than a cluster uses in years.
const LEAP: u64 = 1 << 40;

/// How much is kept for sessions. Part of the replicated state machine, so the same on all replicas.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SessionLimits {
    /// Sessions [default: 4,096]. If one more is opened, the one that was idle for longest ends. For each of
    /// them, the responses to 16 commands with a name are kept besides.
    pub sessions: usize,
    /// Responses kept for one session [default: 1,024]; when there are as many, its commands are refused.
    pub results: usize,
    /// Bytes of the responses kept for one session [default: 256 KiB]. When a session has reached them, its
    /// commands are refused until its client acknowledges some responses; so it exceeds them by one response
    /// at most. Responses to commands with a name have 64 times as much together.
    pub result_bytes: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self { sessions: 4_096, results: 1_024, result_bytes: 256 * 1024 }
    }
}

/// A machine whose commands are safe to retry. See the [module](super::session).
///
/// Its commands are [`Submission`]s and its responses [`Outcome`]s; queries go directly to the inner machine.
/// The inner machine [skips](Machine::skip) commands that its session had seen before, or refused.
///
/// A session ends when its client ends it, when room is needed for another, or when it was idle for the time
/// that it was opened with. An alarm checks once in that time whether there was a command since its last
/// check. So a session ends after one to two such periods without a command, and later if the leader changes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Sessions<M> {
    inner: M,
    limits: SessionLimits,
    /// Shared with images that are being written.
    sessions: BTreeMap<u64, Arc<Session>>,
    /// Commands without a session.
    names: Names,
    /// By how much numbers exceed log indexes; see [`Effects::number`].
    lift: u64,
}

/// The session of one client.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Session {
    idle: Duration,
    /// Number of its last submission.
    active: u64,
    /// The lowest serial whose outcome the client still wants.
    lowest: u64,
    /// The responses that are still wanted, by serial.
    kept: BTreeMap<u64, Kept>,
    /// Their size in bytes.
    kept_bytes: usize,
}

/// The result of a command.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Kept {
    index: u64,
    body: Fingerprint,
    response: Bytes,
}

/// Identifies the content of a command, to check that a serial is not reused for another one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Fingerprint {
    bytes: u64,
    checksum: u32,
}

impl<M: Machine> Sessions<M> {
    /// No sessions, and this machine.
    pub fn new(inner: M) -> Self {
        Self::with_limits(inner, SessionLimits::default())
    }

    /// With other limits than the default, which all replicas must share.
    pub fn with_limits(inner: M, limits: SessionLimits) -> Self {
        let (sessions, names) = (BTreeMap::new(), Names::default());
        Self { inner, limits, sessions, names, lift: 0 }
    }

    /// The inner machine.
    pub fn inner(&self) -> &M {
        &self.inner
    }

    /// Sessions that are open.
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether no session is open.
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// What became of a command, except that it may still be in progress.
    pub fn inquire_into(&self, id: CommandId) -> Inquiry {
        if id.is_name() {
            return match self.names.find(id) {
                Some(Named { index, response, .. }) => {
                    Inquiry::Done { index: *index, response: response.clone() }
                }
                None if self.names.forgotten() == 0 => Inquiry::NotSeen,
                None => Inquiry::Forgotten,
            };
        }
        let Some(session) = self.sessions.get(&id.session) else { return Inquiry::Expired };
        if id.serial < session.lowest {
            return Inquiry::Forgotten;
        }
        match session.kept.get(&id.serial) {
            Some(kept) => Inquiry::Done { index: kept.index, response: kept.response.clone() },
            None => Inquiry::NotSeen,
        }
    }

    fn submit(&mut self, index: u64, submission: Submission, effects: &mut Effects) -> Outcome {
        match submission {
            // The same answer as in builds that do not know this submission.
            Submission::Above { .. } if effects.level() < 2 => {
                Outcome::Refused(SessionError::Malformed)
            }
            Submission::Above { number } => {
                self.lift = self.lift.max(number.saturating_sub(index));
                Outcome::Done { index, response: Bytes::new() }
            }
            Submission::End { session } => {
                self.end(session, effects);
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
                let result = match id.is_name() && effects.level() >= NAMES_LEVEL {
                    true => self.named(index, (id, lowest), &command, effects),
                    // Before that, a name is a session that was never opened, as in earlier builds.
                    false => self.numbered(index, id, lowest, &command, effects),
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
                self.open(id, idle, effects);
                Outcome::Done { index: id, response: Bytes::new() }
            }
        }
    }

    /// Applies a command unless it was applied before. Returns its log index, and the response.
    fn numbered(
        &mut self,
        index: u64,
        id: CommandId,
        lowest: u64,
        command: &Bytes,
        effects: &mut Effects,
    ) -> Result<(u64, Bytes), SessionError> {
        let session = self.sessions.get_mut(&id.session).ok_or(SessionError::Expired)?;
        let session = Arc::make_mut(session);
        session.active = index + self.lift;
        session.acknowledge(lowest);
        if id.serial < session.lowest {
            return Err(SessionError::Stale);
        }
        let body = Fingerprint::of(command);
        if let Some(kept) = session.kept.get(&id.serial) {
            let same = kept.body == body;
            return if same {
                Ok((kept.index, kept.response.clone()))
            } else {
                Err(SessionError::Mismatch)
            };
        }
        let limits = self.limits;
        if session.kept.len() >= limits.results || session.kept_bytes >= limits.result_bytes {
            return Err(SessionError::Full);
        }
        let response = self.apply_inner(index, command, effects);
        let session = self.sessions.get_mut(&id.session).expect("the machine ends no session");
        let kept = Kept { index, body, response: response.clone() };
        Arc::make_mut(session).keep(id.serial, kept);
        Ok((index, response))
    }

    /// As [`Self::numbered`], for a command with a name, whose client began at an index.
    fn named(
        &mut self,
        index: u64,
        (id, began): (CommandId, u64),
        command: &Bytes,
        effects: &mut Effects,
    ) -> Result<(u64, Bytes), SessionError> {
        if let Some(known) = self.names.recall(id, began)? {
            return Ok((known.index, known.response.clone()));
        }
        let response = self.apply_inner(index, command, effects);
        let named = Named { id, index, began, response: response.clone() };
        self.names.keep(named, &self.limits);
        Ok((index, response))
    }

    fn open(&mut self, id: u64, idle: Duration, effects: &mut Effects) {
        while self.sessions.len() >= self.limits.sessions.max(1) {
            let longest = self.sessions.iter().min_by_key(|(_, session)| session.active);
            let Some((&longest, _)) = longest else { break };
            self.end(longest, effects);
        }
        let session = Session {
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
            effects.clear_alarm(own_alarm(session));
        }
    }

    /// Ends a session whose time is up, if it had no command since the alarm was set.
    fn expire(&mut self, id: u64, seen: u64, effects: &mut Effects) {
        match self.sessions.get(&id) {
            Some(session) if session.active != seen => effects.set_alarm(session.alarm(id)),
            Some(_) => self.end(id, effects),
            // It has ended already, and its alarm was cleared.
            None => {}
        }
    }

    fn apply_inner(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes {
        let mut inner = Effects { lift: self.lift, ..Effects::at_level(effects.level()) };
        let response = self.inner.apply(index, command, &mut inner);
        if inner.marked {
            effects.mark();
        }
        for (id, alarm) in inner.alarms {
            match alarm {
                Some(alarm) => effects.set_alarm(around(alarm)),
                None => effects.clear_alarm(inner_alarm(id)),
            }
        }
        response
    }
}

impl<M: Machine> Machine for Sessions<M> {
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes {
        let outcome = match Submission::decode(command) {
            Ok(submission) => self.submit(index, submission, effects),
            Err(error) => Outcome::Refused(error),
        };
        outcome.encode()
    }

    fn skip(&mut self, index: u64, command: &Bytes) {
        if let Some(command) = command_inside(command) {
            self.inner.skip(index, &command);
        }
    }

    fn query(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes {
        self.inner.query(query, &PastInside(past))
    }

    fn poll_query(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        self.inner.poll_query(query, &PastInside(past))
    }

    fn prefetch_commands(&self, commands: &mut dyn Iterator<Item = Bytes>) {
        self.inner.prefetch_commands(&mut commands.filter_map(|it| command_inside(&it)));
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

    fn inquire(&self, id: CommandId, is_under_way: bool) -> Bytes {
        let known = self.inquire_into(id);
        let is_unknown_name = id.is_name() && !matches!(known, Inquiry::Done { .. });
        if is_under_way && (is_unknown_name || known == Inquiry::NotSeen) {
            return Inquiry::InProgress.encode();
        }
        // The client knows when it began, and so whether its name can be one of those that are forgotten.
        match is_unknown_name {
            true => Inquiry::encode_unknown_name(self.names.forgotten()),
            false => known.encode(),
        }
    }

    fn alarms(&self) -> Vec<Alarm> {
        let own = self.sessions.iter().map(|(id, session)| session.alarm(*id));
        self.inner.alarms().into_iter().map(around).chain(own).collect()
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

    fn is_long_ago(&self, index: u64) -> bool {
        self.names.is_long_ago(index, &self.limits)
    }

    fn snapshot(&self) -> Image {
        let (sessions, inner) = (self.sessions.clone(), self.inner.snapshot());
        let (lift, forgotten, names) = (self.lift, self.names.forgotten(), self.names.kept());
        Box::new(move |out| {
            snapshot::write(lift, (forgotten, &names), &sessions, out)?;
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

impl Session {
    fn acknowledge(&mut self, lowest: u64) {
        if lowest <= self.lowest {
            return;
        }
        self.lowest = lowest;
        // One at a time: usually there is only one.
        while let Some(first) = self.kept.first_entry().filter(|first| *first.key() < lowest) {
            self.kept_bytes -= first.remove().response.len();
        }
    }

    fn keep(&mut self, serial: u64, kept: Kept) {
        self.kept_bytes += kept.response.len();
        self.kept.insert(serial, kept);
    }

    fn alarm(&self, id: u64) -> Alarm {
        let command = Submission::Expire { session: id, seen: self.active }.encode();
        Alarm { id: own_alarm(id), after: self.idle, command }
    }
}

impl Fingerprint {
    fn of(command: &Bytes) -> Self {
        Self { bytes: command.len() as u64, checksum: crc32c::crc32c(command) }
    }
}

/// The applied log, as the inner machine sees it.
struct PastInside<'a>(&'a dyn AppliedLog);

impl AppliedLog for PastInside<'_> {
    fn commands(&self, from: u64, bytes_max: u64) -> Result<AppliedCommands, AppliedLogError> {
        let AppliedCommands { commands, next } = self.0.commands(from, bytes_max)?;
        let inside = commands.into_iter();
        let inside = inside.filter_map(|(index, bytes)| Some((index, command_inside(&bytes)?)));
        Ok(AppliedCommands { commands: inside.collect(), next })
    }
}

/// The command for the inner machine in a submission, if there is one.
fn command_inside(submission: &Bytes) -> Option<Bytes> {
    match Submission::decode(submission).ok()? {
        Submission::Numbered { command, .. } | Submission::Once { command } => Some(command),
        Submission::Above { .. }
        | Submission::End { .. }
        | Submission::Expire { .. }
        | Submission::Mark
        | Submission::Open { .. } => None,
    }
}

/// Alarms of sessions have odd ids, those of the inner machine even ones.
fn own_alarm(session: u64) -> u64 {
    session.wrapping_mul(2).wrapping_add(1)
}

fn inner_alarm(id: u64) -> u64 {
    debug_assert!(id <= u64::MAX / 2, "an alarm of a machine has an id below 2^63");
    id.wrapping_mul(2)
}

/// Converts an alarm of the inner machine.
fn around(alarm: Alarm) -> Alarm {
    let command = Submission::Once { command: alarm.command }.encode();
    Alarm { id: inner_alarm(alarm.id), command, ..alarm }
}

#[cfg(test)]
mod tests;
