//! Identifies a process that was started earlier, possibly by another command, even if its PID has
//! been reused.
//!
//! PIDs are reused, but the pair of PID and start time is unique. Both are compared before every
//! signal. [`all`] lists the process tree.

use std::io;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use zmesh_base::platform::process::started;
pub(crate) use zmesh_base::platform::process::{ProcessEntry, all, find, has_variable, is_ignored};

pub(crate) mod interrupt;
pub(crate) mod signals;
use std::fs;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

/// Interval between polls while waiting for a process that is not our child to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The unique identity of a process.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Process {
    /// The PID, which the system may reuse later.
    pub(crate) pid: u32,
    /// The start time, in a system-specific format.
    started: String,
}

impl Process {
    /// Returns the process that currently has this PID.
    pub(crate) fn of(pid: u32) -> Option<Self> {
        Some(Self { pid, started: started(pid)? })
    }

    /// Whether this process is still running. Another process that reuses the PID does not count.
    pub(crate) fn is_running(&self) -> bool {
        started(self.pid).as_ref() == Some(&self.started)
    }

    /// Sends a signal, and returns whether the process was running.
    ///
    /// # Errors
    ///
    /// The process belongs to another user.
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<bool> {
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else {
            return Ok(false);
        };
        if !self.is_running() {
            return Ok(false);
        }
        match kill_process(pid, signal) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits for the process to exit, and returns whether it did in time.
    pub(crate) async fn ended(&self, within: Duration) -> bool {
        let end = async {
            while self.is_running() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(within, end).await.is_ok()
    }
}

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

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// A PID alone must never be enough to kill a process, because it may have been reused.
    #[tokio::test]
    async fn process_with_a_reused_pid_is_not_signalled() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let process = Process::of(child.id()).unwrap();
        let reused = Process { started: "1@another-boot".to_owned(), ..process.clone() };

        assert!(!reused.is_running());
        assert!(!reused.signal(Signal::KILL).unwrap());
        assert!(process.is_running(), "the process was killed in place of another");

        assert!(process.signal(Signal::KILL).unwrap());
        assert!(process.ended(Duration::from_secs(10)).await, "a zombie counts as exited");
        child.wait().unwrap();
        assert!(!process.signal(Signal::KILL).unwrap());
    }

    /// Terminating a command together with its children requires finding them.
    #[test]
    fn child_is_listed_until_it_exits() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_child(&child);
        let own = rustix::process::getpid();
        let listed = all().into_iter().find(|it| it.pid == pid).unwrap();
        let here = find(own).unwrap();
        assert_eq!(listed, ProcessEntry { pid, parent: Some(own), ..here });
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(find(pid), None);
    }
}
