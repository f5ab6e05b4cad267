//! Opens a WAL: finds its files, verifies them and locates the end of the log.
//!
//! Except for derived data and the files of a new WAL, nothing is written until the
//! [replay](super::replay) has succeeded. Recovery then zeroes a torn tail, deletes the leftovers
//! of an interrupted rotation or compaction, and syncs the rest.
//!
//! After a killed process or a failed sync, some bytes may exist only in the page cache. They are
//! treated as new writes: rewritten and synced before they are reported to the caller.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::checkpoint;
use super::disk::{Disk, OpenMode};
use super::error::{WalError, is_full};
use super::index;
use super::lock::DirectoryLock;
use super::metadata::{MetadataFile, SlotContents, WalTail};
use super::read_only::ReadOnlyDisk;
use super::record::{Step, Walk};
use super::replay::{Replay, ReplayBasis, Replayed, replay};
use super::rescan;
use super::sealed::Sealed;
use super::segment::{self, ListedSegment, START, Segment, SegmentName, offset_of};
use super::tail_cache::TailCache;
use super::zeros;
use super::{Identity, Options, Recovered, Wal};

/// Chunk size for rewriting unsynced records.
const REWRITE_BYTES: usize = 1 << 20;

/// Converts a segment size to the 32 bits that the format allows.
pub(super) fn segment_bytes(bytes: u64) -> Result<u32, WalError> {
    let bytes_max = u64::from(u32::MAX);
    u32::try_from(bytes).map_err(|_| WalError::TooLarge { bytes, bytes_max })
}

/// Implements [`Wal::open`].
pub(super) fn open(
    disk: Arc<dyn Disk>,
    dir: &Path,
    options: Options,
    identity: Identity,
) -> Result<(Wal, Recovered), WalError> {
    disk.create_dir(dir).map_err(WalError::io("create", dir))?;
    let lock = DirectoryLock::take(&*disk, dir)?;
    // Some file systems have no permissions, and the data must still open there.
    if let Err(error) = disk.make_private(dir) {
        tracing::warn!(dir = %dir.display(), %error, "other users may be able to read this directory");
    }
    let all = list(&*disk, dir)?;
    let files = segment_files(&all);
    let (mut metadata, created) = load_or_create(&*disk, dir, identity, &files)?;
    let trust = trust(&*disk, dir, &all, metadata.contents());
    let Survey { mut segments, leftovers } = if created {
        Survey::default()
    } else {
        survey(&*disk, dir, &files, metadata.contents(), trust.first_opened())?
    };
    if created {
        segments.push(first_segment(&*disk, dir, &options, &mut metadata)?);
    }
    let Replayed { replay, sealed, active } =
        replay(&*disk, &segments, metadata.contents(), trust)?;
    metadata.make_durable()?;
    rewrite(&active, metadata.contents().tail.offset, replay.offset)?;
    let torn_bytes = cut(&active, &replay)?;
    let has_space = fill_holes(&active)?;
    active.file.sync_data().map_err(WalError::io("sync", &active.path))?;
    delete(&*disk, dir, &leftovers)?;
    delete_unused(&*disk, dir, &all, &sealed);
    // This also repairs a slot that a torn write left invalid.
    let tail = WalTail { sequence: active.name.sequence, offset: replay.offset };
    metadata.store(SlotContents { tail, ..metadata.contents().clone() })?;
    reserve(&*disk, dir, options.reserve_bytes)?;
    let last = replay.table.last();
    let recovered = Recovered {
        first_index: replay.table.base().index + 1,
        last_index: last.index,
        last_term: last.term,
        hard_state: metadata.contents().hard_state,
        created,
        torn_bytes,
    };
    let wal = assemble(disk, dir, lock, options, metadata, Replayed { replay, sealed, active });
    Ok((Wal { has_space, ..wal }, recovered))
}

/// Implements [`Wal::open_read_only`].
pub(super) fn open_read_only(disk: Arc<dyn Disk>, dir: &Path) -> Result<Option<Wal>, WalError> {
    let disk: Arc<dyn Disk> = Arc::new(ReadOnlyDisk(disk));
    let lock = DirectoryLock::take(&*disk, dir)?;
    let metadata = MetadataFile::load(&*disk, dir)?.filter(|it| it.contents().is_finished());
    let Some(metadata) = metadata else { return Ok(None) };
    let all = list(&*disk, dir)?;
    let files = segment_files(&all);
    let trust = trust(&*disk, dir, &all, metadata.contents());
    let segments = survey(&*disk, dir, &files, metadata.contents(), trust.first_opened())?.segments;
    let replayed = replay(&*disk, &segments, metadata.contents(), trust)?;
    Ok(Some(assemble(disk, dir, lock, Options::default(), metadata, replayed)))
}

