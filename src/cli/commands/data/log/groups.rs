//! `zmesh log groups`: manages consumer groups and their dead letters.

use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use zmesh::config::Period;
use zmesh::log::Topic;
use zmesh::log::groups::{
    Backoff, Bounds, Group, GroupError, GroupOptions, GroupPolicy, GroupStatus, MemberStatus,
    PolicyStatus, Start,
};
use zmesh::log::subjects::SubjectFilter;
use zmesh_client::jobs::limits_of;
use zmesh_client::log::{Discarding, discarding};

use super::dead_letters::{self, DropArgs, OffsetArgs, Settle};
use super::from::StartPosition;
use super::group_options::{self, GroupOptionArgs};
use super::unprocessed::{self, Consent};
use super::{ErrorCode, LogSession, count, topics};
use crate::cli::commands::data::kv::review;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::terminal::one_line;
use crate::cli::{Connect, Context};

/// The records of a consumer group outlast its deletion.
const RUNS_AGAIN: &str =
    "unless a worker creates it again: then all records that are left run, even finished ones";

/// Subcommands of `zmesh log groups`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the consumer groups of a topic, or of all topics.
    List(ListArgs),
    /// Show a consumer group and its consumers.
    Show(GroupArgs),
    /// List dead letters: records that exceeded the delivery limit, with their last errors.
    Dead(GroupArgs),
    /// Show dead letters with their keys, headers and values.
    Inspect(OffsetArgs),
    /// Requeue (redrive) dead letters for delivery.
    #[command(alias = "redrive")]
    Requeue(OffsetArgs),
    /// Discard dead letters; the records stay in the topic.
    Drop(DropArgs),
    /// Create a consumer group; succeeds if it already exists with the same options.
    Create(CreateArgs),
    /// Change the given options while consumers run; the position and the dead letters stay.
    Configure(ConfigureArgs),
    /// Stop delivering records; consumers can still settle what they have.
    Pause(GroupArgs),
    /// Deliver records again after a pause.
    Resume(GroupArgs),
    /// Continue at another offset or time; every record from there on runs again.
    Move(MoveArgs),
    /// Delete a consumer group, if it exists; a queue discards the jobs that only it still needed.
    Delete(DeleteArgs),
}

/// Arguments of `zmesh log groups list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Topic name [default: all topics].
    topic: Option<String>,
    #[command(flatten)]
    connect: Connect,
}

