//! `zmesh log scheduled`, and the options of `zmesh log append` that schedule records.

use std::time::SystemTime;

use serde::Serialize;
use serde_json::json;
use zmesh::config::Period;
use zmesh::log::{Appending, Error, Scheduled, ScheduledRecord, Scheduling, WithHeaders};
use zmesh_base::timestamp::parse_due;

use super::LogSession;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// The options that make an append wait for a time.
#[derive(Debug, clap::Args)]
pub(super) struct DueArgs {
    /// Schedule the records for this time, such as 2030-01-31T12:00:00Z or milliseconds since the
    /// Unix epoch. Prints ids instead of offsets. Acknowledgement levels below quorum are raised.
    #[arg(long, value_name = "TIME", value_parser = parse_due, conflicts_with = "expected")]
    deliver_at: Option<SystemTime>,
    /// Like --deliver-at, but after this delay on the cluster's clock.
    #[arg(long, value_name = "DURATION", conflicts_with_all = ["deliver_at", "expected"])]
    deliver_after: Option<Period>,
}

/// Subcommands of `zmesh log scheduled`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the scheduled records of a topic, by id.
    List(ListArgs),
    /// Cancel a scheduled record; exits with 1 if it is no longer scheduled.
    Cancel(CancelArgs),
}

/// Arguments of `zmesh log scheduled list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Topic name.
    topic: String,
    /// Start after this id.
    #[arg(long, value_name = "ID", default_value_t = 0, hide_default_value = true)]
    after: u64,
    /// List at most this many records [default: all].
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// Include keys and values, and with --json headers.
    #[arg(long)]
    records: bool,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh log scheduled cancel`.
#[derive(Debug, clap::Args)]
pub(crate) struct CancelArgs {
    /// Topic name.
    topic: String,
    /// The id that `zmesh log append` printed.
    id: u64,
    #[command(flatten)]
    connect: Connect,
}

impl DueArgs {
    /// Schedules an append, if one of the options is given.
    pub(super) fn apply<'a, F>(
        &self,
        append: impl FnOnce() -> Appending<'a, F>,
    ) -> Option<Scheduling> {
        match (self.deliver_at, self.deliver_after) {
            (Some(time), _) => Some(append().deliver_at(time)),
            (None, delay) => delay.map(|Period(delay)| append().deliver_after(delay)),
        }
    }
}

/// Runs `zmesh log scheduled`.
pub(super) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Cancel(args) => cancel(args, context).await,
        Command::List(args) => list(args, context).await.map_err(Failure::unread),
    }
}

/// Prints the ids of one batch.
pub(super) fn print(topic: &str, batch: &Scheduled, context: &Context) -> Result<(), Failure> {
    let Scheduled { id, count, due, .. } = *batch;
    if context.out.is_json() {
        let due = batch.due_ms();
        return context.out.json(&json!({ "topic": topic, "id": id, "count": count, "due": due }));
    }
    let due = time(due);
    context.out.text(&match count {
        1 => format!("OK id {id}, due {due}"),
        _ => format!("OK {count} records, ids {id} to {}, due {due}", id + count - 1),
    })
}

async fn cancel(args: &CancelArgs, context: &Context) -> Result<(), Failure> {
    let CancelArgs { topic: name, id, connect } = args;
    let session = LogSession::open(connect).await?;
    let topic = session.log.topic(name.clone());
    if !session.change(topic.cancel_scheduled(*id)).await? {
        let message =
            format!("record {id} is not scheduled: it was appended or cancelled, or never existed");
        return Err(Failure::coded(Exit::Refused, zmesh::ErrorCode::NotFound, message)
            .next(format!("see `zmesh log scheduled list {name}`")));
    }
    if context.out.is_json() {
        context.out.json(&json!({ "topic": name, "id": id, "cancelled": true }))
    } else {
        context.out.text("OK")
    }
}

async fn list(args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let topic = session.long_running().topic(args.topic.clone());
    let pending = if args.records {
        topic.scheduled_with_records(args.after, None)
    } else {
        topic.scheduled(args.after, None)
    };
    let mut pending = pending.limit(args.limit);
    let mut rows = context.out.list();
    let listing = async {
        while let Some(page) = pending.next_page().await? {
            if let Err(failure) = rows.extend(page.into_iter().map(Row)) {
                return Ok(Err(failure));
            }
        }
        Ok::<_, Error>(Ok(()))
    };
    session.read(listing).await??;
    rows.finish()
}

fn time(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

#[derive(Debug)]
struct Row(ScheduledRecord);

impl Serialize for Row {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.to_json().serialize(serializer)
    }
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &["id", "due", "key", "value"];

    fn cells(&self) -> Vec<String> {
        let WithHeaders { record, .. } = self.0.record.clone().unwrap_or_default();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let key = text(&record.key.unwrap_or_default());
        vec![self.0.id.to_string(), time(self.0.due), key, text(&record.value)]
    }
}
