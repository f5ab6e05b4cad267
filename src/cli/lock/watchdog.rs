//! A small process beside the command that ends it if `zmesh lock` cannot: because somebody has
//! killed or stopped it, and nobody keeps the lock any more.
//!
//! It leads the process group of the command. So the group has its number for as long as somebody may
//! send it a signal, and whoever sends one to everything at once, as `systemctl stop` does, is
//! noticed. It also returns the terminal: only a member of the group that has it may do that.
//!
//! While a command at a terminal pauses (Ctrl-Z), `zmesh lock` does as well, and the watchdog keeps the
//! lock in its place.
//!
//! It reads [`Told`] from its standard input, one a line, and writes a line for each signal, and one
//! when it has done what it was told. The end of its input is the end of `zmesh lock`.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, getppid, kill_process};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use uuid::Uuid;
use zmesh::config::Period;

use super::members::{MARK, Members};
use super::terminal::Terminal;
use crate::cli::Connect;
use crate::cli::failure::{Exit, Failure};
use crate::cli::kv::Store;
use crate::cli::process::{self, Process};

/// The hidden subcommand, and the name under which `ps` shows the process. It is not that of
/// `zmesh`, or `killall zmesh` would end both.
pub(super) const NAME: &str = "lock-watchdog";
/// How often it looks whether those that it has told to end have ended.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// The watchdog waits so much longer than `zmesh lock`, which notices a lost lock itself.
const ALLOWANCE: Duration = Duration::from_millis(300);
/// The longest that its start is waited for, and an answer.
const START_MAX: Duration = Duration::from_secs(10);
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Two reports of one signal are not further apart than this.
pub(super) const SAME_SIGNAL: Duration = Duration::from_millis(100);

/// What has no meaning for the watchdog, which is in the group of the command.
const DEAF_FOR: [Signal; 9] = [
    Signal::ALARM,
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::TSTP,
    Signal::TTIN,
    Signal::USR1,
    Signal::USR2,
];

/// Arguments of the watchdog. It finds the cluster as the command does, in its environment.
#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The lease of the lock.
    lease: u64,
    /// How long the command may take to end while the lock is held.
    grace: Period,
    /// How long it may take afterwards.
    grace_lost: Period,
    #[arg(long, env = "ZMESH_FENCE_CLUSTER")]
    cluster_id: Option<Uuid>,
    #[command(flatten)]
    connect: Connect,
}

/// What `zmesh lock` tells its watchdog.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Told {
    /// The command has this number.
    Command(u32),
    /// The lock is held until then, in milliseconds of the system's clock that never jumps.
    Held(u64),
    /// `zmesh lock` pauses.
    Pause,
    /// This process group shall have the terminal.
    Terminal(i32),
}

/// The watchdog as `zmesh lock` sees it.
#[derive(Debug)]
pub(super) struct Watchdog {
    pid: Pid,
    tell: pipe::Sender,
    heard: Lines<BufReader<pipe::Receiver>>,
}

