//! Scrubbing: slowly rereads a replica's files to detect corruption while other copies still exist.
//!
//! Pure: time enters as `now`; a [`Scrubber`] reads the files, on any thread its owner chooses.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::snapshot::{SnapshotError, SnapshotFiles, SnapshotScrub};
use crate::options::Options;
use crate::time::Time;
use crate::wal::{Disk, Identity, SegmentScrub, WalError};

/// The error of a bad sector, or of a file system whose own checksum does not match.
const EIO: i32 = 5;
/// Maximum bytes read per step, so that other work is not delayed.
const STEP_BYTES_MAX: u64 = 1 << 20;
/// Minimum bytes read per step.
const STEP_BYTES_MIN: u64 = 4 << 10;
/// The longest delay of the first pass, which leaves the disk to a replica that is catching up.
const FIRST_PASS_AFTER: Duration = Duration::from_secs(60);

/// The rate limiter for scrubbing: when to read, and how much.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    bytes_per_second: u64,
    interval: Duration,
    due: Time,
}

impl RateLimiter {
    /// Creates a limiter whose first pass is due soon, since a start does not read old segments.
    pub(crate) fn new(options: &Options, now: Time) -> Self {
        let bytes_per_second = options.scrub_bytes_per_second;
        let interval = options.scrub_interval;
        Self { bytes_per_second, interval, due: now + interval.min(FIRST_PASS_AFTER) }
    }

    /// When the next step is due; `None` if scrubbing is disabled.
    pub(crate) fn due(&self) -> Option<Time> {
        (self.bytes_per_second > 0).then_some(self.due)
    }

    /// The number of bytes to read per step.
    pub(crate) fn step_bytes(&self) -> usize {
        let bytes = self.bytes_per_second.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Records that a step has just read `bytes`.
    pub(crate) fn stepped(&mut self, now: Time, bytes: u64) {
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second.max(1));
        let pause = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.due = now + pause;
    }

    /// Records that a pass over all files has finished.
    pub(crate) fn ended(&mut self, now: Time) {
        self.due = now + self.interval;
    }
}

/// One pass over all files.
#[derive(Debug)]
pub(crate) struct Scrubber {
    disk: Arc<dyn Disk>,
    identity: Identity,
    files: SnapshotFiles,
    /// The last one is the active segment, which is not read.
    segments: VecDeque<PathBuf>,
    snapshots: VecDeque<PathBuf>,
    current: Option<FileScrub>,
}

#[derive(Debug)]
enum FileScrub {
    Segment(Box<SegmentScrub>),
    Snapshot(Box<SnapshotScrub>),
}

/// The result of a step.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum ScrubStep {
    /// A file is corrupt. The pass continues with the next file.
    Damaged {
        /// A description with the file, offset and reason.
        reason: String,
    },
    /// All files were read.
    Ended,
    /// A file could not be read. The pass continues with the next one.
    Failed {
        /// The error.
        reason: String,
    },
    /// This many bytes were read and found intact.
    Read(u64),
}

impl Scrubber {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        identity: Identity,
        files: SnapshotFiles,
        segments: Vec<PathBuf>,
    ) -> Self {
        let snapshots = files.finished().unwrap_or_default().into();
        Self { disk, identity, files, segments: segments.into(), snapshots, current: None }
    }

    /// Reads about `bytes_max` more bytes.
    pub(crate) fn step(&mut self, bytes_max: usize) -> ScrubStep {
        loop {
            let Some(current) = &mut self.current else {
                match self.next() {
                    Ok(true) => continue,
                    Ok(false) => return ScrubStep::Ended,
                    Err(step) => return step,
                }
            };
            let read = match current {
                FileScrub::Segment(segment) => segment.step(bytes_max).map_err(of_log),
                FileScrub::Snapshot(snapshot) => snapshot.step(bytes_max).map_err(of_snapshot),
            };
            match read {
                Ok(0) => self.current = None,
                Ok(bytes) => return ScrubStep::Read(bytes as u64),
                Err(step) => {
                    self.current = None;
                    return step;
                }
            }
        }
    }

    /// Opens the next file, and returns false if none is left. Files deleted since the pass started
    /// are skipped.
    fn next(&mut self) -> Result<bool, ScrubStep> {
        if let Some(path) = self.segments.pop_front()
            && let Some(next) = self.segments.front()
        {
            let scrub = SegmentScrub::begin(&self.disk, &path, &self.identity).map_err(of_log)?;
            self.current = scrub.map(|it| FileScrub::Segment(Box::new(it.followed_by(next))));
            return Ok(true);
        }
        let Some(path) = self.snapshots.pop_front() else { return Ok(false) };
        let scrub = self.files.scrub(&path).map_err(of_snapshot)?;
        self.current = scrub.map(|it| FileScrub::Snapshot(Box::new(it)));
        Ok(true)
    }
}

pub(super) fn of_log(error: WalError) -> ScrubStep {
    let reason = error.to_string();
    let is_bad_sector =
        matches!(&error, WalError::Io { source, .. } if source.raw_os_error() == Some(EIO));
    if error.is_damage() || is_bad_sector {
        ScrubStep::Damaged { reason }
    } else {
        ScrubStep::Failed { reason }
    }
}

fn of_snapshot(error: SnapshotError) -> ScrubStep {
    let reason = error.to_string();
    if error.is_damage() { ScrubStep::Damaged { reason } } else { ScrubStep::Failed { reason } }
}

#[cfg(test)]
mod tests;
