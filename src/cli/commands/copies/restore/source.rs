//! The dump that a restore reads several times.
//!
//! A pipe or a download is read only once, so its contents are spooled to an unnamed temporary file.

use std::env;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use zmesh::ErrorCode;
use zmesh::dump::{Counts, DumpError, Reader};
use zmesh_copies::backup::{Backup, BackupTarget, Location};

use crate::cli::Context;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::progress::ProgressMeter;

/// The suggested next step when there is no space for the spool file.
const NO_SPACE: &str = "use a directory with more free space: TMPDIR=DIR zmesh restore ...";
/// Size of the read buffer in bytes.
const BUFFER_BYTES: usize = 1 << 20;

/// A dump that can be re-read from its start.
#[derive(Debug)]
pub(super) struct DumpSource {
    pub(super) name: String,
    file: File,
    start: u64,
}

impl DumpSource {
    /// Validates a whole dump, so that a partial one is never restored.
    pub(super) fn checked(file: &Path, context: &Context) -> Result<(Self, Counts), Failure> {
        let is_stdin = file == Path::new("-");
        let name = if is_stdin { "standard input".to_owned() } else { file.display().to_string() };
        let cannot = |error| Failure::new(Exit::Usage, format!("cannot open {name}: {error}"));
        let opened = if is_stdin {
            io::stdin().as_fd().try_clone_to_owned().map(File::from)
        } else {
            File::open(file)
        };
        let mut file = opened.map_err(cannot)?;
        let found = file.metadata().map_err(cannot)?;
        if !found.is_file() {
            return Self::spooled(name, file, 0, context);
        }
        let start = file.stream_position().map_err(cannot)?;
        let counts = check(&name, &file, found.len(), context)?;
        Ok((Self { name, file, start }, counts))
    }

    /// Validates the dump of a backup.
    pub(super) fn of_backup(
        target: &BackupTarget,
        backup: &Backup,
        context: &Context,
    ) -> Result<(Self, Counts), Failure> {
        let location = target.location();
        let file = backup.name.dump_file();
        let checked = match location {
            Location::Directory(folder) => Self::checked(&folder.join(file), context),
            Location::S3 { .. } => Self::spooled(
                format!("{location}{file}"),
                target.read(backup),
                backup.bytes,
                context,
            ),
        };
        checked.map_err(|failure| {
            if failure.exit() == Exit::Corrupt {
                failure.next("choose another from `zmesh backup list` with --backup NAME")
            } else {
                failure
            }
        })
    }

    /// Validates a dump of about `bytes` bytes while it copies it to a temporary file.
    fn spooled(
        name: String,
        from: impl Read,
        bytes: u64,
        context: &Context,
    ) -> Result<(Self, Counts), Failure> {
        let folder = spool_dir();
        let spool = tempfile::tempfile_in(&folder).map_err(|error| {
            let message = format!("cannot spool {name} to {}: {error}", folder.display());
            Failure::new(Exit::Refused, message).next(NO_SPACE)
        })?;
        let counts = check(&name, Tee { from, to: &spool, folder: &folder }, bytes, context)?;
        Ok((Self { name, file: spool, start: 0 }, counts))
    }

    /// Returns a reader positioned at the start of the dump.
    pub(super) fn rewind(&self) -> Result<Reader<BufReader<&File>>, DumpError> {
        let mut file = &self.file;
        file.seek(SeekFrom::Start(self.start))?;
        Reader::new(BufReader::with_capacity(BUFFER_BYTES, file))
    }
}

/// Returns the directory for spooling piped input, preferring one that is on disk.
fn spool_dir() -> PathBuf {
    let on_disk = || Some(PathBuf::from("/var/tmp")).filter(|folder| folder.is_dir());
    env::var_os("TMPDIR").map(PathBuf::from).or_else(on_disk).unwrap_or_else(env::temp_dir)
}

fn check(name: &str, input: impl Read, total: u64, context: &Context) -> Result<Counts, Failure> {
    let mut progress = ProgressMeter::at_terminal(context.out);
    let mut on_progress = |bytes| progress.set("bytes checked", bytes, total.max(bytes));
    let input = BufReader::with_capacity(BUFFER_BYTES, input);
    let mut reader = Reader::new(input).map_err(|error| refused(name, 1, &error))?;
    reader.check(&mut on_progress).map_err(|error| refused(name, reader.lines(), &error))
}

/// Converts an error that prevents the restore from starting.
pub(super) fn refused(name: &str, line: u64, error: &DumpError) -> Failure {
    let message = format!("{name}: {error}");
    let nothing = "nothing was written";
    let refused = |message| Failure::new(Exit::Refused, message).adding(nothing);
    if let DumpError::Io(error) = error {
        return if error.kind() == ErrorKind::StorageFull {
            refused(message).next(NO_SPACE)
        } else {
            refused(message)
        };
    }
    if let DumpError::Newer { .. } = error {
        return refused(message).next("use a newer version of zmesh");
    }
    if let DumpError::Packed { unpack, .. } = error {
        return refused(message).next(format!("{unpack} FILE | zmesh restore -"));
    }
    // The other errors already include the line number.
    let message = if matches!(error, DumpError::Cut | DumpError::Damaged { .. }) {
        format!("{name}, line {line}: {error}")
    } else {
        message
    };
    Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message).adding(nothing)
}

/// A reader that also writes all data to a spool file.
struct Tee<'a, R> {
    from: R,
    to: &'a File,
    folder: &'a Path,
}

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        self.to.write_all(&buffer[..count]).map_err(|error| {
            let message = format!("cannot spool to {}: {error}", self.folder.display());
            io::Error::new(error.kind(), message)
        })?;
        Ok(count)
    }
}
