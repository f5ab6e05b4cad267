//! `zmesh log queue`: makes a topic a job queue, and shows what keeps its records.

use serde_json::json;
use zmesh::__private::{Discarding, discarding};
use zmesh::log::{HolderKind, QueueOptions, QueueStatus};

use super::LogSession;
use super::unprocessed::{self, Consent};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Subcommands of `zmesh log queue`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Discard finished records, and reject appends at the topic's size limit; creates the topic.
    Enable(EnableArgs),
    /// Make it a plain topic again, whose size limit drops the oldest records.
    Disable(DisableArgs),
    /// Print the queue options, and what keeps the oldest record.
    Status(TopicArgs),
    /// Discard the finished records that are kept for a dump or a mirror that has stopped for good.
    Release(ReleaseArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct EnableArgs {
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    of: TopicArgs,
    /// Keep the records that all consumer groups and cursors have finished.
    #[arg(long, conflicts_with = "drop_when_full")]
    keep_finished: bool,
    /// At the size limit, drop the oldest records even if they are unprocessed.
    #[arg(long)]
    drop_when_full: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DisableArgs {
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    of: TopicArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReleaseArgs {
    #[command(flatten)]
    of: TopicArgs,
    /// Name of the copy, as `status` prints it.
    copy: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TopicArgs {
    /// Topic name.
    topic: String,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh log queue`.
pub(super) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    let (Command::Enable(EnableArgs { of: args, .. })
    | Command::Disable(DisableArgs { of: args, .. })
    | Command::Release(ReleaseArgs { of: args, .. })
    | Command::Status(args)) = command;
    let mut session = LogSession::open(&args.connect).await?;
    let topic = discarding(session.log.topic(args.topic.clone()));
    let plain = QueueOptions::default();
    if let Command::Disable(DisableArgs { consent, .. })
    | Command::Enable(EnableArgs { consent, drop_when_full: true, .. }) = command
    {
        let (checked, jobs) =
            session.check(unprocessed::of(&topic, Discarding::ConfigureQueue(plain))).await?;
        session = consent.confirm(checked, "lets retention discard", &jobs).await?;
    }
    let status = match command {
        Command::Enable(EnableArgs { keep_finished, drop_when_full, .. }) => {
            let options = plain.until_consumed(!keep_finished).rejects_when_full(!drop_when_full);
            session.change(topic.configure_queue(options)).await?
        }
        Command::Disable(_) => session.change(topic.existing().configure_queue(plain)).await?,
        Command::Release(ReleaseArgs { copy, .. }) => {
            let release = async {
                let holder = topic.queue_status().await?.held_by;
                if !holder.is_some_and(|it| it.kind == HolderKind::Copy && it.name == *copy) {
                    return Ok(None);
                }
                topic.release_hold(copy).await?;
                topic.queue_status().await.map(Some)
            };
            session.change(release).await?.ok_or_else(|| {
                let message = format!("no dump or mirror named {copy} holds {} back", args.topic);
                let next = format!("see `zmesh log queue status {}`", args.topic);
                Failure::new(Exit::Refused, message).next(next)
            })?
        }
        Command::Status(_) => session.read(topic.queue_status()).await.map_err(Failure::unread)?,
    };
    if !context.out.is_json() {
        return context.out.text(&describe(&status));
    }
    let mut found = json!(status);
    found["topic"] = args.topic.as_str().into();
    context.out.json(&found)
}

fn describe(QueueStatus { options, is_full, held_by, .. }: &QueueStatus) -> String {
    let finished = if options.until_consumed { "discarded" } else { "kept" };
    let at_limit = match (options.rejects_when_full, is_full) {
        (true, true) => "appends are rejected, and it is full now",
        (true, false) => "appends are rejected",
        (false, _) => "the oldest records are dropped",
    };
    let held_by = held_by.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string);
    format!(
        "finished records   {finished}\nat the size limit  {at_limit}\nheld back by       {held_by}"
    )
}
