//! Snapshot files: the state of a state machine and the membership at one log index.
//!
//! ```text
//! file    header | chunk... | end
//! header  "ZMSN" | version u16 | 0 u16 | cluster [16] | index u64 | term u64
//!         | membership bytes u32 | membership | CRC32C of all that u32
//! chunk   bytes u32, not 0 | CRC32C of its number u32 and its data u32 | data
//! end     0 u32 | chunks u32 | body bytes u64 | CRC32C of the whole file before u32
//! ```
//!
//! A file is written under a temporary name, synced, and renamed when complete; the rename is
//! synced before the file is relied on. All data is verified before use: a whole file when it is
//! loaded or received, each chunk during a restore, and each part (a byte range requested by
//! another replica) when it is sent.
//!
//! Touches the disk only through [`wal::Disk`](crate::wal::Disk), so a simulation runs this code.
//! Memory: one chunk, and four bytes for each 64 KiB of a file.

mod codec;
mod error;
mod job;

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
pub use error::SnapshotError;
pub use job::{Job, JobDone};
use parking_lot::Mutex;
use uuid::Uuid;
use zmesh_base::SmallMap;

use self::codec::{BLOCK_BYTES, FileReader, FileWriter, Sums};
use crate::consensus::Snapshot;
use crate::consensus::membership::Membership;
use crate::machine::Image;
use crate::wal::{Disk, DiskFile, OpenMode, Point};

/// The temporary names of a file being written and of a file being received.
const TEMP: &str = "snapshot.new";
const INCOMING: &str = "snapshot.part";

/// The snapshot files in the directory of one replica. Clones refer to the same files.
#[derive(Clone, Debug)]
pub struct SnapshotFiles {
    shared: Arc<SnapshotDirectory>,
}

#[derive(Debug)]
struct SnapshotDirectory {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    cluster: Uuid,
    cancelled: AtomicBool,
    /// The block checksums of each verified file, by snapshot index.
    sums: Mutex<SmallMap<u64, (Point, Sums)>>,
    incoming: Mutex<Option<Box<dyn DiskFile>>>,
}

/// A snapshot that is being scrubbed incrementally.
#[derive(Debug)]
pub(crate) struct SnapshotScrub(FileReader);

impl SnapshotScrub {
    /// Reads about `bytes_max` more bytes of the body. Returns the number read, or 0 at the end.
    pub(crate) fn step(&mut self, bytes_max: usize) -> Result<usize, SnapshotError> {
        let mut buffer = [0; 4096];
        let mut read = 0;
        while read < bytes_max.max(1) {
            match self.0.read_checked(&mut buffer)? {
                0 => break,
                more => read += more,
            }
        }
        Ok(read)
    }
}

/// The result of [`SnapshotFiles::load`].
#[derive(Debug, Default)]
pub(crate) struct LoadedSnapshots {
    /// The newest intact snapshot.
    pub(crate) newest: Option<Snapshot>,
    /// The points of the older snapshots in ascending order, parsed from their file names.
    pub(crate) older: Vec<Point>,
}

