//! `zmesh log groups`: manages consumer groups and their dead letters.

use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use zmesh::config::Period;
use zmesh::log::Topic;
use zmesh::log::groups::{Backoff, GroupPolicy, PolicyStatus};
use zmesh::log::groups::{GroupError, GroupOptions, GroupStatus, MemberStatus, PENDING_MAX};

use super::dead_letters::{self, OffsetArgs, Settle};
use super::from::StartPosition;
use super::{LogSession, count, out_of_limits};
use crate::cli::output::TableRow;
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context};

/// Subcommands of `zmesh log groups`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the consumer groups of a topic.
    List(ListArgs),
    /// Show a consumer group and its consumers.
    Show(GroupArgs),
    /// List dead letters: records that exceeded the delivery limit.
    Dead(GroupArgs),
    /// Show dead letters with their keys, headers and values.
    Inspect(OffsetArgs),
    /// Requeue (redrive) dead letters for delivery.
    #[command(alias = "redrive")]
    Requeue(OffsetArgs),
    /// Discard dead letters; the records stay in the topic.
    Drop(OffsetArgs),
    /// Create a consumer group; succeeds if it already exists with the same options.
    Create(CreateArgs),
    /// Delete a consumer group but not its records; succeeds if it does not exist.
    Delete(GroupArgs),
}

/// Arguments of `zmesh log groups list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Topic name.
    topic: String,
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
    /// Time a consumer has to acknowledge a record before it is redelivered [default: 30s].
    #[arg(long, value_name = "DURATION")]
    ack_timeout: Option<Period>,
    /// Inactivity after which a consumer is considered dead [default: 15s].
    #[arg(long, value_name = "DURATION")]
    session_timeout: Option<Period>,
    /// Maximum deliveries of a record before it becomes a dead letter [default: 5].
    #[arg(long, value_name = "N")]
    tries_max: Option<u32>,
    /// Maximum records that are in flight or awaiting redelivery [default: 4096].
    #[arg(long, value_name = "N")]
    pending_max: Option<u32>,
    /// Maximum in-flight records per consumer [default: 256].
    #[arg(long, value_name = "N")]
    member_pending_max: Option<u32>,
    /// Number of dead letters above which they count against --pending-max [default: 4096].
    #[arg(long, value_name = "N")]
    dead_max: Option<u32>,
    #[command(flatten)]
    policy: PolicyArgs,
    #[command(flatten)]
    connect: Connect,
}

/// The retry backoff and ordering of a new consumer group.
#[derive(Debug, clap::Args)]
struct PolicyArgs {
    /// Deliver the records of each key one at a time, in order; a dead letter blocks its key.
    #[arg(long)]
    ordered_by_key: bool,
    /// Delay before the first retry of a failed delivery [default: 1s].
    #[arg(long, value_name = "DURATION")]
    backoff: Option<Period>,
    /// Growth of the delay with each attempt [default: 2].
    #[arg(long, value_name = "FACTOR")]
    backoff_factor: Option<f64>,
    /// Longest delay [default: 1min, or --backoff if that is longer].
    #[arg(long, value_name = "DURATION")]
    backoff_max: Option<Period>,
    /// Largest fraction by which a delay is lengthened [default: 0.2].
    #[arg(long, value_name = "FRACTION")]
    backoff_jitter: Option<f64>,
}

impl PolicyArgs {
    fn resolve(&self) -> Result<GroupPolicy, Failure> {
        let policy = GroupPolicy::default().ordered_by_key(self.ordered_by_key);
        let checked = |backoff: Backoff, option, limit| match policy.backoff(backoff).check() {
            Ok(()) => Ok(backoff),
            Err(_) => Err(out_of_limits(option, limit)),
        };
        let mut backoff = self.backoff.map_or_else(Backoff::default, |it| Backoff::new(it.0));
        backoff = checked(backoff, "--backoff", "0s to 24h")?;
        if let Some(factor) = self.backoff_factor {
            backoff = checked(backoff.factor(factor), "--backoff-factor", "1 to 1000")?;
        }
        if let Some(maximum) = self.backoff_max {
            backoff = checked(backoff.maximum(maximum.0), "--backoff-max", "--backoff to 24h")?;
        }
        if let Some(jitter) = self.backoff_jitter {
            backoff = checked(backoff.jitter(jitter), "--backoff-jitter", "0 to 1")?;
        }
        Ok(policy.backoff(backoff))
    }
}

