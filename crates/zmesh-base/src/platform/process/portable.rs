//! Shell: The process table on other Unix systems, read from `ps`.

use std::io;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::{Pid, getsid};

use super::ProcessEntry;

/// All running processes, without zombies.
pub fn all() -> Vec<ProcessEntry> {
    let Ok(output) = Command::new("ps").args(["-axo", "state=,pid=,ppid=,pgid="]).output() else {
        return Vec::new();
    };
    let listed = |line: &str| {
        let mut fields = line.split_whitespace();
        let is_running = !fields.next()?.starts_with('Z');
        let mut number = || Some(Pid::from_raw(fields.next()?.parse().ok()?));
        let pid = number()??;
        let parent = number()?;
        let group = number()?;
        is_running.then(|| ProcessEntry { pid, parent, group, session: getsid(Some(pid)).ok() })
    };
    String::from_utf8_lossy(&output.stdout).lines().filter_map(listed).collect()
}

/// The process with this pid, if it is running.
pub fn find(pid: Pid) -> Option<ProcessEntry> {
    all().into_iter().find(|listed| listed.pid == pid)
}

/// When a running process started.
pub fn started(pid: u32) -> Option<String> {
    let output = Command::new("ps").args(["-o", "state=,lstart=", "-p", &pid.to_string()]).output();
    let text = String::from_utf8(output.ok()?.stdout).ok()?;
    let (state, started) = text.trim().split_once(char::is_whitespace)?;
    (!state.starts_with('Z')).then(|| started.trim().to_owned())
}

/// Does nothing: orphans become children of `init`.
///
/// # Errors
///
/// None.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

/// The path of this program.
///
/// # Errors
///
/// The system does not report it.
pub fn own_executable() -> io::Result<PathBuf> {
    std::env::current_exe()
}