fn assemble(
    disk: Arc<dyn Disk>,
    dir: &Path,
    lock: DirectoryLock,
    options: Options,
    metadata: MetadataFile,
    replayed: Replayed,
) -> Wal {
    let Replayed { replay, sealed, active } = replayed;
    Wal {
        disk,
        dir: dir.to_path_buf(),
        options,
        metadata,
        sealed,
        active,
        outline: replay.outline,
        synced_index: replay.table.last().index,
        table: replay.table,
        window: TailCache::new(options.window_bytes_max),
        offset: replay.offset,
        synced_offset: replay.offset,
        buffer: Vec::new(),
        unfinished: replay.offset,
        prepared: None,
        segment_start: None,
        has_space: false,
        free_bytes_min: 0,
        gauge: Default::default(),
        poison: None,
        _lock: lock,
    }
}

/// The files in `dir`, sorted.
pub(super) fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, WalError> {
    disk.list(dir).map_err(WalError::io("list", dir))
}

/// The files that have the segment extension.
pub(super) fn segment_files(files: &[PathBuf]) -> Vec<PathBuf> {
    files.iter().filter(|path| SegmentName::is_segment(path)).cloned().collect()
}

/// The derived data in a directory with these `files` that spares the replay some work.
fn trust(disk: &dyn Disk, dir: &Path, files: &[PathBuf], contents: &SlotContents) -> ReplayBasis {
    if files.binary_search(&rescan::path(dir)).is_ok() {
        return ReplayBasis::Nothing;
    }
    checkpoint::read(disk, dir, files, contents)
        .map_or(ReplayBasis::Indexes, ReplayBasis::Checkpoint)
}

/// Returns the metadata and whether the WAL is new.
fn load_or_create(
    disk: &dyn Disk,
    dir: &Path,
    identity: Identity,
    files: &[PathBuf],
) -> Result<(MetadataFile, bool), WalError> {
    match MetadataFile::load(disk, dir)? {
        // Creation of this WAL never completed, so no caller has used it. Recreate its files,
        // because after a failed directory sync the OS may wrongly consider their directory entries
        // durable.
        Some(unfinished) if !unfinished.contents().is_finished() => {
            let leftovers = survey(disk, dir, files, unfinished.contents(), 0)?.leftovers;
            delete(disk, dir, &leftovers)?;
            Ok((MetadataFile::create(disk, dir, identity)?, true))
        }
        Some(metadata) if metadata.contents().identity == identity => Ok((metadata, false)),
        Some(metadata) => Err(WalError::Foreign {
            file: metadata.path().to_path_buf(),
            found: metadata.contents().identity.to_string(),
            expected: identity.to_string(),
        }),
        None if files.is_empty() => Ok((MetadataFile::create(disk, dir, identity)?, true)),
        None => Err(WalError::Corrupt {
            file: dir.join("meta"),
            offset: 0,
            reason: "the metadata is missing or empty, but segments exist".to_owned(),
        }),
    }
}

/// The segment files of a directory, classified.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The segments in use, in order and without gaps.
    pub(super) segments: Vec<ListedSegment>,
    /// Segments that were already compacted, or created but never used.
    pub(super) leftovers: Vec<PathBuf>,
}

