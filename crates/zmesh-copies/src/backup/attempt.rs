//! Shell: Takes one backup, and applies the retention. Everything here blocks a worker's thread.
//!
//! The dump is streamed in both directions, so memory holds one part of it.

use std::io::{self, BufReader, Read, Write};

use super::manifest::Backup;
use super::name::{BackupFile, BackupFiles, BackupName};
use super::retention;
use super::storage::DraftUpload;
use super::target::{BackupTarget, Described};
use super::worker::JobProgress;
use crate::dump::{Export, Reader};

/// The size of a part in bytes. S3 accepts 10,000 parts, so those of a very large dump are larger.
const PART_BYTES: usize = 8 << 20;
const LARGE_PART_BYTES: usize = 64 << 20;
const LARGE_PARTS_FROM: u64 = 32 << 30;

/// The length and CRC32C of a stream.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Digest {
    bytes: u64,
    checksum: u32,
}

impl Digest {
    fn add(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
    }
}

/// Writes and verifies a backup. After an error, it deletes what it has written, if it can.
pub(super) fn take(
    target: &BackupTarget,
    name: BackupName,
    member: String,
    export: &Export,
    progress: &JobProgress,
) -> io::Result<Backup> {
    let dump = |out: &mut dyn Write| -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let mut advance = |_: &str, _: u64, _: u64| drop(progress.advance());
        let report = runtime.block_on(export.write_with_report(out, &mut advance));
        let removed_records = report.map_err(io::Error::other)?.removed_records;
        if removed_records > 0 {
            tracing::warn!(removed_records, "records were removed before the backup had read them");
        }
        Ok(())
    };
    store(target, name, member, dump, progress)
}

/// Deletes the backups that exceed the retention, and unfinished ones, once `verified` is complete.
pub(super) fn retire(
    target: &BackupTarget,
    verified: BackupName,
    keep: usize,
    progress: &JobProgress,
) -> io::Result<()> {
    let is_readable = |name, files: &BackupFiles| {
        progress.advance().is_ok() && matches!(target.describe(name, files), Described::Readable(_))
    };
    delete(target, retention::after(&target.catalog()?, verified, keep, is_readable), progress)
}

fn store(
    target: &BackupTarget,
    name: BackupName,
    member: String,
    dump: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    progress: &JobProgress,
) -> io::Result<Backup> {
    target.storage.prepare()?;
    delete(target, retention::before(&target.catalog()?, name), progress)?;
    let stored = upload(target, name, dump, progress).and_then(|written| {
        let backup = verify(target, name, member, written, progress).map_err(|error| {
            io::Error::other(format!("verification failed for {}: {error}", name.dump_file()))
        })?;
        target.storage.write_manifest(name, serde_json::to_vec(&backup)?.into())?;
        Ok(backup)
    });
    if stored.is_err() {
        // Files that cannot be deleted now are deleted with a later backup.
        drop(BackupFile::ALL.into_iter().try_for_each(|kind| target.storage.delete(name, kind)));
    }
    stored
}

fn upload(
    target: &BackupTarget,
    name: BackupName,
    dump: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    progress: &JobProgress,
) -> io::Result<Digest> {
    let upload = target.storage.upload(name)?;
    let mut parts = Parts { upload, part: Vec::new(), digest: Digest::default(), progress };
    dump(&mut parts)?;
    if !parts.part.is_empty() {
        parts.send()?;
    }
    parts.upload.finish()?;
    Ok(parts.digest)
}

/// Reads the dump back, and checks that it is what was written and that a restore accepts it.
fn verify(
    target: &BackupTarget,
    name: BackupName,
    member: String,
    written: Digest,
    progress: &JobProgress,
) -> io::Result<Backup> {
    let input = target.read_dump(name, written.bytes);
    let mut input = Digested { input, digest: Digest::default(), progress };
    let mut reader = Reader::new(BufReader::new(&mut input)).map_err(io::Error::other)?;
    let counts = reader.check(&mut |_| {}).map_err(io::Error::other)?;
    let revision = reader.header().revision;
    let audit_records = reader.audit_records();
    drop(reader);
    if input.digest != written {
        return Err(io::Error::other("the dump differs from what was written"));
    }
    let keys = counts.keys;
    let topics = counts.topics;
    let records = counts.records;
    Ok(Backup {
        name,
        member,
        revision,
        bytes: written.bytes,
        keys,
        topics,
        records,
        audit_records,
    })
}

