//! Shell: Files and directories that only their owner can use, whatever the umask is.
//!
//! Outside Unix, they inherit the access control list of their directory, which is not inspected.

use std::fs::{DirBuilder, Metadata, OpenOptions};
use std::io;
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The permission bits of the group and of all other users.
#[cfg(unix)]
const OTHERS: u32 = 0o077;

/// The permission bits of a file if users other than its owner have any access.
#[cfg(unix)]
pub fn open_to_others(file: &Metadata) -> Option<u32> {
    let mode = file.permissions().mode() & 0o777;
    (mode & OTHERS != 0).then_some(mode)
}

/// Always `None`.
#[cfg(not(unix))]
pub fn open_to_others(_file: &Metadata) -> Option<u32> {
    None
}

/// Creates a private directory and its missing parents. An existing directory is not changed.
///
/// # Errors
///
/// Any I/O error.
pub fn create_private_dir(dir: &Path) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    builder.recursive(true).create(dir)
}

/// Options with which a new file is private.
pub fn private_file() -> OpenOptions {
    #[cfg_attr(not(unix), expect(unused_mut))]
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    options.mode(0o600);
    options
}

/// Withdraws the access of other users to an open file or directory.
///
/// # Errors
///
/// The file belongs to another user, or its file system has no permissions.
#[cfg(unix)]
pub fn make_private(file: &std::fs::File) -> io::Result<()> {
    let mode = file.metadata()?.permissions().mode();
    if mode & OTHERS == 0 {
        return Ok(());
    }
    file.set_permissions(std::fs::Permissions::from_mode(mode & !OTHERS))
}
