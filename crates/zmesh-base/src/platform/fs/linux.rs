//! Shell: File system calls on Linux.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, IFlags, StatxFlags, major, minor};
use rustix::time::{ClockId, Timespec, clock_gettime};

/// `STATX_MNT_ID_UNIQUE`: a mount id that is never reused.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// The random id that the kernel generates at each boot.
pub fn boot_id() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(boot.trim().to_owned()).filter(|boot| !boot.is_empty())
}

/// When the system booted, in µs since the Unix epoch.
pub fn boot_time_micros() -> Option<i64> {
    let micros = |time: Timespec| time.tv_sec * 1_000_000 + time.tv_nsec / 1_000;
    let sample = |_| {
        let uptime = micros(clock_gettime(ClockId::Boottime));
        micros(clock_gettime(ClockId::Realtime)) - uptime
    };
    // Preemption between the two clock readings inflates a sample, so use the minimum.
    (0..8).map(sample).min()
}

/// Identifies the current mount of the file system that contains `dir`. Returns a scope and an id
/// that is unique within that scope.
pub fn mount_id(dir: &Path) -> Option<(String, u64)> {
    volume_inode(dir).or_else(|| namespace_mount_id(dir))
}

/// Identifies a mount by the inode of its directory under `/sys/fs`. Requires a file system that is
/// backed by a block device.
fn volume_inode(dir: &Path) -> Option<(String, u64)> {
    let device = fs::metadata(dir).ok()?.dev();
    let link = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    let device = fs::read_link(link).ok()?;
    let mut kinds = fs::read_dir("/sys/fs").ok()?.flatten();
    let found = kinds.find_map(|kind| fs::metadata(kind.path().join(device.file_name()?)).ok());
    found.map(|found| ("volume".to_owned(), found.ino()))
}

/// The mount id within the mount namespace of this process.
fn namespace_mount_id(dir: &Path) -> Option<(String, u64)> {
    let found = rustix::fs::statx(CWD, dir, AtFlags::empty(), UNIQUE_MOUNT_ID).ok()?;
    let is_unique = found.stx_mask & UNIQUE_MOUNT_ID.bits() != 0;
    let namespace = fs::read_link("/proc/self/ns/mnt").ok()?;
    is_unique.then(|| (namespace.to_string_lossy().into_owned(), found.stx_mnt_id))
}

/// Makes btrfs overwrite new files of `dir` in place.
///
/// # Errors
///
/// Most other file systems reject the flag.
pub fn disable_copy_on_write(dir: &Path) -> io::Result<()> {
    let dir = File::open(dir)?;
    let flags = rustix::fs::ioctl_getflags(&dir)?;
    Ok(rustix::fs::ioctl_setflags(&dir, flags | IFlags::NOCOW)?)
}

/// Flushes the file system of `dir`, ignoring errors.
pub fn sync_file_system(dir: &Path) {
    if let Ok(dir) = File::open(dir) {
        let _best_effort = rustix::fs::syncfs(dir);
    }
}