impl Watchdog {
    /// Starts it, and returns when nothing can end it by accident.
    ///
    /// `command`: how to run this program, with what leads to the cluster in its environment.
    pub(super) async fn start(
        mut command: Command,
        lease: u64,
        graces: [Duration; 2],
    ) -> io::Result<Self> {
        command.arg0(NAME).args([NAME, &lease.to_string()]);
        command.args(graces.map(|grace| Period(grace).to_string()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut child = command.spawn()?;
        let missing = || io::Error::from(io::ErrorKind::BrokenPipe);
        let stdin: OwnedFd = child.stdin.take().ok_or_else(missing)?.into();
        let stdout: OwnedFd = child.stdout.take().ok_or_else(missing)?.into();
        let heard = BufReader::new(pipe::Receiver::from_owned_fd(stdout)?).lines();
        let tell = pipe::Sender::from_owned_fd(stdin)?;
        let mut watchdog = Self { pid: Pid::from_child(&child), tell, heard };
        match watchdog.answer(START_MAX).await {
            true => Ok(watchdog),
            false => {
                watchdog.dismiss();
                Err(io::Error::other("its watchdog does not start"))
            }
        }
    }

    /// Its number, which is also that of the group.
    pub(super) fn pid(&self) -> Pid {
        self.pid
    }

    pub(super) fn tell_command(&self, pid: u32) {
        self.tell(Told::Command(pid));
    }

    /// The lock is held for so long if nothing else is told.
    pub(super) fn tell_held(&self, time_left: Duration) {
        self.tell(Told::Held(now_ms().saturating_add(millis(time_left))));
    }

    /// We pause, and somebody else has to keep the lock.
    pub(super) fn tell_pause(&self) {
        self.tell(Told::Pause);
    }

    /// Has the terminal given to a group, by the group that has it.
    pub(super) async fn give_terminal(&mut self, group: Pid) {
        self.tell(Told::Terminal(group.as_raw_pid()));
        self.answer(ANSWER_MAX).await;
    }

    /// Whether the group was sent the same signal in these moments.
    pub(super) async fn has_heard(&mut self, signal: Signal) -> bool {
        let now = now_ms();
        let mut has_heard = false;
        while let Ok(Ok(Some(line))) =
            tokio::time::timeout(Duration::ZERO, self.heard.next_line()).await
        {
            let parts = line.split_once(' ');
            let at = parts.filter(|(number, _)| *number == signal.as_raw().to_string());
            let at = at.and_then(|(_, at)| at.parse::<u64>().ok());
            has_heard |= at.is_some_and(|at| now.saturating_sub(at) < 2 * millis(SAME_SIGNAL));
        }
        has_heard
    }

    /// Ends it and leaves the command alone.
    pub(super) fn dismiss(&self) {
        let _ignored = kill_process(self.pid, Signal::KILL);
    }

    /// If it does not listen any more, `zmesh lock` still ends its command itself.
    fn tell(&self, told: Told) {
        let _ignored = self.tell.try_write(told.to_string().as_bytes());
    }

    /// Waits for a line that reports no signal.
    async fn answer(&mut self, within: Duration) -> bool {
        let answer = async {
            loop {
                match self.heard.next_line().await {
                    Ok(Some(line)) if line.is_empty() => return true,
                    Ok(Some(_)) => {}
                    Ok(None) | Err(_) => return false,
                }
            }
        };
        tokio::time::timeout(within, answer).await.unwrap_or(false)
    }
}

impl std::fmt::Display for Told {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Command(pid) => writeln!(f, "command {pid}"),
            Self::Held(until) => writeln!(f, "held {until}"),
            Self::Pause => writeln!(f, "pause"),
            Self::Terminal(group) => writeln!(f, "terminal {group}"),
        }
    }
}

impl Told {
    fn parse(line: &str) -> Option<Self> {
        if line == "pause" {
            return Some(Self::Pause);
        }
        let (what, number) = line.split_once(' ')?;
        Some(match what {
            "command" => Self::Command(number.parse().ok()?),
            "held" => Self::Held(number.parse().ok()?),
            "terminal" => Self::Terminal(number.parse().ok()?),
            _ => return None,
        })
    }
}

/// Runs as the watchdog.
pub(in crate::cli) async fn run(args: &Args) -> Result<(), Failure> {
    watch(args).await.map_err(|error| Failure::from_error(Exit::Refused, &error))
}

