//! A helper process that terminates the command if `zmesh lock` cannot, because it was killed or
//! stopped and no longer renews the lock.
//!
//! The watchdog is the leader of the command's process group. This keeps the process group ID valid
//! for as long as the group may be signalled. It also lets the watchdog detect signals sent to all
//! processes together, as by `systemctl stop`. Finally, the watchdog returns the terminal to
//! `zmesh lock`, which only a member of the foreground process group may do.
//!
//! When the command is suspended at a terminal (Ctrl-Z), `zmesh lock` suspends too, and the
//! watchdog renews the lock in its place.
//!
//! The watchdog reads one [`WatchdogMessage`] per line from standard input. It writes one line for
//! each signal that it receives and one for each completed request. EOF on its input means that
//! `zmesh lock` has exited.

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
use zmesh_base::future::boxed;

use super::Terminal;
use super::members::{JobProcesses, MARK};
use crate::cli::Connect;
use crate::cli::commands::data::kv::StoreSession;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::process::{self, Process};

/// The hidden subcommand, and the process name that `ps` shows. It differs from `zmesh` so that
/// `killall zmesh` does not kill both processes.
pub(super) const NAME: &str = "lock-watchdog";
/// Interval between checks whether the signalled processes have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Extra time that the watchdog waits, so that `zmesh lock` can detect a lost lock first.
const ALLOWANCE: Duration = Duration::from_millis(300);
/// Timeouts for the watchdog's start and for its replies.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Two deliveries of a signal within this time are treated as one.
pub(super) const SAME_SIGNAL: Duration = Duration::from_millis(100);

/// Signals that must not affect the watchdog, which shares the command's process group.
const HANDLED_SIGNALS: [Signal; 9] = [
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

/// Arguments of the watchdog. Like the command, it finds the cluster through its environment.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// The lease of the lock.
    lease: u64,
    /// Grace period for the command while the lock is held.
    grace: Period,
    /// Grace period after the lock is lost.
    grace_lost: Period,
    #[arg(long, env = "ZMESH_FENCE_CLUSTER")]
    cluster_id: Option<Uuid>,
    #[command(flatten)]
    connect: Connect,
}

/// A message from `zmesh lock` to its watchdog.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum WatchdogMessage {
    /// The PID of the command.
    Command(u32),
    /// The lock is held until this time, in milliseconds of the monotonic clock.
    Held(u64),
    /// `zmesh lock` is about to suspend itself.
    Pause,
    /// Move this process group to the foreground.
    Terminal(i32),
}

/// The handle through which `zmesh lock` controls the watchdog.
#[derive(Debug)]
pub(super) struct Watchdog {
    pid: Pid,
    input: pipe::Sender,
    output: Lines<BufReader<pipe::Receiver>>,
}

impl Watchdog {
    /// Starts the watchdog, and returns once its signal handlers are installed.
    ///
    /// `command` runs this binary, with the cluster connection settings in its environment.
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
        let output = BufReader::new(pipe::Receiver::from_owned_fd(stdout)?).lines();
        let input = pipe::Sender::from_owned_fd(stdin)?;
        let mut watchdog = Self { pid: Pid::from_child(&child), input, output };
        if watchdog.answer(START_TIMEOUT).await {
            Ok(watchdog)
        } else {
            watchdog.dismiss();
            Err(io::Error::other("the watchdog did not start"))
        }
    }

    /// Returns the watchdog's PID, which is also the process group ID.
    pub(super) fn pid(&self) -> Pid {
        self.pid
    }

    pub(super) fn notify_command(&self, pid: u32) {
        self.send(WatchdogMessage::Command(pid));
    }

    /// Tells the watchdog that the lock expires in `time_left`, unless a later message extends it.
    pub(super) fn notify_held(&self, time_left: Duration) {
        self.send(WatchdogMessage::Held(now_ms().saturating_add(millis(time_left))));
    }

    /// Reports that this process is suspending, so that the watchdog renews the lock.
    pub(super) fn notify_pause(&self) {
        self.send(WatchdogMessage::Pause);
    }

    /// Asks the watchdog to hand the terminal to `group`. Only the watchdog can do so, because it
    /// is in the foreground process group.
    pub(super) async fn give_terminal(&mut self, group: Pid) {
        self.send(WatchdogMessage::Terminal(group.as_raw_pid()));
        self.answer(REPLY_TIMEOUT).await;
    }

    /// Whether the process group has just received the same signal.
    pub(super) async fn has_received(&mut self, signal: Signal) -> bool {
        let now = now_ms();
        let mut has_received = false;
        while let Ok(Ok(Some(line))) =
            tokio::time::timeout(Duration::ZERO, self.output.next_line()).await
        {
            let parts = line.split_once(' ');
            let at = parts.filter(|(number, _)| *number == signal.as_raw().to_string());
            let at = at.and_then(|(_, at)| at.parse::<u64>().ok());
            has_received |= at.is_some_and(|at| now.saturating_sub(at) < 2 * millis(SAME_SIGNAL));
        }
        has_received
    }

    /// Kills the watchdog without affecting the command.
    pub(super) fn dismiss(&self) {
        let _ignored = kill_process(self.pid, Signal::KILL);
    }

    /// Sends a message to the watchdog. Errors are ignored, because `zmesh lock` can still
    /// terminate its command without a watchdog.
    fn send(&self, message: WatchdogMessage) {
        let _ignored = self.input.try_write(message.to_string().as_bytes());
    }

    /// Waits for an acknowledgement, skipping signal reports.
    async fn answer(&mut self, within: Duration) -> bool {
        let answer = async {
            loop {
                match self.output.next_line().await {
                    Ok(Some(line)) if line.is_empty() => return true,
                    Ok(Some(_)) => {}
                    Ok(None) | Err(_) => return false,
                }
            }
        };
        tokio::time::timeout(within, answer).await.unwrap_or(false)
    }
}

