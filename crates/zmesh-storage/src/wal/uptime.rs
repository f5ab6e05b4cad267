//! Shell: Detects whether unsynced writes are still in the page cache.
//!
//! Written bytes stay in the page cache until they reach the disk, so they outlive any process as
//! long as the kernel runs and the file system stays mounted. Neither the kernel nor the mount has
//! one id that every process can see, so several sources are combined:
//!
//! - The kernel: its boot id and, because a container may get a new id on each start, the boot
//!   time. The boot time is the difference between two kernel clocks, and changes only on a reboot
//!   or when the clock is set.
//! - The file system: the inode of its directory under `/sys/fs`, which is recreated on every mount
//!   and is visible in containers (ext4, xfs, f2fs). For other file systems, the mount id, which is
//!   comparable only within one mount namespace. A failed file system has to be remounted.
//!
//! If no source is conclusive, the kernel is assumed to have restarted and the file system to be
//! still mounted.

use std::path::Path;

use zmesh_base::platform::fs::{boot_time_micros, mount_id};

/// Tolerance for comparing boot times.
const TOLERANCE_MICROS: i64 = 1_000;
/// A system clock that was never set starts below this value at every boot.
const CLOCK_IS_SET_MICROS: i64 = 365 * 24 * 3_600 * 1_000_000;

/// Identifies the period during which the OS has kept a directory's files in its page cache.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Uptime {
    /// The boot id.
    pub boot: Option<String>,
    /// The boot time according to the system clocks, in µs since the Unix epoch.
    pub booted_micros: Option<i64>,
    /// The scope in which the mount number is unique, and the number that identifies this mount of
    /// the file system.
    pub mount: Option<(String, u64)>,
}

impl Uptime {
    /// Whether everything that had been written at `before` is still present.
    pub fn goes_on_from(&self, before: &Self) -> bool {
        let same_boot = self.boot.is_some() && self.boot == before.boot;
        let same_moment = match (self.booted_micros, before.booted_micros) {
            (Some(a), Some(b)) => {
                a > CLOCK_IS_SET_MICROS && a.abs_diff(b) <= TOLERANCE_MICROS.unsigned_abs()
            }
            _ => false,
        };
        let same_mount = match (&self.mount, &before.mount) {
            (Some(mount), Some(before)) => mount.0 != before.0 || mount.1 == before.1,
            _ => true,
        };
        (same_boot || same_moment) && same_mount
    }

    /// Reads the uptime of the file system that contains `dir`.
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

    /// A restarted container has a new boot id but keeps the page cache. A reboot loses it, and so
    /// does remounting a failed disk.
    #[test]
    fn page_cache_lasts_as_long_as_kernel_and_mount() {
        let before = uptime("a", 0, ("volume", 7));
        assert!(uptime("a", 0, ("volume", 7)).goes_on_from(&before));
        assert!(
            uptime("a", 3_600_000_000, ("volume", 7)).goes_on_from(&before),
            "the time was set"
        );
        assert!(uptime("b", 40, ("volume", 7)).goes_on_from(&before), "a container");
        assert!(!uptime("b", 9_000_000, ("volume", 7)).goes_on_from(&before), "a reboot");
        assert!(!uptime("a", 0, ("volume", 8)).goes_on_from(&before), "remounted");
        assert!(!uptime("b", 0, ("volume", 8)).goes_on_from(&before), "in another container");
    }

    /// Mount ids differ between containers, so they are not compared across namespaces.
    #[test]
    fn mounts_are_compared_within_a_namespace() {
        let before = uptime("a", 0, ("mnt:[1]", 7));
        assert!(uptime("b", 0, ("mnt:[2]", 8)).goes_on_from(&before));
        assert!(!uptime("a", 0, ("mnt:[1]", 8)).goes_on_from(&before));
    }

    /// Without a boot id or a valid clock, the kernel is assumed to have restarted.
    #[test]
    fn unknown_kernel_counts_as_restarted() {
        let unset = Uptime { booted_micros: Some(0), ..Uptime::default() };
        assert!(!Uptime::default().goes_on_from(&Uptime::default()));
        assert!(!unset.goes_on_from(&unset));
    }

    /// Repeated reads return the same boot time and mount.
    #[test]
    fn uptime_is_stable_across_reads() {
        let read = || Uptime { boot: None, ..Uptime::of(Path::new("/"), None) };
        let before = read();
        assert!((0..100).all(|_| read().goes_on_from(&before)), "{before:?}");
    }
}
