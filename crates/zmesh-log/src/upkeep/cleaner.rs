//! The leader's side of a compaction round.
//!
//! The cleaner scans the records appended since the last round, starts the round, replaces the
//! topic's points one command at a time, and relocates the remaining points unchanged to finish the
//! sweep. A round is not resumed after a leader change: completed steps persist, the rest of the
//! sweep is relocated unchanged, and a new round starts from the beginning.
//!
//! Pure: the cleaner returns the next query or proposal, and the caller passes back the result.

use std::hash::BuildHasher;
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::codec::Wire;
use crate::compaction::{Compact, WHOLE_TOPIC};
use crate::index::key_offsets::{Latest, put_survivors};
use crate::index::points;
use crate::log::Record;
use crate::log::batch::Batch;
use crate::log::command::Command;
use crate::log::command::answer::{Answer, Dirty, Page};
use crate::log::command::query::{Query, Read};
use crate::log::command::refusal::Refusal;
use crate::machine::part::RelocationPart;
use crate::position::GroupPosition;
use crate::topic::queue::PinnedQueue;

/// Bytes per read. A read blocks other work on the replica.
const READ_BYTES: u32 = 256 * 1024;

/// The cleaner's next action.
#[derive(Debug)]
pub enum CleanerStep {
    Query(Query),
    Propose(Command),
    /// The round is finished.
    Over,
}

/// Why a round was aborted.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum RoundError {
    #[error("unexpected response from the state machine")]
    UnexpectedAnswer,
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// Drives one compaction round of one topic.
pub struct Cleaner<S> {
    dirty: Dirty,
    survivors: RoundSurvivors<S>,
    state: RoundPhase,
    /// The total size of the batches processed so far, before and after compaction.
    pub bytes: (u64, u64),
}

/// The records that a round keeps.
pub enum RoundSurvivors<S> {
    /// These runs of offsets, which have rows in a subject index.
    Present(Vec<Range<u64>>),
    Latest(Latest<S>),
    /// In a queue, those that any of these consumer groups needs.
    Unfinished(Vec<GroupPosition>),
}

/// The phase of the round.
enum RoundPhase {
    /// Query the remaining points of an unfinished sweep. `is_before` is set before the round
    /// starts, when the sweep may be left over from a previous leader.
    Rest {
        is_before: bool,
    },
    /// Relocate those remaining points unchanged.
    Carry {
        is_before: bool,
        parts: Bytes,
    },
    /// Scan keys, starting at this offset.
    Scan {
        from: u64,
    },
    Begin {
        until: u64,
    },
    /// Query the next points of the round.
    Sweep {
        round: u64,
        until: u64,
    },
    /// Replace points with their surviving records.
    Replace {
        round: u64,
        until: u64,
        command: Command,
    },
    Over,
}

impl<S: BuildHasher> Cleaner<S> {
    /// Prepares the round that the state machine reported as due.
    pub fn new(dirty: Dirty, latest: Latest<S>) -> Self {
        Self::keeping(dirty, RoundSurvivors::Latest(latest))
    }

    /// Prepares a round that discards what all consumer groups of a queue have finished.
    pub fn of_queue(queue: PinnedQueue, survivors: RoundSurvivors<S>) -> Self {
        let PinnedQueue { topic, id, until, .. } = queue;
        let dirty = Dirty { topic, id, from: until, until, tombstones: 0 };
        Self::keeping(dirty, survivors)
    }

    /// Prepares a round that keeps the `present` records of a subject index, and all from `end` on.
    pub fn of_whole_topic(topic: Bytes, id: u64, mut present: Vec<Range<u64>>, end: u64) -> Self {
        present.retain(|run| run.start < end);
        present.push(end..u64::MAX);
        let dirty = Dirty { topic, id, from: end, until: WHOLE_TOPIC, tombstones: 0 };
        Self::keeping(dirty, RoundSurvivors::Present(present))
    }

    fn keeping(dirty: Dirty, survivors: RoundSurvivors<S>) -> Self {
        Self { dirty, survivors, state: RoundPhase::Rest { is_before: true }, bytes: (0, 0) }
    }

    pub fn step(&self) -> CleanerStep {
        let Dirty { topic, id, .. } = &self.dirty;
        let sweep =
            |until| CleanerStep::Query(Query::Sweep { topic: topic.clone(), id: *id, until });
        match &self.state {
            RoundPhase::Rest { .. } => sweep(0),
            RoundPhase::Carry { parts, .. } => CleanerStep::Propose(Command::Carry(parts.clone())),
            RoundPhase::Scan { from } => CleanerStep::Query(Query::Read(self.read(*from))),
            RoundPhase::Begin { until } => {
                CleanerStep::Propose(self.compact(0, *until, vec![], Bytes::new()))
            }
            RoundPhase::Sweep { until, .. } => sweep(*until),
            RoundPhase::Replace { command, .. } => CleanerStep::Propose(command.clone()),
            RoundPhase::Over => CleanerStep::Over,
        }
    }

