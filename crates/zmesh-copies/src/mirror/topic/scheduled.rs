//! Shell: Copies the pending scheduled records of a mirrored topic.
//!
//! New records are copied in id order. When the source appends a scheduled record, the target drops
//! its pending copy in the command that copies the appended record. Cancelled records are found by
//! comparing ids.
//!
//! Invariant: these steps alternate with the steps that copy records, so a pending record is never
//! copied after its appended form. Nor is it cancelled before its appended form is copied.

use std::collections::VecDeque;

use zmesh_client::internals::*;

use crate::log::schedule::{IDS_MAX, Listing};
use crate::log::table::{CancelScheduled, CopyScheduled};
use crate::log::{Error, Refusal, ScheduleCommand, Topic};

/// A state of a topic's schedule. It changes whenever a record is scheduled or cancelled.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct ScheduleVersion {
    next_id: u64,
    cancelled: u64,
}

/// A topic with its id.
pub(super) type Identified<'a> = (&'a Topic, u64);

/// Brings the pending records of a copy up to date, in bounded steps.
#[derive(Debug, Default)]
pub(super) struct ScheduleFollower {
    /// The state of the source that the copy has reached.
    pub(super) reached: ScheduleVersion,
    /// The highest id that was copied, once it is known.
    copied: Option<u64>,
    comparison: Option<ScheduleComparison>,
    /// Whether a comparison is needed even if nothing was cancelled.
    has_gap: bool,
}

/// A pass over the ids of the source and of the copy.
#[derive(Debug)]
struct ScheduleComparison {
    /// The source's count of cancellations when the pass began.
    cancelled: u64,
    /// The id up to which the pass has come.
    through: u64,
    /// Ids that the source no longer has, each page with the source's end offset at the time.
    absent: VecDeque<(u64, Vec<u64>)>,
}

impl ScheduleVersion {
    /// Reads the version of a topic.
    pub(super) async fn of(topic: &Topic) -> Result<Self, Error> {
        let Listing { next_id, cancelled, .. } = topic.list_schedule(0, 0, false).await?;
        Ok(Self { next_id, cancelled })
    }

    /// Whether this version has all changes of the other.
    pub(super) fn includes(self, other: Self) -> bool {
        self.next_id >= other.next_id && self.cancelled >= other.cancelled
    }
}

impl ScheduleFollower {
    /// Creates a follower for a copy that may have missed anything.
    pub(super) fn new() -> Self {
        Self { has_gap: true, ..Self::default() }
    }

    /// Records that the source may have dropped a record before it was copied.
    pub(super) fn note_gap(&mut self) {
        self.has_gap = true;
    }

    /// Whether there is work to do for a source at this version.
    pub(super) fn is_behind(&self, source: ScheduleVersion) -> bool {
        let was_used = source.next_id > 0;
        was_used && (!self.reached.includes(source) || self.has_gap || self.comparison.is_some())
    }

    /// Does one step on a copy that ends at the offset `end`. Returns whether the next step can
    /// follow immediately.
    pub(super) async fn step(
        &mut self,
        source: Identified<'_>,
        target: Identified<'_>,
        end: u64,
    ) -> Result<bool, Error> {
        let copied = match self.copied {
            Some(copied) => copied,
            None => list(target, 0, 0, false).await?.next_id.saturating_sub(1),
        };
        let page = list(source, copied, IDS_MAX, true).await?;
        let Listing { next_id, cancelled, more, items, .. } = page;
        self.copied = Some(items.last().map_or(copied, |last| last.base));
        if !items.is_empty() {
            let topic = target.0.name_bytes().try_into()?;
            let id = target.1;
            let mirror_end = Some(end);
            target
                .0
                .change_schedule(&ScheduleCommand::Copy(CopyScheduled {
                    topic,
                    id,
                    mirror_end,
                    items,
                }))
                .await?;
        }
        if !more {
            self.reached.next_id = next_id;
        }
        if self.comparison.is_none() && (self.has_gap || cancelled != self.reached.cancelled) {
            self.comparison =
                Some(ScheduleComparison { cancelled, through: 0, absent: VecDeque::new() });
            self.has_gap = false;
        }
        let Some(comparison) = &mut self.comparison else { return Ok(more) };
        comparison.step(source, target, end).await?;
        let is_comparing = comparison.through < u64::MAX;
        if !is_comparing && comparison.absent.is_empty() {
            self.reached.cancelled = comparison.cancelled;
            self.comparison = None;
        }
        Ok(more || is_comparing)
    }
}

impl ScheduleComparison {
    /// Compares a page of ids. An id that the source lacks may have been appended rather than
    /// cancelled, so it is cancelled only once the copy's `end` has reached the source's end at the
    /// time of the comparison.
    async fn step(
        &mut self,
        source: Identified<'_>,
        target: Identified<'_>,
        end: u64,
    ) -> Result<(), Error> {
        if self.through < u64::MAX {
            let ours = list(target, self.through, IDS_MAX, false).await?;
            let theirs = list(source, self.through, IDS_MAX, false).await?;
            self.through = ours.through().min(theirs.through());
            let is_absent = |id: &u64| theirs.items.binary_search_by_key(id, |it| it.base).is_err();
            let ids = ours.items.iter().map(|item| item.base).take_while(|id| *id <= self.through);
            let ids: Vec<u64> = ids.filter(is_absent).collect();
            self.absent.extend((!ids.is_empty()).then_some((theirs.end, ids)));
        }
        while self.absent.front().is_some_and(|(until, _)| *until <= end)
            && let Some((_, ids)) = self.absent.pop_front()
        {
            let topic = target.0.name_bytes().try_into()?;
            let mirror = target.1;
            target
                .0
                .change_schedule(&ScheduleCommand::Cancel(CancelScheduled { topic, mirror, ids }))
                .await?;
        }
        Ok(())
    }
}

/// Lists pending records, provided that the topic still has its id.
async fn list(
    identified: Identified<'_>,
    after: u64,
    limit: u32,
    with_records: bool,
) -> Result<Listing, Error> {
    let (topic, id) = identified;
    match topic.list_schedule(after, limit, with_records).await? {
        listing if listing.topic_id == id => Ok(listing),
        listing => Err(Refusal::TopicRemade { was: id, is: listing.topic_id }.into()),
    }
}
