//! Opens a WAL: finds its files, verifies them and locates the end of the log.
//!
//! Except for the files of a new WAL, nothing is written until everything has been read and
//! verified. Recovery then zeroes a torn tail, deletes the leftovers of an interrupted rotation or
//! compaction, and syncs the rest.
//!
//! After a killed process or a failed sync, some bytes may exist only in the page cache. They are
//! treated as new writes: rewritten and synced before they are reported to the caller.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::chunks::Chunks;
use super::disk::{Disk, OpenMode};
use super::error::{WalError, is_full};
use super::lock::DirectoryLock;
use super::metadata::{Contents, Metadata, Tail};
use super::read_only::ReadOnlyDisk;
use super::record::{Cause, Content, Record, Step, Walk, classify};
use super::segment::{self, Name, START, Segment};
use super::table::{Position, Table};
use super::window::Window;
use super::zeros;
use super::{Identity, Options, Point, Recovered, Wal};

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
    let files = segment_files(&*disk, dir)?;
    let (mut metadata, created) = load_or_create(&*disk, dir, identity, &files)?;
    let Survey { mut segments, leftovers } = match created {
        true => Survey::default(),
        false => survey(&*disk, dir, &files, metadata.contents())?,
    };
    if created {
        segments.push_back(first_segment(&*disk, dir, &options, &mut metadata)?);
    }
    let replay = replay(&segments, &metadata)?;
    let active = segments.back().expect("a segment was found or created");
    metadata.make_durable()?;
    rewrite(active, metadata.contents().tail.offset, replay.offset)?;
    let torn_bytes = cut(active, &replay)?;
    let has_space = fill_holes(active)?;
    active.file.sync_data().map_err(WalError::io("sync", &active.path))?;
    delete(&*disk, dir, &leftovers)?;
    // This also repairs a slot that a torn write left invalid.
    let tail = Tail { sequence: active.name.sequence, offset: replay.offset };
    metadata.store(Contents { tail, ..metadata.contents().clone() })?;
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
    let wal = assemble((disk, dir, lock), options, metadata, segments, replay);
    Ok((Wal { has_space, ..wal }, recovered))
}

/// Implements [`Wal::open_read_only`].
pub(super) fn open_read_only(disk: Arc<dyn Disk>, dir: &Path) -> Result<Option<Wal>, WalError> {
    let disk: Arc<dyn Disk> = Arc::new(ReadOnlyDisk(disk));
    let lock = DirectoryLock::take(&*disk, dir)?;
    let metadata = Metadata::load(&*disk, dir)?.filter(|it| it.contents().is_finished());
    let Some(metadata) = metadata else { return Ok(None) };
    let files = segment_files(&*disk, dir)?;
    let segments = survey(&*disk, dir, &files, metadata.contents())?.segments;
    let replay = replay(&segments, &metadata)?;
    Ok(Some(assemble((disk, dir, lock), Options::default(), metadata, segments, replay)))
}

fn assemble(
    (disk, dir, lock): (Arc<dyn Disk>, &Path, DirectoryLock),
    options: Options,
    metadata: Metadata,
    segments: VecDeque<Segment>,
    replay: Replay,
) -> Wal {
    Wal {
        disk,
        dir: dir.to_path_buf(),
        options,
        metadata,
        segments,
        synced_index: replay.table.last().index,
        table: replay.table,
        window: Window::new(options.window_bytes_max),
        offset: replay.offset,
        synced_offset: replay.offset,
        buffer: Vec::new(),
        unfinished: replay.offset,
        prepared: None,
        has_space: false,
        free_bytes_min: 0,
        poison: None,
        _lock: lock,
    }
}

