//! Verifies a WAL without opening it, and locates any corruption.
//!
//! Opening skips indexed segments and stops at the first damage. Verification reads every record
//! and continues file by file, so that an operator sees all of it. Both use the same reader, so
//! they describe a problem in the same way.
//!
//! Pure, except that it reads the disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::disk::Disk;
use super::error::WalError;
use super::index;
use super::metadata::{MetadataFile, SlotContents, SlotState};
use super::read_only::ReadOnlyDisk;
use super::recovery::{self, Survey};
use super::replay::Replay;
use super::segment::{START, Segment, offset_of};
use super::{HardState, Identity, Point};

/// The type of a file in a replica's directory.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FileKind {
    /// An index file, which can be rebuilt, or a file that is not part of the replica.
    Other,
    /// The metadata file, which holds the term, vote and identity.
    Metadata,
    /// A WAL segment.
    Segment,
    /// A snapshot of the state machine.
    Snapshot,
}

/// The result of verifying a file.
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
#[serde(rename_all = "lowercase", tag = "verdict")]
pub enum Verdict {
    /// The file is intact.
    Sound,
    /// The file has a harmless defect that the next start repairs.
    Harmless {
        /// The byte offset of the defect.
        offset: u64,
        /// A description of the defect.
        reason: String,
    },
    /// Data is corrupt or missing. The replica does not start once it has found this.
    Damaged {
        /// The byte offset at which the damage starts.
        offset: u64,
        /// A description of the damage.
        reason: String,
    },
    /// The file cannot be verified: it belongs to another directory, has a newer format, or is
    /// unreadable.
    Unknown {
        /// Why the file cannot be verified.
        reason: String,
    },
}

/// The verification report for one file.
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
pub struct FileReport {
    /// The file's path; `*` stands for an unknown part of the name of a missing file.
    pub file: PathBuf,
    /// The file's type.
    pub kind: FileKind,
    /// The file's size; 0 if it is missing.
    pub bytes: u64,
    /// A human-readable summary of the file's contents.
    pub content: String,
    /// Whether the file is intact.
    #[serde(flatten)]
    pub verdict: Verdict,
}

/// The verification report for a WAL directory.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct LogReport {
    /// The metadata file, and the segments with their index files, in order.
    pub files: Vec<FileReport>,
    /// The owner of the WAL, if the metadata is readable.
    pub identity: Option<Identity>,
    /// The stored Raft hard state.
    pub hard_state: HardState,
    /// The last compacted entry.
    pub compaction: Point,
    /// The last entry, as far as the log could be read.
    pub last: Point,
    /// The offset up to which the last segment is known to be synced; a lower bound.
    pub synced_offset: u64,
    /// The bootstrap blob.
    pub bootstrap: Bytes,
}

impl LogReport {
    /// Whether every file could be verified and none is damaged.
    pub fn is_sound(&self) -> bool {
        let fine = |verdict: &Verdict| matches!(verdict, Verdict::Sound | Verdict::Harmless { .. });
        self.files.iter().all(|file| fine(&file.verdict))
    }
}