/// Classifies segment files by their headers. Those in use below the sequence number `first_opened`
/// are known by their names.
pub(super) fn survey(
    disk: &dyn Disk,
    dir: &Path,
    files: &[PathBuf],
    contents: &SlotContents,
    first_opened: u32,
) -> Result<Survey, WalError> {
    let mut survey = Survey::default();
    for path in files {
        if let Some(SegmentName { sequence, .. }) = SegmentName::of(path)
            && (contents.first_sequence..first_opened).contains(&sequence)
        {
            survey.segments.push(ListedSegment { path: path.clone(), sequence });
            continue;
        }
        let segment = match Segment::open(disk, path, &contents.identity) {
            Ok(segment) => segment,
            Err(WalError::MisnamedSegment { found, .. }) if files.contains(&dir.join(&found)) => {
                let file = path.clone();
                let other = dir.join(found);
                return Err(WalError::DuplicateSegment { file, other });
            }
            Err(WalError::Corrupt { .. })
                if may_be_unused(files, path, contents) && is_unfinished(disk, path)? =>
            {
                survey.leftovers.push(path.clone());
                continue;
            }
            Err(error) => return Err(error),
        };
        let sequence = segment.name.sequence;
        if sequence < contents.first_sequence {
            survey.leftovers.push(path.clone());
        } else if sequence > contents.tail.sequence {
            check_unused(&segment)?;
            survey.leftovers.push(path.clone());
        } else {
            survey.segments.push(ListedSegment { path: segment.path, sequence });
        }
    }
    remove_resurrected(disk, &mut survey, &contents.identity)?;
    check_sequence(dir, &survey.segments, contents)?;
    Ok(survey)
}

/// Whether the log does not need a file: by its name, it is the next segment or a compacted one, or
/// another file may be the segment of that number.
fn may_be_unused(files: &[PathBuf], path: &Path, contents: &SlotContents) -> bool {
    SegmentName::is_next(path, contents.tail.sequence)
        || SegmentName::of(path).is_some_and(|name| name.sequence < contents.first_sequence)
        || has_duplicate(files, path)
}

/// Whether another file has the same sequence number.
fn has_duplicate(files: &[PathBuf], path: &Path) -> bool {
    let mut others = files.iter().filter(|other| *other != path);
    others.any(|other| SegmentName::is_same_sequence(other, path))
}

/// Removes deleted segments that have reappeared from the segment list. If a directory sync failed,
/// a crash can undo the deletion of a leftover segment whose sequence number has since been reused.
/// The leftover is recognizable because it has no records.
fn remove_resurrected(
    disk: &dyn Disk,
    survey: &mut Survey,
    identity: &Identity,
) -> Result<(), WalError> {
    let mut unused = Vec::new();
    let places = survey.segments.chunk_by(|one, other| one.sequence == other.sequence);
    for place in places.filter(|place| place.len() > 1) {
        let mut empty = Vec::new();
        for listed in place {
            if check_unused(&Segment::open(disk, &listed.path, identity)?).is_ok() {
                empty.push(listed.path.clone());
            }
        }
        // If none has records, it is unknown which one is in use.
        if empty.len() < place.len() {
            unused.append(&mut empty);
        }
    }
    survey.segments.retain(|listed| !unused.contains(&listed.path));
    survey.leftovers.append(&mut unused);
    Ok(())
}

/// Whether the segment contains at most a partial header because its creation was interrupted.
fn is_unfinished(disk: &dyn Disk, path: &Path) -> Result<bool, WalError> {
    let io = |error| WalError::io("read", path)(error);
    let file = disk.open(path, OpenMode::Existing).map_err(io)?;
    let start = u64::from(START);
    let rest = file.len().map_err(io)?.saturating_sub(start).min(u64::from(u32::MAX));
    let mut bytes = vec![0; usize::try_from(rest).unwrap_or(usize::MAX)];
    file.read_at(&mut bytes, start).map_err(io)?;
    Ok(zeros::is_zero(&bytes))
}

/// Checks that a segment contains no records, as required if the metadata does not reference it.
fn check_unused(segment: &Segment) -> Result<(), WalError> {
    let bytes = segment.read()?;
    let start = usize::try_from(START).unwrap_or(usize::MAX);
    match Walk::new(&bytes, segment.seed, start).step() {
        Step::End { .. } => Ok(()),
        Step::Record { offset, .. } | Step::Damaged { offset, .. } => {
            Err(segment.corrupt(offset, "the segment is in use but the metadata is older than it"))
        }
    }
}

/// Checks for missing and duplicate segments. They are sorted by name, and thus by sequence number.
fn check_sequence(
    dir: &Path,
    segments: &[ListedSegment],
    contents: &SlotContents,
) -> Result<(), WalError> {
    let mut found = segments.iter().map(|segment| (segment.sequence, &segment.path));
    let mut previous: Option<&PathBuf> = None;
    for expected in contents.first_sequence..=contents.tail.sequence {
        match (found.next(), previous) {
            (Some((sequence, path)), _) if sequence == expected => previous = Some(path),
            (Some((sequence, path)), Some(other)) if sequence < expected => {
                let file = path.clone();
                let other = other.clone();
                return Err(WalError::DuplicateSegment { file, other });
            }
            _ => {
                return Err(WalError::MissingSegment { file: segment::pattern(dir, expected) });
            }
        }
    }
    match (found.next(), previous) {
        (Some((_, path)), Some(other)) => {
            Err(WalError::DuplicateSegment { file: path.clone(), other: other.clone() })
        }
        _ => Ok(()),
    }
}

