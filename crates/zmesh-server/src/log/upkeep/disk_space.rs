//! Shell: Gives disk space back while a member is short of it.
//!
//! The Raft log is usually allowed twice the size of its records, which saves rewriting. On a nearly
//! full disk, the space of dropped records is needed immediately. So all older records are then
//! relocated, and the log before them is deleted as that proceeds. That also lets a follower whose
//! disk is full of dropped records start again from a snapshot.

use std::time::Duration;

use zmesh_node::__private::{Leader, LeaderTask, TaskError};

use super::{PAUSE, pager};
use crate::codec::{Encoding, Row};
use crate::log::command::Command;
use crate::log::command::answer::Answer;
use crate::log::table::{DiskReport, GetDiskReport, NextRelocationBelow};

/// The interval between checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// A pass rewrites all records, so it must free one of this many parts of them, and the minimum.
const GAIN_PARTS: u64 = 32;
const GAIN_BYTES_MIN: u64 = 2 << 20;

/// Each relocation is complete in itself, so a step can be cancelled anywhere.
#[derive(Default)]
pub(super) struct Reclaimer {
    /// The log index below which the current pass relocates.
    pass: Option<u64>,
    /// The log bytes that the last pass has left besides the records, for each MiB of them. They are
    /// the overhead of the entries, which no further pass frees.
    overhead_per_mib: u64,
}

impl LeaderTask for Reclaimer {
    const NAME: &'static str = "reclaiming disk space";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        let Some(end) = self.pass else {
            tokio::time::sleep(INTERVAL).await;
            let shortage = leader.shortage();
            if shortage.is_short {
                let (index, report) = report(leader).await?;
                let overhead = self.overhead_per_mib * (report.retained >> 20);
                let gain = report.log.saturating_sub(report.retained + overhead);
                let pays = gain >= (report.retained / GAIN_PARTS).max(GAIN_BYTES_MIN);
                self.pass = (pays || shortage.awaits_relocation).then_some(index);
            }
            return Ok(());
        };
        if !relocate_below(leader, end).await? {
            let (_, DiskReport { retained, log, .. }) = report(leader).await?;
            let overhead = log.saturating_sub(retained + GAIN_BYTES_MIN / 2);
            self.pass = None;
            self.overhead_per_mib = overhead / (retained >> 20).max(1);
        }
        Ok(())
    }
}

/// Relocates some of the records below the log index `end`, and returns whether there were any.
pub(super) async fn relocate_below(leader: &Leader, end: u64) -> Result<bool, TaskError> {
    // A sweep stops at points that are paged out.
    pager::run(leader).await?;
    let answer = Answer::decode(&leader.query(NextRelocationBelow { end }.request()?).await?)?;
    let Answer::Spare(parts) = answer else {
        return Err(format!("cannot read the records to relocate: {answer:?}").into());
    };
    if parts.is_empty() {
        return Ok(false);
    }
    leader.propose(Command::Carry(parts).encode()?).await?;
    tokio::time::sleep(PAUSE).await;
    Ok(true)
}

/// The report, and the log index after the last applied entry.
async fn report(leader: &Leader) -> Result<(u64, DiskReport), TaskError> {
    let applied = leader.replica()?.read_stale(GetDiskReport {}.request()?).await?;
    let report = <GetDiskReport as Row>::Reply::decode(applied.response);
    Ok((applied.index + 1, report.map_err(|_| "the disk report is malformed")?))
}