    /// Consumes the result of a step: the response, and the log index if the step was a command.
    pub fn take(&mut self, index: u64, answer: Answer) -> Result<(), RoundError> {
        if let Answer::Refused(refusal) = answer {
            return Err(refusal.into());
        }
        let state = std::mem::replace(&mut self.state, RoundPhase::Over);
        self.state = match (state, answer) {
            (RoundPhase::Rest { is_before }, Answer::Spare(parts)) => {
                match (parts.is_empty(), is_before) {
                    (false, is_before) => RoundPhase::Carry { is_before, parts },
                    (true, true) => match self.survivors {
                        RoundSurvivors::Latest(_) => RoundPhase::Scan { from: self.dirty.from },
                        RoundSurvivors::Present(_) | RoundSurvivors::Unfinished(_) => {
                            RoundPhase::Begin { until: self.dirty.until }
                        }
                    },
                    (true, false) => RoundPhase::Over,
                }
            }
            (RoundPhase::Carry { is_before, .. }, Answer::Done) => RoundPhase::Rest { is_before },
            (RoundPhase::Scan { from }, Answer::Records(page)) => self.scan(from, &page)?,
            (RoundPhase::Begin { .. }, Answer::Offset(until)) => {
                RoundPhase::Sweep { round: index, until }
            }
            (RoundPhase::Sweep { .. }, Answer::Spare(parts)) if parts.is_empty() => {
                RoundPhase::Rest { is_before: false }
            }
            (RoundPhase::Sweep { round, until }, Answer::Spare(parts)) => {
                let (sources, left) = self.survivors_of(&parts)?;
                self.bytes.0 += parts.len() as u64;
                self.bytes.1 += left.len() as u64;
                RoundPhase::Replace {
                    round,
                    until,
                    command: self.compact(round, until, sources, left),
                }
            }
            (RoundPhase::Replace { round, until, .. }, Answer::Done) => {
                RoundPhase::Sweep { round, until }
            }
            _ => return Err(RoundError::UnexpectedAnswer),
        };
        Ok(())
    }

    fn read(&self, from: u64) -> Read {
        let Dirty { topic, id, until, .. } = &self.dirty;
        let records_max = u32::try_from(until.saturating_sub(from)).unwrap_or(u32::MAX).max(1);
        Read { topic: topic.clone(), id: *id, from, bytes_max: READ_BYTES, records_max }
    }

    /// Records the keys of a page. If the key limit is reached, the round ends at that batch.
    fn scan(&mut self, mut from: u64, page: &Page) -> Result<RoundPhase, RoundError> {
        let (RoundSurvivors::Latest(latest), [_, ..]) = (&mut self.survivors, &page.batches[..])
        else {
            return Err(RoundError::UnexpectedAnswer);
        };
        for batch in &page.batches {
            if !latest.record_keys(batch).map_err(|_| RoundError::UnexpectedAnswer)? {
                return Ok(RoundPhase::Begin { until: batch.base });
            }
            from = batch.end().unwrap_or(u64::MAX);
        }
        let until = self.dirty.until;
        Ok(if from < until { RoundPhase::Scan { from } } else { RoundPhase::Begin { until } })
    }

    /// Returns the index and checksum of each point, and their surviving records.
    fn survivors_of(&self, parts: &Bytes) -> Result<(Vec<(u64, u32)>, Bytes), RoundError> {
        let mut sources = Vec::new();
        let mut left = BytesMut::new();
        for part in RelocationPart::all(parts.clone()) {
            let batches = Batch::take_all(&mut part.batches.clone());
            let batches = batches.map_err(|_| RoundError::UnexpectedAnswer)?;
            sources.push((part.index, batches.iter().fold(0, points::checksum)));
            for batch in &batches {
                let put = match &self.survivors {
                    RoundSurvivors::Latest(latest) => {
                        latest.put_survivors(batch, self.dirty.tombstones, &mut left)
                    }
                    RoundSurvivors::Present(runs) => {
                        let is_present = |_: &Record, offset| {
                            let run = runs.get(runs.partition_point(|run| run.end <= offset));
                            run.is_some_and(|run| run.start <= offset)
                        };
                        put_survivors(batch, is_present, &mut left)
                    }
                    RoundSurvivors::Unfinished(groups) => {
                        let is_needed = |record: &Record, offset| {
                            groups.iter().any(|it| it.needs(offset, record.key.as_deref()))
                        };
                        put_survivors(batch, is_needed, &mut left)
                    }
                };
                put.map_err(|_| RoundError::UnexpectedAnswer)?;
            }
        }
        Ok((sources, left.freeze()))
    }

    fn compact(&self, round: u64, until: u64, sources: Vec<(u64, u32)>, batches: Bytes) -> Command {
        let topic = self.dirty.topic.clone();
        let id = self.dirty.id;
        Command::Compact(Compact { topic, id, round, until, sources, batches }.to_bytes())
    }
}
