//! Finds the queues that are due for a round, which discards the finished records behind a dead
//! letter or a blocked key.
//!
//! A round rewrites the records that stay. So it waits until as many have become dispensable.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_node::__private::{Leader, TaskError};

use crate::codec::{Encoding, Row, Wire};
use crate::log::consumers::table::NextPosition;
use crate::log::machine::topic::queue::PinnedQueue;
use crate::log::position::{AsPosition, GroupPosition};
use crate::log::relayed::Lineage;
use crate::log::table::{NextPinnedQueue, QueryGroups};

/// The progress of each pinned queue at its last round under this leader, by topic id.
#[derive(Debug, Default)]
pub(super) struct QueueRounds(BTreeMap<u64, u64>);

impl QueueRounds {
    pub(super) async fn due(&mut self, leader: &Leader) -> Result<Vec<PinnedQueue>, TaskError> {
        let (mut pinned, before) = (Vec::<PinnedQueue>::new(), std::mem::take(&mut self.0));
        loop {
            let after = pinned.last().map(|last| last.topic.clone()).unwrap_or_default();
            let query = NextPinnedQueue { after: after.try_into()? }.request()?;
            let found = NextPinnedQueue::response(&leader.query(query).await?);
            let Some(queue) = found.and_then(|it| PinnedQueue::from_bytes(it).ok()) else { break };
            self.0.extend(before.get_key_value(&queue.id));
            pinned.push(queue);
        }
        let is_recent = |it: &PinnedQueue, last: &u64| it.progress.abs_diff(*last) < it.survivors;
        pinned.retain(|it| !self.0.get(&it.id).is_some_and(|last| is_recent(it, last)));
        Ok(pinned)
    }

    pub(super) fn done(&mut self, queue: PinnedQueue) {
        self.0.insert(queue.id, queue.progress);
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
        let found: Option<(Lineage, _)> =
            AsPosition::decode(position).map_err(|_| "a position is malformed")?;
        let Some((_, position)) = found else { return Ok(all) };
        all.push(position);
    }
}
