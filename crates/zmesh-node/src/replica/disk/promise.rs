//! Remembers what a replica may have promised before a restart.
//!
//! A replica that answers a leader votes for nobody else for half of its election timeout, and a read lease
//! may rely on that. The promise still holds after a restart, even if the election timeout is shorter then.
//! So the file `promise` has the longest promise that may still hold, in milliseconds.
//!
//! Pure but for the disk.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::unsynced_mark;
use crate::wal::Disk;

const FILE: &str = "promise";

/// Returns what may have been promised before, and stores `promise` for the next start if that is longer.
///
/// # Errors
///
/// The error of the disk. This start must not promise anything.
pub(crate) fn begin(disk: &dyn Disk, dir: &Path, promise: Duration) -> io::Result<Duration> {
    let former = read(disk, dir)?;
    if promise > former {
        write(disk, dir, promise)?;
    }
    Ok(former)
}

/// Stores `promise` for the next start, since what was promised before is over.
///
/// # Errors
///
/// The error of the disk. The next start may keep the former promise once more.
pub(crate) fn end(disk: &dyn Disk, dir: &Path, promise: Duration) -> io::Result<()> {
    match read(disk, dir)? > promise {
        true => write(disk, dir, promise),
        false => Ok(()),
    }
}

fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Duration> {
    let content = unsynced_mark::read(disk, dir, FILE)?.unwrap_or_default();
    let millis = std::str::from_utf8(&content).ok().and_then(|text| text.trim_end().parse().ok());
    Ok(Duration::from_millis(millis.unwrap_or(0)))
}

fn write(disk: &dyn Disk, dir: &Path, promise: Duration) -> io::Result<()> {
    unsynced_mark::replace(disk, dir, FILE, format!("{}\n", promise.as_millis()).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::{Keep, MemoryDisk};

    /// Two starts may follow each other so soon that the promise of the first holds in the third.
    #[test]
    fn longest_promise_is_remembered_until_it_is_over() {
        let (disk, dir, ms) = (MemoryDisk::new(), Path::new("/data"), Duration::from_millis);
        disk.create_dir(dir).unwrap();
        let restart = |promise| {
            disk.crash(&mut fastrand::Rng::with_seed(1), Keep::Nothing);
            begin(&disk, dir, ms(promise)).unwrap()
        };
        assert_eq!(restart(4_000), ms(0));
        assert_eq!(restart(150), ms(4_000));
        assert_eq!(restart(150), ms(4_000));
        end(&disk, dir, ms(150)).unwrap();
        assert_eq!(restart(150), ms(150));
    }
}
