//! The state machine's handling of compaction rounds.
//!
//! Pure.

use std::ops::Bound;

use bytes::Bytes;

use super::LogMachine;
use super::rewrite::Relocation;
use crate::codec::Wire;
use crate::compaction::Compact;
use crate::log::command::answer::{CompactionReply, Dirty};
use crate::log::command::refusal::Refusal;
use crate::replica::AppliedLog;

impl LogMachine {
    /// Starts a compaction round or applies one of its steps.
    pub(super) fn compact(
        &mut self,
        index: u64,
        step: Bytes,
        level: u32,
    ) -> Result<CompactionReply, Refusal> {
        let step = Compact::from_bytes(step).map_err(|_| Refusal::Invalid)?;
        let topic = self.topics.get(&step.topic).filter(|it| it.id == step.id);
        let topic = topic.ok_or(Refusal::TopicUnknown)?;
        if topic.points.swept() + step.sources.len() > self.movable_points(topic) {
            return Err(Refusal::RoundOver);
        }
        let done = self.with(&step.topic, |topic| match step.round {
            0 => topic.begin_round(index, step.until).map(|until| CompactionReply::Begun { until }),
            _ => topic.compact(index, &step, level).then_some(CompactionReply::Replaced),
        })?;
        done.ok_or(Refusal::RoundOver)
    }

    /// The first topic after the name `after` that is due for compaction.
    pub(super) fn dirty(&self, after: &Bytes) -> Option<Dirty> {
        let behind = (Bound::Excluded(after), Bound::Unbounded);
        let mut topics = self.topics.range::<Bytes, _>(behind);
        topics.find_map(|(name, topic)| topic.dirty(name, self.clock))
    }

    /// Reads the next points of a topic's sweep.
    pub(super) fn sweep(
        &self,
        name: &Bytes,
        id: u64,
        until: u64,
        past: &dyn AppliedLog,
    ) -> Result<Bytes, Refusal> {
        let topic = self.topics.get(name).filter(|topic| topic.id == id);
        let topic = topic.ok_or(Refusal::TopicUnknown)?;
        let mut carry = Relocation::new(past);
        carry.spares_last_points = self.has_staged();
        match until {
            0 if topic.points.swept() == 0 => {}
            0 => carry.add(name, topic)?,
            // The round may have completed the sweep, which must not start again.
            _ if topic.subjects.is_some() && topic.round.is_none() && topic.points.swept() == 0 => {
            }
            until => carry.add_until(name, topic, until)?,
        }
        Ok(carry.finish())
    }
}
