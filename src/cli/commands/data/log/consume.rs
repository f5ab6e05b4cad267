//! `zmesh log consume`: a consumer that passes each record to a command, or prints it.
//!
//! A record is acknowledged when its command exits with 0, or once it is printed. Otherwise the
//! consumer group redelivers it.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use zmesh::ErrorCode;
use zmesh::config::Period;
use zmesh::jobs::Jobs;
use zmesh::kv::{Kv, OutboxTxn};
use zmesh::log::Stored;
use zmesh::log::groups::{Delivery, Group, GroupError, Job, JobError, Worker};
use zmesh_client::internals::*;
use zmesh_commands::kv::command::schedules::PERIODIC_HEADER;
use zmesh_commands::log::jobs::wanted_result;

use super::{Effect, LogFailure, LogSession, mistyped, print};
use crate::cli::connect::development::Development;
use crate::cli::output::Output;
use crate::cli::output::failure::{Exit, Failure, note_change};
use crate::cli::process::interrupt;
use crate::cli::process::signals::Signals;
use crate::cli::{Connect, Context, period_above_zero};

/// How long the running commands may take after a signal, before a warning says what is awaited.
const WARNING_DELAY: Duration = Duration::from_millis(500);
/// How long the records of killed commands are offered back to a cluster that does not answer.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);

const VARIABLES: &str = "\
The command receives the record's value on standard input and its metadata in the environment: \
ZMESH_TOPIC, ZMESH_OFFSET, ZMESH_TRIES (1 on the first delivery), ZMESH_TIMESTAMP (milliseconds \
since 1970), ZMESH_KEY if the record has a key, and ZMESH_HEADERS (JSON) if it has headers.

Exit code 0 acknowledges the record. After any other exit code the record is redelivered, and it \
becomes a dead letter when it reaches the consumer group's delivery limit: see `zmesh log groups \
dead`. A record can be delivered more than once, so the command must be idempotent, or \
acknowledge ZMESH_DELIVERY in a transaction: see `zmesh kv txn --help`.

For a job from `zmesh job enqueue`, the command's standard output is stored as the result.";

/// Arguments of `zmesh log consume`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = VARIABLES)]
pub(crate) struct Args {
    /// Topic name.
    topic: String,
    /// Consumer group; a missing one is created and starts at the oldest record.
    group: String,
    /// Name of this consumer; it replaces any other consumer with the same name [default: random].
    #[arg(long, value_name = "NAME")]
    member: Option<String>,
    /// Exit after this many records.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Exit when the consumer group has only dead letters left, and records that wait behind them.
    #[arg(long)]
    until_empty: bool,
    /// Maximum number of concurrent commands; with more than one, only --ordered-by-key of the
    /// consumer group preserves order.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: u16,
    /// Delay before a record is redelivered after its command has failed [default: the consumer
    /// group's backoff].
    #[arg(long, value_name = "DURATION")]
    retry_after: Option<Period>,
    /// Kill a command and its process group after this long, which fails the attempt [default: no
    /// limit].
    #[arg(long, value_name = "DURATION", value_parser = period_above_zero, requires = "command")]
    time_limit: Option<Period>,
    /// Command to run for each record, with its arguments [default: print the records].
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    connect: Connect,
}

/// Consumes until interrupted or until the stop condition is met. In-flight records are finished.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let consumed = consume(args, &session, context.out).await;
    session.client.close().await;
    consumed
}

async fn consume(args: &Args, session: &LogSession, out: Output) -> Result<(), Failure> {
    let within = session.client.timeout();
    let failed = |error: GroupError| {
        let is_replaced = [ErrorCode::OtherCluster, ErrorCode::TopicRemade].contains(&error.code());
        let failure = LogFailure::from(error).failure(Effect::None, within);
        if is_replaced {
            failure.next("run the command again to consume the new topic")
        } else {
            failure
        }
    };
    let group = session.long_running().topic(args.topic.clone()).group(args.group.clone());
    let name = args.member.clone().unwrap_or_else(|| session.client.node.id().to_string());
    let (fatal, mut failures) = mpsc::channel(1);
    let handler = Arc::new(RecordHandler {
        kv: Kv::new(&session.client.node).with_timeout(within),
        topic: args.topic.clone(),
        command: args.command.clone(),
        development: args.connect.development.clone(),
        retry_after: args.retry_after.map(|period| period.0),
        time_limit: args.time_limit,
        out,
        started: AtomicU64::new(0),
        fatal,
    });
    // A prefetched record could be released and then overtaken, even with one job at a time.
    let builder = group.worker(name).concurrency(args.jobs.into()).prefetch_max(0);
    let shared = Arc::clone(&handler);
    let builder = builder.jobs_max(args.count.unwrap_or(u64::MAX));
    let mut signals =
        Signals::listen().map_err(|error| Failure::from_error(Exit::Refused, &error))?;
    // This ends the process after a signal if its output is blocked.
    interrupt::install();
    let starting = async {
        mistyped::warn_if_missing(&session.long_running(), &args.topic, "creating it").await?;
        builder
            .start(move |job| {
                note_change();
                Arc::clone(&shared).handle(job)
            })
            .await
    };
    let worker = tokio::select! {
        biased;
        started = starting => started.map_err(failed)?,
        _ = signals.next() => return handler.interrupted(args),
    };
    let mut is_interrupted = false;
    let end = tokio::select! {
        biased;
        Some(failure) = failures.recv() => Err(failure),
        _ = signals.next() => {
            is_interrupted = true;
            handler.interrupted(args)
        }
        ended = worker.wait() => ended.map_err(failed),
        () = empty(&group), if args.until_empty => Ok(()),
    };
    drain(&worker, &mut signals, is_interrupted).await?;
    failures.try_recv().map_or(end, Err)
}

