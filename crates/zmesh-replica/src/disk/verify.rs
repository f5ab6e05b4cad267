//! Verifies a replica's directory without opening it: checks that every file is intact and that the
//! files are consistent with each other.
//!
//! Pure except for disk reads. It holds a shared lock on the directory, so no replica can start
//! there meanwhile.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;

use super::condemned;
use super::snapshot::{SnapshotError, SnapshotFiles};
use crate::consensus::Snapshot;
use crate::consensus::membership::Bootstrap;
use crate::id::NodeId;
use crate::wal::{
    self, Disk, FileKind, FileReport, LogReport, OpenMode, ReadOnlyDisk, Verdict, WalError,
};

/// Files that hold no replica state, and are not reported.
const UNREPORTED: [&str; 8] =
    ["lock", "reserve", "raft-id", "unsynced", "rejoin", "promise", "checkpoint", "rescan"];
/// Temporary files that an interrupted write may have left.
const TEMP_FILES: [&str; 6] =
    ["snapshot.new", "snapshot.part", "raft-id.new", "rejoin.new", "unsynced.new", "promise.new"];

/// The result of checking a directory.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// The directory.
    pub dir: PathBuf,
    /// Whether the replica would start, and all files are known and intact.
    pub sound: bool,
    /// The cluster id. This and the following fields are only set if the metadata is readable.
    pub cluster: Option<uuid::Uuid>,
    /// The node that the directory belongs to.
    pub node: Option<NodeId>,
    /// The Raft id of the directory, 16 hexadecimal digits.
    pub raft_id: Option<String>,
    /// The newest term that the replica has seen.
    pub term: u64,
    /// The stored commit index; the actual commit index may be higher.
    pub commit: u64,
    /// The first index still in the log.
    pub first_index: u64,
    /// The last entry, as far as the log could be read.
    pub last_index: u64,
    /// The term of that entry.
    pub last_term: u64,
    /// The offset up to which the last segment is known to be synced.
    pub synced_offset: u64,
    /// The last index in the newest intact snapshot.
    pub snapshot_index: Option<u64>,
    /// The result for each file.
    pub files: Vec<FileReport>,
}

/// The reason a directory could not be verified.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// A replica is running on the directory, and its writes would look like damage.
    #[error("{} is in use by another process", dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// A read failed.
    #[error("cannot read {}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The log cannot be checked.
    #[error(transparent)]
    Log(#[from] WalError),
    /// There is no replica in the directory.
    #[error("{} holds no replica", dir.display())]
    NothingThere {
        /// The directory.
        dir: PathBuf,
    },
}

impl Report {
    /// The corrupt files, each with the offset and the reason.
    pub fn damages(&self) -> impl Iterator<Item = (&FileReport, u64, &str)> {
        self.files.iter().filter_map(|file| match &file.verdict {
            Verdict::Damaged { offset, reason } => Some((file, *offset, reason.as_str())),
            Verdict::Harmless { .. } | Verdict::Sound | Verdict::Unknown { .. } => None,
        })
    }
}