/// Reads the whole WAL in `dir` and reports all damage. Writes nothing, and does not check whether
/// a process is using it.
///
/// # Errors
///
/// [`WalError::Io`]: the directory cannot be read.
pub fn verify(disk: &Arc<dyn Disk>, dir: &Path) -> Result<LogReport, WalError> {
    let disk = ReadOnlyDisk(Arc::clone(disk));
    let files = recovery::segment_files(&recovery::list(&disk, dir)?);
    let mut report = LogReport::default();
    let metadata = match MetadataFile::load(&disk, dir) {
        Ok(Some(metadata)) => metadata,
        Ok(None) if files.is_empty() => return Ok(report),
        Ok(None) => {
            let file = dir.join("meta");
            let offset = 0;
            let reason = "the metadata is missing or empty, but segments exist".to_owned();
            report.push_error(
                &disk,
                FileKind::Metadata,
                WalError::Corrupt { file, offset, reason },
            );
            return Ok(report);
        }
        Err(error) => {
            report.push_error(&disk, FileKind::Metadata, error);
            return Ok(report);
        }
    };
    let contents = metadata.contents();
    report.identity = Some(contents.identity.clone());
    report.hard_state = contents.hard_state;
    report.compaction = contents.compaction;
    report.bootstrap = contents.bootstrap.clone();
    report.synced_offset = u64::from(contents.tail.offset);
    report.last = contents.compaction;
    report.metadata(&disk, dir, contents)?;
    match recovery::survey(&disk, dir, &files, contents, 0) {
        Ok(survey) => report.log(&disk, &survey, contents)?,
        // It is unknown which files belong to the WAL, but each can be verified individually.
        Err(error) => {
            report.push_error(&disk, FileKind::Segment, error);
            let open = |path: &PathBuf| Segment::open(&disk, path, &contents.identity).ok();
            for segment in files.iter().filter_map(open) {
                let mut replay = Replay::after(segment.before);
                report.segment(&mut replay, &segment, contents);
            }
        }
    }
    Ok(report)
}

impl LogReport {
    fn metadata(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        contents: &SlotContents,
    ) -> Result<(), WalError> {
        let slots = MetadataFile::describe(disk, dir)?;
        let HardState { term, commit, .. } = contents.hard_state;
        let generation = slots.iter().map(|slot| match slot {
            SlotState::Valid { generation } => *generation,
            SlotState::Bad | SlotState::Empty => 0,
        });
        let generation = generation.max().unwrap_or(0);
        let verdict = match slots.iter().position(|slot| *slot == SlotState::Bad) {
            Some(slot) => Verdict::Harmless {
                offset: MetadataFile::slot_offset(slot),
                reason: "one slot is bad, as after a torn write; the other one is used".to_owned(),
            },
            None => Verdict::Sound,
        };
        let content = format!("generation {generation}, term {term}, commit {commit}");
        self.push(disk, dir.join("meta"), FileKind::Metadata, content, verdict);
        Ok(())
    }

    fn log(
        &mut self,
        disk: &dyn Disk,
        survey: &Survey,
        contents: &SlotContents,
    ) -> Result<(), WalError> {
        let mut replay = Replay::after(contents.compaction);
        let mut whole: bool = true;
        let mut sealed: Option<Segment> = None;
        for listed in &survey.segments {
            let segment = Segment::open(disk, &listed.path, &contents.identity)?;
            if let Some(sealed) = sealed.as_ref().filter(|_| whole)
                && let Err(error) = replay.check_sealed(sealed, &segment)
            {
                whole = false;
                self.push_error(disk, FileKind::Segment, error);
            }
            if !whole || sealed.is_none() {
                // After a damaged segment, verify this one independently of it.
                replay = Replay::after(segment.before);
            }
            whole &= self.segment(&mut replay, &segment, contents);
            self.index(disk, &segment, &replay);
            sealed = Some(segment);
        }
        if let Some(active) = sealed.filter(|_| whole)
            && let Err(error) = replay.check_end(&active, contents)
        {
            self.push_error(disk, FileKind::Segment, error);
        }
        if replay.table.last().index >= self.last.index {
            self.last = replay.table.last();
        }
        for path in &survey.leftovers {
            let reason = "left over; the next start deletes it".to_owned();
            let verdict = Verdict::Harmless { offset: 0, reason };
            self.push(disk, path.clone(), FileKind::Segment, String::new(), verdict);
        }
        Ok(())
    }

    /// Compares the index file of a segment, if it has one, with the records that were just read.
    fn index(&mut self, disk: &dyn Disk, segment: &Segment, replay: &Replay) {
        let path = index::path_of(&segment.path);
        if disk.open(&path, super::OpenMode::Reading).is_err() {
            return;
        }
        let verdict = if index::read(disk, segment).as_ref() == Some(&replay.outline) {
            Verdict::Sound
        } else {
            Verdict::Harmless {
                offset: 0,
                reason: "it does not match its segment, from which it is rebuilt".to_owned(),
            }
        };
        let content = "index of the segment".to_owned();
        self.push(disk, path, FileKind::Other, content, verdict);
    }