/// Deletes files. One that cannot be deleted is logged, and stops neither the others nor a backup.
fn delete(
    target: &BackupTarget,
    files: Vec<(BackupName, BackupFile)>,
    progress: &JobProgress,
) -> io::Result<()> {
    for (name, kind) in files {
        progress.advance()?;
        if let Err(error) = target.storage.delete(name, kind) {
            tracing::warn!(file = name.file(kind), %error, "failed to delete an old backup");
        }
    }
    Ok(())
}

/// Cuts a stream into the parts of an upload.
struct Parts<'a> {
    upload: Box<dyn DraftUpload + 'a>,
    part: Vec<u8>,
    digest: Digest,
    progress: &'a JobProgress,
}

impl Parts<'_> {
    fn send(&mut self) -> io::Result<()> {
        self.digest.add(&self.part);
        self.upload.append(std::mem::take(&mut self.part).into())?;
        self.progress.advance()
    }
}

impl Write for Parts<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.progress.advance()?;
        let size = if self.digest.bytes < LARGE_PARTS_FROM { PART_BYTES } else { LARGE_PART_BYTES };
        let missing = size - self.part.len();
        let count = bytes.len().min(missing);
        self.part.reserve_exact(missing);
        self.part.extend_from_slice(&bytes[..count]);
        if count == missing {
            self.send()?;
        }
        Ok(count)
    }

    /// Sends nothing, because only the last part may be short.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A reader that digests what passes through it.
struct Digested<'a, R> {
    input: R,
    digest: Digest,
    progress: &'a JobProgress,
}

impl<R: Read> Read for Digested<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.progress.advance()?;
        let count = self.input.read(into)?;
        self.digest.add(&into[..count]);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::time::Duration;

    use uuid::Uuid;

    use super::*;
    use crate::backup::Location;
    use crate::backup::worker::BackupThread;
    use crate::dump::{Header, Item, Writer};

    const NAME: BackupName =
        BackupName { started_ms: 1_000, cluster: Uuid::from_u128(1), random: 0 };

    /// Stores a dump of two parts. `interfere` gets the draft's path once it has the first part.
    /// Returns the result and the number of files in the target.
    async fn stored(interfere: fn(&Path) -> io::Result<()>) -> (io::Result<Backup>, usize) {
        let dir = tempfile::tempdir().unwrap();
        let timeout = Duration::from_secs(60);
        let target = BackupTarget::open(Location::Directory(dir.path().into()), timeout).unwrap();
        let draft = dir.path().join(NAME.file(BackupFile::Draft));
        let dump = move |out: &mut dyn Write| {
            let header = Header { version: 1, cluster: "zmesh".to_owned(), revision: 7 };
            let mut writer = Writer::new(out, &header)?;
            // Each byte is escaped to two.
            writer
                .write(&Item::Key { key: "k".into(), value: vec![b'"'; PART_BYTES / 2].into() })?;
            interfere(&draft)?;
            writer.end().map(drop)
        };
        let job =
            move |progress: &JobProgress| store(&target, NAME, "n1".to_owned(), dump, progress);
        let result = BackupThread::new(timeout).run(job).await;
        (result, std::fs::read_dir(dir.path()).unwrap().count())
    }

    #[tokio::test]
    async fn intact_dump_gets_a_manifest() {
        let (backup, files) = stored(|_| Ok(())).await;
        assert_eq!((backup.map(|it| (it.revision, it.keys)).unwrap(), files), ((7, 1), 2));
    }

    #[tokio::test]
    async fn dump_that_the_target_has_damaged_is_no_backup() {
        let damage = |draft: &Path| {
            std::fs::File::options().write(true).open(draft)?.write_all_at(b"xx", 1_000)
        };
        let (backup, files) = stored(damage).await;
        assert!(backup.unwrap_err().to_string().starts_with("verification failed"));
        assert_eq!(files, 0);
    }

    #[tokio::test]
    async fn failed_export_leaves_nothing() {
        let (backup, files) = stored(|_| Err(io::Error::other("no quorum"))).await;
        assert_eq!((backup.unwrap_err().to_string().as_str(), files), ("no quorum", 0));
    }
}
