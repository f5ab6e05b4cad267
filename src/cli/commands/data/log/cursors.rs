//! `zmesh log cursors`: manages durable read positions in a topic.

use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use zmesh::log::Topic;

use super::LogSession;
use super::count::{self, RecordCount};
use crate::cli::output::TableRow;
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context};

/// Subcommands of `zmesh log cursors`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the cursors of a topic.
    List(ListArgs),
    /// Set a cursor to an offset.
    Set(SetArgs),
    /// Delete a cursor; succeeds if it does not exist.
    Clear(ClearArgs),
}

/// Arguments of `zmesh log cursors list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Topic name.
    topic: String,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh log cursors set`.
#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Topic name.
    topic: String,
    /// Cursor name.
    cursor: String,
    /// Offset of the next record to read.
    offset: u64,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh log cursors clear`.
#[derive(Debug, clap::Args)]
pub(crate) struct ClearArgs {
    /// Topic name.
    topic: String,
    /// Cursor name.
    cursor: String,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh log cursors`.
pub(super) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Clear(args) => {
            let session = LogSession::open(&args.connect).await?;
            let cursor = session.log.topic(args.topic.clone()).cursor(args.cursor.clone());
            session.change(cursor.clear()).await?;
            print_done(&args.cursor, None, context)
        }
        Command::List(args) => {
            let session = LogSession::open(&args.connect).await?;
            let topic = session.log.topic(args.topic.clone());
            let within = session.client.time_left() / 2;
            let rows = session.read(all(&topic, within)).await?;
            context.out.table_or_json(&rows)
        }
        Command::Set(args) => {
            let session = LogSession::open(&args.connect).await?;
            let topic = session.log.topic(args.topic.clone());
            let (session, view) = session.check(topic.view()).await?;
            session.change(topic.cursor(args.cursor.clone()).store(args.offset)).await?;
            if args.offset > view.next {
                let offset = args.offset;
                let end = view.next;
                tracing::warn!(offset, end, "the cursor is past the end: it skips future records");
            }
            print_done(&args.cursor, Some(args.offset), context)
        }
    }
}

async fn all(topic: &Topic, within: Duration) -> Result<Vec<Row>, zmesh::log::Error> {
    let view = topic.view().await?;
    let cursors = topic.cursors("", None).await?;
    let offsets: Vec<u64> = cursors.iter().map(|(_, offset)| *offset).collect();
    let lags = count::from_each(topic, &view, &offsets, within).await;
    let row = |((cursor, offset), lag)| Row { cursor, offset, lag };
    Ok(cursors.into_iter().zip(lags).map(row).collect())
}

fn print_done(cursor: &str, offset: Option<u64>, context: &Context) -> Result<(), Failure> {
    if context.out.is_json() {
        context.out.json(&json!({ "cursor": cursor, "offset": offset }))
    } else {
        context.out.text("OK")
    }
}

#[derive(Debug, Serialize)]
struct Row {
    cursor: String,
    offset: u64,
    #[serde(flatten, serialize_with = "count::as_lag")]
    lag: RecordCount,
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &["cursor", "offset", "lag"];

    fn cells(&self) -> Vec<String> {
        vec![self.cursor.clone(), self.offset.to_string(), self.lag.to_string()]
    }
}
