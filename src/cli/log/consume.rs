//! `zmesh log consume`: a consumer that passes each record to a command, or prints it.
//!
//! A record is acknowledged when its command exits with 0, or once it is printed. Otherwise the
//! consumer group redelivers it.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;
use std::time::Duration;

use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::task::JoinSet;
use zmesh::config::Period;
use zmesh::log::Stored;
use zmesh::log::groups::{Delivery, Group, GroupError, Member};

use super::super::failure::{Exit, Failure};
use super::super::output::Output;
use super::super::signals::Signals;
use super::super::{Connect, Context, interrupt};
use super::{Effect, LogError, Session, print};

/// How many times a delivery is extended per acknowledgement timeout.
const EXTENSIONS: u32 = 3;
/// Interval between checks for remaining records.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const VARIABLES: &str = "\
The command receives the record's value on standard input and its metadata in the environment: \
ZMESH_TOPIC, ZMESH_OFFSET, ZMESH_TRIES (1 on the first delivery), ZMESH_TIMESTAMP (milliseconds \
since 1970), ZMESH_KEY if the record has a key, and ZMESH_HEADERS (JSON) if it has headers.

Exit code 0 acknowledges the record. After any other exit code the record is redelivered, and it \
becomes a dead letter when it reaches the consumer group's delivery limit: see `zmesh log groups \
dead`. A record can be delivered more than once, so the command must be idempotent.";

/// Arguments of `zmesh log consume`.
#[derive(Debug, clap::Args)]
#[command(after_help = VARIABLES)]
pub(in crate::cli) struct Args {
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
    /// Exit when the consumer group has no records left.
    #[arg(long)]
    until_empty: bool,
    /// Maximum number of concurrent commands; with more than one, order is not preserved.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: u16,
    /// Delay before a record is redelivered after its command has failed.
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    retry_after: Period,
    /// Command to run for each record, with its arguments [default: print the records].
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    connect: Connect,
}

/// Consumes until interrupted or until the stop condition is met. In-flight records are finished.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let session = Session::open(&args.connect).await?;
    let within = session.client.timeout();
    let failed = |error: GroupError| LogError::from(error).failure(Effect::None, within);
    let group = session.long_running().topic(args.topic.clone()).group(args.group.clone());
    let consumed = async {
        let name = args.member.clone().unwrap_or_else(|| session.client.node.id().to_string());
        let mut member = group.member(name).join().await.map_err(failed)?;
        let ack_timeout = group.status().await.map_err(failed)?.options.ack_timeout;
        let worker = Worker {
            topic: args.topic.clone(),
            command: args.command.clone(),
            retry_after: args.retry_after.0,
            extend_after: ack_timeout / EXTENSIONS,
            out: context.out,
        };
        let consumed = consume(args, &mut member, &group, &worker, within).await;
        // If leaving fails, the consumer's session times out instead.
        if let Err(error) = member.leave().await {
            tracing::warn!(%error, "failed to leave the consumer group");
        }
        consumed
    };
    let consumed = consumed.await;
    session.client.close().await;
    consumed
}

