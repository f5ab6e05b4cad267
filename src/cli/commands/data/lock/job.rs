//! The command that runs under the lock, managed like a shell job: a process group that can own the
//! terminal and can be stopped and continued.

use std::future::pending;
use std::io::{self, IsTerminal};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_current_process_group, kill_process_group, wait,
};
use tokio::signal::unix::{self, SignalKind, signal};

use super::Terminal;
use super::members::JobProcesses;
use super::watchdog::Watchdog;
use crate::cli::process::{self, Process};

/// Maximum time to wait for the terminal's shell to exit.
const SHELL_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The running command, with its watchdog and terminal state.
#[derive(Debug)]
pub(super) struct LockedJob {
    command: Pid,
    pub(super) watchdog: Watchdog,
    terminal: Option<Terminal>,
    /// Whether the terminal was handed to the command.
    has_terminal: bool,
    children: unix::Signal,
    is_stopped: bool,
    status: Option<ExitStatus>,
}

/// A change in the command's state.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum JobChange {
    /// The command exited or was continued.
    Other,
    /// The command was suspended from the terminal.
    Paused,
}

impl LockedJob {
    /// Starts the command in its watchdog's process group.
    pub(super) fn start(command: &mut Command, watchdog: Watchdog) -> io::Result<Self> {
        // Adopt the command's orphans, so that they can be found.
        zmesh_base::platform::process::adopt_orphans()?;
        let children = signal(SignalKind::child())?;
        command.process_group(watchdog.pid().as_raw_pid());
        let child = match command.spawn() {
            Err(error) if error.raw_os_error() == Some(Errno::NOEXEC.raw_os_error()) => {
                in_shell(command).process_group(watchdog.pid().as_raw_pid()).spawn()
            }
            spawned => spawned,
        };
        let child = child.inspect_err(|_| watchdog.dismiss())?;
        watchdog.notify_command(child.id());
        let mut job = Self {
            command: Pid::from_child(&child),
            watchdog,
            terminal: Terminal::open(),
            has_terminal: false,
            children,
            is_stopped: false,
            status: None,
        };
        // In a pipeline, another process such as a pager may need the terminal. The command then
        // gets it when it tries to read from it.
        if io::stdin().is_terminal() && !is_pipe() {
            job.give_terminal();
        }
        Ok(job)
    }

    /// Returns the exit status, if the command has exited.
    pub(super) fn status(&self) -> Option<ExitStatus> {
        self.status
    }

    /// Whether any process started by the command is still running.
    pub(super) fn has_members(&self) -> bool {
        !self.members().running().is_empty()
    }

    fn members(&self) -> JobProcesses {
        JobProcesses {
            group: self.watchdog.pid(),
            session: session(),
            ancestors: vec![getpid()],
            mark: None,
            supervisors: vec![getpid(), self.watchdog.pid()],
        }
    }

    /// Sends a signal to all of the job's processes, even if they are stopped.
    pub(super) fn signal(&self, signal: Signal) {
        self.members().signal(signal);
        if self.is_stopped && signal != Signal::TSTP {
            self.members().signal(Signal::CONT);
        }
    }

    /// Kills the remaining processes. Must be repeated until none is left.
    pub(super) fn kill(&self) {
        self.members().kill();
    }

    /// Whether a received signal came from the keyboard, in which case the command decides how to
    /// handle it.
    pub(super) fn is_from_keyboard(&self, signal: Signal) -> bool {
        let is_from_keyboard = [Signal::INT, Signal::QUIT].contains(&signal);
        is_from_keyboard && self.terminal.as_ref().is_some_and(|it| it.is_foreground(it.group))
    }

    /// Whether the command has received this signal directly from its sender.
    pub(super) async fn has_received(&mut self, signal: Signal) -> bool {
        if signal == Signal::HUP && self.has_terminal && self.is_hung_up_by_shell().await {
            return true;
        }
        self.watchdog.has_received(signal).await
    }

    /// Whether a SIGHUP came from the terminal's shell as it exits. When a terminal closes, the
    /// shell sends SIGHUP to its jobs. Once the shell has exited, the kernel also sends SIGHUP to
    /// the foreground process group, which includes the command.
    async fn is_hung_up_by_shell(&self) -> bool {
        let shell = session().filter(|shell| *shell != getpid());
        let shell = shell.and_then(|shell| Process::of(shell.as_raw_pid().unsigned_abs()));
        match shell {
            Some(shell) => shell.ended(SHELL_EXIT_TIMEOUT).await,
            None => false,
        }
    }