/// Reads every file of the replica in `dir` from front to back.
///
/// # Errors
///
/// [`VerifyError`]; damage is not an error, but part of the report.
pub fn verify(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Report, VerifyError> {
    let io = |source| VerifyError::Io { path: dir.to_path_buf(), source };
    let taken = disk.try_lock_shared(&dir.join("lock")).map_err(io)?;
    let _shared = taken.ok_or_else(|| VerifyError::InUse { dir: dir.to_path_buf() })?;
    let log = wal::verify(disk, dir)?;
    let has_log = log.identity.is_some() || !log.files.is_empty();
    let mut report = Report::new(dir, &log);
    report.files.extend(log.files.iter().cloned());
    report.bootstrap(&log);
    let newest = report.others(disk, &log).map_err(io)?;
    // A rejoining replica may have nothing but the rejoin file.
    let rejoins = disk.list(dir).map_err(io)?.contains(&dir.join("rejoin"));
    if !has_log && !rejoins && report.files.is_empty() {
        return Err(VerifyError::NothingThere { dir: dir.to_path_buf() });
    }
    report.check_consistency(&log, newest.as_ref());
    let fine = |file: &FileReport| {
        matches!(file.verdict, Verdict::Sound | Verdict::Harmless { .. })
            || file.kind == FileKind::Other
    };
    report.sound = report.files.iter().all(fine);
    Ok(report)
}

impl Report {
    fn new(dir: &Path, log: &LogReport) -> Self {
        let identity = log.identity.as_ref();
        Self {
            dir: dir.to_path_buf(),
            sound: false,
            cluster: identity.map(|identity| identity.cluster),
            node: identity.map(|identity| identity.node.clone()),
            raft_id: identity.map(|identity| format!("{:016x}", identity.raft_id)),
            term: log.hard_state.term,
            commit: log.hard_state.commit,
            first_index: log.compaction.index + 1,
            last_index: log.last.index,
            last_term: log.last.term,
            synced_offset: log.synced_offset,
            snapshot_index: None,
            files: Vec::new(),
        }
    }

    /// Checks the initial members, without which the replica does not start.
    fn bootstrap(&mut self, log: &LogReport) {
        if log.identity.is_none() {
            return;
        }
        let verdict = match Bootstrap::decode(&log.bootstrap) {
            Ok(_) => return,
            Err(_) if log.bootstrap.is_empty() => Verdict::Harmless {
                offset: 0,
                reason: "the directory was not completely created; a start completes it".to_owned(),
            },
            Err(error) => Verdict::Damaged {
                offset: 0,
                reason: format!("the initial members cannot be read: {error}"),
            },
        };
        let file = self.dir.join("meta");
        let kind = FileKind::Metadata;
        let content = "first members".to_owned();
        self.files.push(FileReport { file, kind, bytes: 0, content, verdict });
    }

    /// Checks snapshots and all other files. Returns the newest intact snapshot.
    fn others(
        &mut self,
        disk: &Arc<dyn Disk>,
        log: &LogReport,
    ) -> std::io::Result<Option<Snapshot>> {
        let read_only: Arc<dyn Disk> = Arc::new(ReadOnlyDisk(Arc::clone(disk)));
        let cluster = log.identity.as_ref().map(|identity| identity.cluster);
        let mut newest: Option<Snapshot> = None;
        for file in disk.list(&self.dir)? {
            let name = file.file_name().map(|name| name.to_string_lossy().into_owned());
            let name = name.unwrap_or_default();
            if self.files.iter().any(|report| report.file == file)
                || UNREPORTED.contains(&name.as_str())
                || name == "meta"
            {
                continue;
            }
            let bytes = read_only.open(&file, OpenMode::Reading).and_then(|file| file.len());
            let bytes = bytes.unwrap_or(0);
            let condemned = if name == condemned::FILE {
                condemned::read(read_only.as_ref(), &self.dir)?
            } else {
                None
            };
            let (kind, content, verdict) = match cluster {
                _ if condemned.is_some() => {
                    let reason = condemned.unwrap_or_default();
                    (FileKind::Metadata, String::new(), Verdict::Damaged { offset: 0, reason })
                }
                Some(cluster) if name.ends_with(".snapshot") => {
                    let files = SnapshotFiles::new(Arc::clone(&read_only), &self.dir, cluster);
                    let (content, verdict) = match files.verify(&file) {
                        Ok(snapshot) => {
                            let content = state(&snapshot);
                            if newest
                                .as_ref()
                                .is_none_or(|it| it.point.index < snapshot.point.index)
                            {
                                newest = Some(snapshot);
                            }
                            (content, Verdict::Sound)
                        }
                        Err(error) => (String::new(), verdict_of(error)),
                    };
                    (FileKind::Snapshot, content, verdict)
                }
                _ => (FileKind::Other, String::new(), stray(&name)),
            };
            self.files.push(FileReport { file, kind, bytes, content, verdict });
        }
        Ok(newest)
    }

    /// Checks that the files are consistent with each other.
    fn check_consistency(&mut self, log: &LogReport, newest: Option<&Snapshot>) {
        self.snapshot_index = newest.map(|newest| newest.point.index);
        let compacted = log.compaction.index;
        let needed = log.identity.is_some() && compacted > Bootstrap::INDEX;
        if needed && newest.is_none_or(|newest| newest.point.index < compacted) {
            let reason = format!(
                "the log begins after entry {compacted}, and no intact snapshot covers the earlier entries"
            );
            let verdict = Verdict::Damaged { offset: 0, reason };
            let file = self.dir.join("*.snapshot");
            let kind = FileKind::Snapshot;
            self.files.push(FileReport { file, kind, bytes: 0, content: String::new(), verdict });
        }
    }
}

fn state(snapshot: &Snapshot) -> String {
    let members = snapshot.membership.members().count();
    let index = snapshot.point.index;
    let term = snapshot.point.term;
    format!("state after entry {index} of term {term}, {members} members")
}

/// The verdict for a file that holds no replica state.
fn stray(name: &str) -> Verdict {
    let reason = match name {
        "rejoin" => "the replica is rejoining because it may have lost writes",
        "unsynced" => "marks unsynced writes; also present while the replica runs",
        _ if name.ends_with(".aside") => "quarantined until the replica has rejoined",
        _ if wal::is_index(Path::new(name)) => "an index that is not in use",
        _ if TEMP_FILES.contains(&name) => {
            "left by an interrupted write; the next start removes it"
        }
        _ => "not a replica file; ignored",
    };
    Verdict::Harmless { offset: 0, reason: reason.to_owned() }
}

fn verdict_of(error: SnapshotError) -> Verdict {
    match error {
        SnapshotError::Corrupt { offset, reason, .. } => Verdict::Damaged { offset, reason },
        SnapshotError::Io { source, .. } if source.kind() == ErrorKind::UnexpectedEof => {
            Verdict::Damaged { offset: 0, reason: "it is truncated".to_owned() }
        }
        error @ (SnapshotError::Foreign { .. }
        | SnapshotError::Io { .. }
        | SnapshotError::Missing { .. }
        | SnapshotError::NewerFormat { .. }) => Verdict::Unknown { reason: error.to_string() },
    }
}
