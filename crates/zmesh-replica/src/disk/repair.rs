//! Plans and applies repairs to a corrupt directory.
//!
//! Nothing is ever deleted: files that prevent a start are renamed. Data that may have been
//! acknowledged is discarded only with the caller's explicit consent. A replica that has lost such
//! data must not vote under its old Raft id, so most corruption requires rejoining as a new member.
//! A replica whose WAL was truncated rejoins automatically at startup.
//!
//! Pure except for disk access.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;

use zmesh_storage::__private::original_segment_name;

use super::unsynced_mark;
use super::verify::{Report, VerifyError, verify};
use crate::wal::{Disk, FileKind, OpenMode, Verdict};

/// Bytes that are copied at a time.
const COPY_BYTES: usize = 1 << 20;
/// Maximum number of names tried for a quarantined file.
const NAMES_MAX: u32 = 10_000;

/// One action of a repair.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase", tag = "action")]
pub enum Action {
    /// Overwrite the end of the last segment with zeros, after copying it. The entries there are
    /// lost; they may have been acknowledged.
    Cut {
        /// The segment.
        file: PathBuf,
        /// The offset at which the corruption starts.
        offset: u64,
        /// The name of the copy.
        copy: PathBuf,
        /// The reason.
        reason: String,
    },
    /// Quarantine a file by renaming it, so that no replica uses it.
    Aside {
        /// The file.
        file: PathBuf,
        /// The new name.
        to: PathBuf,
        /// The reason.
        reason: String,
    },
    /// Restore the original name of a renamed file.
    Rename {
        /// The file.
        file: PathBuf,
        /// The original name, derived from the file's content.
        to: PathBuf,
    },
    /// This file cannot be repaired.
    Hopeless {
        /// The file.
        file: PathBuf,
        /// The reason.
        reason: String,
    },
}

/// The reason a repair failed or was only partially applied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// A replica is running on the directory.
    #[error("{} is in use by another process", dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// A file operation failed. Earlier actions remain applied, and the repair can be repeated.
    #[error("cannot {operation} {}: {source}", file.display())]
    Io {
        /// The operation.
        operation: &'static str,
        /// The file.
        file: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The directory cannot be checked.
    #[error(transparent)]
    Verify(#[from] VerifyError),
}

impl Action {
    /// Whether the action can be applied.
    pub const fn is_possible(&self) -> bool {
        !matches!(self, Self::Hopeless { .. })
    }
}

/// Plans a repair of the corruption in `report`. If `may_cut` is true, the plan may discard entries
/// that may have been acknowledged.
///
/// # Errors
///
/// [`RepairError::Io`]: the directory cannot be read.
pub fn plan_repair(
    disk: &Arc<dyn Disk>,
    report: &Report,
    may_cut: bool,
) -> Result<Vec<Action>, RepairError> {
    let io = io_error("list", &report.dir);
    let names = disk.list(&report.dir).map_err(io)?;
    let mut plan = RepairPlan { disk: disk.as_ref(), report, names, may_cut, actions: Vec::new() };
    for (file, offset, reason) in report.damages() {
        let action = match file.kind {
            FileKind::Snapshot => plan.snapshot(&file.file, reason),
            FileKind::Segment => plan.segment(&file.file, offset, reason),
            FileKind::Metadata | FileKind::Other => hopeless(&file.file, reason),
        };
        plan.actions.push(action);
    }
    Ok(plan.actions)
}

/// Applies the possible actions of a plan, and verifies the directory again.
///
/// # Errors
///
/// [`RepairError`]; planning and applying again resumes the repair.
pub fn apply_repair(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    actions: &[Action],
) -> Result<Report, RepairError> {
    let lock = dir.join("lock");
    let taken = disk.try_lock(&lock).map_err(io_error("lock", &lock))?;
    let held = taken.ok_or_else(|| RepairError::InUse { dir: dir.to_path_buf() })?;
    for action in actions {
        match action {
            Action::Cut { file, offset, copy, .. } => {
                duplicate(disk.as_ref(), file, copy)?;
                // Mark the directory before discarding data, so that the replica rejoins if there
                // are other members.
                unsynced_mark::doubt(disk.as_ref(), dir).map_err(io_error("mark", dir))?;
                zero(disk.as_ref(), file, *offset)?;
            }
            Action::Aside { file, to, .. } | Action::Rename { file, to } => {
                disk.rename(file, to).map_err(io_error("rename", file))?;
            }
            Action::Hopeless { .. } => {}
        }
    }
    disk.sync_dir(dir).map_err(io_error("sync", dir))?;
    drop(held);
    Ok(verify(disk, dir)?)
}

/// An unused quarantine name in the same directory as `path`: `NAME.damaged-1`, `NAME.damaged-2`
/// and so on.
pub fn name_aside(path: &Path, is_taken: impl Fn(&Path) -> bool) -> PathBuf {
    let name = |number: u32| {
        let mut name = path.file_name().unwrap_or_default().to_os_string();
        name.push(format!(".damaged-{number}"));
        path.with_file_name(name)
    };
    let free = (1..NAMES_MAX).map(name).find(|name| !is_taken(name));
    free.unwrap_or_else(|| name(NAMES_MAX))
}

struct RepairPlan<'a> {
    disk: &'a dyn Disk,
    report: &'a Report,
    names: Vec<PathBuf>,
    may_cut: bool,
    actions: Vec<Action>,
}