/// Selects a consumer group.
#[derive(Debug, clap::Args)]
pub(crate) struct GroupArgs {
    /// Topic name.
    topic: String,
    /// Consumer group name.
    group: String,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh log groups delete`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    group: GroupArgs,
}

/// Arguments of `zmesh log groups create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Topic name; a missing topic is created with default options.
    topic: String,
    /// Consumer group name: letters, digits, `.`, `_` and `-`.
    group: String,
    /// Start position: an offset, `first`, `end`, `-10` for the last ten, a timestamp, an age such
    /// as `10min`, or a bookmark.
    #[arg(long, value_name = "WHERE", default_value = "first", allow_hyphen_values = true)]
    from: StartPosition,
    /// Deliver the records of each key one at a time, in order; a dead letter blocks its key.
    #[arg(long)]
    ordered_by_key: bool,
    /// Deliver only the records whose subjects match; repeatable. See `zmesh log subjects`.
    #[arg(long, value_name = "PATTERN")]
    filter: Vec<String>,
    #[command(flatten)]
    options: GroupOptionArgs,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh log groups configure`.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigureArgs {
    #[command(flatten)]
    group: GroupArgs,
    #[command(flatten)]
    options: GroupOptionArgs,
}

/// Arguments of `zmesh log groups move`.
#[derive(Debug, clap::Args)]
pub(crate) struct MoveArgs {
    #[command(flatten)]
    group: GroupArgs,
    /// New position: an offset, `first`, `end`, `-10` for the last ten, a timestamp, an age such as
    /// `10min`, or a bookmark.
    #[arg(long, value_name = "WHERE", allow_hyphen_values = true)]
    to: StartPosition,
    /// Move although jobs will run again or be skipped.
    #[arg(long)]
    yes: bool,
}

impl GroupArgs {
    async fn open(&self) -> Result<(LogSession, Group), Failure> {
        let session = LogSession::open(&self.connect).await?;
        // The commands that discard jobs announce that themselves.
        let group = discarding(session.log.topic(self.topic.clone())).group(self.group.clone());
        Ok((session, group))
    }
}

/// Runs `zmesh log groups`.
pub(super) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Configure(args) => configure(args, context).await,
        Command::Create(args) => create(args, context).await,
        Command::Dead(args) => {
            let (session, group) = args.open().await?;
            context.out.table_or_json(&session.read(dead_letters::list(&group)).await?)
        }
        Command::Delete(DeleteArgs { consent, group: args }) => {
            let (session, group) = args.open().await?;
            let deletion = Discarding::DeleteGroup(args.group.clone());
            let (session, jobs) = session.check(unprocessed::of(group.topic(), deletion)).await?;
            let jobs = Vec::from_iter(jobs.iter().map(|it| format!("{it}, {RUNS_AGAIN}")));
            let session = consent.confirm(session, "discards", &jobs).await?;
            session.change(group.delete()).await?;
            print_done(&args.group, context)
        }
        Command::Drop(args) => {
            dead_letters::settle(&args.letters, Settle::Drop(&args.consent), context).await
        }
        Command::Inspect(args) => dead_letters::inspect(args, context).await,
        Command::List(args) => list(args, context).await,
        Command::Move(args) => move_to(args, context).await,
        Command::Pause(args) => {
            let (session, group) = args.open().await?;
            session.change(group.pause()).await?;
            print_done(&args.group, context)
        }
        Command::Requeue(args) => dead_letters::settle(args, Settle::Requeue, context).await,
        Command::Resume(args) => {
            let (session, group) = args.open().await?;
            session.change(group.resume()).await?;
            print_done(&args.group, context)
        }
        Command::Show(args) => {
            let session = LogSession::open(&args.connect).await?;
            let topic = session.log.topic(args.topic.clone());
            let group = topic.group(args.group.clone());
            let within = session.client.time_left() / 2;
            let found = session.read(async {
                let row = rows(&topic, vec![group.status().await?], within).await?.remove(0);
                let is_indexed = unprocessed::index_of(&topic).await?.is_some();
                let filter =
                    if is_indexed { group.filter().await? } else { SubjectFilter::default() };
                Ok::<_, GroupError>((
                    row,
                    filter,
                    group.policy_status().await?,
                    group.members().await?,
                    limits_of(&group).await,
                ))
            });
            let (row, filter, policy, members, limits) = found.await?;
            show(&row, &filter, &policy, &members, limits, context)
        }
    }
}

async fn list(args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let log = session.log.clone();
    let within = session.client.time_left() / 2;
    let of_topic = async |name: &str| {
        let topic = log.topic(name);
        rows(&topic, topic.groups().await?, within).await
    };
    if let Some(topic) = &args.topic {
        return context.out.table_or_json(&session.read(of_topic(topic)).await?);
    }
    let all = session.read(async {
        let mut all = Vec::new();
        for topics::Row { topic, .. } in topics::all_rows(&log, "").await? {
            let rows = match of_topic(&topic).await {
                // The caller may only append to it, or it has just been deleted.
                Err(it) if [ErrorCode::Refused, ErrorCode::TopicUnknown].contains(&it.code()) => {
                    continue;
                }
                rows => rows?,
            };
            all.extend(rows.into_iter().map(|row| RowWithTopic { topic: topic.clone(), row }));
        }
        Ok::<_, GroupError>(all)
    });
    context.out.table_or_json(&all.await?)
}

/// Returns one row for each of these consumer groups.
async fn rows(
    topic: &Topic,
    mut groups: Vec<GroupStatus>,
    within: Duration,
) -> Result<Vec<Row>, GroupError> {
    let mut ages = Vec::new();
    if groups.iter().any(|it| it.lag > 0) {
        count_lags(topic, &mut groups, within).await?;
        // The ages need a record, which the caller may have no right to read.
        ages = topic.group_ages().await.unwrap_or_default();
    }
    let millis = |age: Option<Duration>| u64::try_from(age?.as_millis()).ok();
    let row = |status: GroupStatus| {
        let ages = ages.iter().find(|it| it.group == status.name);
        Row {
            status,
            oldest_waiting_ms: ages.and_then(|it| millis(it.waiting)),
            oldest_running_ms: ages.and_then(|it| millis(it.running)),
        }
    };
    Ok(groups.into_iter().map(row).collect())
}

/// Subtracts the records removed by compaction from each consumer group's lag. If the count times
/// out, the lag stays as reported.
async fn count_lags(
    topic: &Topic,
    groups: &mut [GroupStatus],
    within: Duration,
) -> Result<(), GroupError> {
    let view = topic.view().await?;
    // A subject index knows the exact lag.
    if groups.iter().all(|status| status.next >= view.next) || topic.subject_status().await.is_ok()
    {
        return Ok(());
    }
    let next: Vec<u64> = groups.iter().map(|status| status.next).collect();
    let counts = count::from_each(topic, &view, &next, within).await;
    for (status, count) in groups.iter_mut().zip(counts) {
        let offsets = view.next.saturating_sub(status.next.max(view.first));
        status.lag = status.lag.saturating_sub(offsets.saturating_sub(count.records));
    }
    Ok(())
}

async fn create(args: &CreateArgs, context: &Context) -> Result<(), Failure> {
    let options = args.options.options(GroupOptions::default())?;
    let policy = args.options.policy(GroupPolicy::default().ordered_by_key(args.ordered_by_key))?;
    let session = LogSession::open(&args.connect).await?;
    let topic = session.log.topic(args.topic.clone());
    let group = topic.group(args.group.clone());
    let creating = async {
        let start = args.from.resolve(&topic).await?;
        if args.filter.is_empty() {
            group.create_with(start, options, policy).await
        } else {
            group.create_filtered(SubjectFilter::new(&args.filter), start, options, policy).await
        }
    };
    session.change(creating).await?;
    print_done(&args.group, context)
}

async fn configure(args: &ConfigureArgs, context: &Context) -> Result<(), Failure> {
    let (session, group) = args.group.open().await?;
    let current =
        async { Ok::<_, GroupError>((group.status().await?, group.policy_status().await?)) };
    let (session, (status, policy)) = session.check(current).await?;
    let options = args.options.options(status.options)?;
    let policy = args.options.policy(policy.policy)?;
    session.change(group_options::replace(&group, options, policy)).await?;
    print_done(group.name(), context)
}

async fn move_to(args: &MoveArgs, context: &Context) -> Result<(), Failure> {
    let (session, group) = args.group.open().await?;
    let positions = async {
        let start = args.to.resolve(group.topic()).await?;
        let view = group.topic().view().await?;
        Ok::<_, GroupError>((start, view, group.status().await?))
    };
    let (session, (start, view, status)) = session.check(positions).await?;
    let offset = start.resolve(Bounds { first: view.first, next: view.next });
    // Such an offset is a typo, and would skip every job.
    if matches!(start, Start::Offset(wanted) if wanted > view.next) {
        let message = format!("the offset is past the topic's end, {offset}; nothing was done");
        return Err(Failure::new(Exit::Refused, message).next("to skip all jobs, use --to end"));
    }
    let repeated = status.next.saturating_sub(offset);
    let skipped = offset.saturating_sub(status.floor);
    let effect = |verb: &str| {
        format!("up to {repeated} jobs {verb} run again, and up to {skipped} {verb} be skipped")
    };
    if repeated + skipped > 0 && !args.yes {
        review::confirm(&format!("means that {}", effect("will")))?;
    }
    session.change(group.move_to(Start::Offset(offset))).await?;
    if context.out.is_json() {
        context.out.json(&json!({ "group": group.name(), "next": offset, "repeated_max": repeated, "skipped_max": skipped }))
    } else {
        context.out.text(&format!("OK, continuing at offset {offset}: {}", effect("will")))
    }
}

fn show(
    row: &Row,
    filter: &SubjectFilter,
    policy: &PolicyStatus,
    members: &[MemberStatus],
    limits: Option<String>,
    context: &Context,
) -> Result<(), Failure> {
    if context.out.is_json() {
        let mut value = serde_json::to_value(row).unwrap_or_default();
        value["policy"] = json!(policy);
        value["members"] = json!(members);
        if !filter.patterns().is_empty() {
            value["filter"] =
                filter.patterns().iter().map(|it| String::from_utf8_lossy(it)).collect();
        }
        return context.out.json(&value);
    }
    let status = &row.status;
    let [waiting, running] = row.ages();
    let GroupStatus { floor, next, lag, in_flight, available, delayed, dead, .. } = status;
    let options = &status.options;
    let counts = &status.counts;
    let PolicyStatus { policy, blocked_keys, blocked_records, is_paused, .. } = policy;
    let paused = if *is_paused { " (paused)" } else { "" };
    let Backoff { initial, factor, maximum, jitter, .. } = policy.backoff;
    let order = if policy.ordered_by_key {
        format!("by key; dead letters block {blocked_keys} keys, {blocked_records} records")
    } else {
        "none".to_owned()
    };
    let filter = filter.patterns().iter().map(|it| format!("\nfilter     {}", one_line(it)));
    let filter = Vec::from_iter(filter).concat();
    let limits = limits.map(|it| format!("\nlimits     {it}")).unwrap_or_default();
    let mut text = format!(
        "group      {}{paused}{filter}{limits}\n\
         offsets    floor {floor}, next {next}, lag {lag}\n\
         pending    {in_flight} in flight, {available} available, {delayed} delayed, \
         of at most {}\n\
         oldest     waiting {waiting}, running {running}\n\
         dead       {dead}\n\
         tries      at most {}, {} each, {} silence\n\
         backoff    {} times {factor}, at most {}, jitter {jitter}\n\
         order      {order}\n\
         so far     {} acked, {} redelivered, {} expired, {} buried, {} dropped, {} skipped, \
         {} members lost\n\
         members    {}",
        status.name,
        options.pending_max,
        options.tries_max,
        Period(options.ack_timeout),
        Period(options.session_timeout),
        Period(initial),
        Period(maximum),
        counts.acked,
        counts.redelivered,
        counts.expired,
        counts.buried,
        counts.dropped,
        counts.skipped,
        counts.lost,
        status.members,
    );
    for member in members {
        text.push_str(&format!("\n           {}, {} in flight", member.name, member.in_flight));
    }
    context.out.text(&text)
}

fn print_done(group: &str, context: &Context) -> Result<(), Failure> {
    if context.out.is_json() {
        context.out.json(&json!({ "group": group }))
    } else {
        context.out.text("OK")
    }
}

#[derive(Debug, Serialize)]
struct Row {
    #[serde(flatten)]
    status: GroupStatus,
    oldest_waiting_ms: Option<u64>,
    oldest_running_ms: Option<u64>,
}

impl Row {
    fn ages(&self) -> [String; 2] {
        // A space would split the column for scripts.
        let text = |ms: u64| Period(Duration::from_secs(ms / 1_000)).to_string().replace(' ', "");
        [self.oldest_waiting_ms, self.oldest_running_ms]
            .map(|age| age.map_or_else(|| "-".to_owned(), text))
    }
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = RowWithTopic::COLUMNS.split_at(1).1;

    fn cells(&self) -> Vec<String> {
        let status = &self.status;
        let numbers = [
            status.lag,
            status.floor,
            status.next,
            status.in_flight,
            status.available + status.delayed,
            status.dead,
            status.members,
        ];
        std::iter::once(status.name.clone())
            .chain(numbers.map(|number| number.to_string()))
            .chain(self.ages())
            .collect()
    }
}

#[derive(Debug, Serialize)]
struct RowWithTopic {
    topic: String,
    #[serde(flatten)]
    row: Row,
}

impl TableRow for RowWithTopic {
    const COLUMNS: &'static [&'static str] = &[
        "topic",
        "group",
        "lag",
        "floor",
        "next",
        "in flight",
        "waiting",
        "dead",
        "members",
        "oldest waiting",
        "oldest running",
    ];

    fn cells(&self) -> Vec<String> {
        std::iter::once(self.topic.clone()).chain(self.row.cells()).collect()
    }
}
