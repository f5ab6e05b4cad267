//! The commands of `zmesh log groups` that list, inspect, requeue and discard dead letters.

use serde::Serialize;
use serde_json::json;
use zmesh::log::groups::{DeadLetter, DeadRecord, Group, GroupError, JobFailure, Outcome};

use super::unprocessed::{Consent, counted};
use super::{Effect, ErrorCode, LogFailure, LogSession, print};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::terminal::one_line;
use crate::cli::output::{Output, TableRow};
use crate::cli::{Connect, Context};

/// Selects dead letters of a consumer group.
#[derive(Debug, clap::Args)]
pub(crate) struct OffsetArgs {
    /// Topic name.
    topic: String,
    /// Consumer group name.
    group: String,
    /// Offsets of the dead letters.
    #[arg(required_unless_present = "all")]
    offsets: Vec<u64>,
    /// Select all dead letters.
    #[arg(long, conflicts_with = "offsets")]
    all: bool,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh log groups drop`.
#[derive(Debug, clap::Args)]
pub(crate) struct DropArgs {
    #[command(flatten)]
    pub(super) consent: Consent,
    #[command(flatten)]
    pub(super) letters: OffsetArgs,
}

/// The action to apply to dead letters.
#[derive(Clone, Copy, Debug)]
pub(super) enum Settle<'a> {
    Drop(&'a Consent),
    Requeue,
}

/// Returns all dead letters with their last failures.
pub(super) async fn list(group: &Group) -> Result<Vec<Dead>, GroupError> {
    let letters = group.dead_letters(0).await?;
    let mut failures = group.failures(0, None).await?;
    let dead = |letter: DeadLetter| Dead { letter, failure: failures.remove(&letter.offset) };
    Ok(letters.into_iter().map(dead).collect())
}

/// Prints the selected dead letters with their records.
pub(super) async fn inspect(args: &OffsetArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let within = session.client.timeout();
    let failed = |error: GroupError| LogFailure::from(error).failure(Effect::None, within);
    let group = session.long_running().topic(args.topic.clone()).group(args.group.clone());
    let inspecting = async {
        for &offset in &args.offsets {
            let dead = group.dead_record(offset).await.map_err(failed)?;
            print_record(&dead.ok_or_else(|| not_dead(args, offset))?, context.out)?;
        }
        let mut letters = group.dead_records(0, None);
        while args.all
            && let Some(page) = letters.next_page().await.map_err(failed)?
        {
            page.iter().try_for_each(|dead| print_record(dead, context.out))?;
        }
        Ok::<_, Failure>(())
    };
    let inspected = inspecting.await;
    session.client.close().await;
    inspected.map_err(Failure::unread)
}

fn print_record(dead: &DeadRecord, out: Output) -> Result<(), Failure> {
    let DeadRecord { offset, tries, stored, headers, failure, .. } = dead;
    if out.is_json() {
        let removed = || json!({ "offset": offset, "removed": true });
        let mut fields = stored.as_ref().map_or_else(removed, |it| it.to_json_with(headers));
        fields["tries"] = json!(tries);
        if let Some(failure) = failure {
            fields["failure"] = json!(failure);
        }
        return out.json(&fields);
    }
    let mut lines = vec![format!("offset  {offset}"), format!("tries   {tries}")];
    if let Some(JobFailure { error, consumer, time, .. }) = failure {
        // A JetStream client has no name.
        let place = if consumer.is_empty() { "" } else { " in consumer " };
        lines.push(format!("failed  {}{place}{consumer}", print::time(*time)));
        lines.push(format!("error   {}", one_line(error)));
    }
    match stored {
        Some(stored) => lines.extend(print::fields(&stored.record, headers)),
        None => lines.push("the record was removed by compaction or retention".to_owned()),
    }
    out.text(&(lines.join("\n") + "\n\n"))
}

/// Requeues or discards the selected dead letters.
pub(super) async fn settle(
    args: &OffsetArgs,
    settle: Settle<'_>,
    context: &Context,
) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let group = session.log.topic(args.topic.clone()).group(args.group.clone());
    let session = match settle {
        Settle::Drop(consent) if !consent.yes => {
            let (session, status) = session.check(group.status()).await?;
            let count =
                if args.all { status.dead } else { status.dead.min(args.offsets.len() as u64) };
            let letters = (count > 0).then(|| counted(count, "dead letter"));
            consent.confirm(session, "discards", letters.as_slice()).await?
        }
        Settle::Drop(_) | Settle::Requeue => session,
    };
    let outcomes = session.change(settle.apply(&group, args)).await?;
    let rows: Vec<_> =
        outcomes.into_iter().map(|(offset, outcome)| SettledRow { offset, outcome }).collect();
    let done = rows.iter().filter(|row| row.outcome == Outcome::Done).count();
    if context.out.is_json() {
        context.out.table_or_json(&rows)?;
    } else {
        context.out.text(&format!("OK {done} of {}", rows.len()))?;
    }
    let find = |outcome| rows.iter().find(|row| row.outcome == outcome);
    if let Some(full) = find(Outcome::Full) {
        let message = format!("record {} and others would exceed the pending limit", full.offset);
        return Err(Failure::coded(Exit::Refused, ErrorCode::GroupFull, message)
            .next("retry when the consumers have caught up"));
    }
    find(Outcome::Stale).map_or(Ok(()), |stale| Err(not_dead(args, stale.offset)))
}

impl Settle<'_> {
    async fn apply(
        self,
        group: &Group,
        args: &OffsetArgs,
    ) -> Result<Vec<(u64, Outcome)>, GroupError> {
        let outcomes = match (self, args.all) {
            (Self::Drop(_), true) => return group.drop_all_dead().await,
            (Self::Requeue, true) => return group.requeue_all().await,
            (Self::Drop(_), false) => group.drop_dead(&args.offsets).await?,
            (Self::Requeue, false) => group.requeue(&args.offsets).await?,
        };
        Ok(args.offsets.iter().copied().zip(outcomes).collect())
    }
}

fn not_dead(args: &OffsetArgs, offset: u64) -> Failure {
    let message = format!("record {offset} is not a dead letter");
    Failure::coded(Exit::Refused, ErrorCode::NotFound, message)
        .next(format!("see `zmesh log groups dead {} {}`", args.topic, args.group))
}

#[derive(Debug, Serialize)]
pub(super) struct Dead {
    #[serde(flatten)]
    letter: DeadLetter,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<JobFailure>,
}

impl TableRow for Dead {
    const COLUMNS: &'static [&'static str] = &["offset", "tries", "failed", "consumer", "error"];

    fn cells(&self) -> Vec<String> {
        let failure = self.failure.as_ref().map_or_else(
            || ["-"; 3].map(str::to_owned),
            |it| {
                let consumer = if it.consumer.is_empty() { "-" } else { &it.consumer };
                [print::time(it.time), consumer.to_owned(), one_line(&it.error).to_string()]
            },
        );
        [self.letter.offset.to_string(), self.letter.tries.to_string()]
            .into_iter()
            .chain(failure)
            .collect()
    }
}

#[derive(Debug, Serialize)]
struct SettledRow {
    offset: u64,
    outcome: Outcome,
}

impl TableRow for SettledRow {
    const COLUMNS: &'static [&'static str] = &["offset", "outcome"];

    fn cells(&self) -> Vec<String> {
        vec![self.offset.to_string(), format!("{:?}", self.outcome).to_lowercase()]
    }
}
