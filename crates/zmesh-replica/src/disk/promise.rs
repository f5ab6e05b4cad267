//! Persists a replica's vote promise across restarts.
//!
//! After responding to a leader, a replica promises not to vote for another candidate for half of
//! its election timeout. Read leases rely on this promise, so it must hold after a restart, even
//! with a shorter election timeout. The file `promise` therefore stores the duration of the longest
//! promise that may still be in force, in milliseconds.
//!
//! Pure except for disk access.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::unsynced_mark;
use crate::wal::Disk;

const FILE: &str = "promise";

/// Returns the previously stored duration, and replaces it with `promise` if that is longer.
///
/// # Errors
///
/// Any disk error. The replica must then make no promises until it restarts.
pub(crate) fn begin(disk: &dyn Disk, dir: &Path, promise: Duration) -> io::Result<Duration> {
    let former = read(disk, dir)?;
    if promise > former {
        write(disk, dir, promise)?;
    }
    Ok(former)
}

/// Stores `promise` for the next start, once the previous promise has expired.
///
/// # Errors
///
/// Any disk error. The next start may then honour the previous promise again.
pub(crate) fn end(disk: &dyn Disk, dir: &Path, promise: Duration) -> io::Result<()> {
    if read(disk, dir)? > promise { write(disk, dir, promise) } else { Ok(()) }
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

    /// Restarts may follow each other so quickly that the first run's promise still holds in the
    /// third.
    #[test]
    fn longest_promise_is_remembered_until_it_is_over() {
        let disk = MemoryDisk::new();
        let dir = Path::new("/data");
        let ms = Duration::from_millis;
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