/// Waits until the consumer group has no records left.
async fn empty(group: &Group) {
    let blocked = group.until_empty().await;
    if blocked > 0 {
        let next = "see `zmesh log groups dead`, and requeue or drop them";
        tracing::warn!(records = blocked, next, "records wait behind dead letters");
    }
}

/// Waits for the running commands, and kills them at the second signal.
async fn drain(
    worker: &Worker,
    signals: &mut Signals,
    mut is_interrupted: bool,
) -> Result<(), Failure> {
    let mut has_warned = false;
    loop {
        tokio::select! {
            biased;
            // The caller has seen any error that ended the worker before the drain.
            _ = worker.drain() => return Ok(()),
            _ = signals.next() => {
                if std::mem::replace(&mut is_interrupted, true) {
                    let _superseded = tokio::time::timeout(ABORT_TIMEOUT, worker.abort()).await;
                    return Err(killed());
                }
            }
            () = tokio::time::sleep(WARNING_DELAY), if is_interrupted && !has_warned => {
                tracing::warn!("waiting for the running commands; a second signal kills them");
                has_warned = true;
            }
        }
    }
}

fn interrupted_early() -> Failure {
    Failure::new(Exit::Refused, "interrupted before completion; in-flight records were finished")
}

fn killed() -> Failure {
    Failure::new(Exit::Unknown, "the running commands were killed; their records are redelivered")
}

/// Processes records.
#[derive(Debug)]
struct RecordHandler {
    kv: Kv,
    topic: String,
    command: Vec<OsString>,
    development: Development,
    /// `None` stands for the consumer group's backoff.
    retry_after: Option<Duration>,
    time_limit: Option<Period>,
    out: Output,
    /// The number of jobs that have started.
    started: AtomicU64,
    /// Receives the first error that would affect every record.
    fatal: mpsc::Sender<Failure>,
}

impl RecordHandler {
    /// Processes a record. Settles it before returning, so that the next one cannot overtake it.
    async fn handle(self: Arc<Self>, job: Job) -> Result<(), JobError> {
        self.started.fetch_add(1, Ordering::Relaxed);
        let delivery = job.into_delivery();
        let offset = delivery.offset;
        let processed = match self.command.split_first() {
            Some((program, arguments)) => self.execute(program, arguments, &delivery).await,
            None => self.print(&delivery).map(|()| Ok(None)),
        };
        let settled = match processed {
            Ok(Ok(None)) => self.ack(delivery).await.map_err(Into::into),
            Ok(Ok(Some(result))) => {
                Jobs::of(&self.kv, delivery.group().topic()).complete(delivery, result.into()).await
            }
            Ok(Err(status)) => self.fail(delivery, &status).await.map_err(Into::into),
            Err(failure) => {
                let _not_the_first = self.fatal.try_send(failure);
                delivery.nack(Duration::ZERO).await.map_err(Into::into)
            }
        };
        if let Err(error) = settled {
            tracing::warn!(offset, %error, "not settled: the record may be redelivered");
        }
        Ok(())
    }

    async fn fail(&self, delivery: Delivery, status: &str) -> Result<(), GroupError> {
        let offset = delivery.offset;
        let tries = delivery.tries;
        tracing::warn!(offset, tries, status, "the command failed");
        // Only the error of the last attempt is kept, and only the others need a delay.
        if let Some(after) = self.retry_after
            && !delivery.group().status().await.is_ok_and(|it| tries >= it.options.tries_max)
        {
            return delivery.nack(after).await;
        }
        delivery.fail(format!("the command failed: {status}")).await
    }

