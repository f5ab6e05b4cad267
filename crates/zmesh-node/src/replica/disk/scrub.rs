//! Slowly reads the files of a replica again, to find damage while there are other copies.
//!
//! Pure: time enters as `now`; a [`Scrubber`] reads the files, on whichever thread its owner likes.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::snapshot::{SnapshotError, SnapshotFiles, SnapshotScrub};
use crate::replica::options::Options;
use crate::time::Time;
use crate::wal::{Disk, Identity, SegmentScrub, WalError};

/// The most bytes that are read at a time, so that other work is not delayed.
const STEP_BYTES_MAX: u64 = 1 << 20;
/// The fewest.
const STEP_BYTES_MIN: u64 = 4 << 10;

/// When to read, and how much.
#[derive(Debug)]
pub(crate) struct Pace {
    bytes_per_second: u64,
    interval: Duration,
    due: Time,
}

impl Pace {
    /// The first pass begins after one interval, since a start has just read everything.
    pub(crate) fn new(options: &Options, now: Time) -> Self {
        let (bytes_per_second, interval) = (options.scrub_bytes_per_second, options.scrub_interval);
        Self { bytes_per_second, interval, due: now + interval }
    }

    /// When the next step is due; none if files are never read again.
    pub(crate) fn due(&self) -> Option<Time> {
        (self.bytes_per_second > 0).then_some(self.due)
    }

    /// Bytes of one step.
    pub(crate) fn step_bytes(&self) -> usize {
        let bytes = self.bytes_per_second.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// A step has ended now, which read so many bytes.
    pub(crate) fn stepped(&mut self, now: Time, bytes: u64) {
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second.max(1));
        let pause = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.due = now + pause;
    }

    /// A pass over all files has ended.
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
    segments: VecDeque<PathBuf>,
    snapshots: VecDeque<PathBuf>,
    current: Option<Current>,
}

#[derive(Debug)]
enum Current {
    Segment(Box<SegmentScrub>),
    Snapshot(Box<SnapshotScrub>),
}

/// The result of a step.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Step {
    /// Bytes of a file are not what was written. The pass continues with the next file.
    Damaged {
        /// File, offset and reason in words.
        reason: String,
    },
    /// All files were read.
    Ended,
    /// A file could not be read. The pass continues with the next one.
    Failed {
        /// The error.
        reason: String,
    },
    /// So many bytes were read and intact.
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

    /// Continues reading, about `bytes_max` bytes.
    pub(crate) fn step(&mut self, bytes_max: usize) -> Step {
        loop {
            let Some(current) = &mut self.current else {
                match self.next() {
                    Ok(true) => continue,
                    Ok(false) => return Step::Ended,
                    Err(step) => return step,
                }
            };
            let read = match current {
                Current::Segment(segment) => segment.step(bytes_max).map_err(of_log),
                Current::Snapshot(snapshot) => snapshot.step(bytes_max).map_err(of_snapshot),
            };
            match read {
                Ok(0) => self.current = None,
                Ok(bytes) => return Step::Read(bytes as u64),
                Err(step) => {
                    self.current = None;
                    return step;
                }
            }
        }
    }

    /// Opens the next file; returns whether there is one. A missing file was deleted meanwhile.
    fn next(&mut self) -> Result<bool, Step> {
        if let Some(path) = self.segments.pop_front() {
            let begun = SegmentScrub::begin(&self.disk, &path, &self.identity).map_err(of_log)?;
            self.current = begun.map(|it| Current::Segment(Box::new(it)));
            return Ok(true);
        }
        let Some(path) = self.snapshots.pop_front() else { return Ok(false) };
        let begun = self.files.scrub(&path).map_err(of_snapshot)?;
        self.current = begun.map(|it| Current::Snapshot(Box::new(it)));
        Ok(true)
    }
}

fn of_log(error: WalError) -> Step {
    let reason = error.to_string();
    if error.is_damage() { Step::Damaged { reason } } else { Step::Failed { reason } }
}

fn of_snapshot(error: SnapshotError) -> Step {
    let reason = error.to_string();
    if error.is_damage() { Step::Damaged { reason } } else { Step::Failed { reason } }
}

#[cfg(test)]
mod tests;
