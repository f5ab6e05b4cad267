//! `zmesh log append`: appends records from arguments or standard input.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use zmesh::Headers;
use zmesh::log::{Accepted, Error, InvalidRecord, Record, Refusal, Scheduling, Topic, WithHeaders};
use zmesh::replica::Acks;
use zmesh_commands::log::{KEY_BYTES_MAX, RECORD_BYTES_MAX};

use super::input::{InputFormat, InputReader, InputRecord};
use super::scheduled::{self, DueArgs};
use super::{LogFailure, LogSession, change_interrupted};
use crate::cli::arguments::headers::HeaderArgs;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context, interrupted};

/// Maximum records and bytes per batch. A single larger record forms its own batch.
const BATCH_RECORDS: usize = 1_000;
const BATCH_BYTES: usize = 1024 * 1024;
/// Maximum bytes read ahead.
const READ_AHEAD_BYTES: usize = 16 * 1024 * 1024;

/// Arguments of `zmesh log append`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Topic name; a missing topic is created with default options.
    topic: String,
    /// Records to append; `-` reads them from standard input, one per line.
    #[arg(
        required_unless_present_any = ["delimiter", "key_delimiter", "json_lines", "raw"],
        allow_negative_numbers = true
    )]
    values: Vec<String>,
    /// Key for all of these records.
    #[arg(long)]
    key: Option<String>,
    #[command(flatten)]
    headers: HeaderArgs,
    /// Append only if the first record gets this offset, that is, if no other client has appended
    /// since.
    #[arg(long, value_name = "OFFSET")]
    expected: Option<u64>,
    /// Fail instead of creating a missing topic.
    #[arg(long)]
    existing: bool,
    /// Acknowledgement level: none, leader, quorum, all, or all:N to require at least N in-sync
    /// replicas [default: quorum]. Below quorum, offsets are not reported and records that the
    /// topic rejects are lost silently.
    #[arg(long, value_name = "LEVEL", conflicts_with = "expected")]
    acks: Option<Acks>,
    #[command(flatten)]
    when: DueArgs,
    #[command(flatten)]
    format: InputFormat,
    #[command(flatten)]
    connect: Connect,
}

/// Appends all arguments as one batch, or streams standard input in batches.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let is_stdin = args.format.is_given() || args.values.iter().any(|value| value == "-");
    if is_stdin && args.values.iter().any(|value| value != "-") {
        let message = "cannot combine record arguments with standard input";
        return Err(Failure::new(Exit::Usage, message));
    }
    let headers = args.headers.headers()?;
    let session = LogSession::open(&args.connect).await?;
    super::mistyped::warn_if_mistyped(&session, &args.topic, context).await;
    // The command's timeout does not limit how long standard input stays open.
    let log = if is_stdin { session.long_running() } else { session.log.clone() };
    let topic = log.topic(args.topic.clone());
    let topic = if args.existing { topic.existing() } else { topic };
    let within = session.client.timeout();
    let mut writer =
        SequentialAppender { topic, args, context, headers, within, count: 0, ends: None };
    let result = if is_stdin { writer.append_input().await } else { writer.append_values().await };
    let SequentialAppender { count, ends, .. } = writer;
    session.client.close().await;
    match result {
        // Scheduled records were printed batch by batch.
        Ok(()) if count > 0 && ends.is_none() => Ok(()),
        Ok(()) => print(args, count, ends, context),
        Err(failure) if count > 0 => {
            let done = if ends.is_some() { "appended" } else { "scheduled" };
            Err(failure.after_changes(&format!("{count} earlier records were {done}")))
        }
        Err(failure) => Err(failure),
    }
}

/// Appends batches to a topic sequentially.
struct SequentialAppender<'a> {
    topic: Topic,
    args: &'a Args,
    context: &'a Context,
    /// The headers of every record.
    headers: Headers,
    within: Duration,
    /// Records that were appended so far.
    count: u64,
    /// The first and the last batch.
    ends: Option<(Accepted, Accepted)>,
}

