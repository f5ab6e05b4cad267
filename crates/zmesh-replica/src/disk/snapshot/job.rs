//! Slow work on snapshot files, done in the background.
//!
//! Pure except for file access.

use super::{SnapshotError, SnapshotFiles};
use crate::consensus::Snapshot;
use crate::consensus::membership::Membership;
use crate::hashes::{self, StateHash};
use crate::machine::Image;
use crate::wal::Point;

/// A background job. Only one runs at a time.
pub enum Job {
    /// Check a received snapshot, and make it durable.
    Check {
        /// The snapshot that was offered.
        snapshot: Snapshot,
    },
    /// Check a snapshot on disk, before it is offered to a follower.
    Inspect {
        /// The last log entry in the snapshot.
        point: Point,
    },
    /// Hash a state.
    Sum {
        /// The last log entry applied to the state.
        point: Point,
        /// The state.
        image: Image,
    },
    /// Write a snapshot.
    Write {
        /// The last log entry in the snapshot.
        point: Point,
        /// The members after that entry.
        membership: Membership,
        /// The state after that entry.
        image: Image,
    },
}

/// The result of a [`Job`].
#[derive(Debug)]
pub enum JobDone {
    /// The result of [`Job::Check`].
    Checked {
        /// The last log entry in the snapshot.
        point: Point,
        /// `Ok` if the file is durable and matches the offer.
        result: Result<(), SnapshotError>,
    },
    /// The result of [`Job::Inspect`].
    Inspected {
        /// The last log entry in the snapshot.
        point: Point,
        /// The snapshot's size and checksum, if it is intact.
        result: Result<Snapshot, SnapshotError>,
    },
    /// The result of [`Job::Sum`].
    Summed {
        /// The hash.
        result: std::io::Result<StateHash>,
    },
    /// The result of [`Job::Write`].
    Written {
        /// The snapshot, which is durable.
        result: Result<Snapshot, SnapshotError>,
    },
}

impl Job {
    /// Wraps the job's image, if it has one, with `change`.
    pub(crate) fn with_image(self, change: impl FnOnce(Image) -> Image) -> Self {
        match self {
            Self::Sum { point, image } => Self::Sum { point, image: change(image) },
            Self::Write { point, membership, image } => {
                Self::Write { point, membership, image: change(image) }
            }
            other @ (Self::Check { .. } | Self::Inspect { .. }) => other,
        }
    }

    /// Runs the job.
    pub fn run(self, files: &SnapshotFiles) -> JobDone {
        match self {
            Self::Check { snapshot } => {
                JobDone::Checked { point: snapshot.point, result: files.finish(&snapshot) }
            }
            Self::Inspect { point } => JobDone::Inspected { point, result: files.inspect(point) },
            Self::Sum { point, image } => {
                JobDone::Summed { result: hashes::sum(point, image, files.cancelled()) }
            }
            Self::Write { point, membership, image } => {
                JobDone::Written { result: files.write(point, membership, image) }
            }
        }
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Check { snapshot } => {
                f.debug_struct("Check").field("snapshot", snapshot).finish()
            }
            Self::Inspect { point } => f.debug_struct("Inspect").field("point", point).finish(),
            Self::Sum { point, .. } => {
                f.debug_struct("Sum").field("point", point).finish_non_exhaustive()
            }
            Self::Write { point, .. } => {
                f.debug_struct("Write").field("point", point).finish_non_exhaustive()
            }
        }
    }
}
