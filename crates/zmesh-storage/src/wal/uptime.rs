//! Shell: Whether the system still has what was written and not synced.
//!
//! Written bytes are in the system's memory until they are on disk. So they outlive any process, as long as
//! the kernel runs and the file system stays mounted. Neither has an identity that every process can see, so
//! several sources are asked:
//!
//! - The kernel: its boot id; and, since a container may get another one with each start, the time of the
//!   boot. That is the difference of two clocks of the kernel, which changes only with a reboot or when
//!   somebody sets the time.
//! - The file system: the inode of its directory below `/sys/fs`, which is created with every mount, and
//!   which containers see as well (ext4, xfs, f2fs); for others the id of the mount, as long as the same
//!   mounts are visible. A file system that failed has to be mounted again.
//!
//! If no source can tell, the kernel counts as restarted, and the file system as still mounted.

use std::path::Path;

use zmesh_base::platform::fs::{boot_time_micros, mount_id};

/// How exactly the moment of the boot is read.
const EXACT_MICROS: i64 = 1_000;
/// A system clock that was never set starts below this value at every boot.
const CLOCK_IS_SET_MICROS: i64 = 365 * 24 * 3_600 * 1_000_000;

/// What names the time for which a system has had the files of a directory in its memory.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Uptime {
    /// The id of the boot.
    pub boot: Option<String>,
    /// The moment of the boot by the system's own clocks, in µs since 1970.
    pub booted_micros: Option<i64>,
    /// Identifies the mount of the file system, and the scope in which that number is unique.
    pub mount: Option<(String, u64)>,
}

impl Uptime {
    /// Whether everything that was written at the time of `before` is still there.
    pub fn goes_on_from(&self, before: &Self) -> bool {
        let same_boot = self.boot.is_some() && self.boot == before.boot;
        let same_moment = match (self.booted_micros, before.booted_micros) {
            (Some(a), Some(b)) => {
                a > CLOCK_IS_SET_MICROS && a.abs_diff(b) <= EXACT_MICROS.unsigned_abs()
            }
            _ => false,
        };
        let same_mount = match (&self.mount, &before.mount) {
            (Some(mount), Some(before)) => mount.0 != before.0 || mount.1 == before.1,
            _ => true,
        };
        (same_boot || same_moment) && same_mount
    }

    /// That of the file system with `dir`.
    pub(super) fn of(dir: &Path, boot: Option<String>) -> Self {
        Self { boot, booted_micros: boot_time_micros(), mount: mount_id(dir) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MICROS: i64 = 365 * 24 * 3_600 * 1_000_000;

    fn uptime(boot: &str, booted: i64, mount: (&str, u64)) -> Uptime {
        let mount = Some((mount.0.to_owned(), mount.1));
        Uptime {
            boot: Some(boot.to_owned()),
            booted_micros: Some(50 * YEAR_MICROS + booted),
            mount,
        }
    }

    /// A container that starts again has another boot id, and everything that was written; a machine
    /// that was down has neither, and a disk that failed under a running system was mounted again.
    #[test]
    fn memory_lasts_as_long_as_the_kernel_and_the_mount() {
        let before = uptime("a", 0, ("volume", 7));
        assert!(uptime("a", 0, ("volume", 7)).goes_on_from(&before));
        assert!(
            uptime("a", 3_600_000_000, ("volume", 7)).goes_on_from(&before),
            "the time was set"
        );
        assert!(uptime("b", 40, ("volume", 7)).goes_on_from(&before), "a container");
        assert!(!uptime("b", 9_000_000, ("volume", 7)).goes_on_from(&before), "a reboot");
        assert!(!uptime("a", 0, ("volume", 8)).goes_on_from(&before), "mounted again");
        assert!(!uptime("b", 0, ("volume", 8)).goes_on_from(&before), "in another container");
    }

    /// Mounts have other ids in every container, and say nothing there.
    #[test]
    fn mounts_are_compared_among_those_that_are_seen() {
        let before = uptime("a", 0, ("mnt:[1]", 7));
        assert!(uptime("b", 0, ("mnt:[2]", 8)).goes_on_from(&before));
        assert!(!uptime("a", 0, ("mnt:[1]", 8)).goes_on_from(&before));
    }

    /// Without any word of the kernel nothing is certain, and a clock that nobody has set is none.
    #[test]
    fn unknown_kernel_is_in_doubt() {
        let unset = Uptime { booted_micros: Some(0), ..Uptime::default() };
        assert!(!Uptime::default().goes_on_from(&Uptime::default()));
        assert!(!unset.goes_on_from(&unset));
    }

    /// The moment of the boot is the same however often it is read, and so is the mount.
    #[test]
    fn this_system_goes_on() {
        let read = || Uptime { boot: None, ..Uptime::of(Path::new("/"), None) };
        let before = read();
        assert!((0..100).all(|_| read().goes_on_from(&before)), "{before:?}");
    }
}
