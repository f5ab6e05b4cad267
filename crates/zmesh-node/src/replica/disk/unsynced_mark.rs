//! Whether writes are synced, and what is known about them after a restart.
//!
//! A replica that does not sync every write confirms entries that it may lose when its machine dies. If it
//! then came back and voted, a leader could be elected that lacks committed entries. So it must know whether
//! it may have lost something. Before the first unsynced write it leaves a mark in its directory, which
//! identifies the system's [uptime](crate::wal::Uptime); an orderly stop syncs everything and removes the
//! mark. If a start finds a mark, the last stop was not orderly. Nothing is lost if the uptime is still the
//! same: the system has what was written as long as it runs and the file system stays mounted. Only a disk
//! that failed may have lost something even so, and a replica that stops for that reason removes the uptime
//! from its mark.
//!
//! Touches the disk only through [`Disk`]. Invariant: no unsynced write happens in a directory without the
//! mark of the present uptime.

use std::io;
use std::path::{Path, PathBuf};

use crate::wal::{Disk, OpenMode, Uptime};

/// Whether the writes from before the last stop are all still there.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Confidence {
    /// Everything that was confirmed is still there.
    Whole,
    /// The last stop was not orderly, and the system has restarted since, or cannot tell. Some confirmed
    /// writes may be lost.
    Doubtful,
}

/// The name of the mark.
const FILE: &str = "unsynced";
/// The first line of a mark. Marks of the first version only contain the id of the boot.
const MAGIC: &str = "zmesh unsynced 2\n";
const MAGIC_1: &str = "zmesh unsynced 1\n";
/// The most bytes of a mark that are read.
const BYTES_MAX: u64 = 4_096;

/// The file of the mark.
pub(crate) fn file(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

/// Writes the mark, durably.
pub(crate) fn mark(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    replace(disk, dir, FILE, encode(&disk.uptime(dir)).as_bytes())
}

/// Writes a mark without an uptime: whatever the system says, confirmed writes may be lost here.
pub(crate) fn doubt(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    replace(disk, dir, FILE, MAGIC.as_bytes())
}

/// Removes the mark, durably. Everything has to be synced before.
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

/// Evaluates the mark. An unreadable mark counts as one of an earlier boot.
pub(crate) fn confidence(disk: &dyn Disk, dir: &Path) -> io::Result<Confidence> {
    let Some(content) = read(disk, dir, FILE)? else { return Ok(Confidence::Whole) };
    let before = std::str::from_utf8(&content).ok().and_then(decode).unwrap_or_default();
    let goes_on = disk.uptime(dir).goes_on_from(&before);
    Ok(if goes_on { Confidence::Whole } else { Confidence::Doubtful })
}

/// One line for each known fact.
fn encode(uptime: &Uptime) -> String {
    let mut text = MAGIC.to_owned();
    let boot = uptime.boot.iter().map(|boot| format!("boot {boot}\n"));
    let booted = uptime.booted_micros.iter().map(|micros| format!("booted {micros}\n"));
    let mount = uptime.mount.iter().map(|(among, id)| format!("mount {id} {among}\n"));
    text.extend(boot.chain(booted).chain(mount));
    text
}

/// None if it is not a mark, or incomplete.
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
                let (id, among) = mount.split_once(' ')?;
                uptime.mount = Some((among.to_owned(), id.parse().ok()?));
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
        // The next attempt, or the next start, would remove it as well.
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

/// Reads the beginning of a small file; none if there is no such file, or no directory yet.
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

    /// A killed process leaves everything to the system; a machine that went down may not have it.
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
        assert_eq!(confidence_in(&disk), Confidence::Whole, "so is that it was taken away");
        doubt(&disk, Path::new(DIR)).unwrap();
        assert_eq!(confidence_in(&disk), Confidence::Doubtful, "whichever boot this is");
    }

    /// The build before this one wrote the boot id alone. What is written comes back as it was.
    #[test]
    fn marks_of_both_versions_are_read() {
        let disk = disk();
        let boot = disk.boot().unwrap();
        disk.overwrite(&file(Path::new(DIR)), format!("zmesh unsynced 1\n{boot}\n").into_bytes());
        assert_eq!(confidence_in(&disk), Confidence::Whole);
        let uptime = Uptime {
            boot: Some("a b".to_owned()),
            booted_micros: Some(-7),
            mount: Some(("mnt:[4]".to_owned(), u64::MAX)),
        };
        let text = encode(&uptime);
        assert_eq!(decode(&text), Some(uptime));
        assert_eq!(decode(&text[..text.len() - 1]), None, "cut");
    }

    /// A replica looks for its marks before it has a directory.
    #[test]
    fn directory_that_is_not_there_yet_has_no_marks() {
        let disk = crate::wal::RealDisk;
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(&disk, &dir.path().join("none"), FILE).unwrap(), None);
        assert_eq!(read(&disk, dir.path(), FILE).unwrap(), None);
    }

    /// What nobody can read proves nothing, and must not pass for the mark of this boot.
    #[test]
    fn mark_that_cannot_be_read_is_in_doubt() {
        let disk = disk();
        for content in
            [&b""[..], b"zmesh unsynced 1\n", b"zmesh unsynced 2\n", b"\0\xFF", &[b'x'; 5_000]]
        {
            disk.overwrite(&file(Path::new(DIR)), content.to_vec());
            assert_eq!(confidence_in(&disk), Confidence::Doubtful, "{content:?}");
        }
    }
}
