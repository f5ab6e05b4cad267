//! Shell: Inspects processes, and adjusts the resource limits of the current process.

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, setrlimit};

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod portable;

#[cfg(target_os = "linux")]
pub use linux::{adopt_orphans, all, find, own_executable, started};
#[cfg(not(target_os = "linux"))]
pub use portable::{adopt_orphans, all, find, own_executable, started};

/// An entry of the process table. A related id is `None` if it refers to a process outside this
/// container.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ProcessEntry {
    /// The process id.
    pub pid: Pid,
    /// The id of the parent process.
    pub parent: Option<Pid>,
    /// The process group id.
    pub group: Option<Pid>,
    /// The session id.
    pub session: Option<Pid>,
}

/// Whether a process was started with this environment variable. This is known only on Linux, and
/// only for processes of the same user.
pub fn has_variable(pid: Pid, name: &str, value: &str) -> bool {
    let all = std::fs::read(format!("/proc/{}/environ", pid.as_raw_pid())).unwrap_or_default();
    let wanted = format!("{name}={value}");
    all.split(|byte| *byte == 0).any(|variable| variable == wanted.as_bytes())
}

/// The working directory of a process, unless it was deleted. This is known only on Linux, and only
/// for processes of the same user.
pub fn working_directory(pid: u32) -> Option<std::path::PathBuf> {
    std::fs::canonicalize(format!("/proc/{pid}/cwd")).ok()
}

/// Whether this process was started with `signal` ignored, as `nohup` does for SIGHUP. Installing a
/// handler would undo that. This is known only on Linux.
pub fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    ignored.is_some_and(|mask| mask >> (signal.as_raw() - 1) & 1 == 1)
}

/// Raises the soft limit of open files as far as the system allows, and returns the new limit.
pub fn raise_descriptor_limit() -> u64 {
    /// macOS reports no hard limit, but rejects a soft limit above `OPEN_MAX`.
    const OPEN_MAX: u64 = 10_240;

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = if cfg!(target_vendor = "apple") {
        maximum.or_else(|| current.map(|current| current.max(OPEN_MAX)))
    } else {
        maximum
    };
    let limit = match setrlimit(Resource::Nofile, Rlimit { current: wanted, maximum }) {
        Ok(()) => wanted,
        Err(error) => {
            tracing::debug!(%error, "cannot raise the limit of open files");
            current
        }
    };
    limit.unwrap_or(u64::MAX)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// The soft limit is often 1,024 where the hard one is much higher.
    #[test]
    fn the_soft_limit_becomes_the_hard_one() {
        let descriptors = raise_descriptor_limit();
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
        assert_eq!(limit.current.unwrap_or(u64::MAX), descriptors);
    }
}
