//! Shell: The process table on Linux, read from `/proc`.

use std::io;
use std::path::PathBuf;

use rustix::process::{Pid, getpid};

use super::ProcessEntry;
use crate::platform::fs::boot_id;

/// All running processes, without zombies.
pub fn all() -> Vec<ProcessEntry> {
    let Ok(entries) = std::fs::read_dir("/proc") else { return Vec::new() };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter_map(Pid::from_raw).filter_map(find).collect()
}

/// The process with this pid, if it is running.
pub fn find(pid: Pid) -> Option<ProcessEntry> {
    let fields = stat(pid.as_raw_pid().unsigned_abs())?;
    let number = |field: usize| Pid::from_raw(fields.get(field)?.parse().ok()?);
    Some(ProcessEntry { pid, parent: number(0), group: number(1), session: number(2) })
}

/// When a running process started: clock ticks since boot, and the boot id.
pub fn started(pid: u32) -> Option<String> {
    Some(format!("{}@{}", stat(pid)?.get(18)?, boot_id()?))
}

/// The fields of `/proc/PID/stat` after the state, unless the process has exited.
fn stat(pid: u32) -> Option<Vec<String>> {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The second field is the name in parentheses and may itself contain parentheses.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_ascii_whitespace();
    let is_running = !matches!(fields.next()?, "Z" | "X");
    is_running.then(|| fields.map(str::to_owned).collect())
}

/// Makes orphaned descendants children of this process, so that they can still be found.
///
/// # Errors
///
/// The system call is not permitted.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(rustix::process::set_child_subreaper(Some(getpid()))?)
}

/// A path that runs this program, even if its file has been replaced since it started.
///
/// # Errors
///
/// None on Linux.
pub fn own_executable() -> io::Result<PathBuf> {
    Ok(PathBuf::from("/proc/self/exe"))
}