impl SequentialAppender<'_> {
    async fn append_values(&mut self) -> Result<(), Failure> {
        let records = self.args.values.iter().map(|value| {
            let record = match &self.args.key {
                Some(key) => Record::with_key(key.clone(), value.clone()),
                None => Record::new(value.clone()),
            };
            record.with_headers(self.headers.clone())
        });
        match self.append(&records.collect::<Vec<_>>()).await? {
            Ok(()) => Ok(()),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Appends records as they arrive, batching those that arrived during the previous append.
    async fn append_input(&mut self) -> Result<(), Failure> {
        let mut input = read_ahead(self.args, self.headers.clone());
        let mut held = None;
        loop {
            let first = match held.take() {
                Some(first) => Some(first),
                None => tokio::select! {
                    biased;
                    () = interrupted() => {
                        let message = "interrupted before the end of standard input";
                        return Err(Failure::new(Exit::Refused, message));
                    }
                    first = input.recv() => first,
                },
            };
            let Some(first) = first else { return Ok(()) };
            let ReadAheadRecord { found, _permit } = first?;
            let mut batch = vec![found];
            let mut bytes = 0;
            while batch.len() < BATCH_RECORDS
                && let Ok(next) = input.try_recv()
            {
                bytes += batch.last().map_or(0, |found| found.record.bytes());
                match next {
                    Ok(next) if bytes + next.found.record.bytes() <= BATCH_BYTES => {
                        batch.push(next.found);
                    }
                    // The batch is full, or the input has failed.
                    next => {
                        held = Some(next);
                        break;
                    }
                }
            }
            self.append_batch(&batch).await?;
        }
    }

    /// Appends records from standard input. If one is rejected, the records before it are still
    /// appended.
    async fn append_batch(&mut self, batch: &[InputRecord]) -> Result<(), Failure> {
        let records: Vec<WithHeaders> = batch.iter().map(|found| found.record.clone()).collect();
        let Err(error) = self.append(&records).await? else { return Ok(()) };
        let Some((at, reason)) = culprit(&error, &records) else { return Err(self.failed(error)) };
        if at > 0
            && let Err(error) = self.append(&records[..at]).await?
        {
            return Err(self.failed(error));
        }
        let message = format!("line {} of standard input: {reason}", batch[at].line);
        let failure = Failure::coded(Exit::Refused, error.code(), message);
        if let Error::Refused(Refusal::TooLarge { .. }) = error {
            return Err(failure.next(format!(
                "raise the limit: zmesh log configure {} --record-bytes-max SIZE",
                self.args.topic
            )));
        }
        if let Error::Refused(Refusal::KeyMissing) = error {
            return Err(failure.next("provide keys with --key-delimiter or --json-lines"));
        }
        Err(failure)
    }

    /// Appends one batch atomically. The outer error reports an interrupt, the inner one a failed
    /// append.
    async fn append(&mut self, records: &[WithHeaders]) -> Result<Result<(), Error>, Failure> {
        if let Some(scheduling) = self.args.when.apply(|| self.topic.append_batch(records.to_vec()))
        {
            return self.schedule(scheduling.acks(self.args.acks.unwrap_or_default())).await;
        }
        let expected = self.args.expected.map(|first| first + self.count);
        let appending = async {
            match (expected, self.args.acks) {
                (Some(at), _) => self.topic.append_at(at, records).await.map(Accepted::from),
                (None, Some(acks)) => self.topic.append_with(records, acks).await,
                (None, None) => self.topic.append_batch(records.to_vec()).await.map(Accepted::from),
            }
        };
        let appended = tokio::select! {
            biased;
            appended = appending => appended,
            () = interrupted() => return Err(change_interrupted()),
        };
        Ok(appended.map(|appended| {
            self.count += appended.count;
            let first = self.ends.map_or(appended, |(first, _)| first);
            self.ends = Some((first, appended));
        }))
    }

    /// Schedules one batch and prints its ids. The errors are as in [`append`](Self::append).
    async fn schedule(&mut self, scheduling: Scheduling) -> Result<Result<(), Error>, Failure> {
        let scheduled = tokio::select! {
            biased;
            scheduled = scheduling.into_future() => scheduled,
            () = interrupted() => return Err(change_interrupted()),
        };
        if let Ok(batch) = &scheduled {
            self.count += batch.count;
            scheduled::print(&self.args.topic, batch, self.context)?;
        }
        Ok(scheduled.map(drop))
    }

    fn failed(&self, error: Error) -> Failure {
        LogFailure::from(error).change_failed(self.within)
    }
}

/// If a single record caused the batch to be rejected, returns its index and the reason.
fn culprit(error: &Error, records: &[WithHeaders]) -> Option<(usize, String)> {
    let find = |is_invalid: &dyn Fn(&WithHeaders) -> bool| records.iter().position(is_invalid);
    let key_bytes = |it: &WithHeaders| it.record.key.as_ref().map_or(1, |key| key.len());
    if let Error::InvalidRecord(InvalidRecord::Key) = error {
        let at = find(&|record| !(1..=KEY_BYTES_MAX).contains(&key_bytes(record)))?;
        return Some((at, format!("its key has {} bytes; {error}", key_bytes(&records[at]))));
    }
    if let Error::Refused(Refusal::KeyMissing) = error {
        return Some((find(&|it| it.record.key.is_none())?, error.to_string()));
    }
    let (limit, reason) = if let Error::Refused(Refusal::TooLarge { limit }) = error {
        (*limit, error.to_string())
    } else if let Error::InvalidRecord(InvalidRecord::TooLarge) = error {
        (RECORD_BYTES_MAX as u64, format!("the maximum is {RECORD_BYTES_MAX}"))
    } else {
        return None;
    };
    let at = find(&|record| record.bytes() as u64 > limit)?;
    Some((at, format!("it has {} bytes; {reason}", records[at].bytes())))
}

/// A record that was read ahead, with its share of the read-ahead budget.
struct ReadAheadRecord {
    found: InputRecord,
    _permit: Option<OwnedSemaphorePermit>,
}

/// Reads standard input on a detached thread, because a blocking read cannot be interrupted.
fn read_ahead(args: &Args, headers: Headers) -> mpsc::Receiver<Result<ReadAheadRecord, Failure>> {
    let (sender, ahead) = mpsc::channel(BATCH_RECORDS);
    let format = args.format.clone();
    let key = args.key.clone();
    let runtime = Handle::current();
    let budget = Arc::new(Semaphore::new(READ_AHEAD_BYTES));
    std::thread::spawn(move || {
        let mut reader = InputReader::new(io::stdin().lock(), format, key, headers);
        while let Some(next) = reader.read().transpose() {
            let next = next.map(|found| {
                let bytes = u32::try_from(found.record.bytes().min(READ_AHEAD_BYTES)).unwrap_or(0);
                let permit = runtime.block_on(Arc::clone(&budget).acquire_many_owned(bytes));
                ReadAheadRecord { found, _permit: permit.ok() }
            });
            let is_last = next.is_err();
            if sender.blocking_send(next).is_err() || is_last {
                return;
            }
        }
    });
    ahead
}

fn print(
    args: &Args,
    count: u64,
    ends: Option<(Accepted, Accepted)>,
    context: &Context,
) -> Result<(), Failure> {
    let Some((first, last)) = ends else {
        // The input was empty.
        return if context.out.is_json() {
            context.out.json(&json!({ "topic": args.topic, "count": 0 }))
        } else {
            context.out.text("OK nothing to append")
        };
    };
    let end = last.first.map(|first| first + last.count - 1);
    if context.out.is_json() {
        return context.out.json(&json!({
            "topic": args.topic, "first": first.first, "last": end, "count": count,
            "index": last.index, "term": last.term, "level": last.level,
        }));
    }
    context.out.text(&match (count, first.first.zip(end)) {
        (_, None) => format!("OK {}, not known to be appended", last.level),
        (1, Some((first, _))) => format!("OK offset {first}"),
        // Other clients appended records between the batches.
        (count, Some((first, end))) if end - first + 1 > count => {
            format!("OK {count} records, offsets {first} to {end} with gaps")
        }
        (count, Some((first, end))) => format!("OK {count} records, offsets {first} to {end}"),
    })
}
