//! Shell: Gives disk space back while a member is short of it.
//!
//! The Raft log is usually allowed twice the size of its records, which saves rewriting. On a nearly
//! full disk, the space of dropped records is needed immediately. So all older records are then
//! relocated, and the log before them is deleted as that proceeds. That also lets a follower whose
//! disk is full of dropped records start again from a snapshot.

use std::time::Duration;

use zmesh_member::leader_task::{Leader, LeaderTask, TaskError};

use super::{PAUSE, accepted, pager};
use crate::codec::{Encoding, Row};
use crate::log::table::{DiskReport, GetDiskReport, NextRelocationBelow, RelocateRecords};

/// The interval between checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// A pass rewrites all records, so it must free one of this many parts of them, and the minimum.
const GAIN_PARTS: u64 = 32;
const GAIN_BYTES_MIN: u64 = 2 << 20;

/// Each relocation is complete in itself, so a step can be cancelled anywhere.
#[derive(Default)]
pub(super) struct Reclaimer {
    pass: Option<RelocationPass>,
    /// The log bytes that the last pass has left besides the records, for each MiB of them. They are
    /// the overhead of the entries, which no further pass frees.
    overhead_per_mib: u64,
}

/// A relocation of all records.
#[derive(Clone, Copy)]
struct RelocationPass {
    /// The log index below which it relocates.
    end: u64,
    /// The bytes of the records at its start.
    retained: u64,
}

impl Reclaimer {
    /// Whether a pass would free enough space.
    fn pays(&self, report: &DiskReport) -> bool {
        let overhead = self.overhead_per_mib * (report.retained >> 20);
        let gain = report.log.saturating_sub(report.retained + overhead);
        gain >= (report.retained / GAIN_PARTS).max(GAIN_BYTES_MIN)
    }

    fn finish(&mut self, pass: RelocationPass, report: &DiskReport) {
        // Records that were dropped after their relocation are no overhead: a further pass frees them.
        let relocated = pass.retained.max(report.retained);
        let overhead = report.log.saturating_sub(relocated + GAIN_BYTES_MIN / 2);
        self.pass = None;
        self.overhead_per_mib = overhead / (relocated >> 20).max(1);
    }
}

impl LeaderTask for Reclaimer {
    const NAME: &'static str = "reclaiming disk space";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        let Some(pass) = self.pass else {
            tokio::time::sleep(INTERVAL).await;
            let shortage = leader.shortage();
            if shortage.is_short {
                let (end, report) = report(leader).await?;
                let is_due = self.pays(&report) || shortage.awaits_relocation;
                self.pass = is_due.then_some(RelocationPass { end, retained: report.retained });
            }
            return Ok(());
        };
        finish_snapshot(leader).await;
        if !relocate_below(leader, pass.end).await? {
            self.finish(pass, &report(leader).await?.1);
        }
        Ok(())
    }
}

/// Waits for the snapshot that is being written, if any.
///
/// The disk's reserve includes the longest stretch of the log between two snapshots. A relocation
/// that outran a slow snapshot would lengthen it, and so take away the space that it has freed.
async fn finish_snapshot(leader: &Leader) {
    let Some(index) = leader.shortage().snapshot_in_progress else { return };
    while leader.shortage().snapshot_in_progress == Some(index) {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Relocates some of the records below the log index `end`, and returns whether there were any.
pub(super) async fn relocate_below(leader: &Leader, end: u64) -> Result<bool, TaskError> {
    // A sweep stops at points that are paged out.
    pager::run(leader).await?;
    let response = leader.query(NextRelocationBelow { end }.request()?).await?;
    let parts = accepted::<NextRelocationBelow>(&response)
        .map_err(|error| format!("cannot read the records to relocate: {error}"))?;
    if parts.is_empty() {
        return Ok(false);
    }
    leader.propose(RelocateRecords { parts }.request()?).await?;
    tokio::time::sleep(PAUSE).await;
    Ok(true)
}

/// The report, and the log index after the last applied entry.
async fn report(leader: &Leader) -> Result<(u64, DiskReport), TaskError> {
    let applied = leader.replica()?.read_stale(GetDiskReport {}.request()?).await?;
    let report = <GetDiskReport as Row>::Reply::decode(applied.response);
    Ok((applied.index + 1, report.map_err(|_| "the disk report is malformed")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(retained_mib: u64, log_mib: u64) -> DiskReport {
        DiskReport { retained: retained_mib << 20, log: log_mib << 20, growing: Vec::new() }
    }

    fn after_pass(retained_mib: u64, end: &DiskReport) -> Reclaimer {
        let mut reclaimer = Reclaimer::default();
        reclaimer.finish(RelocationPass { end: 1, retained: retained_mib << 20 }, end);
        reclaimer
    }

    #[test]
    fn overhead_of_small_records_starts_no_further_pass() {
        let end = report(60, 80);
        assert!(Reclaimer::default().pays(&end));
        assert!(!after_pass(60, &end).pays(&end));
    }

    #[test]
    fn records_that_were_dropped_during_a_pass_start_another() {
        let end = report(40, 60);
        assert!(after_pass(60, &end).pays(&end));
    }
}
