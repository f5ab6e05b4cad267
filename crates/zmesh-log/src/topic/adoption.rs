//! Builds the subject index of a topic whose first records have come before its definition.
//!
//! Applying a command cannot read them, so the definition brings their outlines. A name may also be taken
//! by mistake. So a topic that somebody has configured or consumes is refused, and no record is removed.
//!
//! Pure and deterministic.

use super::TopicState;
use super::index_edit::IndexEdit;
use crate::codec::Wire;
use crate::consumers::Groups;
use crate::log::subjects::{OUTLINES_BYTES_MAX, SubjectOptions, SubjectRetention, TopicOutline};
use crate::log::{QueueOptions, Refusal, TopicOptions, record};
use crate::subjects::SubjectIndex;

/// As a place in [`SubjectIndex::refused`], it stands for every *append each* before that entry.
const ALL_EARLIER: u32 = u32::MAX;

impl TopicState {
    /// Whether an index could discard records that the topic's users rely on, even if it has none yet.
    pub(crate) fn would_lose_to(&self, index: &SubjectOptions) -> bool {
        let is_lossy = index.is_sealed
            || index.age.is_some()
            || (index.bytes.or(index.records).is_some() && !index.rejects_when_full)
            || (index.subject_records.is_some() && !index.rejects_when_subject_full);
        // A scheduled record was accepted already, so no producer would learn of its refusal.
        let drops_scheduled =
            index.bytes.is_some() || index.retention == SubjectRetention::Interest;
        self.queue.options != QueueOptions::default()
            || self.options.compaction.is_some()
            || (is_lossy && !self.groups.is_empty())
            || ((is_lossy || drops_scheduled) && self.schedule.count() > 0)
    }

    /// The index of the topic's records, for the definition at log index `entry`.
    pub(crate) fn adopted(
        &self,
        entry: u64,
        outline: &TopicOutline,
        options: &SubjectOptions,
        wall: u64,
    ) -> Result<SubjectIndex, Refusal> {
        let is_unclaimed = self.options == TopicOptions::default()
            && self.queue == Default::default()
            && self.groups.is_empty()
            && self.cursors.is_empty();
        let has_gaps = self.cleaned > 0 || self.skip.is_some();
        let is_same = (outline.id, outline.first) == (self.id, self.first);
        if !is_unclaimed || has_gaps || !is_same || outline.size() > OUTLINES_BYTES_MAX {
            return Err(Refusal::NoSubjects);
        }
        let count = outline.records.len() as u64;
        if count != self.next - self.first {
            return Err(Refusal::OffsetMismatch { current: self.next });
        }
        let mut index = SubjectIndex::default();
        let mut groups = Groups::new();
        index.head.options = options.clone();
        // The records wait for the first consumer group.
        index.head.options.retention = SubjectRetention::Limits;
        index.refused.insert((entry, ALL_EARLIER));
        let mut edit = IndexEdit::new(&mut index, &mut groups, wall);
        for (offset, it) in (self.first..).zip(&outline.records) {
            let record = record::first(&it.record)?;
            edit.add_if_room(&edit.row_of(&record, offset, it.time).with_value(it.value_bytes));
        }
        edit.expire();
        (index.rows.count == count).then_some(index).ok_or(Refusal::NoSubjects)
    }

    /// Whether the topic had its subject index at a log index that holds some of its records.
    pub(crate) fn was_indexed_at(&self, entry: u64) -> bool {
        let is_later_adoption = |it: &(u64, u32)| it.1 == ALL_EARLIER && it.0 > entry;
        self.subjects
            .as_ref()
            .is_some_and(|it| !it.refused.iter().next().is_some_and(is_later_adoption))
    }
}
