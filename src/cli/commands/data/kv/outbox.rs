//! `zmesh kv outbox`: inspects and discards the records that wait in the store for their topics.

use serde::Serialize;
use serde_json::json;
use zmesh::config::Size;
use zmesh::kv::{Backlog, PendingRecord};

use super::review::{Review, preview};
use super::{StoreSession, print};
use crate::cli::output::TableRow;
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context};

/// Arguments of `zmesh kv outbox`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print the records that wait for this topic, instead of a row per topic.
    topic: Option<String>,
    /// Discard the topic's waiting records up to and including this revision.
    #[arg(long, value_name = "REVISION", requires = "topic")]
    discard_through: Option<u64>,
    /// Count the records that transactions have scheduled and that are not due yet, by topic.
    #[arg(long, conflicts_with = "topic")]
    scheduled: bool,
    /// Discard the topic's records that transactions have scheduled and that are not due yet.
    #[arg(long, requires = "topic", conflicts_with = "discard_through")]
    discard_scheduled: bool,
    #[command(flatten)]
    review: Review,
    #[command(flatten)]
    connect: Connect,
}

impl TableRow for Backlog {
    const COLUMNS: &'static [&'static str] = &["topic", "records", "acks", "size", "state"];

    fn cells(&self) -> Vec<String> {
        let state = match &self.blocked {
            Some(reason) => format!("blocked: {reason}"),
            None if self.is_copying => "copying keys".to_owned(),
            None => "relaying".to_owned(),
        };
        let [records, acks] = [self.records, self.acks].map(|count| count.to_string());
        vec![self.topic.clone(), records, acks, Size(self.bytes).to_string(), state]
    }
}

#[derive(Serialize)]
#[serde(transparent)]
struct Row {
    json: serde_json::Value,
    #[serde(skip)]
    pending: PendingRecord,
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &["revision", "key", "value"];

    fn cells(&self) -> Vec<String> {
        let PendingRecord { revision, record, .. } = &self.pending;
        let key = record.key.as_deref().map_or_else(|| "-".to_owned(), print::text);
        vec![revision.to_string(), key, print::text(&record.value)]
    }
}

#[derive(Serialize)]
struct ScheduledRow {
    topic: String,
    scheduled: u64,
}

impl TableRow for ScheduledRow {
    const COLUMNS: &'static [&'static str] = &["topic", "scheduled"];

    fn cells(&self) -> Vec<String> {
        vec![self.topic.clone(), self.scheduled.to_string()]
    }
}

/// Runs `zmesh kv outbox`.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let mut store = StoreSession::connect(&args.connect).await?;
    let done = match (&args.topic, args.discard_through) {
        (Some(topic), through) if through.is_some() || args.discard_scheduled => {
            discard(&mut store, topic, through, &args.review, context).await
        }
        (Some(topic), _) => {
            let row = |pending: PendingRecord| Row { json: pending.to_json(), pending };
            store.print_list(store.kv().pending_records(topic), row, context).await
        }
        (None, _) if args.scheduled => {
            store.read(store.kv().scheduled_counts()).await.and_then(|all| {
                let rows =
                    all.into_iter().map(|(topic, scheduled)| ScheduledRow { topic, scheduled });
                context.out.table_or_json(&Vec::from_iter(rows))
            })
        }
        (None, _) => {
            store.read(store.kv().outbox()).await.and_then(|all| context.out.table_or_json(&all))
        }
    };
    store.close().await;
    done
}

/// Discards the waiting records `through` a revision, or else the scheduled ones.
async fn discard(
    store: &mut StoreSession,
    topic: &str,
    through: Option<u64>,
    review: &Review,
    context: &Context,
) -> Result<(), Failure> {
    let loss = match through {
        Some(revision) => {
            format!("discards the records that wait for {topic}, through revision {revision}")
        }
        None => format!("discards the records that transactions have scheduled for {topic}"),
    };
    if review.dry_run {
        return preview(&loss, json!({ "topic": topic, "through": through }), context);
    }
    store.confirm(review, &loss)?;
    let kv = store.kv();
    let discarded = match through {
        Some(revision) => store.write(&kv, kv.discard_pending(topic, revision)).await?,
        None => store.write(&kv, kv.discard_scheduled(topic)).await?,
    };
    if context.out.is_json() {
        context.out.json(&json!({ "topic": topic, "discarded": discarded }))
    } else {
        context.out.text(&format!("OK, {discarded} records discarded"))
    }
}
