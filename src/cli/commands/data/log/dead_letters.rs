//! The commands of `zmesh log groups` that list, inspect, requeue and discard dead letters.

use serde::Serialize;
use serde_json::json;
use zmesh::log::groups::{BATCH_MAX, DeadLetter, DeadRecord, Group, GroupError, Outcome};

use super::{Effect, ErrorCode, LogFailure, LogSession};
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

/// The action to apply to dead letters.
#[derive(Clone, Copy, Debug)]
pub(super) enum Settle {
    Drop,
    Requeue,
}

/// Prints the offsets and attempts of dead letters.
pub(super) fn print(letters: Vec<DeadLetter>, context: &Context) -> Result<(), Failure> {
    context.out.table_or_json(&letters.into_iter().map(Dead).collect::<Vec<_>>())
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
        let mut next = args.all.then_some(0);
        while let Some(from) = next {
            let page = group.dead_records(from, BATCH_MAX).await.map_err(failed)?;
            page.iter().try_for_each(|dead| print_record(dead, context.out))?;
            next = page.last().map(|last| last.offset + 1);
        }
        Ok::<_, Failure>(())
    };
    let inspected = inspecting.await;
    session.client.close().await;
    inspected.map_err(Failure::unread)
}

fn print_record(dead: &DeadRecord, out: Output) -> Result<(), Failure> {
    let DeadRecord { offset, tries, stored, headers, .. } = dead;
    if out.is_json() {
        let removed = || json!({ "offset": offset, "removed": true });
        let mut fields = stored.as_ref().map_or_else(removed, |it| it.to_json_with(headers));
        fields["tries"] = json!(tries);
        return out.json(&fields);
    }
    let mut lines = vec![format!("offset  {offset}"), format!("tries   {tries}")];
    match stored {
        Some(stored) => {
            lines.extend(stored.key().map(|key| format!("key     {}", one_line(key))));
            for (name, value) in headers.iter() {
                lines.push(format!("header  {}", one_line(format!("{name}: {value}").as_bytes())));
            }
            lines.push(format!("value   {}", one_line(stored.value())));
        }
        None => lines.push("the record was removed by compaction or retention".to_owned()),
    }
    out.text(&(lines.join("\n") + "\n\n"))
}

/// Requeues or discards the selected dead letters.
pub(super) async fn settle(
    args: &OffsetArgs,
    settle: Settle,
    context: &Context,
) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let group = session.log.topic(args.topic.clone()).group(args.group.clone());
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

impl Settle {
    async fn apply(
        self,
        group: &Group,
        args: &OffsetArgs,
    ) -> Result<Vec<(u64, Outcome)>, GroupError> {
        let outcomes = match (self, args.all) {
            (Self::Drop, true) => return group.drop_all_dead().await,
            (Self::Requeue, true) => return group.requeue_all().await,
            (Self::Drop, false) => group.drop_dead(&args.offsets).await?,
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
#[serde(transparent)]
struct Dead(DeadLetter);

impl TableRow for Dead {
    const COLUMNS: &'static [&'static str] = &["offset", "tries"];

    fn cells(&self) -> Vec<String> {
        vec![self.0.offset.to_string(), self.0.tries.to_string()]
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
