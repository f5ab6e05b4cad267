//! `zmesh lock`: runs a command while it holds a lock, and ends it when the lock is lost.
//!
//! The command finds in `ZMESH_FENCE` what proves to the store that the lock is held, and in
//! `ZMESH_FENCE_CLUSTER` the cluster that gave it out; `zmesh kv` shows both with every write. So a
//! write of a command that has not noticed in time is refused. Other variables lead it to the cluster,
//! and one marks its [`members`].
//!
//! The command is a [`job`] of its own, so that everything it has started can be ended with it. A
//! [`watchdog`] does that if this process is killed.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use clap::parser::ValueSource;
use rustix::process::Signal;
use uuid::Uuid;
use zmesh::config::Period;
use zmesh::kv::{Error, Guard, Kv};
use zmesh::{Address, Clock, ErrorCode};

use super::failure::{Exit, Failure};
use super::kv::{Store, write_failed};
use super::{Connect, Context, period_above_zero};

mod job;
mod members;
mod signals;
mod terminal;
mod watchdog;

use job::{Change, Job};
use signals::{Signals, is_ending};
pub(super) use watchdog::{Args as WatchdogArgs, run as watch};
use watchdog::{SAME_SIGNAL, Watchdog};

/// The variables in which the command finds its fence, and the cluster where that counts.
const FENCE: &str = "ZMESH_FENCE";
const FENCE_CLUSTER: &str = "ZMESH_FENCE_CLUSTER";

/// How long the command may take to end: while the lock is held, and when it is lost.
const GRACE: Duration = Duration::from_secs(10);
const GRACE_LOST: Duration = Duration::from_secs(1);
/// How often it is looked whether everything has ended that was told to.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest path of a socket.
const SOCKET_PATH_MAX: usize = 100;

const AFTER_HELP: &str = "\
The command ends with the lock:
  lost or broken      it gets SIGTERM at once, with all that it has started, and is killed
                      when the grace has passed. What has a session of its own is left alone.
  zmesh lock stopped  it gets the same signal (TERM, INT, HUP, QUIT), and the lock is held
                      until it has ended.
  zmesh lock killed   (kill -9) it is ended before anybody else can have the lock. If its
                      `lock-watchdog` is killed as well, it goes on without the lock.

Exit codes are those of the command: 128+N if signal N has ended it, 126 if it cannot be run,
127 if it does not exist. 1 if somebody else has the lock, 3 if waiting took too long, 4 if the
lock was lost.";

/// Arguments of `zmesh lock`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The name of the lock.
    name: String,
    /// How long after its holder has vanished the lock is free.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = period_above_zero)]
    ttl: Period,
    /// How long to wait for the lock if somebody has it; 0s tries once [default: no limit, or what is
    /// left of --timeout if that is given here].
    #[arg(long, value_name = "DURATION")]
    wait: Option<Period>,
    /// Do not wait if somebody has the lock: exit code 1.
    #[arg(long = "try", conflicts_with = "wait")]
    only_try: bool,
    /// How long the command may take to end before it is killed [default: 10s, or 1s if the lock is
    /// lost].
    #[arg(long, value_name = "DURATION")]
    grace: Option<Period>,
    /// The command with its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh lock`.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let mut signals = Signals::listen().map_err(|error| cannot("hear signals", &error))?;
    let clock = Clock::start();
    let store = tokio::select! {
        store = Store::connect(&args.connect) => store?,
        _ = signals.next() => return Err(interrupted()),
    };
    // The variable is for all commands, and says nothing about how long others may have the lock.
    let is_given =
        context.command_matches().value_source("timeout") == Some(ValueSource::CommandLine);
    let left = args.connect.timeout.0.saturating_sub(clock.now().since_start());
    let wait = args.wait.map(|wait| wait.0).or_else(|| is_given.then_some(left));
    let held = hold(&store, args, wait, &mut signals).await;
    store.close().await;
    held
}

async fn hold(
    store: &Store,
    args: &Args,
    wait: Option<Duration>,
    signals: &mut Signals,
) -> Result<(), Failure> {
    // Single steps have all of this time: what came before does not count for what may last for days.
    let kv = store.kv().with_timeout(args.connect.timeout.0);
    let mut guard = take(&kv, args, wait, signals).await?;
    let ended = supervise(args, &mut guard, signals).await;
    let released = guard.release().await;
    // Ended before the node, so that nothing is left of it.
    let _ended = kv.client().end().await;
    let (status, is_lost) = ended?;
    match released {
        _ if is_lost => Err(lost(args, "the command was ended")),
        Err(Error::LockLost { .. }) => Err(lost(args, "the command had just ended")),
        Err(error) => {
            tracing::warn!(%error, "the lock could not be given back; it is free when its time has passed");
            finished(status)
        }
        Ok(()) => finished(status),
    }
}