impl SnapshotFiles {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path, cluster: Uuid) -> Self {
        let shared = SnapshotDirectory {
            disk,
            dir: dir.to_path_buf(),
            cluster,
            cancelled: AtomicBool::new(false),
            sums: Mutex::default(),
            incoming: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Aborts any write or verification in progress.
    pub fn cancel(&self) {
        self.shared.cancelled.store(true, Ordering::Relaxed);
    }

    /// Whether disk operations may block.
    pub(crate) fn blocks(&self) -> bool {
        self.shared.disk.blocks()
    }

    /// The flag that [`Self::cancel`] sets.
    pub(crate) fn cancelled(&self) -> &AtomicBool {
        &self.shared.cancelled
    }

    /// Writes a snapshot. It is durable when this returns.
    ///
    /// # Errors
    ///
    /// [`SnapshotError`]: the snapshot was not written; the others are unchanged.
    pub fn write(
        &self,
        point: Point,
        membership: Membership,
        image: Image,
    ) -> Result<Snapshot, SnapshotError> {
        let temp = self.path(TEMP);
        let result = self.write_temp(&temp, point, membership, image);
        if result.is_err() {
            // Free the space now instead of at the next start.
            self.shared.disk.remove(&temp).ok();
        }
        result
    }

    /// Checks a snapshot whose parts have all been received, and makes it durable.
    ///
    /// # Errors
    ///
    /// [`SnapshotError`]: the received file is not the one that was offered, or the disk failed.
    pub fn finish(&self, offered: &Snapshot) -> Result<(), SnapshotError> {
        let path = self.path(INCOMING);
        drop(self.shared.incoming.lock().take());
        let (found, sums) = self.check(&path)?;
        if found != *offered {
            return Err(SnapshotError::corrupt(&path, 0, "it is not the one that was offered"));
        }
        self.publish(&path, found.point, sums)
    }

    /// Reads the body of a snapshot, and checks each chunk.
    ///
    /// # Errors
    ///
    /// [`SnapshotError`]: there is no such file, or its header is damaged.
    pub fn open(&self, point: Point) -> Result<impl Read + use<>, SnapshotError> {
        let path = self.final_path(point);
        let file = self.open_file(&path)?;
        FileReader::new(file, path, self.shared.cluster)
    }

    /// Finds the newest intact snapshot at or after the WAL's `compaction` index, and lists the
    /// older ones.
    pub(crate) fn load(&self, compaction: u64) -> Result<LoadedSnapshots, SnapshotError> {
        let mut points = self.points()?;
        let mut damaged = None;
        while let Some(point) = points.pop().filter(|point| point.index >= compaction) {
            match self.inspect(point) {
                Ok(newest) => {
                    points.retain(|older| older.index < point.index);
                    points.dedup_by_key(|older| older.index);
                    return Ok(LoadedSnapshots { newest: Some(newest), older: points });
                }
                Err(error @ SnapshotError::Corrupt { .. }) => {
                    tracing::warn!(%error, "falling back to an older snapshot");
                    damaged.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        let first = crate::consensus::membership::Bootstrap::INDEX;
        match damaged {
            // The log has never been compacted, so no snapshot is needed.
            _ if compaction <= first => Ok(LoadedSnapshots::default()),
            Some(error) => Err(error),
            None => Err(SnapshotError::Missing { dir: self.shared.dir.clone(), compaction }),
        }
    }

    /// Checks a whole snapshot file, and returns its size and checksum; after that, its parts can
    /// be sent.
    ///
    /// # Errors
    ///
    /// [`SnapshotError`]: there is no such file, or it is damaged.
    pub fn inspect(&self, point: Point) -> Result<Snapshot, SnapshotError> {
        let path = self.final_path(point);
        let (found, sums) = self.check(&path)?;
        if found.point != point {
            return Err(SnapshotError::corrupt(&path, 0, "its content does not match its name"));
        }
        self.shared.sums.lock().insert(point.index, (point, sums));
        Ok(found)
    }

    /// Verifies a whole snapshot file, including that its name matches its content, and returns its
    /// metadata.
    pub(crate) fn verify(&self, path: &Path) -> Result<Snapshot, SnapshotError> {
        let (snapshot, _) = self.check(path)?;
        match point_of(path) {
            Some(point) if point == snapshot.point => Ok(snapshot),
            Some(_) | None => {
                let Point { index, term } = snapshot.point;
                let reason = format!("it was renamed: it is of entry {index} of term {term}");
                Err(SnapshotError::corrupt(path, 0, reason))
            }
        }
    }

    /// The paths of all complete snapshots, oldest first.
    pub(crate) fn finished(&self) -> Result<Vec<PathBuf>, SnapshotError> {
        Ok(self.points()?.into_iter().map(|point| self.final_path(point)).collect())
    }

    /// Starts scrubbing a file. Returns `None` if it has been deleted.
    pub(crate) fn scrub(&self, path: &Path) -> Result<Option<SnapshotScrub>, SnapshotError> {
        match self.open_file(path) {
            Ok(file) => {
                let reader = FileReader::new(file, path.to_path_buf(), self.shared.cluster)?;
                Ok(Some(SnapshotScrub(reader)))
            }
            Err(SnapshotError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Creates the file for an incoming snapshot.
    pub(crate) fn begin_incoming(&self) -> Result<(), SnapshotError> {
        let path = self.path(INCOMING);
        let file = self.shared.disk.open(&path, OpenMode::CreateEmpty);
        *self.shared.incoming.lock() = Some(file.map_err(SnapshotError::io("create", &path))?);
        Ok(())
    }

    /// Writes a received part.
    pub(crate) fn write_part(&self, offset: u64, data: &[u8]) -> Result<(), SnapshotError> {
        let path = self.path(INCOMING);
        match &*self.shared.incoming.lock() {
            Some(file) => file.write_at(data, offset).map_err(SnapshotError::io("write", &path)),
            None => Err(SnapshotError::corrupt(&path, offset, "nothing is being received")),
        }
    }

    /// Deletes the parts that were received so far.
    pub(crate) fn discard_incoming(&self) {
        if self.shared.incoming.lock().take().is_some() {
            // On failure, the next snapshot or the next start frees the space.
            self.shared.disk.remove(&self.path(INCOMING)).ok();
        }
    }

    /// Reads a part of a snapshot for sending, and checks it against the checksums recorded at
    /// verification.
    pub(crate) fn read_part(
        &self,
        snapshot: &Snapshot,
        offset: u64,
        bytes: usize,
    ) -> Result<Bytes, SnapshotError> {
        let point = snapshot.point;
        let block = BLOCK_BYTES as u64;
        let path = self.final_path(point);
        let end = offset.saturating_add(bytes as u64);
        if bytes == 0 || end > snapshot.bytes {
            return Err(SnapshotError::corrupt(&path, offset, "there is no such part"));
        }
        // Only whole blocks can be checked.
        let start = offset / block * block;
        let stop = (end.div_ceil(block) * block).min(snapshot.bytes);
        let mut data = vec![0; usize::try_from(stop - start).unwrap_or(usize::MAX)];
        let file = self.open_file(&path)?;
        file.read_at(&mut data, start).map_err(SnapshotError::read(&path, start))?;
        let sums = self.shared.sums.lock();
        let sums = sums.get(&point.index).filter(|(of, _)| *of == point).map(|(_, sums)| sums);
        for (number, data) in (start / block..).zip(data.chunks(BLOCK_BYTES)) {
            if sums.and_then(|sums| sums.of_block(number)) != Some(crc32c::crc32c(data)) {
                let reason = "it has changed on disk";
                return Err(SnapshotError::corrupt(&path, number * block, reason));
            }
        }
        let within = usize::try_from(offset - start).unwrap_or(usize::MAX);
        Ok(Bytes::from(data).slice(within..within + bytes))
    }

    /// Deletes all snapshots except these.
    pub(crate) fn prune(&self, keep: &[Point]) -> Result<(), SnapshotError> {
        let mut gone = self.points()?;
        gone.retain(|point| !keep.contains(point));
        for point in gone {
            self.shared.sums.lock().remove(&point.index);
            let path = self.final_path(point);
            self.shared.disk.remove(&path).map_err(SnapshotError::io("delete", &path))?;
        }
        Ok(())
    }

    /// Deletes the leftovers of an interrupted write or transfer.
    pub(crate) fn sweep(&self) -> Result<(), SnapshotError> {
        for path in self.list()? {
            if [self.path(TEMP), self.path(INCOMING)].contains(&path) {
                self.shared.disk.remove(&path).map_err(SnapshotError::io("delete", &path))?;
            }
        }
        Ok(())
    }
}

impl SnapshotFiles {
    fn write_temp(
        &self,
        temp: &Path,
        point: Point,
        membership: Membership,
        image: Image,
    ) -> Result<Snapshot, SnapshotError> {
        let opened = self.shared.disk.open(temp, OpenMode::CreateEmpty);
        let file = opened.map_err(SnapshotError::io("create", temp))?;
        let SnapshotDirectory { cluster, cancelled, .. } = &*self.shared;
        let mut writer = FileWriter::new(file, *cluster, point, &membership, cancelled);
        let written = image(&mut writer).and_then(|()| writer.end());
        let (bytes, checksum, sums) = written.map_err(SnapshotError::io("write", temp))?;
        self.publish(temp, point, sums)?;
        Ok(Snapshot { point, membership, bytes, checksum })
    }

    /// Gives a complete file its final name, durably.
    fn publish(&self, from: &Path, point: Point, sums: Sums) -> Result<(), SnapshotError> {
        let disk = &self.shared.disk;
        self.open_file(from)?.sync_data().map_err(SnapshotError::io("sync", from))?;
        let path = self.final_path(point);
        disk.rename(from, &path).map_err(SnapshotError::io("rename", from))?;
        disk.sync_dir(&self.shared.dir).map_err(SnapshotError::io("sync", &self.shared.dir))?;
        self.shared.sums.lock().insert(point.index, (point, sums));
        Ok(())
    }

    /// Verifies a whole file, and returns its metadata and block checksums.
    fn check(&self, path: &Path) -> Result<(Snapshot, Sums), SnapshotError> {
        let file = self.open_file(path)?;
        let mut reader = FileReader::new(file, path.to_path_buf(), self.shared.cluster)?;
        reader.sum_blocks()?;
        let mut chunk = [0; 4096];
        loop {
            if self.shared.cancelled.load(Ordering::Relaxed) {
                return Err(SnapshotError::io("check", path)(io::ErrorKind::Interrupted.into()));
            }
            match reader.read_checked(&mut chunk)? {
                0 => return reader.into_snapshot(),
                _ => continue,
            }
        }
    }

    fn open_file(&self, path: &Path) -> Result<Box<dyn DiskFile>, SnapshotError> {
        let file = self.shared.disk.open(path, OpenMode::Existing);
        file.map_err(SnapshotError::io("open", path))
    }

    fn list(&self) -> Result<Vec<PathBuf>, SnapshotError> {
        let dir = &self.shared.dir;
        self.shared.disk.list(dir).map_err(SnapshotError::io("list", dir))
    }

    /// The points of the snapshot files, according to their names, in order.
    fn points(&self) -> Result<Vec<Point>, SnapshotError> {
        let files = self.list()?;
        // There may be other files with similar names, such as copies.
        let ours = |path: &&PathBuf| point_of(path).is_some_and(|it| self.final_path(it) == **path);
        let mut points: Vec<_> =
            files.iter().filter(ours).filter_map(|path| point_of(path)).collect();
        points.sort_by_key(|point| (point.index, point.term));
        Ok(points)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.shared.dir.join(name)
    }

    fn final_path(&self, point: Point) -> PathBuf {
        self.path(&format!("{:020}-{:020}.snapshot", point.index, point.term))
    }
}

fn point_of(path: &Path) -> Option<Point> {
    let name = path.file_name()?.to_str()?.strip_suffix(".snapshot")?;
    let (index, term) = name.split_once('-')?;
    Some(Point { index: index.parse().ok()?, term: term.parse().ok()? })
}

#[cfg(test)]
mod tests;
