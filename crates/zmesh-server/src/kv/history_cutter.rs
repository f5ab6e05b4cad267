//! Shell: Drops the store's history when the disk is full.
//!
//! Deleted keys stay in the history, so deleting them enlarges the next snapshot. Without that
//! snapshot, the log of the deletions would use up the rest of the disk.

use std::time::Duration;

use zmesh_member::leader_task::{Leader, LeaderTask, TaskError};

use crate::codec::{Encoding, Row};
use crate::kv::State;
use crate::kv::table::{CompactHistory, GetState};

/// The interval between checks, and the same while a disk is nearly full.
const INTERVAL: Duration = Duration::from_secs(1);
const SHORT_INTERVAL: Duration = Duration::from_millis(50);
/// A smaller history is worth more to its watchers than to the disk, as long as snapshots fit.
const GAIN_BYTES_MIN: u64 = 1 << 20;

#[derive(Default)]
pub(crate) struct HistoryCutter {
    /// The revision up to which the history was last dropped. A pin may have kept it.
    revision: u64,
}

impl LeaderTask for HistoryCutter {
    const NAME: &'static str = "dropping history for disk space";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        let interval = if leader.shortage().is_short { SHORT_INTERVAL } else { INTERVAL };
        tokio::time::sleep(interval).await;
        let gain_min = match leader.shortage() {
            shortage if shortage.lacks_snapshot_space => 1,
            shortage if shortage.is_full => GAIN_BYTES_MIN,
            _ => return Ok(()),
        };
        let applied = leader.replica()?.read_stale(GetState {}.request()?).await?;
        let state = <GetState as Row>::Reply::decode(applied.response);
        let state: State = state.map_err(|_| "the store's state is malformed")?;
        if state.history_bytes >= gain_min && state.revision > self.revision {
            leader.propose(CompactHistory { revision: state.revision }.request()?).await?;
            self.revision = state.revision;
            tracing::warn!(state.revision, "the disk is full: dropped the history");
        }
        Ok(())
    }
}
