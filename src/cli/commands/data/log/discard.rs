//! `zmesh log configure`, `delete` and `trim`: the commands that discard records.
//!
//! Discarded records cannot be recovered. Each command therefore reads the topic first, and
//! describes the loss: instead of the change with `--dry-run`, and otherwise to ask for consent.

use std::time::Duration;

use serde_json::json;
use zmesh::ErrorCode;
use zmesh::config::{Period, Size};
use zmesh::jobs::Jobs;
use zmesh::kv::Kv;
use zmesh::log::{Error, Topic, TopicOptions, TopicView};
use zmesh_client::log::{Discarding, discarding};

use super::unprocessed::{self, Consent};
use super::{LogSession, topics};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Arguments of `zmesh log configure`.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigureArgs {
    /// Print what the new options would discard, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    options: topics::CreateArgs,
}

/// Arguments of `zmesh log delete`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    /// Topic name; the command succeeds if the topic does not exist.
    topic: String,
    /// Print what would be discarded, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh log trim`.
#[derive(Debug, clap::Args)]
pub(crate) struct TrimArgs {
    /// Topic name.
    topic: String,
    /// First offset to keep, or `end` to keep no record. An offset past the end is refused.
    #[arg(long, value_name = "OFFSET", value_parser = offset_or_end)]
    before: u64,
    /// Print what would be discarded, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    connect: Connect,
}

/// How long a deletion looks for the feeds of its topic.
const FEEDS_TIMEOUT: Duration = Duration::from_millis(500);
/// The offset that stands for the end of a topic.
const END: u64 = u64::MAX;

fn offset_or_end(text: &str) -> Result<u64, std::num::ParseIntError> {
    if text == "end" { Ok(END) } else { text.parse() }
}

/// Changes the given options of a topic.
pub(super) async fn configure(args: &ConfigureArgs, context: &Context) -> Result<(), Failure> {
    let name = &args.options.topic;
    topics::check(&args.options)?;
    let session = LogSession::open(&args.options.connect).await?;
    let topic = discarding(session.log.topic(name.clone()));
    let (session, view) = session.check(topic.view()).await?;
    let options = match topics::options(&args.options, view.options) {
        Ok(options) => options,
        Err(invalid) => {
            session.client.close().await;
            return Err(invalid);
        }
    };
    let mut parts = by_options(&view, &options);
    let (session, jobs) =
        session.check(unprocessed::of(&topic, Discarding::Configure(options))).await?;
    parts.extend(jobs);
    let loss = TopicLoss { topic: name, parts };
    if args.dry_run {
        return loss.preview(session, context).await;
    }
    let session = args.consent.confirm(session, "may discard", &loss.parts).await?;
    let view = session.change(topic.configure(options)).await?;
    if context.out.is_json() {
        context.out.json(&topics::Row::new(name.clone(), view))
    } else {
        context.out.text("OK")
    }
}

/// Deletes a topic.
pub(super) async fn delete(args: &DeleteArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    super::mistyped::warn_if_mistyped(&session, &args.topic, context).await;
    let topic = discarding(session.log.topic(args.topic.clone()));
    let (session, found) = session.check(find(&topic)).await?;
    let has_records =
        found.is_some_and(|(view, scheduled)| view.first < view.next || scheduled > 0);
    let mut parts = found.map(|(view, scheduled)| whole(&view, scheduled)).unwrap_or_default();
    let (session, jobs) = session.check(unprocessed::of(&topic, Discarding::Delete)).await?;
    parts.extend(jobs.iter().filter(|it| !it.contains(" scheduled record")).cloned());
    // The deletion needs neither the store nor the right to read it.
    let kv = Kv::new(&session.client.node).with_timeout(FEEDS_TIMEOUT);
    let of_topic = Jobs::of(&kv, &topic);
    let (feeds, periodic) = tokio::join!(kv.feeds(), of_topic.periodic_jobs());
    let feeds = feeds.into_iter().flatten().filter(|feed| feed.topic == args.topic);
    parts.extend(feeds.map(|it| {
        format!("the destination of feed {}, whose changes then fill the outbox", it.name)
    }));
    let loss = TopicLoss { topic: &args.topic, parts };
    if args.dry_run {
        return loss.preview(session, context).await;
    }
    let at_risk = if has_records { &loss.parts } else { &jobs };
    let session = args.consent.confirm(session, "discards", at_risk).await?;
    session.change(topic.delete()).await?;
    if periodic.is_ok_and(|it| !it.is_empty()) {
        tracing::warn!("its periodic jobs remain: see `zmesh log periodic list {}`", args.topic);
    }
    if context.out.is_json() {
        context.out.json(&json!({ "topic": args.topic, "deleted": true }))
    } else {
        context.out.text("OK")
    }
}