    /// Waits until the command exits, stops or continues.
    pub(super) async fn changed(&mut self) -> JobChange {
        loop {
            let options = WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED;
            match wait(options) {
                Ok(Some((pid, status))) if pid == self.command => {
                    self.is_stopped = status.stopped();
                    let Some(signal) = status.stopping_signal() else {
                        if !status.continued() {
                            self.status = Some(ExitStatus::from_raw(status.as_raw()));
                        }
                        return JobChange::Other;
                    };
                    if self.stopped(signal) {
                        return JobChange::Paused;
                    }
                }
                // An adopted orphan of the command.
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) | Err(_) => {
                    if self.children.recv().await.is_none() {
                        pending::<()>().await;
                    }
                }
            }
        }
    }

    /// Handles the command being suspended by `signal`. Returns whether this process should suspend
    /// itself too.
    fn stopped(&mut self, signal: i32) -> bool {
        let reads = [Signal::TTIN, Signal::TTOU].iter().any(|it| it.as_raw() == signal);
        if !reads && signal != Signal::TSTP.as_raw() {
            // Stopped manually, so it will be continued manually. The lock stays held meanwhile.
            return false;
        }
        if reads && self.give_terminal() {
            self.resume();
            return false;
        }
        if can_be_continued() {
            return true;
        }
        // No shell could continue this process, so resume the command instead of suspending. The
        // kernel treats orphaned process groups the same way.
        if reads {
            self.members().signal(Signal::HUP);
        }
        self.resume();
        false
    }

    /// Hands the terminal to the command if this process is in the foreground, and returns whether
    /// the command has it.
    fn give_terminal(&mut self) -> bool {
        let Some(terminal) = &self.terminal else { return false };
        if terminal.is_foreground(terminal.group) {
            terminal.give(self.watchdog.pid());
            self.has_terminal = true;
        }
        terminal.is_foreground(self.watchdog.pid())
    }

    /// Stops this process group, so that the parent shell sees a stopped job, until the shell
    /// continues it.
    pub(super) fn pause(&mut self) {
        let _ignored = kill_current_process_group(Signal::STOP);
        // If continued in the background, this process does not own the terminal.
        if self.has_terminal {
            self.has_terminal = false;
            self.give_terminal();
        }
    }

    /// Continues a stopped command.
    pub(super) fn resume(&mut self) {
        self.is_stopped = false;
        let _ignored = kill_process_group(self.watchdog.pid(), Signal::CONT);
    }

    /// Takes the terminal back and leaves the command's background processes running.
    pub(super) async fn finish(mut self) {
        let taken =
            self.terminal.as_ref().filter(|it| self.has_terminal && !it.is_foreground(it.group));
        if let Some(terminal) = taken {
            self.watchdog.give_terminal(terminal.group).await;
        }
        self.watchdog.dismiss();
    }
}

/// Returns the session ID, which is the PID of the shell that started the session.
fn session() -> Option<Pid> {
    process::find(getpid())?.session
}

/// Runs a script without a shebang line through `/bin/sh`, as shells do.
fn in_shell(command: &Command) -> Command {
    let mut shell = Command::new("/bin/sh");
    shell.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    shell
}

/// Whether this process is part of a pipeline.
fn is_pipe() -> bool {
    let is_pipe = |fd: &str| std::fs::metadata(fd).is_ok_and(|it| it.file_type().is_fifo());
    is_pipe("/dev/stdin") || is_pipe("/dev/stdout")
}

/// Whether a shell could continue this process group. That requires an ancestor in the same session
/// but in another process group.
fn can_be_continued() -> bool {
    let all = process::all();
    let find = |pid: Pid| all.iter().find(|it| it.pid == pid);
    let mut next = find(getpid());
    while let Some(current) = next {
        let parent = current.parent.and_then(find);
        match parent {
            Some(parent) if parent.group == current.group => next = Some(parent),
            Some(parent) => return parent.session == current.session,
            None => return false,
        }
    }
    false
}
