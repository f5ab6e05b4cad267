//! The unsynced-writes marker, which reveals after a restart whether acknowledged writes may have
//! been lost.
//!
//! A replica that does not sync every write acknowledges entries that it may lose in a host crash.
//! If it then restarted and voted, a leader lacking committed entries could be elected. The replica
//! must therefore detect possible loss.
//!
//! Before the first unsynced write, it creates a marker file that records the current
//! [uptime](crate::wal::Uptime), which identifies the boot and the mount. A clean shutdown syncs
//! everything and removes the marker, so a marker at startup means an unclean shutdown. Nothing is
//! lost if the uptime is unchanged, because the operating system keeps written data while it runs
//! and the file system stays mounted. The exception is a disk failure, so a replica that stops for
//! that reason removes the uptime from its marker.
//!
//! Touches the disk only through [`Disk`]. Invariant: no unsynced write happens in a directory
//! without a marker for the current uptime.

use std::io;
use std::path::{Path, PathBuf};

use crate::wal::{Disk, OpenMode, Uptime};

/// Whether all writes from before the last shutdown are still present.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Confidence {
    /// All acknowledged writes are still present.
    Whole,
    /// The last shutdown was unclean, and the system has rebooted since or cannot rule that out.
    /// Some acknowledged writes may be lost.
    Doubtful,
}

/// The name of the marker file.
const FILE: &str = "unsynced";
/// The first line of a marker. Version 1 markers contain only the boot id.
const MAGIC: &str = "zmesh unsynced 2\n";
const MAGIC_1: &str = "zmesh unsynced 1\n";
/// Maximum number of bytes read from a marker.
const BYTES_MAX: u64 = 4_096;