/// Takes the lock, within `wait` if there is a limit.
async fn take(
    kv: &Kv,
    args: &Args,
    wait: Option<Duration>,
    signals: &mut Signals,
) -> Result<Guard, Failure> {
    let failed = |error: &Error| write_failed(error, args.connect.timeout.0);
    if args.only_try || args.wait.is_some_and(|wait| wait.0.is_zero()) {
        let taken = kv.try_lock(&args.name, args.ttl.0).await.map_err(|error| failed(&error))?;
        return taken.ok_or_else(|| {
            let message = format!("somebody has the lock {}, or waits for it", args.name);
            Failure::new(Exit::Refused, message)
        });
    }
    let mut is_interrupted = false;
    let give_up = async {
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
    let taken = kv.lock_unless(&args.name, args.ttl.0, give_up).await;
    match taken.map_err(|error| failed(&error))? {
        Some(guard) => Ok(guard),
        None if is_interrupted => Err(interrupted()),
        None => {
            let waited = args.wait.unwrap_or(args.connect.timeout);
            let message = format!("somebody still has the lock {} after {waited}", args.name);
            Err(Failure::new(Exit::Unreachable, message)
                .adding("the command was not run")
                .next("wait for longer: --wait DURATION"))
        }
    }
}

/// Runs the command to its end, and returns how it has ended, and whether that was because the lock was
/// lost.
async fn supervise(
    args: &Args,
    guard: &mut Guard,
    signals: &mut Signals,
) -> Result<(ExitStatus, bool), Failure> {
    let grace = |default| args.grace.map_or(default, |grace| grace.0);
    let mut job = start(args, guard, [grace(GRACE), grace(GRACE_LOST)]).await?;
    signals.listen_for_command().map_err(|error| cannot("hear signals", &error))?;
    let clock = Clock::start();
    let (mut is_lost, mut kill_at, mut was_asked) = (false, None, false);
    let status = loop {
        if let Some(status) = job.status() {
            // If the command ends by itself, what it leaves behind is meant to stay.
            if kill_at.is_none() || !job.has_members() {
                break status;
            }
            // What a shell runs in the background is deaf for Ctrl-C.
            if !was_asked {
                job.signal(Signal::TERM);
                was_asked = true;
            }
        }
        let held = guard.time_left();
        if !is_lost {
            job.watchdog.tell_held(held);
        }
        // Renewed in time, the lock never has less than half of its time left.
        let look_again = match kill_at {
            Some(_) => LOOK_INTERVAL,
            None => held.saturating_sub(args.ttl.0 / 2).max(LOOK_INTERVAL),
        };
        tokio::select! {
            biased;
            () = guard.lost(), if !is_lost => {
                is_lost = true;
                // Who was told to end already is not told twice.
                if kill_at.is_none() {
                    job.signal(Signal::TERM);
                    was_asked = true;
                }
                let latest = clock.now() + grace(GRACE_LOST);
                kill_at = Some(kill_at.map_or(latest, |at| latest.min(at)));
            }
            signal = signals.next() => {
                let is_order = is_ending(signal) && !job.is_typed(signal);
                pass_on(signal, signals, &mut job).await;
                if is_order {
                    kill_at = kill_at.or_else(|| Some(clock.now() + grace(GRACE)));
                    was_asked |= signal == Signal::TERM;
                }
            }
            change = job.changed() => {
                if change == Change::Paused {
                    job.watchdog.tell_pause();
                    job.pause();
                    // If it fails, the lock is lost, and the command ends without having gone on.
                    if guard.renew().await.is_ok() {
                        job.resume();
                    }
                }
            }
            () = tokio::time::sleep(look_again) => {
                if kill_at.is_some_and(|at| clock.now() >= at) {
                    job.kill();
                }
            }
        }
    };
    job.finish().await;
    Ok((status, is_lost))
}

/// Starts the command with everything in its environment that it needs to write under the lock.
async fn start(args: &Args, guard: &Guard, graces: [Duration; 2]) -> Result<Job, Failure> {
    let own = zmesh_base::platform::process::own_executable();
    let own = own.map_err(|error| cannot("find this program", &error))?;
    let mut watchdog = Command::new(own);
    let Some((program, arguments)) = args.command.split_first() else {
        return Err(Failure::new(Exit::Usage, "a command is required"));
    };
    let mut command = Command::new(program);
    command.args(arguments);
    let mark = Uuid::new_v4().to_string();
    for command in [&mut watchdog, &mut command] {
        command.env(members::MARK, &mark);
        lead_to_cluster(command, &args.connect);
        let fence = guard.fence();
        command.env(FENCE, format!("{}@{}", String::from_utf8_lossy(&fence.key), fence.token));
        match guard.cluster() {
            Some(cluster) => command.env(FENCE_CLUSTER, cluster.to_string()),
            // Not that of a lock around this one.
            None => command.env_remove(FENCE_CLUSTER),
        };
    }
    let watchdog = Watchdog::start(watchdog, guard.lease(), graces).await;
    let watchdog = watchdog.map_err(|error| cannot("start a process", &error))?;
    // Before the command runs: this process may be killed at any moment.
    watchdog.tell_held(guard.time_left());
    Job::start(&mut command, watchdog).map_err(|error| {
        let program = program.to_string_lossy();
        let is_missing = error.kind() == std::io::ErrorKind::NotFound;
        Failure::new(Exit::Usage, format!("cannot start {program}: {error}"))
            .with_status(if is_missing { 127 } else { 126 })
    })
}

/// Has `zmesh` commands reach the same cluster, also from another directory.
fn lead_to_cluster(command: &mut Command, connect: &Connect) {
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
    if let Some(file) = &connect.access.key_file {
        command.env("ZMESH_KEY_FILE", std::path::absolute(file).unwrap_or_else(|_| file.clone()));
    }
}

/// Passes a signal on, unless the command has got it from the same hand: `systemctl stop` tells every
/// process of a service, and `timeout` its whole group.
async fn pass_on(signal: Signal, signals: &mut Signals, job: &mut Job) {
    if signal != Signal::TSTP {
        tokio::time::sleep(SAME_SIGNAL).await;
        signals.forget(signal).await;
    }
    if !job.has_heard(signal).await {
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
        .next("look at what the command has done: others may have had the lock since")
}

/// Ends as the command has ended.
fn finished(status: ExitStatus) -> Result<(), Failure> {
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => Err(Failure::status(code)),
        (None, Some(signal)) => Err(Failure::status(128 + signal)),
        (None, None) => Err(Failure::new(Exit::Unknown, "the command ended in no way we know")),
    }
}