impl RepairPlan<'_> {
    /// Plans the repair of a damaged snapshot. It can be quarantined if the log is complete, or
    /// continues from an intact snapshot.
    fn snapshot(&self, file: &Path, reason: &str) -> Action {
        let reaches = match self.report.snapshot_index {
            Some(index) => index + 1 >= self.report.first_index,
            None => self.report.has_complete_log(),
        };
        if !reaches || !self.names.iter().any(|name| name == file) {
            return hopeless(file, reason);
        }
        let file = file.to_path_buf();
        let reason = reason.to_owned();
        let to = name_aside(&file, |name| self.names.iter().any(|taken| taken == name));
        Action::Aside { file, to, reason }
    }

    fn segment(&self, file: &Path, offset: u64, reason: &str) -> Action {
        if let Some(name) = original_segment_name(self.disk, file) {
            let to = file.with_file_name(name);
            return if self.names.contains(&to) {
                hopeless(file, reason)
            } else {
                Action::Rename { file: file.to_path_buf(), to }
            };
        }
        let segments = self.report.files.iter().filter(|it| it.kind == FileKind::Segment);
        let is_last = segments.map(|it| &it.file).max().is_some_and(|last| last == file);
        let only =
            self.report.damages().filter(|(it, ..)| it.kind == FileKind::Segment).count() == 1;
        let is_above = self.report.last_index >= self.report.commit;
        if !(is_last && only && is_above && offset >= self.report.synced_offset) {
            return hopeless(file, reason);
        }
        if !self.may_cut {
            let reason = format!(
                "{reason}; it is past the stored commit index (entry {}), and can be cut with \
                 --cut-unsynced if there is no other member: entries after {} are lost then, and may \
                 have been acknowledged",
                self.report.commit, self.report.last_index
            );
            return hopeless(file, &reason);
        }
        let copy = name_aside(file, |name| self.names.iter().any(|taken| taken == name));
        let file = file.to_path_buf();
        let reason = reason.to_owned();
        Action::Cut { file, offset, copy, reason }
    }
}

fn hopeless(file: &Path, reason: &str) -> Action {
    Action::Hopeless { file: file.to_path_buf(), reason: reason.to_owned() }
}

/// Copies a file, durably.
fn duplicate(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), RepairError> {
    let source = disk.open(from, OpenMode::Reading).map_err(io_error("open", from))?;
    let target = disk.open(to, OpenMode::CreateNew).map_err(io_error("create", to))?;
    let length = source.len().map_err(io_error("read", from))?;
    let mut offset = 0;
    while offset < length {
        let bytes = usize::try_from(length - offset).unwrap_or(usize::MAX).min(COPY_BYTES);
        let mut data = vec![0; bytes];
        source.read_at(&mut data, offset).map_err(io_error("read", from))?;
        target.write_at(&data, offset).map_err(io_error("write", to))?;
        offset += bytes as u64;
    }
    target.sync_data().map_err(io_error("sync", to))
}

/// Overwrites a file with zeros from `offset` on, back to front, so that after an interruption the
/// remaining corruption is still detected at the same offset.
fn zero(disk: &dyn Disk, path: &Path, offset: u64) -> Result<(), RepairError> {
    static ZEROS: [u8; COPY_BYTES] = [0; COPY_BYTES];
    let file = disk.open(path, OpenMode::Existing).map_err(io_error("open", path))?;
    let mut end = file.len().map_err(io_error("read", path))?;
    while end > offset {
        let bytes = (end - offset).min(COPY_BYTES as u64);
        let zeros = &ZEROS[..usize::try_from(bytes).unwrap_or(COPY_BYTES)];
        file.write_at(zeros, end - bytes).map_err(io_error("write", path))?;
        end -= bytes;
    }
    file.sync_data().map_err(io_error("sync", path))
}

fn io_error(operation: &'static str, file: &Path) -> impl Fn(io::Error) -> RepairError {
    move |source| RepairError::Io { operation, file: file.to_path_buf(), source }
}

impl Report {
    /// Whether the log has never been compacted.
    fn has_complete_log(&self) -> bool {
        self.first_index <= crate::consensus::membership::Bootstrap::INDEX + 1
    }

    /// Whether the replica was stopped permanently because its state was corrupt.
    pub fn is_condemned(&self) -> bool {
        let is_it = |file: &&crate::wal::FileReport| {
            file.file.file_name().is_some_and(|name| name == super::condemned::FILE)
                && matches!(file.verdict, Verdict::Damaged { .. })
        };
        self.files.iter().any(|file| is_it(&file))
    }
}