    /// Acknowledges a record, unless a transaction of the command has done that.
    async fn ack(&self, delivery: Delivery) -> Result<(), GroupError> {
        // Without conditions, this branch never runs, so the transaction changes no key.
        let probe = OutboxTxn::from(self.kv.txn()).otherwise_ack(&delivery);
        let acked = delivery.ack().await;
        let is_stale = matches!(acked, Err(GroupError::Stale { .. }));
        if is_stale && probe.await.is_ok_and(|it| it.was_processed) { Ok(()) } else { acked }
    }

    /// The result of `consume` if it is interrupted now.
    fn interrupted(&self, args: &Args) -> Result<(), Failure> {
        let is_short = args.count.is_some_and(|count| self.started.load(Ordering::Relaxed) < count);
        if args.until_empty || is_short { Err(interrupted_early()) } else { Ok(()) }
    }

    fn print(&self, delivery: &Delivery) -> Result<(), Failure> {
        let Delivery { offset, timestamp, ref record, .. } = *delivery;
        let stored = Stored { offset, timestamp, record: record.clone() };
        print::records(self.out, &[(stored, delivery.headers().clone())], |_| None)
    }

    /// Runs the command for one record.
    async fn execute(
        &self,
        program: &OsStr,
        arguments: &[OsString],
        delivery: &Delivery,
    ) -> Result<CommandOutcome, Failure> {
        let offset = delivery.offset;
        let mut command = Command::new(program);
        command.args(arguments).kill_on_drop(true).stdin(Stdio::piped());
        command.envs(self.development.variable());
        command.env("ZMESH_TOPIC", &self.topic).env("ZMESH_OFFSET", offset.to_string());
        command.env("ZMESH_DELIVERY", delivery.path());
        command.env("ZMESH_TRIES", delivery.tries.to_string());
        command.env("ZMESH_TIMESTAMP", delivery.timestamp.to_string());
        match &delivery.record.key {
            // An environment variable cannot contain a NUL byte.
            Some(key) if !key.contains(&0) => command.env("ZMESH_KEY", OsStr::from_bytes(key)),
            Some(_) | None => command.env_remove("ZMESH_KEY"),
        };
        match delivery.headers() {
            headers if headers.is_empty() => command.env_remove("ZMESH_HEADERS"),
            headers => command.env("ZMESH_HEADERS", json!(headers).to_string()),
        };
        // No producer waits for the output of a periodic job.
        let is_periodic = delivery.headers().get(PERIODIC_HEADER).is_some();
        if wanted_result(delivery.headers()).is_some() && !is_periodic {
            command.stdout(Stdio::piped());
        }
        if self.time_limit.is_some() {
            // The children of a script must not run beside the next attempt.
            command.process_group(0);
        }
        let child = command.spawn().map_err(|error| {
            let message = format!("cannot start {}: {error}", program.to_string_lossy());
            Failure::new(Exit::Usage, message).next("the record was returned to the consumer group")
        })?;
        let Some(limit) = self.time_limit else { return Ok(finish(child, delivery).await) };
        let mut group = KillOnDrop(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
        let Ok(attempt) = tokio::time::timeout(limit.0, finish(child, delivery)).await else {
            return Ok(Err(format!("the time limit of {limit} was exceeded")));
        };
        group.0.take();
        Ok(attempt)
    }
}

/// The output of a command if its job wants a result, or why it has failed.
type CommandOutcome = Result<Option<Vec<u8>>, String>;

/// Passes a record to a command, and waits for its end.
async fn finish(mut child: Child, delivery: &Delivery) -> CommandOutcome {
    let input = child.stdin.take();
    let output = child.stdout.take();
    let feeding = async move {
        if let Some(mut input) = input {
            // Not every command reads its input.
            let _ignored = input.write_all(&delivery.record.value).await;
        }
    };
    let reading = async move {
        let Some(mut output) = output else { return Ok(None) };
        let mut result = Vec::new();
        // The store refuses a result that is cut off here.
        (&mut output)
            .take(zmesh_commands::kv::VALUE_BYTES_MAX as u64 + 1)
            .read_to_end(&mut result)
            .await?;
        tokio::io::copy(&mut output, &mut tokio::io::sink()).await.map(|_| Some(result))
    };
    let (status, (), result) = tokio::join!(child.wait(), feeding, reading);
    let result = result.map_err(|error| error.to_string())?;
    let status = status.map_err(|error| error.to_string())?;
    if status.success() { Ok(result) } else { Err(status.to_string()) }
}

/// The process group of an unfinished command.
struct KillOnDrop(Option<Pid>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _already_gone = kill_process_group(group, Signal::KILL);
        }
    }
}