impl std::fmt::Display for WatchdogMessage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Command(pid) => writeln!(f, "command {pid}"),
            Self::Held(until) => writeln!(f, "held {until}"),
            Self::Pause => writeln!(f, "pause"),
            Self::Terminal(group) => writeln!(f, "terminal {group}"),
        }
    }
}

impl WatchdogMessage {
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
pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    watch(args).await.map_err(|error| Failure::from_error(Exit::Refused, &error))
}

async fn watch(args: &Args) -> io::Result<()> {
    for handled in HANDLED_SIGNALS {
        let mut stream = signal(SignalKind::from_raw(handled.as_raw()))?;
        tokio::spawn(boxed(async move {
            while stream.recv().await.is_some() {
                write_line(&format!("{} {}", handled.as_raw(), now_ms()));
            }
        }));
    }
    let input = io::stdin().as_fd().try_clone_to_owned()?;
    let mut input = BufReader::new(pipe::Receiver::from_owned_fd(input)?).lines();
    let lock = getppid();
    let mut command = None;
    let until = Arc::new(LockExpiry::default());
    let mut renewal = JoinSet::new();
    write_line("");
    loop {
        let line = tokio::select! {
            biased;
            line = input.next_line() => line?,
            () = until.passed() => {
                tracing::error!("`zmesh lock` stopped renewing its lock: terminating the command");
                terminate(lock, command.as_ref(), args.grace_lost.0).await;
                until.set(u64::MAX);
                continue;
            }
        };
        match line.as_deref().map(WatchdogMessage::parse) {
            Some(Some(WatchdogMessage::Command(pid))) => command = Process::of(pid),
            Some(Some(WatchdogMessage::Held(held))) => {
                renewal.abort_all();
                until.set(held);
            }
            Some(Some(WatchdogMessage::Pause)) => {
                renewal.spawn(renew(args.clone(), Arc::clone(&until)));
            }
            Some(Some(WatchdogMessage::Terminal(group))) => {
                if let (Some(terminal), Some(group)) = (Terminal::open(), Pid::from_raw(group)) {
                    terminal.give(group);
                }
                write_line("");
            }
            Some(None) => {}
            None => {
                tracing::error!("`zmesh lock` was killed: terminating the command");
                renewal.abort_all();
                // No other client can acquire the lock before its lease expires.
                let grace = until.left().min(args.grace.0);
                terminate(None, command.as_ref(), grace).await;
                return Ok(());
            }
        }
    }
}

/// The expiry time of the lock, in milliseconds of [`now_ms`].
#[derive(Debug)]
struct LockExpiry(AtomicU64);

impl Default for LockExpiry {
    fn default() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }
}

impl LockExpiry {
    fn set(&self, until: u64) {
        self.0.store(until, Ordering::Relaxed);
    }

    fn left(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed).saturating_sub(now_ms()))
    }

    /// Returns once the lock has expired without renewal.
    async fn passed(&self) {
        while !self.left().is_zero() {
            tokio::time::sleep(self.left() + ALLOWANCE).await;
        }
    }
}

/// Renews the lock in place of `zmesh lock`.
async fn renew(args: Args, until: Arc<LockExpiry>) {
    loop {
        if let Ok(store) = StoreSession::connect(&args.connect).await {
            let kv = store.kv().with_timeout(args.connect.timeout.0);
            let kv = args.cluster_id.map_or_else(|| kv.clone(), |cluster| kv.of_cluster(cluster));
            loop {
                let requested_at = now_ms();
                let Ok(lease) = kv.keep_alive(args.lease).await else { break };
                until.set(requested_at.saturating_add(millis(lease.ttl)));
                tokio::time::sleep(lease.ttl / 3).await;
            }
            store.close().await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Terminates the command and its descendants, and returns once all have exited.
async fn terminate(lock: Option<Pid>, command: Option<&Process>, grace: Duration) {
    let own = getpid();
    let command = command.filter(|command| command.is_running());
    let command = command.and_then(|it| Pid::from_raw(i32::try_from(it.pid).ok()?));
    let members = JobProcesses {
        group: own,
        session: process::find(own).and_then(|own| own.session),
        ancestors: lock.into_iter().chain(command).collect(),
        mark: std::env::var(MARK).ok(),
        supervisors: lock.into_iter().chain([own]).collect(),
    };
    members.stop();
    members.signal(Signal::TERM);
    members.signal(Signal::CONT);
    let gone = async {
        while !members.running().is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(grace, gone).await.is_ok() {
        return;
    }
    while !members.running().is_empty() {
        members.kill();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Writes a line to `zmesh lock`, if it is still running.
fn write_line(line: &str) {
    use io::Write;
    let _ignored = writeln!(io::stdout(), "{line}");
}

/// Reads the system-wide monotonic clock.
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

    /// A misparsed line would leave the command unsupervised.
    #[test]
    fn messages_round_trip() {
        for message in [
            WatchdogMessage::Command(7),
            WatchdogMessage::Held(u64::MAX),
            WatchdogMessage::Pause,
            WatchdogMessage::Terminal(7),
        ] {
            let line = message.to_string();
            assert_eq!(WatchdogMessage::parse(line.trim_end()), Some(message));
        }
        assert_eq!(WatchdogMessage::parse("held"), None);
        assert_eq!(WatchdogMessage::parse("held x"), None);
    }
}
