//! The command that runs under the lock, as a shell sees a job: a process group that may have the
//! terminal, and can be stopped and continued.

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

use super::members::Members;
use super::terminal::Terminal;
use super::watchdog::Watchdog;
use crate::cli::process::{self, Process};

/// The longest that the end of the terminal's own shell is waited for.
const SHELL_END_MAX: Duration = Duration::from_secs(1);

/// See the [module](self).
#[derive(Debug)]
pub(super) struct Job {
    command: Pid,
    pub(super) watchdog: Watchdog,
    terminal: Option<Terminal>,
    /// The terminal was given to the command.
    has_terminal: bool,
    children: unix::Signal,
    is_stopped: bool,
    status: Option<ExitStatus>,
}

/// What has become of the command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Change {
    /// It has ended, or been continued.
    Other,
    /// Somebody at the terminal wants it to pause.
    Paused,
}

impl Job {
    /// Starts the command in the group of its watchdog.
    pub(super) fn start(command: &mut Command, watchdog: Watchdog) -> io::Result<Self> {
        // What the command leaves behind becomes our child, and can be found.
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
        watchdog.tell_command(child.id());
        let mut job = Self {
            command: Pid::from_child(&child),
            watchdog,
            terminal: Terminal::open(),
            has_terminal: false,
            children,
            is_stopped: false,
            status: None,
        };
        // In a pipeline, others may need the terminal, such as a pager. The command gets it when it
        // wants to read from it.
        if io::stdin().is_terminal() && !is_pipe() {
            job.give_terminal();
        }
        Ok(job)
    }

    /// How the command has ended, if it has.
    pub(super) fn status(&self) -> Option<ExitStatus> {
        self.status
    }

    /// Whether something is left of what the command has started.
    pub(super) fn has_members(&self) -> bool {
        !self.members().running().is_empty()
    }

    fn members(&self) -> Members {
        Members {
            group: self.watchdog.pid(),
            session: session(),
            ancestors: vec![getpid()],
            mark: None,
            keepers: vec![getpid(), self.watchdog.pid()],
        }
    }

    /// Sends everybody a signal, also if they are stopped.
    pub(super) fn signal(&self, signal: Signal) {
        self.members().signal(signal);
        if self.is_stopped && signal != Signal::TSTP {
            self.members().signal(Signal::CONT);
        }
    }

    /// Kills what is left; to be repeated.
    pub(super) fn kill(&self) {
        self.members().kill();
    }

    /// Whether a signal that we have got comes from the keyboard, where the command decides what it
    /// means.
    pub(super) fn is_typed(&self, signal: Signal) -> bool {
        let is_typed = [Signal::INT, Signal::QUIT].contains(&signal);
        is_typed && self.terminal.as_ref().is_some_and(|it| it.is_with(it.group))
    }

    /// Whether the command has got a signal that we have got, from whoever has sent it.
    pub(super) async fn has_heard(&mut self, signal: Signal) -> bool {
        if signal == Signal::HUP && self.has_terminal && self.is_told_by_shell().await {
            return true;
        }
        self.watchdog.has_heard(signal).await
    }

    /// When a terminal closes, its shell tells its jobs, and the system tells the group that has the
    /// terminal as soon as the shell has ended.
    async fn is_told_by_shell(&self) -> bool {
        let shell = session().filter(|shell| *shell != getpid());
        let shell = shell.and_then(|shell| Process::of(shell.as_raw_pid().unsigned_abs()));
        match shell {
            Some(shell) => shell.ended(SHELL_END_MAX).await,
            None => false,
        }
    }

    /// Waits until the command has ended, was stopped or continued.
    pub(super) async fn changed(&mut self) -> Change {
        loop {
            let options = WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED;
            match wait(options) {
                Ok(Some((pid, status))) if pid == self.command => {
                    self.is_stopped = status.stopped();
                    let Some(signal) = status.stopping_signal() else {
                        if !status.continued() {
                            self.status = Some(ExitStatus::from_raw(status.as_raw()));
                        }
                        return Change::Other;
                    };
                    if self.stopped(signal) {
                        return Change::Paused;
                    }
                }
                // Somebody whom the command has left behind.
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) | Err(_) => {
                    if self.children.recv().await.is_none() {
                        pending::<()>().await;
                    }
                }
            }
        }
    }

    /// The command was stopped. Returns whether that means that we should stop as well.
    fn stopped(&mut self, signal: i32) -> bool {
        let reads = [Signal::TTIN, Signal::TTOU].iter().any(|it| it.as_raw() == signal);
        if !reads && signal != Signal::TSTP.as_raw() {
            // By hand, and who has done it will continue it. The lock is held meanwhile.
            return false;
        }
        if reads && self.give_terminal() {
            self.resume();
            return false;
        }
        if can_be_continued() {
            return true;
        }
        // Nobody could ever continue us. The system treats groups without a shell like this.
        if reads {
            self.members().signal(Signal::HUP);
        }
        self.resume();
        false
    }

    /// Gives the terminal to the command if it is ours to give, and returns whether the command has it.
    fn give_terminal(&mut self) -> bool {
        let Some(terminal) = &self.terminal else { return false };
        if terminal.is_with(terminal.group) {
            terminal.give(self.watchdog.pid());
            self.has_terminal = true;
        }
        terminal.is_with(self.watchdog.pid())
    }

    /// Stops our own process group, for the shell that waits for it, until that continues us.
    pub(super) fn pause(&mut self) {
        let _ignored = kill_current_process_group(Signal::STOP);
        // In the background the terminal is not ours.
        if self.has_terminal {
            self.has_terminal = false;
            self.give_terminal();
        }
    }

    /// Continues a command that was stopped.
    pub(super) fn resume(&mut self) {
        self.is_stopped = false;
        let _ignored = kill_process_group(self.watchdog.pid(), Signal::CONT);
    }

    /// Leaves alone what the command has left behind, and takes the terminal back.
    pub(super) async fn finish(mut self) {
        let taken = self.terminal.as_ref().filter(|it| self.has_terminal && !it.is_with(it.group));
        if let Some(terminal) = taken {
            self.watchdog.give_terminal(terminal.group).await;
        }
        self.watchdog.dismiss();
    }
}

/// Our session, which has the number of the shell that began it.
fn session() -> Option<Pid> {
    process::find(getpid())?.session
}

/// A script without a first line that names its interpreter, as every shell runs it.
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

/// Whether we are a part of a pipeline.
fn is_pipe() -> bool {
    let is_pipe = |fd: &str| std::fs::metadata(fd).is_ok_and(|it| it.file_type().is_fifo());
    is_pipe("/dev/stdin") || is_pipe("/dev/stdout")
}

/// Whether there is a shell that would continue our process group: a parent in the same session, but in
/// another group.
fn can_be_continued() -> bool {
    let all = process::all();
    let find = |pid: Pid| all.iter().find(|it| it.pid == pid);
    let mut next = find(getpid());
    while let Some(present) = next {
        let parent = present.parent.and_then(find);
        match parent {
            Some(parent) if parent.group == present.group => next = Some(parent),
            Some(parent) => return parent.session == present.session,
            None => return false,
        }
    }
    false
}
