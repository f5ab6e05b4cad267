//! `zmesh log topics` and `create`.

use std::time::Duration;

use serde::Serialize;
use zmesh::config::{Period, Size};
use zmesh::log::{Compaction, TopicOptions, TopicView};

use super::count::{self, RecordCount};
use super::{Log, LogSession, out_of_limits};
use crate::cli::arguments::or_none::OrNone;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// The topics without compaction that are checked for gaps.
const CHECKED_TOPICS: usize = 1_000;
/// Maximum time spent counting the records of compacted topics and queues.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// Arguments of `zmesh log topics`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// List only topics whose names start with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh log create` and `configure`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Topic name: letters, digits, `.`, `_` and `-`.
    pub(super) topic: String,
    /// Retain records for at least this long [at first: none].
    #[arg(long, value_name = "DURATION", value_parser = OrNone::period)]
    age: Option<OrNone<Period>>,
    /// Retain at least this many bytes of the newest records [at first: none].
    #[arg(long, value_name = "SIZE")]
    bytes: Option<OrNone<Size>>,
    /// Retain this many of the newest records [at first: none].
    #[arg(long, value_name = "N")]
    records: Option<OrNone<u64>>,
    /// Maximum size of one record [at first: 1MiB].
    #[arg(long, value_name = "SIZE")]
    record_bytes_max: Option<Size>,
    /// Compact by key: only the latest record of each key is guaranteed to be kept. A record with
    /// an empty value is a tombstone that deletes its key. Every record must have a key.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    compact: Option<bool>,
    /// Minimum age of a record before it can be compacted [at first: 0s].
    #[arg(long, value_name = "DURATION")]
    compact_after: Option<Period>,
    /// Retain tombstones for at least this long [at first: 24h].
    #[arg(long, value_name = "DURATION")]
    tombstones_for: Option<Period>,
    /// Compact when this percentage of the topic was appended since the last compaction
    /// [at first: 50].
    #[arg(long, value_name = "PERCENT")]
    dirty_percent: Option<u8>,
    #[command(flatten)]
    pub(super) connect: Connect,
}

/// Lists topics by name.
pub(super) async fn list(args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let log = session.log.clone();
    let within = session.client.time_left().min(COUNT_TIMEOUT);
    let rows = session.read(all(&log, &args.prefix, within)).await?;
    context.out.table_or_json(&rows)
}

async fn all(log: &Log, prefix: &str, within: Duration) -> Result<Vec<Row>, zmesh::log::Error> {
    let mut rows = all_rows(log, prefix).await?;
    let scheduled = log.scheduled_counts().await?;
    for row in &mut rows {
        row.scheduled = Some(scheduled.get(&row.topic).copied().unwrap_or(0));
    }
    // Count concurrently, so that a large topic does not use up the others' time.
    let mut counting = tokio::task::JoinSet::new();
    let may_have_gaps = |(number, row): &(usize, &Row)| {
        row.view.options.compaction.is_some()
            || (*number < CHECKED_TOPICS && row.records.records > 1)
    };
    for (number, row) in rows.iter().enumerate().filter(may_have_gaps) {
        let topic = log.topic(row.topic.clone());
        let view = row.view;
        counting.spawn(async move {
            if view.options.compaction.is_none() {
                let (status, index) = tokio::join!(
                    tokio::time::timeout(within, topic.queue_status()),
                    tokio::time::timeout(within, topic.subject_status())
                );
                if let Ok(Ok(index)) = index {
                    return (number, Some(RecordCount { records: index.records, is_limit: false }));
                }
                if !matches!(status, Ok(Ok(status)) if status.options.until_consumed) {
                    return (number, None);
                }
            }
            let counts = count::from_each(&topic, &view, &[view.first], within).await;
            (number, counts.first().copied())
        });
    }
    while let Some(counted) = counting.join_next().await {
        if let Ok((number, Some(records))) = counted {
            rows[number].records = records;
        }
    }
    Ok(rows)
}

pub(super) async fn all_rows(log: &Log, prefix: &str) -> Result<Vec<Row>, zmesh::log::Error> {
    let topics = log.topics(prefix, "", None).await?;
    Ok(topics.into_iter().map(|(topic, view)| Row::new(topic, view)).collect())
}

/// Creates a topic.
pub(super) async fn create(args: &CreateArgs, context: &Context) -> Result<(), Failure> {
    check(args)?;
    let options = options(args, TopicOptions::default())?;
    let session = LogSession::open(&args.connect).await?;
    let topic = session.log.topic(args.topic.clone());
    let view = session.change(topic.create(options)).await?;
    if context.out.is_json() {
        context.out.json(&Row::new(args.topic.clone(), view))
    } else {
        context.out.text("OK")
    }
}