/// Creates the first segment of a new WAL.
fn first_segment(
    disk: &dyn Disk,
    dir: &Path,
    options: &Options,
    metadata: &mut MetadataFile,
) -> Result<ListedSegment, WalError> {
    let contents = metadata.contents().clone();
    let sequence = contents.first_sequence;
    let bytes = segment_bytes(options.segment_bytes.max(u64::from(START)))?;
    let identity = &contents.identity;
    let segment = Segment::create(disk, dir, identity, sequence, contents.compaction, bytes)?;
    metadata.store(SlotContents { tail: WalTail { sequence, offset: START }, ..contents })?;
    Ok(ListedSegment { path: segment.path, sequence })
}

/// Rewrites the records that are not known to be synced. After a failed sync the OS marks their
/// pages clean although they are not on disk, so another sync alone would write nothing.
fn rewrite(active: &Segment, from: u32, to: u32) -> Result<(), WalError> {
    let mut bytes = vec![0; REWRITE_BYTES.min(offset_of(to - from))];
    for begin in (from..to).step_by(REWRITE_BYTES) {
        let count = REWRITE_BYTES.min(offset_of(to - begin));
        let part = &mut bytes[..count];
        let begin = u64::from(begin);
        active.file.read_at(part, begin).map_err(WalError::io("read", &active.path))?;
        active.file.write_at(part, begin).map_err(WalError::write(&active.path, count))?;
    }
    Ok(())
}

/// Truncates a torn tail and returns its size in bytes.
fn cut(active: &Segment, replay: &Replay) -> Result<u64, WalError> {
    if replay.torn == 0 {
        return Ok(0);
    }
    tracing::warn!(
        file = %active.path.display(),
        offset = replay.offset,
        bytes = replay.torn,
        last_index = replay.table.last().index,
        "truncating a torn write that was never acknowledged"
    );
    active.cut(replay.offset, replay.offset + replay.torn)?;
    Ok(u64::from(replay.torn))
}

/// Allocates the holes that a copied file may have. Returns whether there is enough space.
fn fill_holes(active: &Segment) -> Result<bool, WalError> {
    match active.file.allocate(u64::from(active.allocated)) {
        Ok(()) => Ok(true),
        Err(error) if is_full(&error) => Ok(false),
        Err(error) => Err(WalError::io("allocate", &active.path)(error)),
    }
}

fn delete(disk: &dyn Disk, dir: &Path, leftovers: &[PathBuf]) -> Result<(), WalError> {
    for path in leftovers {
        tracing::info!(file = %path.display(), "deleting a segment that is not in use");
        disk.remove(path).map_err(WalError::io("delete", path))?;
    }
    if leftovers.is_empty() {
        return Ok(());
    }
    disk.sync_dir(dir).map_err(WalError::io("sync", dir))
}

/// Deletes the index files that belong to no sealed segment, and the [`rescan`] marker.
fn delete_unused(disk: &dyn Disk, dir: &Path, files: &[PathBuf], sealed: &Sealed) {
    let used: HashSet<_> = sealed.paths().map(|path| path.file_stem()).collect();
    let marker = rescan::path(dir);
    for path in files {
        if *path == marker || (index::is_index(path) && !used.contains(&path.file_stem())) {
            index::remove(disk, path);
        }
    }
}

/// Reserves space that an operator can free manually. A full disk is not an error.
fn reserve(disk: &dyn Disk, dir: &Path, bytes: u64) -> Result<(), WalError> {
    if bytes == 0 {
        return Ok(());
    }
    let path = dir.join(super::reserve::FILE);
    let file = match disk.open(&path, OpenMode::Existing) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            disk.open(&path, OpenMode::CreateNew)
        }
        other => other,
    };
    match file.and_then(|file| file.allocate(bytes)) {
        Err(error) if is_full(&error) => {
            tracing::warn!(file = %path.display(), bytes, "no space for the reserve file");
            Ok(())
        }
        other => other.map_err(WalError::io("reserve", &path)),
    }
}