/// The files in `dir` that have the segment extension.
pub(super) fn segment_files(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, WalError> {
    let mut files = disk.list(dir).map_err(WalError::io("list", dir))?;
    files.retain(|path| Name::is_segment(path));
    Ok(files)
}

/// Returns the metadata and whether the WAL is new.
fn load_or_create(
    disk: &dyn Disk,
    dir: &Path,
    identity: Identity,
    files: &[PathBuf],
) -> Result<(Metadata, bool), WalError> {
    match Metadata::load(disk, dir)? {
        // Creation of this WAL never completed, so no caller has used it. Recreate its files,
        // because after a failed directory sync the OS may wrongly consider their directory entries
        // durable.
        Some(unfinished) if !unfinished.contents().is_finished() => {
            let leftovers = survey(disk, dir, files, unfinished.contents())?.leftovers;
            delete(disk, dir, &leftovers)?;
            Ok((Metadata::create(disk, dir, identity)?, true))
        }
        Some(metadata) if metadata.contents().identity == identity => Ok((metadata, false)),
        Some(metadata) => Err(WalError::Foreign {
            file: metadata.path().to_path_buf(),
            found: metadata.contents().identity.to_string(),
            expected: identity.to_string(),
        }),
        None if files.is_empty() => Ok((Metadata::create(disk, dir, identity)?, true)),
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
    pub(super) segments: VecDeque<Segment>,
    /// Segments that were already compacted, or created but never used.
    pub(super) leftovers: Vec<PathBuf>,
}

pub(super) fn survey(
    disk: &dyn Disk,
    dir: &Path,
    files: &[PathBuf],
    contents: &Contents,
) -> Result<Survey, WalError> {
    let mut survey = Survey::default();
    for path in files {
        let segment = match Segment::open(disk, path, &contents.identity) {
            Ok(segment) => segment,
            Err(WalError::MisnamedSegment { found, .. }) if files.contains(&dir.join(&found)) => {
                let (file, other) = (path.clone(), dir.join(found));
                return Err(WalError::DuplicateSegment { file, other });
            }
            Err(WalError::Corrupt { .. })
                if (Name::is_next(path, contents.tail.sequence) || has_duplicate(files, path))
                    && is_unfinished(disk, path)? =>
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
            survey.segments.push_back(segment);
        }
    }
    remove_resurrected(&mut survey)?;
    check_sequence(dir, &survey.segments, contents)?;
    Ok(survey)
}

/// Whether another file has the same sequence number.
fn has_duplicate(files: &[PathBuf], path: &Path) -> bool {
    let mut others = files.iter().filter(|other| *other != path);
    others.any(|other| Name::is_same_sequence(other, path))
}

/// Removes deleted segments that have reappeared from the segment list. If a directory sync failed,
/// a crash can undo the deletion of a leftover segment whose sequence number has since been reused.
/// The leftover is recognizable because it has no records.
fn remove_resurrected(survey: &mut Survey) -> Result<(), WalError> {
    let mut place: Vec<Segment> = Vec::new();
    for segment in std::mem::take(&mut survey.segments) {
        if place.last().is_some_and(|last| last.name.sequence != segment.name.sequence) {
            survey.add_duplicates(std::mem::take(&mut place))?;
        }
        place.push(segment);
    }
    survey.add_duplicates(place)
}

impl Survey {
    /// Classifies segments that share a sequence number: keeps the used ones, or all if none is
    /// used.
    fn add_duplicates(&mut self, place: Vec<Segment>) -> Result<(), WalError> {
        let mut used = Vec::with_capacity(place.len());
        for segment in &place {
            used.push(place.len() == 1 || check_unused(segment).is_err());
        }
        let any = used.contains(&true);
        for (segment, used) in place.into_iter().zip(used) {
            match used || !any {
                true => self.segments.push_back(segment),
                false => self.leftovers.push(segment.path),
            }
        }
        Ok(())
    }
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
    segments: &VecDeque<Segment>,
    contents: &Contents,
) -> Result<(), WalError> {
    let mut found = segments.iter().map(|segment| (segment.name.sequence, &segment.path));
    let mut previous: Option<&PathBuf> = None;
    for expected in contents.first_sequence..=contents.tail.sequence {
        match (found.next(), previous) {
            (Some((sequence, path)), _) if sequence == expected => previous = Some(path),
            (Some((sequence, path)), Some(other)) if sequence < expected => {
                let (file, other) = (path.clone(), other.clone());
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
    metadata: &mut Metadata,
) -> Result<Segment, WalError> {
    let contents = metadata.contents().clone();
    let sequence = contents.first_sequence;
    let bytes = segment_bytes(options.segment_bytes.max(u64::from(START)))?;
    let identity = &contents.identity;
    let segment = Segment::create(disk, dir, identity, sequence, contents.compaction, bytes)?;
    metadata.store(Contents { tail: Tail { sequence, offset: START }, ..contents })?;
    Ok(segment)
}

/// The result of replaying the WAL's records.
#[derive(Debug)]
pub(super) struct Replay {
    pub(super) table: Table,
    /// End of the records in the last segment.
    pub(super) offset: u32,
    /// Size of the torn tail after `offset`.
    pub(super) torn: u32,
}

/// Reads all segments. Writes nothing.
fn replay(segments: &VecDeque<Segment>, metadata: &Metadata) -> Result<Replay, WalError> {
    let contents = metadata.contents();
    let oldest = segments.front().expect("a segment was found or created");
    let mut replay = Replay::after(oldest.before);
    let mut sealed: Option<&Segment> = None;
    for segment in segments {
        if let Some(sealed) = sealed {
            replay.check_sealed(sealed, segment)?;
        }
        replay.segment(segment, contents)?;
        sealed = Some(segment);
    }
    let active = segments.back().expect("a segment was found or created");
    replay.check_end(active, contents)?;
    replay.table.compact(contents.compaction);
    Ok(replay)
}

pub(super) fn offset_of(bytes: u32) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

impl Replay {
    /// An empty replay whose first record will follow `point`.
    pub(super) fn after(point: Point) -> Self {
        Self { table: Table::new(point), offset: START, torn: 0 }
    }

    /// Reads the records of the next segment.
    pub(super) fn segment(
        &mut self,
        segment: &Segment,
        contents: &Contents,
    ) -> Result<(), WalError> {
        let mut chunks = Chunks::new(segment, offset_of(START));
        while let Some((offset, record)) = chunks.record()? {
            self.record(segment, offset, &record)?;
        }
        self.offset = to_u32(chunks.offset());
        if chunks.ends_in_zeros()? { Ok(()) } else { self.classify_end(segment, contents) }
    }

    /// Determines why non-zero bytes follow the last valid record. This reads the whole segment
    /// into memory, but is rare.
    fn classify_end(&mut self, segment: &Segment, contents: &Contents) -> Result<(), WalError> {
        let bytes = segment.read()?;
        let Step::Damaged { offset, damage } =
            Walk::new(&bytes, segment.seed, offset_of(self.offset)).step()
        else {
            return Err(
                segment.corrupt(offset_of(self.offset), "two reads returned different data")
            );
        };
        let synced =
            segment.name.sequence < contents.tail.sequence || self.offset < contents.tail.offset;
        let corrupt = synced || classify(&bytes, segment.seed, offset) == Cause::Corrupt;
        if corrupt && !cut_any_damage::is_planted() {
            return Err(segment.corrupt(offset, damage));
        }
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
        self.torn = to_u32(used - offset);
        Ok(())
    }

    /// Adds one record to the table.
    fn record(
        &mut self,
        segment: &Segment,
        offset: usize,
        record: &Record<'_>,
    ) -> Result<(), WalError> {
        if record.content == Content::Header || record.index == 0 {
            return Err(segment.corrupt(offset, "unexpected record"));
        }
        let Point { index: base, .. } = self.table.base();
        if record.index <= base {
            // This entry replaced entries in segments that have since been deleted, so restart the
            // table here. The term of the preceding entry is unknown, but not needed: that entry is
            // compacted.
            self.table = Table::new(Point { index: record.index - 1, term: 0 });
        }
        let last = self.table.last();
        let before = self.table.term(record.index - 1);
        if before.is_none_or(|term| term > record.term) {
            let reason = format!(
                "entry {} of term {} follows entry {} of term {}",
                record.index, record.term, last.index, last.term
            );
            return Err(segment.corrupt(offset, reason));
        }
        let position = Position {
            sequence: segment.name.sequence,
            offset: to_u32(offset),
            payload_bytes: to_u32(record.payload.len()),
        };
        self.table.put(Point { index: record.index, term: record.term }, position);
        Ok(())
    }

    /// Checks that `sealed` ends with the entry recorded in the header of `next`.
    pub(super) fn check_sealed(&self, sealed: &Segment, next: &Segment) -> Result<(), WalError> {
        let Point { index, term } = next.before;
        if self.table.last() == next.before {
            return Ok(());
        }
        let reason =
            format!("the segment should end with entry {index} of term {term}, but does not");
        Err(sealed.corrupt(offset_of(self.offset), reason))
    }

    /// Checks that the log contains everything the metadata records as durable.
    pub(super) fn check_end(&self, active: &Segment, contents: &Contents) -> Result<(), WalError> {
        if cut_any_damage::is_planted() {
            return Ok(());
        }
        let offset = offset_of(self.offset);
        if self.offset < contents.tail.offset {
            let reason = format!("the log was synced up to byte {}", contents.tail.offset);
            return Err(active.corrupt(offset, reason));
        }
        let (last, commit) = (self.table.last().index, contents.hard_state.commit);
        if last < commit {
            let reason = format!("the log ends with entry {last}, but {commit} is committed");
            return Err(active.corrupt(offset, reason));
        }
        let Point { index, term } = contents.compaction;
        // The base has term 0 (unknown) if `record` restarted the table.
        let unknown = self.table.base() == Point { index, term: 0 };
        if self.table.term(index) == Some(term) || unknown {
            return Ok(());
        }
        let reason = format!("the log does not continue after entry {index} of term {term}");
        Err(active.corrupt(offset, reason))
    }
}

/// Converts an offset or size within a segment to 32 bits.
fn to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a segment has less than 4 GiB")
}

/// Rewrites the records that are not known to be synced. After a failed sync the OS marks their
/// pages clean although they are not on disk, so another sync alone would write nothing.
fn rewrite(active: &Segment, from: u32, to: u32) -> Result<(), WalError> {
    let mut bytes = vec![0; REWRITE_BYTES.min(offset_of(to - from))];
    for begin in (from..to).step_by(REWRITE_BYTES) {
        let count = REWRITE_BYTES.min(offset_of(to - begin));
        let (part, begin) = (&mut bytes[..count], u64::from(begin));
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

/// Reserves space that an operator can free manually. A full disk is not an error.
fn reserve(disk: &dyn Disk, dir: &Path, bytes: u64) -> Result<(), WalError> {
    if bytes == 0 {
        return Ok(());
    }
    let path = dir.join("reserve");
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

zmesh_base::mutant! {
    /// Treats any corruption as a torn last write.
    mod cut_any_damage
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::cut_any_damage::breaks;
    use crate::id::NodeId;
    use crate::wal::{Entry, EntryKind, HardState, Identity, MemoryDisk, Options, Wal};

    /// With one synced bit flipped, the WAL opens with all entries or not at all.
    fn damage_is_never_truncated(seed: u64) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (disk, dir) = (MemoryDisk::new(), Path::new("/data"));
        let options =
            Options { segment_bytes: 1 << 13, reserve_bytes: 0, window_bytes_max: 1 << 10 };
        let node = NodeId::new("a").unwrap();
        let identity = Identity { cluster: uuid::Uuid::from_u128(1), node, raft_id: 1 };
        let open = || Wal::open(Arc::new(disk.clone()), dir, options, identity.clone());
        let entry =
            |index| Entry { term: 1, index, kind: EntryKind::Normal, data: vec![b'x'; 50].into() };
        let (mut wal, _) = open().unwrap();
        wal.append(&(1..=9).map(entry).collect::<Vec<_>>()).unwrap();
        wal.sync().unwrap();
        wal.store_hard_state(HardState { term: 1, vote: 1, commit: 9 }).unwrap();
        let file = wal.segments.back().unwrap().path.clone();
        drop(wal);
        disk.flip_bit(&file, rng.usize(..9 * 88 * 8));
        if let Ok((_, recovered)) = open() {
            assert_eq!(recovered.last_index, 9, "committed entries were truncated");
        }
    }

    #[test]
    fn mid_log_damage_is_never_treated_as_a_torn_tail() {
        (0..200).for_each(damage_is_never_truncated);
        let caught = (0..20).any(|seed| breaks(|| damage_is_never_truncated(seed)));
        assert!(caught, "the mutant that truncates any damage was not caught");
    }
}
