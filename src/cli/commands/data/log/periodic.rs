//! `zmesh log periodic`: declares, lists and deletes periodic jobs.

use serde::Serialize;
use serde_json::{Value, json};
use zmesh::ErrorCode;
use zmesh::config::Period;
use zmesh::jobs::{Jobs, PeriodicStatus, Timing};
use zmesh::log::{Record, Stored, WithHeaders};

use super::{LogSession, mistyped, print};
use crate::cli::arguments::headers::HeaderArgs;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Subcommands of `zmesh log periodic`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create or replace a periodic job; repeating the command changes nothing.
    Set(SetArgs),
    /// List periodic jobs with their next due times.
    List(ListArgs),
    /// Show a periodic job with its record.
    Show(NameArgs),
    /// Delete a periodic job but not its past runs; exits with 1 if it does not exist.
    Delete(NameArgs),
}

/// Arguments of `zmesh log periodic set`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("timing").required(true))]
pub(crate) struct SetArgs {
    /// Run at this interval.
    #[arg(long, value_name = "DURATION", group = "timing")]
    every: Option<Period>,
    /// Run at the times of a cron expression: five fields, or six with the seconds first.
    #[arg(long, value_name = "EXPRESSION", group = "timing")]
    cron: Option<String>,
    /// Time zone of --cron, such as Europe/Berlin.
    #[arg(long, default_value = "UTC", conflicts_with = "every")]
    zone: String,
    /// Skip a run while the previous one is unfinished.
    #[arg(long)]
    skip_overlap: bool,
    /// Key of each record.
    #[arg(long)]
    key: Option<String>,
    #[command(flatten)]
    headers: HeaderArgs,
    #[command(flatten)]
    job: NameArgs,
    /// Value of each record; typed workers expect JSON.
    #[arg(default_value = "null", allow_negative_numbers = true, help_heading = None)]
    value: String,
}

/// Arguments of `zmesh log periodic list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Topic name [default: all topics].
    topic: Option<String>,
    #[command(flatten)]
    connect: Connect,
}

/// Selects a periodic job.
#[derive(Debug, clap::Args)]
pub(crate) struct NameArgs {
    /// Topic name.
    topic: String,
    /// Name of the periodic job: letters, digits, `.`, `_` and `-`.
    name: String,
    #[command(flatten)]
    connect: Connect,
}

impl NameArgs {
    async fn open(&self) -> Result<(LogSession, Jobs), Failure> {
        let session = LogSession::open(&self.connect).await?;
        let jobs = session.jobs(&self.topic);
        Ok((session, jobs))
    }

    fn not_found(&self) -> Failure {
        let message = format!("{} has no periodic job {}", self.topic, self.name);
        Failure::coded(Exit::Refused, ErrorCode::NotFound, message)
            .next("see `zmesh log periodic list`")
    }
}

/// Runs `zmesh log periodic`.
pub(super) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Delete(args) => delete(args, context).await,
        Command::List(args) => list(args, context).await.map_err(Failure::unread),
        Command::Set(args) => set(args, context).await,
        Command::Show(args) => show(args, context).await.map_err(Failure::unread),
    }
}

async fn set(args: &SetArgs, context: &Context) -> Result<(), Failure> {
    let timing = match args.every {
        Some(Period(interval)) => Timing::every(interval),
        None => Timing::cron(args.cron.as_deref().unwrap_or_default(), &args.zone),
    };
    let record = Record { key: args.key.clone().map(Into::into), value: args.value.clone().into() };
    let record = record.with_headers(args.headers.headers()?);
    let NameArgs { topic, name, .. } = &args.job;
    let (session, jobs) = args.job.open().await?;
    let log = session.log.clone();
    let warning = mistyped::warn_if_missing(&log, topic, "the first run creates it");
    let (session, ()) = session.check(warning).await?;
    let declaring = jobs.periodic_record(name, timing, record).skip_overlap(args.skip_overlap);
    let has_changed = session.change(declaring.into_future()).await?;
    if context.out.is_json() {
        context.out.json(&json!({ "topic": topic, "name": name, "changed": has_changed }))
    } else {
        context.out.text(if has_changed { "OK" } else { "OK unchanged" })
    }
}

async fn list(args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let kv = session.kv();
    let found = match args.topic.as_ref().map(|topic| session.jobs(topic)) {
        Some(jobs) => session.read(jobs.periodic_jobs()).await?,
        None => session.read(Jobs::all_periodic_jobs(&kv)).await?,
    };
    context.out.table_or_json(&Vec::from_iter(found.into_iter().map(Row)))
}

async fn show(args: &NameArgs, context: &Context) -> Result<(), Failure> {
    let (session, jobs) = args.open().await?;
    let row =
        Row(session.read(jobs.periodic_job(&args.name)).await?.ok_or_else(|| args.not_found())?);
    if context.out.is_json() {
        return context.out.json(&row);
    }
    let cells = Row::COLUMNS.iter().zip(row.cells()).map(|(name, it)| format!("{name:8}{it}"));
    let record = row.0.record.iter().flat_map(|it| print::fields(&it.record, &it.headers));
    context.out.text(&Vec::from_iter(cells.chain(record)).join("\n"))
}

async fn delete(args: &NameArgs, context: &Context) -> Result<(), Failure> {
    let (session, jobs) = args.open().await?;
    if !session.change(jobs.delete_periodic(&args.name)).await? {
        return Err(args.not_found());
    }
    if context.out.is_json() {
        context.out.json(&json!({ "topic": args.topic, "name": args.name, "deleted": true }))
    } else {
        context.out.text("OK")
    }
}

fn to_json(job: &PeriodicStatus) -> Value {
    let PeriodicStatus { topic, name, timing, skips_overlap, next, runs, missed, skipped, .. } =
        job;
    let mut fields = json!({
        "topic": topic, "name": name, "timing": timing, "skip_overlap": skips_overlap,
        "next": next, "runs": runs, "missed": missed, "skipped": skipped,
    });
    if let Some(WithHeaders { record, headers, .. }) = &job.record {
        let stored = Stored { offset: 0, timestamp: 0, record: record.clone() };
        let content = stored.to_json_with(headers);
        // Only a run has an offset and a timestamp.
        let content = content.as_object().into_iter().flatten();
        for (name, value) in content.filter(|it| it.0 != "offset" && it.0 != "timestamp") {
            fields[name] = value.clone();
        }
    }
    fields
}

#[derive(Debug)]
struct Row(PeriodicStatus);

impl Serialize for Row {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        to_json(&self.0).serialize(serializer)
    }
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] =
        &["topic", "name", "timing", "overlap", "next", "runs", "missed", "skipped"];

    fn cells(&self) -> Vec<String> {
        let job = &self.0;
        vec![
            job.topic.clone(),
            job.name.clone(),
            job.timing.to_string(),
            if job.skips_overlap { "skip" } else { "allow" }.to_owned(),
            job.next.map_or_else(|| "-".to_owned(), print::time),
            job.runs.to_string(),
            job.missed.to_string(),
            job.skipped.to_string(),
        ]
    }
}
