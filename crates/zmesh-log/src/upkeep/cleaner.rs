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

use crate::codec::{Row, Wire};
use crate::compaction::{Compact, WHOLE_TOPIC};
use crate::index::key_offsets::{Latest, put_survivors};
use crate::index::points;
use crate::log::Record;
use crate::log::batch::Batch;
use crate::log::command::InvalidCommand;
use crate::log::command::answer::{CompactionReply, Dirty, Page};
use crate::log::command::query::Read;
use crate::log::command::refusal::Refusal;
use crate::log::table::{CompactTopic, NextSweep, ReadRecords, RelocateRecords, response_to};
use crate::machine::part::RelocationPart;
use crate::position::GroupPosition;
use crate::topic::queue::PinnedQueue;

/// Bytes per read. A read blocks other work on the replica.
const READ_BYTES: u32 = 256 * 1024;

/// The cleaner's next action, with the encoded request.
#[derive(Debug)]
pub enum CleanerStep {
    Query(Bytes),
    Propose(Bytes),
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
    #[error(transparent)]
    Invalid(#[from] InvalidCommand),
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
        command: CompactTopic,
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

    pub fn step(&self) -> Result<CleanerStep, RoundError> {
        Ok(match &self.state {
            RoundPhase::Rest { .. } => self.sweep(0)?,
            RoundPhase::Carry { parts, .. } => {
                CleanerStep::Propose(RelocateRecords { parts: parts.clone() }.request()?)
            }
            RoundPhase::Scan { from } => {
                CleanerStep::Query(ReadRecords { read: self.read(*from), headers: None }.request()?)
            }
            RoundPhase::Begin { until } => {
                CleanerStep::Propose(self.compact(0, *until, vec![], Bytes::new()).request()?)
            }
            RoundPhase::Sweep { until, .. } => self.sweep(*until)?,
            RoundPhase::Replace { command, .. } => CleanerStep::Propose(command.request()?),
            RoundPhase::Over => CleanerStep::Over,
        })
    }

    /// Consumes the result of a step: the response, and the log index if the step was a command.
    /// An error ends the round.
    pub fn take(&mut self, index: u64, response: &Bytes) -> Result<(), RoundError> {
        self.state = match std::mem::replace(&mut self.state, RoundPhase::Over) {
            RoundPhase::Rest { is_before } => {
                let parts = accepted::<NextSweep>(response)?;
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
            RoundPhase::Carry { is_before, .. } => {
                accepted::<RelocateRecords>(response)?;
                RoundPhase::Rest { is_before }
            }
            RoundPhase::Scan { from } => self.scan(from, &accepted::<ReadRecords>(response)?)?,
            RoundPhase::Begin { .. } => match accepted::<CompactTopic>(response)? {
                CompactionReply::Begun { until } => RoundPhase::Sweep { round: index, until },
                CompactionReply::Replaced => return Err(RoundError::UnexpectedAnswer),
            },
            RoundPhase::Sweep { round, until } => {
                let parts = accepted::<NextSweep>(response)?;
                if parts.is_empty() {
                    RoundPhase::Rest { is_before: false }
                } else {
                    let (sources, left) = self.survivors_of(&parts)?;
                    self.bytes.0 += parts.len() as u64;
                    self.bytes.1 += left.len() as u64;
                    let command = self.compact(round, until, sources, left);
                    RoundPhase::Replace { round, until, command }
                }
            }
            RoundPhase::Replace { round, until, .. } => match accepted::<CompactTopic>(response)? {
                CompactionReply::Replaced => RoundPhase::Sweep { round, until },
                CompactionReply::Begun { .. } => return Err(RoundError::UnexpectedAnswer),
            },
            RoundPhase::Over => return Err(RoundError::UnexpectedAnswer),
        };
        Ok(())
    }

    /// Asks for the next points that end at or before `until`. 0 selects the rest of the sweep.
    fn sweep(&self, until: u64) -> Result<CleanerStep, InvalidCommand> {
        let topic = self.dirty.topic.clone().try_into()?;
        Ok(CleanerStep::Query(NextSweep { topic, id: self.dirty.id, until }.request()?))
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

    fn compact(
        &self,
        round: u64,
        until: u64,
        sources: Vec<(u64, u32)>,
        batches: Bytes,
    ) -> CompactTopic {
        let topic = self.dirty.topic.clone();
        let id = self.dirty.id;
        CompactTopic { step: Compact { topic, id, round, until, sources, batches }.to_bytes() }
    }
}

/// The response to an `R`, unless it was refused.
fn accepted<R: Row>(response: &Bytes) -> Result<R::Response, RoundError> {
    let outcome = response_to::<R>(response).ok_or(RoundError::UnexpectedAnswer)?;
    outcome.map_err(RoundError::Refused)
}
