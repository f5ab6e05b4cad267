//! The state machine's handling of [queues](crate::topic::queue).
//!
//! Pure and deterministic.

use std::ops::Bound;

use bytes::Bytes;

use super::{LogMachine, TOPIC_CURSORS_MAX};
use crate::codec::Wire;
use crate::log::table::{ConfigureQueue, HoldRecords};
use crate::log::{QueueStatus, Refusal, TopicOptions};
use crate::replica::Effects;
use crate::topic::queue::CopyHold;

impl LogMachine {
    pub(super) fn configure_queue(
        &mut self,
        index: u64,
        command: &ConfigureQueue,
        effects: &mut Effects,
    ) -> Result<QueueStatus, Refusal> {
        let ConfigureQueue { topic: ref name, must_exist, options } = *command;
        if self.has_subjects(name) && options != Default::default() {
            return Err(Refusal::Options);
        }
        if !must_exist && !self.topics.contains_key(&**name) {
            self.insert(index, name, TopicOptions::default())?;
        }
        self.with(name, |topic| {
            topic.queue.options = options;
            topic.queue.holds.retain(|_, _| options.until_consumed);
            topic.trim_to_size();
        })?;
        self.discard_consumed(name, effects);
        self.queue_status(name)
    }

    pub(super) fn hold(
        &mut self,
        hold: &HoldRecords,
        effects: &mut Effects,
    ) -> Result<(), Refusal> {
        let HoldRecords { topic: ref name, name: ref holder, offset, duration_ms } = *hold;
        let now = self.time.time;
        let holder = Bytes::copy_from_slice(holder);
        self.with(name, |topic| {
            let holds = &mut topic.queue.holds;
            holds.retain(|other, hold| hold.until > now && *other != holder);
            if holds.len() >= TOPIC_CURSORS_MAX {
                return Err(Refusal::CursorsFull { limit: TOPIC_CURSORS_MAX as u64 });
            }
            if topic.queue.options.until_consumed && duration_ms > 0 {
                holds.insert(holder, CopyHold { offset, until: now.saturating_add(duration_ms) });
            }
            Ok(())
        })??;
        self.discard_consumed(name, effects);
        Ok(())
    }

    /// Trims a queue after a command that may have finished its oldest records.
    pub(super) fn discard_consumed(&mut self, name: &Bytes, effects: &mut Effects) {
        let Some(topic) = self.topics.get(name) else { return };
        if topic.subjects.is_some() {
            // Any change settles the index.
            self.with(name, |_| ()).ok();
        } else if let Some(offset) = topic.consumed(self.time.time) {
            self.trim(name, offset, effects).ok();
        }
    }

    pub(super) fn queue_status(&self, name: &Bytes) -> Result<QueueStatus, Refusal> {
        Ok(self.existing(name)?.queue_status(self.time.time))
    }

    /// The first pinned queue after a name, encoded, or nothing.
    pub(super) fn next_pinned(&self, after: &Bytes) -> Bytes {
        let mut topics = self.topics.range::<Bytes, _>((Bound::Excluded(after), Bound::Unbounded));
        let pinned = topics.find_map(|(name, topic)| topic.pinned(name, self.time.time));
        pinned.map(|it| it.to_bytes()).unwrap_or_default()
    }
}