async fn watch(args: &Args) -> io::Result<()> {
    for deaf_for in DEAF_FOR {
        let mut heard = signal(SignalKind::from_raw(deaf_for.as_raw()))?;
        tokio::spawn(async move {
            while heard.recv().await.is_some() {
                say(&format!("{} {}", deaf_for.as_raw(), now_ms()));
            }
        });
    }
    let input = io::stdin().as_fd().try_clone_to_owned()?;
    let mut input = BufReader::new(pipe::Receiver::from_owned_fd(input)?).lines();
    let (lock, mut command) = (getppid(), None);
    let (until, mut keeping) = (Arc::new(Until::default()), JoinSet::new());
    say("");
    loop {
        let line = tokio::select! {
            biased;
            line = input.next_line() => line?,
            () = until.passed() => {
                tracing::error!("`zmesh lock` does not keep its lock any more: the command is ended");
                end(lock, command.as_ref(), args.grace_lost.0).await;
                until.set(u64::MAX);
                continue;
            }
        };
        match line.as_deref().map(Told::parse) {
            Some(Some(Told::Command(pid))) => command = Process::of(pid),
            Some(Some(Told::Held(held))) => {
                keeping.abort_all();
                until.set(held);
            }
            Some(Some(Told::Pause)) => {
                keeping.spawn(keep(args.clone(), Arc::clone(&until)));
            }
            Some(Some(Told::Terminal(group))) => {
                if let (Some(terminal), Some(group)) = (Terminal::open(), Pid::from_raw(group)) {
                    terminal.give(group);
                }
                say("");
            }
            Some(None) => {}
            None => {
                tracing::error!("`zmesh lock` was killed: its command is ended");
                keeping.abort_all();
                // Nobody else has the lock before its lease has ended.
                let grace = until.left().min(args.grace.0);
                end(None, command.as_ref(), grace).await;
                return Ok(());
            }
        }
    }
}

/// Until when the lock is held, in milliseconds of [`now_ms`].
#[derive(Debug)]
struct Until(AtomicU64);

impl Default for Until {
    fn default() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }
}

impl Until {
    fn set(&self, until: u64) {
        self.0.store(until, Ordering::Relaxed);
    }

    fn left(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed).saturating_sub(now_ms()))
    }

    /// Returns when the lock was not renewed for too long.
    async fn passed(&self) {
        while !self.left().is_zero() {
            tokio::time::sleep(self.left() + ALLOWANCE).await;
        }
    }
}

/// Keeps the lock alive in place of `zmesh lock`.
async fn keep(args: Args, until: Arc<Until>) {
    loop {
        if let Ok(store) = Store::connect(&args.connect).await {
            let kv = store.kv().with_timeout(args.connect.timeout.0);
            let kv = args.cluster_id.map_or_else(|| kv.clone(), |cluster| kv.of_cluster(cluster));
            loop {
                let asked = now_ms();
                let Ok(lease) = kv.keep_alive(args.lease).await else { break };
                until.set(asked.saturating_add(millis(lease.ttl)));
                tokio::time::sleep(lease.ttl / 3).await;
            }
            store.close().await;
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Ends the command and what it has started, and returns when nothing is left.
async fn end(lock: Option<Pid>, command: Option<&Process>, grace: Duration) {
    let own = getpid();
    let command = command.filter(|command| command.is_running());
    let command = command.and_then(|it| Pid::from_raw(i32::try_from(it.pid).ok()?));
    let members = Members {
        group: own,
        session: process::find(own).and_then(|own| own.session),
        ancestors: lock.into_iter().chain(command).collect(),
        mark: std::env::var(MARK).ok(),
        keepers: lock.into_iter().chain([own]).collect(),
    };
    members.stop();
    members.signal(Signal::TERM);
    members.signal(Signal::CONT);
    let gone = async {
        while !members.running().is_empty() {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    };
    if tokio::time::timeout(grace, gone).await.is_ok() {
        return;
    }
    while !members.running().is_empty() {
        members.kill();
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// A line for `zmesh lock`, if it still is there.
fn say(line: &str) {
    use io::Write;
    let _ignored = writeln!(io::stdout(), "{line}");
}

/// The clock that all processes share, and that nobody sets.
fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    let since = Duration::try_from(now).unwrap_or_default();
    millis(since)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A line that is misunderstood would leave the command without its watchdog.
    #[test]
    fn lines_are_understood() {
        for told in [Told::Command(7), Told::Held(u64::MAX), Told::Pause, Told::Terminal(7)] {
            let line = told.to_string();
            assert_eq!(Told::parse(line.trim_end()), Some(told));
        }
        assert_eq!(Told::parse("held"), None);
        assert_eq!(Told::parse("held x"), None);
    }
}