    /// Reads the records of a segment and returns whether they are intact.
    fn segment(&mut self, replay: &mut Replay, segment: &Segment, contents: &SlotContents) -> bool {
        replay.torn = 0;
        let read = replay.segment(segment, contents);
        let first = segment.name.first_index;
        let last = replay.table.last().index;
        let content = if offset_of(replay.offset) > offset_of(START) {
            format!("entries {first} to {last}")
        } else {
            "no entries".to_owned()
        };
        let bytes = u64::from(segment.allocated);
        let file = segment.path.clone();
        let kind = FileKind::Segment;
        let whole = read.is_ok();
        let verdict = match read {
            Err(error) => Verdict::of(error),
            Ok(()) if replay.torn > 0 => Verdict::Harmless {
                offset: u64::from(replay.offset),
                reason: format!(
                    "{} bytes of a torn write that was never acknowledged; the next start truncates them",
                    replay.torn
                ),
            },
            Ok(()) => Verdict::Sound,
        };
        self.files.push(FileReport { file, kind, bytes, content, verdict });
        whole
    }

    /// Adds an error about a file to the report.
    fn push_error(&mut self, disk: &dyn Disk, kind: FileKind, error: WalError) {
        let file = match &error {
            WalError::Corrupt { file, .. }
            | WalError::DuplicateSegment { file, .. }
            | WalError::Foreign { file, .. }
            | WalError::Io { file, .. }
            | WalError::MissingSegment { file }
            | WalError::MisnamedSegment { file, .. }
            | WalError::NewerFormat { file, .. } => file.clone(),
            WalError::BelowCommit { .. }
            | WalError::Compacted { .. }
            | WalError::Gap { .. }
            | WalError::Locked { .. }
            | WalError::NoSpace { .. }
            | WalError::OutOfRange { .. }
            | WalError::Poisoned { .. }
            | WalError::TooLarge { .. } => PathBuf::new(),
        };
        self.push(disk, file, kind, String::new(), Verdict::of(error));
    }

    fn push(
        &mut self,
        disk: &dyn Disk,
        file: PathBuf,
        kind: FileKind,
        content: String,
        verdict: Verdict,
    ) {
        let bytes = disk.open(&file, super::OpenMode::Reading).and_then(|file| file.len());
        let bytes = bytes.unwrap_or(0);
        self.files.push(FileReport { file, kind, bytes, content, verdict });
    }
}

impl Verdict {
    /// Converts an error about a file, omitting the recovery advice in its message.
    fn of(error: WalError) -> Self {
        match error {
            WalError::Corrupt { offset, reason, .. } => Self::Damaged { offset, reason },
            WalError::DuplicateSegment { other, .. } => Self::Damaged {
                offset: 0,
                reason: format!("it is the same segment as {}", other.display()),
            },
            WalError::MissingSegment { .. } => {
                Self::Damaged { offset: 0, reason: "it is missing".to_owned() }
            }
            WalError::MisnamedSegment { found, .. } => {
                Self::Damaged { offset: 0, reason: format!("it was renamed: it is {found}") }
            }
            WalError::Foreign { found, .. } => {
                Self::Unknown { reason: format!("it belongs to {found}") }
            }
            WalError::Io { operation, source, .. }
                if source.kind() == io::ErrorKind::UnexpectedEof =>
            {
                let reason = format!("it is truncated: cannot {operation} it");
                Self::Damaged { offset: 0, reason }
            }
            error @ (WalError::BelowCommit { .. }
            | WalError::Compacted { .. }
            | WalError::Gap { .. }
            | WalError::Io { .. }
            | WalError::Locked { .. }
            | WalError::NewerFormat { .. }
            | WalError::NoSpace { .. }
            | WalError::OutOfRange { .. }
            | WalError::Poisoned { .. }
            | WalError::TooLarge { .. }) => Self::Unknown { reason: error.to_string() },
        }
    }
}