/// Applies the given flags to the `present` options.
pub(super) fn options(args: &CreateArgs, present: TopicOptions) -> Result<TopicOptions, Failure> {
    let options = changed(args, present);
    let tunes_compaction = args.compact_after.is_some()
        || args.tombstones_for.is_some()
        || args.dirty_percent.is_some();
    if tunes_compaction && options.compaction.is_none() {
        let message = "--compact-after, --tombstones-for and --dirty-percent need --compact";
        return Err(Failure::new(Exit::Usage, message));
    }
    options.check().map(|()| options).map_err(|error| Failure::new(Exit::Usage, error.to_string()))
}

fn changed(args: &CreateArgs, present: TopicOptions) -> TopicOptions {
    let record_bytes_max = match args.record_bytes_max {
        Some(size) => u32::try_from(size.0).unwrap_or(u32::MAX),
        None => present.record_bytes_max,
    };
    let is_compacted = args.compact.unwrap_or_else(|| present.compaction.is_some());
    TopicOptions {
        age: OrNone::apply(args.age, present.age, |period| period.0),
        bytes: OrNone::apply(args.bytes, present.bytes, |size| size.0),
        records: OrNone::apply(args.records, present.records, |records| records),
        compaction: is_compacted.then(|| compaction(args, present.compaction.unwrap_or_default())),
        record_bytes_max,
    }
}

/// Fails if a flag is out of range.
pub(super) fn check(args: &CreateArgs) -> Result<(), Failure> {
    let defaults = TopicOptions::default();
    let TopicOptions { age, bytes, records, record_bytes_max, .. } = changed(args, defaults);
    // Validate each option separately, so that the error can name it.
    let compacted = |compaction| Some(TopicOptions { compaction: Some(compaction), ..defaults });
    let of_compaction = Compaction::default();
    for (option, limits, candidate) in [
        ("--age", "1s to 100 years, in whole seconds", Some(TopicOptions { age, ..defaults })),
        ("--bytes", "1 or more", Some(TopicOptions { bytes, ..defaults })),
        ("--records", "1 or more", Some(TopicOptions { records, ..defaults })),
        (
            "--record-bytes-max",
            "1 to 8387584 (8MiB less 1KiB)",
            Some(TopicOptions { record_bytes_max, ..defaults }),
        ),
        (
            "--compact-after",
            "0s to 100 years, in whole seconds",
            args.compact_after
                .and_then(|it| compacted(Compaction { after: it.0, ..of_compaction })),
        ),
        (
            "--tombstones-for",
            "0s to 100 years, in whole seconds",
            args.tombstones_for
                .and_then(|it| compacted(Compaction { tombstones_for: it.0, ..of_compaction })),
        ),
        (
            "--dirty-percent",
            "1 to 100",
            args.dirty_percent
                .and_then(|dirty_percent| compacted(Compaction { dirty_percent, ..of_compaction })),
        ),
    ] {
        if candidate.is_some_and(|options| options.check().is_err()) {
            return Err(out_of_limits(option, limits));
        }
    }
    Ok(())
}

fn compaction(args: &CreateArgs, present: Compaction) -> Compaction {
    Compaction {
        after: args.compact_after.map_or(present.after, |period| period.0),
        tombstones_for: args.tombstones_for.map_or(present.tombstones_for, |period| period.0),
        dirty_percent: args.dirty_percent.unwrap_or(present.dirty_percent),
    }
}

/// One topic in the table.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) topic: String,
    #[serde(flatten)]
    view: TopicView,
    /// The number of records; in a compacted topic or a queue, fewer than the number of offsets.
    #[serde(skip)]
    records: RecordCount,
    /// The number of scheduled records, if it was read.
    #[serde(skip_serializing_if = "Option::is_none")]
    scheduled: Option<u64>,
}

impl Row {
    pub(super) fn new(topic: String, view: TopicView) -> Self {
        Self {
            topic,
            view,
            records: RecordCount { records: view.next - view.first, is_limit: false },
            scheduled: None,
        }
    }
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] =
        &["topic", "records", "first", "next", "bytes", "keeps", "cursors", "scheduled"];

    fn cells(&self) -> Vec<String> {
        let view = &self.view;
        vec![
            self.topic.clone(),
            self.records.to_string(),
            view.first.to_string(),
            view.next.to_string(),
            view.bytes.to_string(),
            retention(&view.options),
            view.cursors.to_string(),
            self.scheduled.unwrap_or(0).to_string(),
        ]
    }
}

/// Summarizes a topic's retention settings.
fn retention(options: &TopicOptions) -> String {
    let limits = [
        options.age.map(|age| Period(age).to_string()),
        options.bytes.map(|bytes| Size(bytes).to_string()),
        options.records.map(|records| format!("{records} records")),
        options.compaction.map(|_| "last of each key".to_owned()),
    ];
    let limits: Vec<_> = limits.into_iter().flatten().collect();
    if limits.is_empty() { "all".to_owned() } else { limits.join(", ") }
}
