//! Gives the files that root creates in a member's data directory to the member's user, who could
//! not read them otherwise.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

/// The metadata of `dir`, if this process runs as root and the directory is another user's.
fn other_owner(dir: &Path) -> Option<fs::Metadata> {
    fs::metadata(dir).ok().filter(|it| it.uid() != 0 && rustix::process::geteuid().is_root())
}

/// Gives root's files at and below `path` to the [`other_owner`] of `dir`, if there is one.
pub(crate) fn give_to_owner_of(dir: &Path, path: &Path) {
    if let Some(owner) = other_owner(dir)
        && let Err(error) = give(path, &owner)
    {
        let dir = dir.display();
        let path = path.display();
        tracing::warn!(%error, "the member may be unable to read {path}: chown -R --reference {dir} {path}");
    }
}

/// Follows no link, since the directory's owner could point it at any file.
fn give(path: &Path, owner: &fs::Metadata) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    if found.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| give(&entry?.path(), owner))?;
    }
    if found.uid() == 0 && (found.is_dir() || found.is_file() && found.nlink() == 1) {
        lchown(path, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}
