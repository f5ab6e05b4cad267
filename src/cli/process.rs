//! A process that was started earlier, perhaps by another command, told apart from a stranger
//! that got its number since.
//!
//! A process number alone is reused; together with the moment at which the process started it is
//! not. Every signal is preceded by a comparison of both. [`all`] lists who is whose child.

use std::io;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

/// How often a process that is not our child is looked at while we wait for its end.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// One process, for all time.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Process {
    /// The number, which the system may give to another process later.
    pub(super) pid: u32,
    /// When it started, in the system's own words.
    started: String,
}

impl Process {
    /// The process that has this number at the moment.
    pub(super) fn of(pid: u32) -> Option<Self> {
        Some(Self { pid, started: started(pid)? })
    }

    /// Whether this process, and not a stranger with its number, runs.
    pub(super) fn is_running(&self) -> bool {
        started(self.pid).as_ref() == Some(&self.started)
    }

    /// Sends a signal, and says whether there was a process to send it to.
    ///
    /// # Errors
    ///
    /// The process belongs to another user.
    pub(super) fn signal(&self, signal: Signal) -> io::Result<bool> {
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

    /// Waits until the process has ended, and says whether it did in time.
    pub(super) async fn ended(&self, within: Duration) -> bool {
        let end = async {
            while self.is_running() {
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        };
        tokio::time::timeout(within, end).await.is_ok()
    }
}

/// A process among all others. What is outside of its container has no number.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Listed {
    pub(super) pid: Pid,
    pub(super) parent: Option<Pid>,
    pub(super) group: Option<Pid>,
    pub(super) session: Option<Pid>,
}

/// A process among all others, if it runs.
pub(super) fn find(pid: Pid) -> Option<Listed> {
    #[cfg(target_os = "linux")]
    return listed(pid.as_raw_pid().unsigned_abs());
    #[cfg(not(target_os = "linux"))]
    return all().into_iter().find(|it| it.pid == pid);
}

/// All processes that run. Those that have ended and were not waited for are left out.
#[cfg(target_os = "linux")]
pub(super) fn all() -> Vec<Listed> {
    let Ok(entries) = std::fs::read_dir("/proc") else { return Vec::new() };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter_map(listed).collect()
}

#[cfg(target_os = "linux")]
fn listed(pid: u32) -> Option<Listed> {
    let Stat { is_running, fields } = stat(pid)?;
    let number = |field: usize| Pid::from_raw(fields.get(field)?.parse().ok()?);
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw)?;
    let (parent, group, session) = (number(0), number(1), number(2));
    is_running.then_some(Listed { pid, parent, group, session })
}

/// All processes that run, as `ps` tells them.
#[cfg(not(target_os = "linux"))]
pub(super) fn all() -> Vec<Listed> {
    let mut ps = std::process::Command::new("ps");
    let Ok(output) = ps.args(["-axo", "state=,pid=,ppid=,pgid="]).output() else {
        return Vec::new();
    };
    let listed = |line: &str| {
        let mut fields = line.split_whitespace();
        let is_running = !fields.next()?.starts_with('Z');
        let mut number = || Some(Pid::from_raw(fields.next()?.parse().ok()?));
        let (pid, parent, group) = (number()??, number()?, number()?);
        let session = rustix::process::getsid(Some(pid)).ok();
        is_running.then_some(Listed { pid, parent, group, session })
    };
    String::from_utf8_lossy(&output.stdout).lines().filter_map(listed).collect()
}

/// Whether a process was started with this variable. Only Linux tells, and only of processes of the same user.
pub(super) fn has_variable(pid: Pid, name: &str, value: &str) -> bool {
    let all = std::fs::read(format!("/proc/{}/environ", pid.as_raw_pid())).unwrap_or_default();
    let wanted = format!("{name}={value}");
    all.split(|byte| *byte == 0).any(|variable| variable == wanted.as_bytes())
}

/// When the process with this number started: clock ticks since boot, and which boot.
/// A process that has ended and was not waited for counts as ended.
#[cfg(target_os = "linux")]
fn started(pid: u32) -> Option<String> {
    let Stat { is_running, fields } = stat(pid)?;
    let ticks = fields.get(18)?;
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    is_running.then(|| format!("{ticks}@{}", boot.trim_end()))
}

/// What the system tells about a process.
#[cfg(target_os = "linux")]
struct Stat {
    /// It has not ended.
    is_running: bool,
    /// What comes after its state, beginning with its parent.
    fields: Vec<String>,
}

#[cfg(target_os = "linux")]
fn stat(pid: u32) -> Option<Stat> {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The second field is the name in parentheses and may hold anything, parentheses too.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_ascii_whitespace();
    let is_running = !matches!(fields.next()?, "Z" | "X");
    Some(Stat { is_running, fields: fields.map(str::to_owned).collect() })
}

/// When the process with this number started, as `ps` tells it.
#[cfg(not(target_os = "linux"))]
fn started(pid: u32) -> Option<String> {
    let output = std::process::Command::new("ps")
        .args(["-o", "state=,lstart=", "-p", &pid.to_string()])
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let (state, started) = text.trim().split_once(char::is_whitespace)?;
    (!state.starts_with('Z')).then(|| started.trim().to_owned())
}

/// Whether whoever started this process has made it deaf for a signal, as `nohup` does for SIGHUP. To listen for the
/// signal would undo that.
pub(super) fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    ignored.is_some_and(|mask| mask >> (signal.as_raw() - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// The number alone must never be enough to kill: it may be a stranger's by the time.
    #[tokio::test]
    async fn stranger_with_the_same_number_is_left_alone() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let process = Process::of(child.id()).unwrap();
        let stranger = Process { started: "1@another-boot".to_owned(), ..process.clone() };

        assert!(!stranger.is_running());
        assert!(!stranger.signal(Signal::KILL).unwrap());
        assert!(process.is_running(), "the process was killed in place of another");

        assert!(process.signal(Signal::KILL).unwrap());
        assert!(process.ended(Duration::from_secs(10)).await, "a process not waited for has ended");
        child.wait().unwrap();
        assert!(!process.signal(Signal::KILL).unwrap());
    }

    /// Whoever ends a command together with its children has to find them.
    #[test]
    fn child_is_listed_until_it_has_ended() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let (pid, own) = (Pid::from_child(&child), rustix::process::getpid());
        let listed = all().into_iter().find(|it| it.pid == pid).unwrap();
        let here = find(own).unwrap();
        assert_eq!(listed, Listed { pid, parent: Some(own), ..here });
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(find(pid), None);
    }
}
