//! `zmesh lock`: runs a command while holding a lock, and terminates it if the lock is lost.
//!
//! The command receives the fencing token in `ZMESH_FENCE` and the issuing cluster in
//! `ZMESH_FENCE_CLUSTER`. `zmesh kv` sends both with every write, so the store rejects writes from
//! a command that outlives its lock. Other variables hold the connection settings, and one
//! identifies the command's processes (see [`members`]).
//!
//! The command runs as a separate [`job`], so that all processes it starts can be terminated with
//! it. If `zmesh lock` itself is killed, a [`watchdog`] terminates them.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use clap::parser::ValueSource;
use rustix::process::Signal;
use uuid::Uuid;
use zmesh::config::Period;
use zmesh::kv::{Error, Guard, Kv};
use zmesh::{Address, ErrorCode};
use zmesh_base::Clock;

use super::kv::{StoreSession, write_failed};
use crate::cli::connect::secrets::JOIN_TOKEN;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::process::signals::{Signals, is_terminating};
use crate::cli::{Connect, Context, period_above_zero};

mod job;
mod members;
mod watchdog;

use std::fs::File;

use job::{JobChange, LockedJob};
use rustix::process::{Pid, getpid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
pub(crate) use watchdog::{Args as WatchdogArgs, run as watch};
use watchdog::{SAME_SIGNAL, Watchdog};

use crate::cli::process;

/// The variables that carry the fencing token and the cluster that issued it.
const FENCE: &str = "ZMESH_FENCE";
const FENCE_CLUSTER: &str = "ZMESH_FENCE_CLUSTER";

/// Default grace periods for the command to exit: while the lock is held, and after it is lost.
const GRACE: Duration = Duration::from_secs(10);
const GRACE_LOST: Duration = Duration::from_secs(1);
/// Interval between checks whether all signalled processes have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum length of a Unix socket path.
const SOCKET_PATH_MAX: usize = 100;

const AFTER_HELP: &str = "\
The command does not outlive the lock:
  lock lost or broken  The command and its child processes get SIGTERM immediately, and SIGKILL
                       after the grace period. Processes in their own session are not signalled.
  zmesh lock stopped   The signal (TERM, INT, HUP, QUIT) is forwarded to the command, and the
                       lock is held until the command exits.
  zmesh lock killed    After kill -9, the command is terminated before another client can acquire
                       the lock. If `lock-watchdog` is killed too, the command keeps running
                       without the lock.

The exit code is that of the command: 128+N if signal N terminated it, 126 if it cannot be run,
127 if it does not exist. Otherwise it is 1 if the lock is held by another client, 3 if the wait
timed out, and 4 if the lock was lost.";

/// Arguments of `zmesh lock`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = AFTER_HELP)]
pub(crate) struct Args {
    /// Lock name.
    name: String,
    /// Time after which the lock is released if its holder dies.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = period_above_zero)]
    ttl: Period,
    /// Maximum time to wait for the lock; 0s tries once [default: no limit, or the rest of
    /// --timeout if that flag is given].
    #[arg(long, value_name = "DURATION")]
    wait: Option<Period>,
    /// Exit with code 1 instead of waiting if the lock is held.
    #[arg(long = "try", conflicts_with = "wait")]
    only_try: bool,
    /// Time the command has to exit before it is killed [default: 10s, or 1s if the lock is lost].
    #[arg(long, value_name = "DURATION")]
    grace: Option<Period>,
    /// Command to run, with its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh lock`.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let mut signals =
        Signals::listen().map_err(|error| cannot("install signal handlers", &error))?;
    let clock = Clock::start();
    let store = tokio::select! {
        store = StoreSession::connect(&args.connect) => store?,
        _ = signals.next() => return Err(interrupted()),
    };
    // Only an explicit `--timeout` limits the wait for the lock. `ZMESH_TIMEOUT` does not, because
    // it is set for all commands.
    let is_given =
        context.command_matches().value_source("timeout") == Some(ValueSource::CommandLine);
    let left = args.connect.timeout.0.saturating_sub(clock.now().since_start());
    let wait = args.wait.map(|wait| wait.0).or_else(|| is_given.then_some(left));
    let held = hold(&store, args, wait, &mut signals).await;
    store.close().await;
    held
}

async fn hold(
    store: &StoreSession,
    args: &Args,
    wait: Option<Duration>,
    signals: &mut Signals,
) -> Result<(), Failure> {
    // Each operation gets the full timeout, because the lock may be held for days.
    let kv = store.kv().with_timeout(args.connect.timeout.0);
    let mut guard = acquire(&kv, args, wait, signals).await?;
    let ended = supervise(args, &mut guard, signals).await;
    let released = guard.release().await;
    // Close the client session before the node stops, so that it does not linger on the replicas.
    let _ended = kv.client().end().await;
    let (status, is_lost) = ended?;
    match released {
        _ if is_lost => Err(lost(args, "the command was terminated")),
        Err(Error::LockLost { .. }) => Err(lost(args, "the command had just exited")),
        Err(error) => {
            tracing::warn!(%error, "failed to release the lock; it is released when its TTL \
                                    expires");
            finished(status)
        }
        Ok(()) => finished(status),
    }
}

/// Acquires the lock, waiting at most `wait` if it is set.
async fn acquire(
    kv: &Kv,
    args: &Args,
    wait: Option<Duration>,
    signals: &mut Signals,
) -> Result<Guard, Failure> {
    let failed = |error: &Error| write_failed(error, args.connect.timeout.0);
    if args.only_try || args.wait.is_some_and(|wait| wait.0.is_zero()) {
        let taken = kv.try_lock(&args.name, args.ttl.0).await.map_err(|error| failed(&error))?;
        return taken.ok_or_else(|| {
            let message = format!("the lock {} is held or has waiters", args.name);
            Failure::new(Exit::Refused, message)
        });
    }
    let mut is_interrupted = false;
    let cancel = async {
        let limit = async {
            match wait {
                Some(wait) => tokio::time::sleep(wait).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = signals.next() => is_interrupted = true,
            () = limit => {}
        }
    };
    let taken = kv.lock_unless(&args.name, args.ttl.0, cancel).await;
    match taken.map_err(|error| failed(&error))? {
        Some(guard) => Ok(guard),
        None if is_interrupted => Err(interrupted()),
        None => {
            let waited = args.wait.unwrap_or(args.connect.timeout);
            let message = format!("the lock {} is still held after {waited}", args.name);
            Err(Failure::new(Exit::Unreachable, message)
                .adding("the command was not run")
                .next("wait longer: --wait DURATION"))
        }
    }
}

/// Runs the command to completion. Returns its exit status and whether the lock was lost.
async fn supervise(
    args: &Args,
    guard: &mut Guard,
    signals: &mut Signals,
) -> Result<(ExitStatus, bool), Failure> {
    let grace = |default| args.grace.map_or(default, |grace| grace.0);
    let mut job = start(args, guard, [grace(GRACE), grace(GRACE_LOST)]).await?;
    signals.listen_for_command().map_err(|error| cannot("install signal handlers", &error))?;
    let clock = Clock::start();
    let mut is_lost = false;
    let mut kill_at = None;
    let mut sent_term = false;
    let status = loop {
        if let Some(status) = job.status() {
            // If the command exits on its own, its background processes are meant to keep running.
            if kill_at.is_none() || !job.has_members() {
                break status;
            }
            // A shell's background jobs ignore SIGINT, so send SIGTERM to the remaining processes.
            if !sent_term {
                job.signal(Signal::TERM);
                sent_term = true;
            }
        }
        let held = guard.time_left();
        if !is_lost {
            job.watchdog.notify_held(held);
        }
        // If renewals are on time, at least half of the TTL always remains.
        let poll_after = match kill_at {
            Some(_) => POLL_INTERVAL,
            None => held.saturating_sub(args.ttl.0 / 2).max(POLL_INTERVAL),
        };
        tokio::select! {
            biased;
            () = guard.lost(), if !is_lost => {
                is_lost = true;
                // Do not signal a command that is already being terminated.
                if kill_at.is_none() {
                    job.signal(Signal::TERM);
                    sent_term = true;
                }
                let latest = clock.now() + grace(GRACE_LOST);
                kill_at = Some(kill_at.map_or(latest, |at| latest.min(at)));
            }
            signal = signals.next() => {
                let should_terminate = is_terminating(signal) && !job.is_from_keyboard(signal);
                forward(signal, signals, &mut job).await;
                if should_terminate {
                    kill_at = kill_at.or_else(|| Some(clock.now() + grace(GRACE)));
                    sent_term |= signal == Signal::TERM;
                }
            }
            change = job.changed() => {
                if change == JobChange::Paused {
                    job.watchdog.notify_pause();
                    job.pause();
                    // If the renewal fails, the lock is lost and the command is terminated without
                    // being resumed.
                    if guard.renew().await.is_ok() {
                        job.resume();
                    }
                }
            }
            () = tokio::time::sleep(poll_after) => {
                if kill_at.is_some_and(|at| clock.now() >= at) {
                    job.kill();
                }
            }
        }
    };
    job.finish().await;
    Ok((status, is_lost))
}

/// Starts the command with the environment that it needs to write under the lock.
async fn start(args: &Args, guard: &Guard, graces: [Duration; 2]) -> Result<LockedJob, Failure> {
    let own = zmesh_base::platform::process::own_executable();
    let own = own.map_err(|error| cannot("locate the zmesh binary", &error))?;
    let mut watchdog = Command::new(own);
    let Some((program, arguments)) = args.command.split_first() else {
        return Err(Failure::new(Exit::Usage, "a command is required"));
    };
    let mut command = Command::new(program);
    command.args(arguments);
    let mark = Uuid::new_v4().to_string();
    for command in [&mut watchdog, &mut command] {
        command.env(members::MARK, &mark);
        set_connection_env(command, &args.connect);
        let fence = guard.fence();
        command.env(FENCE, format!("{}@{}", String::from_utf8_lossy(&fence.key), fence.token));
        match guard.cluster() {
            Some(cluster) => command.env(FENCE_CLUSTER, cluster.to_string()),
            // Do not inherit the value of an enclosing lock.
            None => command.env_remove(FENCE_CLUSTER),
        };
    }
    let watchdog = Watchdog::start(watchdog, guard.lease(), graces).await;
    let watchdog = watchdog.map_err(|error| cannot("start a process", &error))?;
    // Report the expiry before the command starts, because this process can be killed at any time.
    watchdog.notify_held(guard.time_left());
    LockedJob::start(&mut command, watchdog).map_err(|error| {
        let program = program.to_string_lossy();
        let is_missing = error.kind() == std::io::ErrorKind::NotFound;
        Failure::new(Exit::Usage, format!("cannot start {program}: {error}"))
            .with_status(if is_missing { 127 } else { 126 })
    })
}

/// Sets the environment so that nested `zmesh` commands reach the same cluster, even from another
/// directory.
fn set_connection_env(command: &mut Command, connect: &Connect) {
    let absolute = |path: &str| {
        let path = std::path::absolute(path).ok()?.into_os_string().into_string().ok()?;
        (path.len() <= SOCKET_PATH_MAX).then_some(path)
    };
    let address = |address: &Address| match address {
        Address::Ipc { path } => match absolute(path) {
            Some(path) => format!("ipc://{path}"),
            None => address.to_string(),
        },
        Address::Inproc { .. } | Address::Tcp { .. } => address.to_string(),
    };
    let addresses: Vec<_> = connect.connect.iter().map(address).collect();
    command.env("ZMESH_CONNECT", addresses.join(","));
    command.env("ZMESH_CLUSTER", &connect.cluster);
    command.env("ZMESH_INSECURE", connect.access.insecure.to_string());
    if let Some(token) = &connect.access.token {
        command.env(JOIN_TOKEN, token.reveal());
    }
    if let Some(file) = &connect.access.key_file {
        command.env("ZMESH_KEY_FILE", std::path::absolute(file).unwrap_or_else(|_| file.clone()));
    }
}

/// Forwards a signal, unless the command has already received it from the same sender. For example,
/// `systemctl stop` signals every process of a service, and `timeout` signals its whole process
/// group.
async fn forward(signal: Signal, signals: &mut Signals, job: &mut LockedJob) {
    if signal != Signal::TSTP {
        tokio::time::sleep(SAME_SIGNAL).await;
        signals.forget(signal).await;
    }
    if !job.has_received(signal).await {
        job.signal(signal);
    }
}

fn cannot(what: &str, error: &std::io::Error) -> Failure {
    Failure::new(Exit::Refused, format!("cannot {what}: {error}; the command was not run"))
}

fn interrupted() -> Failure {
    Failure::new(Exit::Refused, "interrupted while waiting for the lock")
}

fn lost(args: &Args, ended: &str) -> Failure {
    let message = format!("the lock {} was lost; {ended}", args.name);
    Failure::coded(Exit::Unknown, ErrorCode::LockLost, message)
        .next("check what the command did: another client may have held the lock since")
}

/// Propagates the command's exit status.
fn finished(status: ExitStatus) -> Result<(), Failure> {
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => Err(Failure::status(code)),
        (None, Some(signal)) => Err(Failure::status(128 + signal)),
        (None, None) => {
            Err(Failure::new(Exit::Unknown, "the command exited with an unknown status"))
        }
    }
}

/// The terminal of this process.
#[derive(Debug)]
struct Terminal {
    device: File,
    /// The process group of this process.
    group: Pid,
}

impl Terminal {
    /// Opens the controlling terminal. Returns `None` if there is none, as under cron and systemd.
    fn open() -> Option<Self> {
        let group = process::find(getpid())?.group?;
        let device = File::options().read(true).write(true).open("/dev/tty").ok()?;
        Some(Self { device, group })
    }

    /// Whether a process group is in the foreground.
    fn is_foreground(&self, group: Pid) -> bool {
        tcgetpgrp(&self.device).is_ok_and(|it| it == group)
    }

    /// Moves a process group to the foreground. Only a member of the current foreground group may
    /// do so; the system stops any other process that tries.
    fn give(&self, group: Pid) {
        // The terminal may have just been closed, which is harmless.
        let _ignored = tcsetpgrp(&self.device, group);
    }
}
