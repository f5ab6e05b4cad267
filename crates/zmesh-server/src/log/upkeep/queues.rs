//! Finds the queues that are due for a round, which discards the finished records behind a dead
//! letter or a blocked key.
//!
//! A round rewrites the records that stay. So it waits until as many have become dispensable. A full
//! queue accepts nothing until then, so it settles for a quarter as many each time that it is found stuck.
//! A nearly full disk needs the space too, so a small share is then enough.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use zmesh_commands::log::jobs::JobPlace;
use zmesh_log::position::{AsPosition, GroupPosition};
use zmesh_log::upkeep::{PinnedQueue, SHORTAGE_HALVINGS};
use zmesh_member::leader_task::{Leader, TaskError};

use crate::codec::{Encoding, Row, Wire};
use crate::log::consumers::table::NextPosition;
use crate::log::relayed::Lineage;
use crate::log::table::{ListJobNotes, ListPresent, NextPinnedQueue, QueryGroups};

/// What this leader has seen of each pinned queue, by topic id.
#[derive(Debug, Default)]
pub(super) struct QueueRounds(BTreeMap<u64, SeenQueue>);

#[derive(Clone, Copy, Debug, Default)]
struct SeenQueue {
    /// Its progress at the last round.
    cleaned: Option<u64>,
    first: u64,
    /// How often in a row it was full, with the same first record.
    stuck: u32,
}

impl QueueRounds {
    pub(super) async fn due(&mut self, leader: &Leader) -> Result<Vec<PinnedQueue>, TaskError> {
        let mut pinned = Vec::<PinnedQueue>::new();
        let before = std::mem::take(&mut self.0);
        loop {
            let after = pinned.last().map(|last| last.topic.clone()).unwrap_or_default();
            let query = NextPinnedQueue { after: after.try_into()? }.request()?;
            let found = NextPinnedQueue::response(&leader.query(query).await?);
            let Some(queue) = found.and_then(|it| PinnedQueue::from_bytes(it).ok()) else { break };
            self.0.extend(before.get_key_value(&queue.id));
            pinned.push(queue);
        }
        let is_short = leader.shortage().is_short;
        pinned.retain(|queue| self.0.entry(queue.id).or_default().is_due(queue, is_short));
        Ok(pinned)
    }

    pub(super) fn done(&mut self, queue: PinnedQueue) {
        let seen = SeenQueue { cleaned: Some(queue.progress), first: queue.first, stuck: 0 };
        self.0.insert(queue.id, seen);
    }
}

impl SeenQueue {
    fn is_due(&mut self, queue: &PinnedQueue, is_disk_short: bool) -> bool {
        let is_stuck =
            std::mem::replace(&mut self.first, queue.first) == queue.first && queue.is_full;
        self.stuck = if is_stuck { self.stuck.saturating_add(1) } else { 0 };
        let least = if is_disk_short { SHORTAGE_HALVINGS } else { 0 };
        let halvings = self.stuck.saturating_mul(2).max(least);
        let eased = |records: u64| records.checked_shr(halvings).unwrap_or(0);
        let offsets = queue.until - queue.first;
        // Unfinished records after `until` can make the estimate too low.
        let is_worthwhile = offsets.saturating_sub(queue.unfinished) > eased(queue.unfinished)
            || (is_stuck && eased(queue.unfinished) == 0);
        let has_progressed =
            |last: u64| queue.progress.abs_diff(last) >= eased(queue.survivors).max(1);
        is_worthwhile && self.cleaned.is_none_or(has_progressed)
    }
}

/// Reads the positions of a topic's consumer groups. A topic that was deleted has none.
pub(super) async fn positions(
    leader: &Leader,
    topic: &Bytes,
) -> Result<Vec<GroupPosition>, TaskError> {
    let mut all = Vec::<GroupPosition>::new();
    loop {
        let after = all.last().map(|last| last.name.clone()).unwrap_or_default();
        let query = NextPosition { after: after.into() }.request().expect("the row has no check");
        let query = QueryGroups { topic: topic.clone().try_into()?, query }.request()?;
        let response = QueryGroups::response(&leader.query(query).await?);
        let Some(position) = response.as_ref().and_then(NextPosition::response) else {
            return Ok(Vec::new());
        };
        let found: Option<(Lineage, GroupPosition)> =
            AsPosition::decode(position).map_err(|_| "a position is malformed")?;
        let Some((_, mut position)) = found else { return Ok(all) };
        if position.is_cut_short() {
            complete(leader, topic, &mut position).await?;
        }
        all.push(position);
    }
}

/// Adds the unfinished records for which a position has no room. A record that is finished stays so,
/// and thus the pages need not be from one moment.
async fn complete(
    leader: &Leader,
    topic: &Bytes,
    position: &mut GroupPosition,
) -> Result<(), TaskError> {
    let mut next = Some(JobPlace::Offset(position.next));
    let mut unread = u64::MAX;
    while let Some(from) = next {
        let group = Bytes::from(position.name.clone()).try_into()?;
        let query = ListJobNotes { topic: topic.clone().try_into()?, group, from }.request()?;
        let page = ListJobNotes::response(&leader.query(query).await?);
        let page = page.ok_or("a consumer group was deleted")?;
        position.open.extend(page.notes.iter().map(|it| it.offset));
        unread = unread.min(page.unread);
        next = page.next;
    }
    position.next = unread;
    Ok(())
}

/// The runs of offsets that have rows in a subject index, or `None` if the topic has none.
pub(super) async fn present(
    leader: &Leader,
    topic: &Bytes,
    id: u64,
    until: u64,
) -> Result<Option<Vec<Range<u64>>>, TaskError> {
    let mut all = Vec::<Range<u64>>::new();
    loop {
        let from = all.last().map_or(0, |run| run.end);
        let query = ListPresent { topic: topic.clone().try_into()?, id, from };
        match ListPresent::response(&leader.query(query.request()?).await?) {
            Some(runs) if runs.is_empty() || from >= until => return Ok(Some(all)),
            Some(runs) => all.extend(runs),
            None => return Ok(None),
        }
    }
}