/// The path of the marker file.
pub(crate) fn file(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

/// Writes the marker durably.
pub(crate) fn mark(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    replace(disk, dir, FILE, encode(&disk.uptime(dir)).as_bytes())
}

/// Writes a marker without an uptime, so that acknowledged writes count as possibly lost even
/// without a reboot.
pub(crate) fn doubt(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    replace(disk, dir, FILE, MAGIC.as_bytes())
}

/// Removes the marker durably. All writes must be synced first.
pub(crate) fn unmark(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let there = disk.list(dir)?;
    let mut ours =
        there.iter().filter(|path| [file(dir), draft(dir, FILE)].contains(path)).peekable();
    if ours.peek().is_none() {
        return Ok(());
    }
    ours.try_for_each(|path| disk.remove(path))?;
    disk.sync_dir(dir)
}

/// Evaluates the marker. An unreadable marker counts as being from an earlier boot.
pub(crate) fn confidence(disk: &dyn Disk, dir: &Path) -> io::Result<Confidence> {
    let Some(content) = read(disk, dir, FILE)? else { return Ok(Confidence::Whole) };
    let before = std::str::from_utf8(&content).ok().and_then(decode).unwrap_or_default();
    let is_same_uptime = disk.uptime(dir).goes_on_from(&before);
    Ok(if is_same_uptime { Confidence::Whole } else { Confidence::Doubtful })
}

/// Encodes one line per known field.
fn encode(uptime: &Uptime) -> String {
    let mut text = MAGIC.to_owned();
    let boot = uptime.boot.iter().map(|boot| format!("boot {boot}\n"));
    let booted = uptime.booted_micros.iter().map(|micros| format!("booted {micros}\n"));
    let mount = uptime.mount.iter().map(|(namespace, id)| format!("mount {id} {namespace}\n"));
    text.extend(boot.chain(booted).chain(mount));
    text
}

/// Returns `None` if the text is not a complete marker.
fn decode(text: &str) -> Option<Uptime> {
    let mut uptime = Uptime::default();
    if let Some(boot) = text.strip_prefix(MAGIC_1) {
        let boot = boot.strip_suffix('\n')?;
        uptime.boot = Some(boot.to_owned()).filter(|boot| !boot.is_empty());
        return Some(uptime);
    }
    for line in text.strip_prefix(MAGIC)?.split_inclusive('\n') {
        match line.strip_suffix('\n')?.split_once(' ')? {
            ("boot", boot) => uptime.boot = Some(boot.to_owned()),
            ("booted", micros) => uptime.booted_micros = Some(micros.parse().ok()?),
            ("mount", mount) => {
                let (id, namespace) = mount.split_once(' ')?;
                uptime.mount = Some((namespace.to_owned(), id.parse().ok()?));
            }
            _ => return None,
        }
    }
    Some(uptime)
}

/// Replaces a small file, durably and atomically.
pub(crate) fn replace(disk: &dyn Disk, dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let draft = draft(dir, name);
    let write = || {
        let file = disk.open(&draft, OpenMode::CreateEmpty)?;
        file.write_at(content, 0)?;
        file.sync_data()
    };
    if let Err(error) = write() {
        // Errors are ignored: the next attempt or the next start removes the temporary file.
        disk.remove(&draft).ok();
        return Err(error);
    }
    disk.rename(&draft, &dir.join(name))?;
    disk.sync_dir(dir)
}

/// The file that an interrupted [`replace`] may leave.
pub(crate) fn draft(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.new"))
}

/// Reads the start of a small file. Returns `None` if the file or the directory does not exist.
pub(crate) fn read(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let path = dir.join(name);
    match disk.list(dir) {
        Ok(files) if files.contains(&path) => {}
        Ok(_) => return Ok(None),
        // A new node has no directory yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    }
    let file = disk.open(&path, OpenMode::Existing)?;
    let bytes = usize::try_from(file.len()?.min(BYTES_MAX)).unwrap_or(0);
    let mut content = vec![0; bytes];
    file.read_at(&mut content, 0)?;
    Ok(Some(content))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::{Keep, MemoryDisk};

    const DIR: &str = "/data";

    fn disk() -> MemoryDisk {
        let disk = MemoryDisk::new();
        disk.create_dir(Path::new(DIR)).unwrap();
        disk
    }

    fn confidence_in(disk: &MemoryDisk) -> Confidence {
        confidence(disk, Path::new(DIR)).unwrap()
    }

    /// After a process kill the operating system still has the data; after a host crash it may not.
    #[test]
    fn mark_of_this_boot_is_harmless_and_one_of_another_is_not() {
        let disk = disk();
        assert_eq!(confidence_in(&disk), Confidence::Whole);
        mark(&disk, Path::new(DIR)).unwrap();
        assert_eq!(confidence_in(&disk), Confidence::Whole, "the system still runs");
        disk.crash(&mut fastrand::Rng::with_seed(1), Keep::Nothing);
        assert_eq!(confidence_in(&disk), Confidence::Doubtful, "the mark was durable");
        unmark(&disk, Path::new(DIR)).unwrap();
        disk.crash(&mut fastrand::Rng::with_seed(1), Keep::Nothing);
        assert_eq!(confidence_in(&disk), Confidence::Whole, "its removal was durable too");
        doubt(&disk, Path::new(DIR)).unwrap();
        assert_eq!(confidence_in(&disk), Confidence::Doubtful, "regardless of the boot");
    }

    /// Earlier builds wrote only the boot id. The current format round-trips.
    #[test]
    fn marks_of_both_versions_are_read() {
        let disk = disk();
        let boot = disk.boot().unwrap();
        disk.overwrite(&file(Path::new(DIR)), format!("zmesh unsynced 1\n{boot}\n").into_bytes());
        assert_eq!(confidence_in(&disk), Confidence::Whole);
        let mut uptime = Uptime::default();
        uptime.boot = Some("a b".to_owned());
        uptime.booted_micros = Some(-7);
        uptime.mount = Some(("mnt:[4]".to_owned(), u64::MAX));
        let text = encode(&uptime);
        assert_eq!(decode(&text), Some(uptime));
        assert_eq!(decode(&text[..text.len() - 1]), None, "cut");
    }

    /// A replica checks for markers before its directory exists.
    #[test]
    fn missing_directory_has_no_markers() {
        let disk = crate::wal::RealDisk;
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(&disk, &dir.path().join("none"), FILE).unwrap(), None);
        assert_eq!(read(&disk, dir.path(), FILE).unwrap(), None);
    }

    /// An unreadable marker must not be mistaken for one from the current boot.
    #[test]
    fn unreadable_marker_means_possible_loss() {
        let disk = disk();
        for content in
            [&b""[..], b"zmesh unsynced 1\n", b"zmesh unsynced 2\n", b"\0\xFF", &[b'x'; 5_000]]
        {
            disk.overwrite(&file(Path::new(DIR)), content.to_vec());
            assert_eq!(confidence_in(&disk), Confidence::Doubtful, "{content:?}");
        }
    }
}