/// Removes old records.
pub(super) async fn trim(args: &TrimArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let topic = discarding(session.log.topic(args.topic.clone()));
    let (session, view) = session.check(topic.view()).await?;
    let before = if args.before == END { view.next } else { args.before };
    // Such an offset is a typo or belongs to another topic, and would discard every record.
    if before > view.next {
        session.client.close().await;
        let topic = &args.topic;
        let next = view.next;
        let message = format!("offset {before} is past the end of {topic}, which is {next}");
        return Err(Failure::new(Exit::Refused, message)
            .adding("nothing was changed")
            .next("check the topic, the offset and the cluster: zmesh log topics"));
    }
    let (session, jobs) = session.check(unprocessed::of(&topic, Discarding::Trim(before))).await?;
    let parts = records(&view, before).into_iter().chain(jobs).collect();
    let loss = TopicLoss { topic: &args.topic, parts };
    if args.dry_run {
        return loss.preview(session, context).await;
    }
    let session = args.consent.confirm(session, "discards", &loss.parts).await?;
    let first = session.change(topic.trim(before)).await?;
    if context.out.is_json() {
        context.out.json(&json!({ "topic": args.topic, "first": first }))
    } else {
        context.out.text(&format!("OK first offset {first}"))
    }
}

/// Returns the topic and its number of scheduled records, if it exists.
async fn find(topic: &Topic) -> Result<Option<(TopicView, u64)>, Error> {
    match tokio::try_join!(topic.view(), topic.scheduled_count()) {
        Err(error) if error.code() == ErrorCode::TopicUnknown => Ok(None),
        found => found.map(Some),
    }
}

/// What a change discards from a topic.
struct TopicLoss<'a> {
    topic: &'a str,
    parts: Vec<String>,
}

impl TopicLoss<'_> {
    /// Ends a dry run.
    async fn preview(&self, session: LogSession, context: &Context) -> Result<(), Failure> {
        session.client.close().await;
        let Self { topic, parts } = self;
        if context.out.is_json() {
            return context.out.json(&json!({ "topic": topic, "would_discard": parts }));
        }
        let parts = if parts.is_empty() { "nothing".to_owned() } else { parts.join("; ") };
        context.out.text(&format!("{topic}: would discard {parts}"))
    }
}

/// Describes the records below `before`, if there are any.
fn records(view: &TopicView, before: u64) -> Option<String> {
    let first = view.first;
    (before > first).then(|| format!("the records at offsets {first} to {}", before - 1))
}

/// Describes everything in a topic.
fn whole(view: &TopicView, scheduled: u64) -> Vec<String> {
    let rest = "its options, cursors and consumer groups".to_owned();
    let scheduled = (scheduled > 0).then(|| format!("{scheduled} scheduled records"));
    records(view, view.next).into_iter().chain(scheduled).chain([rest]).collect()
}

/// Describes the existing records that `new` retains less well than the topic's current options.
fn by_options(view: &TopicView, new: &TopicOptions) -> Vec<String> {
    if view.first == view.next {
        return Vec::new();
    }
    let old = &view.options;
    let is_shorter = |new: Duration, old: Option<Duration>| old.is_none_or(|old| new < old);
    let count = new.records.filter(|_| new.records != old.records);
    let count = count.and_then(|kept| records(view, view.next.saturating_sub(kept)));
    let bytes =
        new.bytes.filter(|bytes| new.bytes != old.bytes && *bytes < view.bytes).map(|bytes| {
            format!("the oldest records, down to about {} of {}", Size(bytes), Size(view.bytes))
        });
    let age = new.age.filter(|age| is_shorter(*age, old.age));
    let age = age.map(|age| format!("records older than {}", Period(age)));
    let superseded = new
        .compaction
        .filter(|new| is_shorter(new.after, old.compaction.map(|old| old.after)))
        .map(|new| format!("superseded records older than {}", Period(new.after)));
    let tombstones = new
        .compaction
        .filter(|new| is_shorter(new.tombstones_for, old.compaction.map(|old| old.tombstones_for)))
        .map(|new| format!("tombstones older than {}", Period(new.tombstones_for)));
    [count, bytes, age, superseded, tombstones].into_iter().flatten().collect()
}
