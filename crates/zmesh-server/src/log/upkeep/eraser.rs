//! Shell: Proposes the steps of an erasure: see `machine/erasure.rs` of `zmesh-log`.
//!
//! A pass rewrites all records of the Raft group. So it serves all requests so far, and the interval
//! between passes grows with the records.

use std::time::Duration;

use bytes::Bytes;
use zmesh_log::upkeep::TRIM_DELAY_MS;
use zmesh_log::upkeep::cleaner::Cleaner;
use zmesh_member::leader_task::{Leader, TaskError};

use super::{ROUNDS_MAX, clean, disk_space, queues};
use crate::codec::Row;
use crate::log::Refusal;
use crate::log::table::{ErasureReport, GetErasure, PlaceBarrier, RelocateRecords};

/// How long a request waits for others, and a failed pass for its retry.
const DELAY: Duration = Duration::from_secs(60);
/// After a pass, the next one waits a second for this many retained bytes.
const BYTES_PER_SECOND: u64 = 1 << 20;

/// The state machine knows what is left, so a step can be cancelled anywhere.
pub(super) struct Eraser {
    /// The time until the next pass may begin.
    wait: Duration,
}

impl Eraser {
    pub(super) const fn new() -> Self {
        Self { wait: DELAY }
    }

    /// Does what is due, at least `elapsed` after the last call.
    pub(super) async fn run(
        &mut self,
        leader: &Leader,
        elapsed: Duration,
    ) -> Result<(), TaskError> {
        let (applied, report) = report(leader).await?;
        let ErasureReport { request, topics, barrier, low_water_mark, retained } = report;
        self.wait = self.wait.saturating_sub(elapsed);
        if let Some(end) = barrier.filter(|end| low_water_mark.is_some_and(|mark| mark < *end)) {
            for _ in 0..ROUNDS_MAX {
                if !disk_space::relocate_below(leader, end).await? {
                    break;
                }
            }
        } else if barrier == Some(applied) {
            // Replicas need a later entry for their second snapshot.
            leader.propose(RelocateRecords { parts: Bytes::new() }.request()?).await?;
        } else if request.is_none() {
            self.wait = self.wait.max(DELAY);
        } else if let Some(covers) = request.filter(|_| self.wait.is_zero()) {
            self.wait = DELAY;
            rewrite(leader, topics).await?;
            leader.propose(PlaceBarrier { covers }.request()?).await?;
            self.wait += Duration::from_secs(retained / BYTES_PER_SECOND);
        }
        Ok(())
    }
}

/// Rewrites topics without the records that have no row.
async fn rewrite(leader: &Leader, topics: Vec<(Bytes, (u64, u64))>) -> Result<(), TaskError> {
    let mut cleaners = Vec::new();
    for (topic, (id, end)) in topics {
        let present = queues::present(leader, &topic, id, end).await?;
        cleaners.push((id, present.map(|runs| Cleaner::of_whole_topic(topic, id, runs, end))));
    }
    // A record that was taken just before its removal has yet to be read.
    tokio::time::sleep(Duration::from_millis(TRIM_DELAY_MS)).await;
    for (id, cleaner) in cleaners {
        let result = match cleaner {
            Some(mut cleaner) => clean(leader, &mut cleaner).await?,
            None => Err(Refusal::TopicUnknown.into()),
        };
        // A topic that was emptied or deleted meanwhile needs no round.
        if result.is_err() && report(leader).await?.1.topics.iter().any(|(_, (due, _))| *due == id)
        {
            result?;
        }
    }
    Ok(())
}

/// The index of the last applied entry, and the report.
async fn report(leader: &Leader) -> Result<(u64, ErasureReport), TaskError> {
    let applied = leader.replica()?.read_stale(GetErasure {}.request()?).await?;
    Ok((applied.index, GetErasure::response(&applied.response).ok_or("the report is malformed")?))
}

#[cfg(test)]
mod tests;