async fn consume(
    args: &Args,
    member: &mut Member,
    group: &Group,
    worker: &Worker,
    within: Duration,
) -> Result<(), Failure> {
    let mut signals =
        Signals::listen().map_err(|error| Failure::from_error(Exit::Refused, &error))?;
    // This ends the process after a signal if its output is blocked.
    interrupt::install();
    let mut is_interrupted = false;
    let mut poll = tokio::time::interval(POLL_INTERVAL);
    poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut working = JoinSet::new();
    let mut left = args.count.unwrap_or(u64::MAX);
    // The result of the command, once known. When it is set, no new records are fetched.
    let mut end = None;
    while !working.is_empty() || (end.is_none() && left > 0) {
        let has_capacity = end.is_none() && left > 0 && working.len() < usize::from(args.jobs);
        tokio::select! {
            biased;
            _ = signals.next() => {
                if std::mem::replace(&mut is_interrupted, true) {
                    working.shutdown().await;
                    return Err(killed());
                }
                if !working.is_empty() && !args.command.is_empty() {
                    tracing::warn!("waiting for the running commands; a second signal kills them");
                }
                let is_early = args.until_empty || (args.count.is_some() && left > 0);
                end.get_or_insert_with(|| if is_early { Err(interrupted_early()) } else { Ok(()) });
            }
            Some(worked) = working.join_next() => {
                let worked: Result<Result<(), Failure>, _> = worked;
                if let Ok(Err(failure)) = worked {
                    end = Some(Err(failure));
                }
            }
            next = member.next(), if has_capacity => match next {
                Ok(delivery) => {
                    left -= 1;
                    working.spawn(worker.clone().work(delivery));
                }
                Err(error) if error.is_retryable() => {
                    tracing::warn!(%error, "no response; retrying");
                }
                Err(error) => {
                    end = Some(Err(LogError::from(error).failure(Effect::None, within)));
                }
            },
            _ = poll.tick(), if has_capacity && args.until_empty && working.is_empty() => {
                if group.status().await.is_ok_and(|status| status.lag == 0) {
                    end = Some(Ok(()));
                }
            }
        }
    }
    end.unwrap_or(Ok(()))
}

fn interrupted_early() -> Failure {
    Failure::new(Exit::Refused, "interrupted before completion; in-flight records were finished")
}

fn killed() -> Failure {
    Failure::new(Exit::Unknown, "the running commands were killed; their records are redelivered")
}

/// Processes records.
#[derive(Clone, Debug)]
struct Worker {
    topic: String,
    command: Vec<OsString>,
    retry_after: Duration,
    /// Interval at which a delivery is extended.
    extend_after: Duration,
    out: Output,
}

impl Worker {
    /// Processes a record and reports the outcome to the consumer group. Fails only on errors that
    /// would affect every record.
    async fn work(self, delivery: Delivery) -> Result<(), Failure> {
        let offset = delivery.offset;
        let Some((program, arguments)) = self.command.split_first() else {
            let Delivery { timestamp, ref record, .. } = delivery;
            let stored = Stored { offset, timestamp, record: record.clone() };
            let printed =
                print::records(self.out, &[(stored, delivery.headers().clone())], |_| None);
            let reported = if printed.is_ok() {
                delivery.ack().await
            } else {
                delivery.nack(Duration::ZERO).await
            };
            warn_on_error(offset, reported);
            return printed;
        };
        let mut command = Command::new(program);
        command.args(arguments).kill_on_drop(true).stdin(Stdio::piped());
        command.env("ZMESH_TOPIC", &self.topic).env("ZMESH_OFFSET", offset.to_string());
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
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(error) => {
                warn_on_error(offset, delivery.nack(Duration::ZERO).await);
                let message = format!("cannot start {}: {error}", program.to_string_lossy());
                return Err(Failure::new(Exit::Usage, message)
                    .next("the record was returned to the consumer group"));
            }
        };
        let (input, value) = (child.stdin.take(), delivery.record.value.clone());
        let feeding = async move {
            if let Some(mut input) = input {
                // Not every command reads its input.
                let _ignored = input.write_all(&value).await;
            }
        };
        let ended = async { tokio::join!(child.wait(), feeding).0 };
        let status = tokio::select! {
            status = ended => status,
            never = self.extend(&delivery) => match never {},
        };
        let is_done = status.as_ref().is_ok_and(|status| status.success());
        if !is_done {
            let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
            tracing::warn!(offset, tries = delivery.tries, status, "the command failed");
        }
        warn_on_error(
            offset,
            if is_done { delivery.ack().await } else { delivery.nack(self.retry_after).await },
        );
        Ok(())
    }

    /// Keeps extending the delivery's acknowledgement timeout while the command runs.
    async fn extend(&self, delivery: &Delivery) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(self.extend_after).await;
            warn_on_error(delivery.offset, delivery.extend().await);
        }
    }
}

fn warn_on_error(offset: u64, reported: Result<(), GroupError>) {
    if let Err(error) = reported {
        tracing::warn!(offset, %error, "failed to update the consumer group: the record may be \
                                        redelivered");
    }
}
