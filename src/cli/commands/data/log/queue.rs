//! `zmesh log queue`: makes a topic a job queue, and shows what keeps its records.

use serde_json::json;
use zmesh::log::groups::GroupError;
use zmesh::log::{Error, HolderKind, QueueOptions, QueueStatus, Refusal, Topic};
use zmesh_client::log::{Discarding, discarding};
use zmesh_node::__private::queue_options_to_change;

use super::LogSession;
use super::unprocessed::{self, Consent};
use crate::cli::output::failure::{Exit, Failure, note_change};
use crate::cli::{Connect, Context};

/// Subcommands of `zmesh log queue`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Discard finished records, and reject appends at the topic's size limit; creates the topic.
    /// A queue keeps the options that are not given.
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
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    keep_finished: Option<bool>,
    /// At the size limit, drop the oldest records even if they are unprocessed.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    drop_when_full: Option<bool>,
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
    let session = LogSession::open(&args.connect).await?;
    let topic = discarding(session.log.topic(args.topic.clone()));
    let status = match command {
        Command::Enable(args) => enable(session, &topic, args).await?,
        Command::Disable(DisableArgs { consent, .. }) => {
            let plain = QueueOptions::default();
            let session = confirm_retention(session, &topic, consent).await?;
            session.change(topic.existing().configure_queue(plain)).await?
        }
        Command::Release(ReleaseArgs { copy, .. }) => {
            let release = async {
                let holder = topic.queue_status().await?.held_by;
                if !holder.is_some_and(|it| it.kind == HolderKind::Copy && it.name == *copy) {
                    return Ok(None);
                }
                topic.release_hold(copy).await?;
                note_change();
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

async fn enable(
    session: LogSession,
    topic: &Topic,
    args: &EnableArgs,
) -> Result<QueueStatus, Failure> {
    let (mut session, mut options) = session.check(queue_options_to_change(topic)).await?;
    options.until_consumed = args.keep_finished.map_or(options.until_consumed, |keeps| !keeps);
    options.rejects_when_full =
        args.drop_when_full.map_or(options.rejects_when_full, |drops| !drops);
    if options == QueueOptions::default() {
        session.client.close().await;
        let message =
            "with --keep-finished and --drop-when-full, a topic is no queue; nothing was changed";
        return Err(Failure::new(Exit::Usage, message)
            .next("set one of them to false, or use `zmesh log queue disable`"));
    }
    if args.drop_when_full == Some(true) {
        session = confirm_retention(session, topic, &args.consent).await?;
    }
    if options.until_consumed && !args.consent.yes {
        let (checked, finished) = session.check(finished_records(topic)).await?;
        let loss = (finished > 0).then(|| unprocessed::counted(finished, "finished record"));
        session = args.consent.confirm(checked, "discards up to", loss.as_slice()).await?;
    }
    session.change(topic.configure_queue(options)).await
}

/// Asks before the size limit may drop unprocessed jobs.
async fn confirm_retention(
    session: LogSession,
    topic: &Topic,
    consent: &Consent,
) -> Result<LogSession, Failure> {
    let plain = Discarding::ConfigureQueue(QueueOptions::default());
    let (session, jobs) = session.check(unprocessed::of(topic, plain)).await?;
    consent.confirm(session, "lets retention discard", &jobs).await
}

/// How many records a topic still keeps although all its consumer groups have finished them.
async fn finished_records(topic: &Topic) -> Result<u64, GroupError> {
    let (view, status) = match tokio::try_join!(topic.view(), topic.queue_status()) {
        Err(Error::Refused(Refusal::TopicUnknown)) => return Ok(0),
        found => found?,
    };
    if status.options.until_consumed {
        return Ok(0);
    }
    let floor = topic.groups().await?.iter().map(|group| group.floor).min();
    Ok(floor.map_or(0, |floor| floor.saturating_sub(view.first)))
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
