//! A round of compaction, as the leader runs it.
//!
//! It reads what is new since the last round, begins the round, replaces the points of the topic one command
//! after the other, and carries the rest of the topic unchanged, so that the sweep ends. If the replica loses
//! the leadership, nobody resumes the round: what it has done stays, the rest of its sweep is carried
//! unchanged, and the next round begins anew.
//!
//! Pure: it says what to ask or propose next, and is told the result.

use std::hash::BuildHasher;

use bytes::{Bytes, BytesMut};

use crate::log::batch::Batch;
use crate::log::command::Command;
use crate::log::command::answer::{Answer, Dirty, Page};
use crate::log::command::query::{Query, Read};
use crate::log::command::refusal::Refusal;
use crate::log::compaction::Compact;
use crate::log::index::key_offsets::Latest;
use crate::log::index::points;
use crate::log::machine::part::Part;

/// Bytes that are read at once. Others wait meanwhile.
const READ_BYTES: u32 = 256 * 1024;

/// What a cleaner wants next.
#[derive(Debug)]
pub(crate) enum Step {
    Ask(Query),
    Propose(Command),
    /// Nothing more.
    Over,
}

/// Why a round is given up.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum RoundError {
    #[error("what the machine says is no answer to what it was asked")]
    Odd,
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// See the module.
pub(crate) struct Cleaner<S> {
    dirty: Dirty,
    latest: Latest<S>,
    state: State,
    /// Bytes of the batches before and after the replacement.
    pub(crate) bytes: (u64, u64),
}

/// What comes next.
enum State {
    /// Query the rest of a sweep. Before the round, that may be the sweep of an earlier leader.
    Rest {
        is_before: bool,
    },
    /// To carry that.
    Carry {
        is_before: bool,
        parts: Bytes,
    },
    /// To read from here on.
    Look {
        from: u64,
    },
    Begin {
        until: u64,
    },
    /// To ask for the next points of the round.
    Sweep {
        round: u64,
        until: u64,
    },
    /// Replace points by what is left of them.
    Replace {
        round: u64,
        until: u64,
        command: Command,
    },
    Over,
}

impl<S: BuildHasher> Cleaner<S> {
    /// The round that the machine thinks worth it.
    pub(crate) fn new(dirty: Dirty, latest: Latest<S>) -> Self {
        Self { dirty, latest, state: State::Rest { is_before: true }, bytes: (0, 0) }
    }

    pub(crate) fn step(&self) -> Step {
        let Dirty { topic, id, .. } = &self.dirty;
        let sweep = |until| Step::Ask(Query::Sweep { topic: topic.clone(), id: *id, until });
        match &self.state {
            State::Rest { .. } => sweep(0),
            State::Carry { parts, .. } => Step::Propose(Command::Carry(parts.clone())),
            State::Look { from } => Step::Ask(Query::Read(self.read(*from))),
            State::Begin { until } => Step::Propose(self.compact(0, *until, vec![], Bytes::new())),
            State::Sweep { until, .. } => sweep(*until),
            State::Replace { command, .. } => Step::Propose(command.clone()),
            State::Over => Step::Over,
        }
    }

    /// Takes the result of the step: the answer, and the log index if it was a command.
    pub(crate) fn take(&mut self, index: u64, answer: Answer) -> Result<(), RoundError> {
        if let Answer::Refused(refusal) = answer {
            return Err(refusal.into());
        }
        let state = std::mem::replace(&mut self.state, State::Over);
        self.state = match (state, answer) {
            (State::Rest { is_before }, Answer::Spare(parts)) => {
                match (parts.is_empty(), is_before) {
                    (false, is_before) => State::Carry { is_before, parts },
                    (true, true) => State::Look { from: self.dirty.from },
                    (true, false) => State::Over,
                }
            }
            (State::Carry { is_before, .. }, Answer::Done) => State::Rest { is_before },
            (State::Look { from }, Answer::Records(page)) => self.look(from, &page)?,
            (State::Begin { .. }, Answer::Offset(until)) => State::Sweep { round: index, until },
            (State::Sweep { .. }, Answer::Spare(parts)) if parts.is_empty() => {
                State::Rest { is_before: false }
            }
            (State::Sweep { round, until }, Answer::Spare(parts)) => {
                let (sources, left) = self.left_of(&parts)?;
                self.bytes.0 += parts.len() as u64;
                self.bytes.1 += left.len() as u64;
                State::Replace { round, until, command: self.compact(round, until, sources, left) }
            }
            (State::Replace { round, until, .. }, Answer::Done) => State::Sweep { round, until },
            _ => return Err(RoundError::Odd),
        };
        Ok(())
    }

    fn read(&self, from: u64) -> Read {
        let Dirty { topic, id, until, .. } = &self.dirty;
        let records_max = u32::try_from(until.saturating_sub(from)).unwrap_or(u32::MAX).max(1);
        Read { topic: topic.clone(), id: *id, from, bytes_max: READ_BYTES, records_max }
    }

    /// Remembers the keys of a page. If there is no room for all of them, the round ends there.
    fn look(&mut self, mut from: u64, page: &Page) -> Result<State, RoundError> {
        if page.batches.is_empty() {
            return Err(RoundError::Odd);
        }
        for batch in &page.batches {
            if !self.latest.see(batch).map_err(|_| RoundError::Odd)? {
                return Ok(State::Begin { until: batch.base });
            }
            from = batch.end().unwrap_or(u64::MAX);
        }
        let until = self.dirty.until;
        Ok(if from < until { State::Look { from } } else { State::Begin { until } })
    }

    /// Index and checksum of points, and what is left of their records.
    fn left_of(&self, parts: &Bytes) -> Result<(Vec<(u64, u32)>, Bytes), RoundError> {
        let (mut sources, mut left) = (Vec::new(), BytesMut::new());
        for part in Part::all(parts.clone()) {
            let batches = Batch::take_all(&mut part.batches.clone());
            let batches = batches.map_err(|_| RoundError::Odd)?;
            sources.push((part.index, batches.iter().fold(0, points::checksum)));
            for batch in &batches {
                let put = self.latest.put_left(batch, self.dirty.tombstones, &mut left);
                put.map_err(|_| RoundError::Odd)?;
            }
        }
        Ok((sources, left.freeze()))
    }

    fn compact(&self, round: u64, until: u64, sources: Vec<(u64, u32)>, batches: Bytes) -> Command {
        let (topic, id) = (self.dirty.topic.clone(), self.dirty.id);
        Command::Compact(Compact { topic, id, round, until, sources, batches }.encode())
    }
}