/// Runs `zmesh log groups`.
pub(super) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Create(args) => create(args, context).await,
        Command::Dead(args) => {
            let session = LogSession::open(&args.connect).await?;
            let group = session.log.topic(args.topic.clone()).group(args.group.clone());
            dead_letters::print(session.read(group.all_dead_letters()).await?, context)
        }
        Command::Delete(args) => {
            let session = LogSession::open(&args.connect).await?;
            let group = session.log.topic(args.topic.clone()).group(args.group.clone());
            session.change(group.delete()).await?;
            print_done(&args.group, context)
        }
        Command::Drop(args) => dead_letters::settle(args, Settle::Drop, context).await,
        Command::Inspect(args) => dead_letters::inspect(args, context).await,
        Command::List(args) => {
            let session = LogSession::open(&args.connect).await?;
            let topic = session.log.topic(args.topic.clone());
            let within = session.client.time_left() / 2;
            let rows = session.read(async {
                let mut rows = topic.groups().await?;
                count_lags(&topic, &mut rows, within).await?;
                Ok::<_, GroupError>(rows)
            });
            context.out.table_or_json(&rows.await?.into_iter().map(Row).collect::<Vec<_>>())
        }
        Command::Requeue(args) => dead_letters::settle(args, Settle::Requeue, context).await,
        Command::Show(args) => {
            let session = LogSession::open(&args.connect).await?;
            let topic = session.log.topic(args.topic.clone());
            let group = topic.group(args.group.clone());
            let within = session.client.time_left() / 2;
            let found = session.read(async {
                let mut status = group.status().await?;
                count_lags(&topic, std::slice::from_mut(&mut status), within).await?;
                Ok::<_, GroupError>((status, group.policy_status().await?, group.members().await?))
            });
            let (status, policy, members) = found.await?;
            show(&status, &policy, &members, context)
        }
    }
}

/// Subtracts the records removed by compaction from each consumer group's lag. If the count times
/// out, the lag stays as reported.
async fn count_lags(
    topic: &Topic,
    groups: &mut [GroupStatus],
    within: Duration,
) -> Result<(), GroupError> {
    let view = topic.view().await?;
    if groups.iter().all(|status| status.next >= view.next) {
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
    let defaults = GroupOptions::default();
    let counts = format!("1 to {PENDING_MAX}");
    let limits = [
        (
            "--ack-timeout",
            "1s to 24h",
            args.ack_timeout.map(|it| GroupOptions { ack_timeout: it.0, ..defaults }),
        ),
        (
            "--session-timeout",
            "1s to 24h",
            args.session_timeout.map(|it| GroupOptions { session_timeout: it.0, ..defaults }),
        ),
        (
            "--tries-max",
            "1 or more",
            args.tries_max.map(|it| GroupOptions { tries_max: it, ..defaults }),
        ),
        (
            "--pending-max",
            &counts,
            args.pending_max.map(|it| GroupOptions { pending_max: it, ..defaults }),
        ),
        (
            "--member-pending-max",
            &counts,
            args.member_pending_max.map(|it| GroupOptions { member_pending_max: it, ..defaults }),
        ),
        (
            "--dead-max",
            "0 to 65536",
            args.dead_max.map(|it| GroupOptions { dead_max: it, ..defaults }),
        ),
    ];
    for (option, limit, candidate) in limits {
        if candidate.is_some_and(|options| options.check().is_err()) {
            return Err(out_of_limits(option, limit));
        }
    }
    let options = GroupOptions {
        ack_timeout: args.ack_timeout.map_or(defaults.ack_timeout, |period| period.0),
        session_timeout: args.session_timeout.map_or(defaults.session_timeout, |period| period.0),
        tries_max: args.tries_max.unwrap_or(defaults.tries_max),
        pending_max: args.pending_max.unwrap_or(defaults.pending_max),
        member_pending_max: args.member_pending_max.unwrap_or(defaults.member_pending_max),
        dead_max: args.dead_max.unwrap_or(defaults.dead_max),
    };
    let policy = args.policy.resolve()?;
    let session = LogSession::open(&args.connect).await?;
    let topic = session.log.topic(args.topic.clone());
    let group = topic.group(args.group.clone());
    let creating = async {
        let start = args.from.resolve(&topic).await?;
        group.create_with(start, options, policy).await
    };
    session.change(creating).await?;
    print_done(&args.group, context)
}

fn show(
    status: &GroupStatus,
    policy: &PolicyStatus,
    members: &[MemberStatus],
    context: &Context,
) -> Result<(), Failure> {
    if context.out.is_json() {
        let mut value = serde_json::to_value(status).unwrap_or_default();
        value["policy"] = json!(policy);
        value["members"] = json!(members);
        return context.out.json(&value);
    }
    let GroupStatus { floor, next, lag, in_flight, available, delayed, dead, .. } = status;
    let (options, counts) = (&status.options, &status.counts);
    let PolicyStatus { policy, blocked_keys, blocked_records, .. } = policy;
    let Backoff { initial, factor, maximum, jitter, .. } = policy.backoff;
    let order = if policy.ordered_by_key {
        format!("by key; dead letters block {blocked_keys} keys, {blocked_records} records")
    } else {
        "none".to_owned()
    };
    let mut text = format!(
        "group      {}\n\
         offsets    floor {floor}, next {next}, lag {lag}\n\
         pending    {in_flight} in flight, {available} available, {delayed} delayed, \
         of at most {}\n\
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
#[serde(transparent)]
struct Row(GroupStatus);

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] =
        &["group", "lag", "floor", "next", "in flight", "waiting", "dead", "members"];

    fn cells(&self) -> Vec<String> {
        let status = &self.0;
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
            .collect()
    }
}
