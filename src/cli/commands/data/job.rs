//! `zmesh job`: enqueues, lists, finds, shows, cancels, stops and requeues background jobs.

mod payload;
mod print;

use std::time::SystemTime;

use serde_json::json;
use zmesh::config::Period;
use zmesh::jobs::{Enqueue, Error, JobHandle, JobState, JobStatus};
use zmesh::log::Record;
use zmesh::log::groups::Outcome;
use zmesh::{Effect, ErrorCode};
use zmesh_base::timestamp::parse_due;
use zmesh_client::jobs::JobDetails;

use super::log::{LogFailure, LogSession, mistyped};
use crate::cli::arguments::headers::HeaderArgs;
use crate::cli::output::failure::{Exit, Failure, note_change};
use crate::cli::output::progress::ProgressMeter;
use crate::cli::output::terminal::one_line;
use crate::cli::{Connect, Context};

/// Subcommands of `zmesh job`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Add a job to a queue, and print its id. A missing queue is created.
    Enqueue(EnqueueArgs),
    /// List the queues with the numbers of their jobs, or the jobs of one queue.
    List(ListArgs),
    /// Find jobs by their id, key, payload, result or error; exits with 1 if there is none.
    Find(FindArgs),
    /// Show the state of a job, with its payload, attempts, and result or error.
    Show(ShowArgs),
    /// Cancel jobs that are not running or done; exits with 1 if one is.
    Cancel(CancelArgs),
    /// Cancel jobs, also running ones, whose handlers are told to stop; exits with 1 if one is done.
    Stop(CancelArgs),
    /// Run dead or retrying jobs now, dead ones with all their attempts; exits with 1 for any other.
    Requeue(RequeueArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct EnqueueArgs {
    /// Queue name.
    queue: String,
    /// The payload as JSON; other text becomes a string, and `-` reads standard input.
    #[arg(default_value = "null", allow_negative_numbers = true)]
    payload: String,
    /// Delay the job by this duration.
    #[arg(long, value_name = "DURATION")]
    after: Option<Period>,
    /// Delay the job until this time, such as 2030-01-31T12:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_due, conflicts_with = "after")]
    at: Option<SystemTime>,
    /// The id of the job. While a job with this id is unfinished, no other is added.
    #[arg(long)]
    id: Option<String>,
    /// How long the result and the status are kept; 0s keeps neither.
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    keep_result: Period,
    /// The key of the job, such as its tenant, for the limits of its workers.
    #[arg(long)]
    key: Option<String>,
    #[command(flatten)]
    headers: HeaderArgs,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Queue name [default: list the queues].
    queue: Option<String>,
    /// Only the jobs that are waiting, running, retrying, done, dead or cancelled.
    #[arg(long, requires = "queue")]
    state: Option<JobState>,
    /// List at most this many jobs of each state [default: all].
    #[arg(long, value_name = "N", requires = "queue")]
    limit: Option<usize>,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
pub(crate) struct FindArgs {
    /// Queue name.
    queue: String,
    /// The text to find. Case and spaces are ignored.
    #[arg(allow_negative_numbers = true)]
    text: String,
    /// Only the jobs that are waiting, running, retrying, done, dead or cancelled.
    #[arg(long)]
    state: Option<JobState>,
    /// Stop after this many jobs [default: all].
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ShowArgs {
    /// Queue name.
    queue: String,
    /// The id of the job.
    id: String,
    /// First wait this long for the job; then exits with 3 if it is unfinished, and with 1 unless it is done.
    #[arg(long, value_name = "DURATION")]
    wait: Option<Period>,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CancelArgs {
    /// Queue name.
    queue: String,
    /// The ids of the jobs.
    #[arg(required = true, value_name = "ID")]
    ids: Vec<String>,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RequeueArgs {
    /// Queue name.
    queue: String,
    /// The ids of the jobs.
    #[arg(required_unless_present = "all", value_name = "ID")]
    ids: Vec<String>,
    /// Requeue all dead jobs.
    #[arg(long, conflicts_with = "ids")]
    all: bool,
    #[command(flatten)]
    connect: Connect,
}

/// What is done to each of several jobs.
#[derive(Clone, Copy)]
enum JobAction {
    Cancel,
    Requeue,
    Stop,
}

/// Runs `zmesh job`.
pub(crate) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Cancel(CancelArgs { queue, ids, connect }) => {
            change(JobAction::Cancel, queue, ids, connect, context).await
        }
        Command::Enqueue(args) => enqueue(args, context).await,
        Command::Find(args) => find(args, context).await.map_err(Failure::unread),
        Command::List(args) => list(args, context).await.map_err(Failure::unread),
        Command::Requeue(args) if args.all => requeue_all(args, context).await,
        Command::Requeue(RequeueArgs { queue, ids, connect, .. }) => {
            change(JobAction::Requeue, queue, ids, connect, context).await
        }
        Command::Stop(CancelArgs { queue, ids, connect }) => {
            change(JobAction::Stop, queue, ids, connect, context).await
        }
        Command::Show(args) => show(args, context).await.map_err(Failure::unread),
    }
}

async fn enqueue(args: &EnqueueArgs, context: &Context) -> Result<(), Failure> {
    let record = Record {
        key: args.key.clone().map(Into::into),
        value: payload::read(&args.payload)?.into(),
    };
    let record = record.with_headers(args.headers.headers()?);
    let session = LogSession::open(&args.connect).await?;
    mistyped::warn_if_mistyped(&session, &args.queue, context).await;
    let job = session.jobs(&args.queue).into_queue().enqueue_record(record);
    let job = match (args.after, args.at) {
        (Some(Period(delay)), _) => job.after(delay),
        (None, Some(time)) => job.at(time),
        (None, None) => job,
    };
    let job = args.id.iter().fold(job, Enqueue::id);
    let job = session.change(job.keep_result(args.keep_result.0).into_future()).await?;
    if context.out.is_json() {
        let mut fields = json!({ "queue": args.queue, "id": job.id() });
        if args.id.is_some() {
            fields["duplicate"] = job.is_duplicate().into();
        }
        return context.out.json(&fields);
    }
    if job.is_duplicate() {
        return context.out.text("a job with this id is unfinished, so none was added");
    }
    context.out.text(&one_line(&job.id()).to_string())
}

async fn list(args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let log = session.long_running();
    let Some(queue) = &args.queue else {
        return print::queues(session.read(log.queues()).await?, &log, context.out).await;
    };
    let jobs = session.long_running_jobs(queue);
    let states = args.state.as_ref().map_or(&JobState::ALL[..], std::slice::from_ref);
    let mut table = print::JobTable::new(context.out);
    let listing = async {
        jobs.topic().view().await?;
        for state in states {
            let mut pages = jobs.list_pages(*state, None, args.limit);
            while let Some(page) = pages.next_page().await? {
                if let Err(failure) = page.iter().try_for_each(|job| table.add(job)) {
                    return Ok(Err(failure));
                }
            }
        }
        Ok::<_, Error>(Ok(()))
    };
    session.read(listing).await??;
    table.finish()
}

async fn find(args: &FindArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let jobs = session.long_running_jobs(&args.queue);
    let log = session.long_running();
    let mut search = jobs.search(&args.text).state(args.state).limit(args.limit);
    let mut table = print::JobTable::new(context.out);
    let mut found = 0;
    let searching = async {
        jobs.topic().view().await?;
        let queue = log.queues().await?.into_iter().find(|it| it.queue == args.queue);
        let total = queue.map_or(0, |it| it.waiting + it.delayed + it.retrying + it.dead);
        let mut progress = ProgressMeter::at_terminal(context.out);
        while let Some(page) = search.next_page().await? {
            progress.set("searching", search.searched(), total.max(search.searched()));
            found += page.len();
            if let Err(failure) = page.iter().try_for_each(|job| table.add(job)) {
                return Ok(Err(failure));
            }
        }
        Ok::<_, Error>(Ok(()))
    };
    session.read(searching).await??;
    if found == 0 {
        let message = format!("none of {} jobs has {:?}", search.searched(), args.text);
        return Err(Failure::coded(Exit::Refused, ErrorCode::NotFound, message));
    }
    table.finish()
}

async fn show(args: &ShowArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let jobs = session.long_running_jobs(&args.queue);
    let status = session.read(async {
        let job = jobs.job(&args.id)?;
        jobs.topic().view().await?;
        if let Some(Period(wait)) = args.wait
            && let Err(error @ (Error::Log(_) | Error::Store(_))) = job.result_bytes(wait).await
        {
            return Err(error);
        }
        JobDetails::of(&job).await
    });
    let details = status.await.map_err(|failure| {
        if !failure.is(ErrorCode::NotRelayed) {
            return failure;
        }
        let message = "the job may be among those that wait in the outbox for this queue";
        Failure::coded(Exit::Unreachable, ErrorCode::NotRelayed, message)
            .next("see why they wait: zmesh kv outbox")
    })?;
    print::job(&details, context.out)?;
    let status = details.status;
    let message = format!("the job is {}", status.state);
    match args.wait {
        Some(_) if !status.state.is_over() => {
            Err(Failure::coded(Exit::Unreachable, ErrorCode::RequestTimeout, message)
                .next("wait again, or check that the queue has a worker: zmesh job list"))
        }
        Some(_) if status.state != JobState::Done => Err(Failure::new(Exit::Refused, message)),
        Some(_) | None => Ok(()),
    }
}

/// Checks all ids first, and then changes each job that can be.
async fn change(
    change: JobAction,
    queue: &str,
    ids: &[String],
    connect: &Connect,
    context: &Context,
) -> Result<(), Failure> {
    let session = LogSession::open(connect).await?;
    let jobs = session.long_running_jobs(queue);
    let handles = async {
        jobs.topic().view().await?;
        ids.iter().map(|id| jobs.job(id)).collect::<Result<Vec<_>, _>>()
    };
    let (session, handles) = session.check(handles).await?;
    let outcomes = session.change(async {
        let mut refusals = Vec::new();
        for job in &handles {
            refusals.push(change.apply(job).await.map_err(|error| {
                let effect = if refusals.is_empty() { error.effect() } else { Effect::Unknown };
                LogFailure { effect, ..error.into() }
            })?);
        }
        Ok::<_, LogFailure>(refusals)
    });
    let refusals = outcomes.await?;
    let done = change.participle();
    if context.out.is_json() {
        let mut rows = handles.iter().zip(&refusals);
        rows.try_for_each(|(job, refusal)| {
            context.out.json(&json!({ "id": job.id(), done: refusal.is_none() }))
        })?;
    } else {
        let count = refusals.iter().filter(|it| it.is_none()).count();
        context.out.text(&format!("{done} {count} of {}", refusals.len()))?;
    }
    let first = handles.iter().zip(refusals).find_map(|(job, refusal)| Some((job.id(), refusal?)));
    first.map_or(Ok(()), |(id, state)| {
        Err(Failure::new(Exit::Refused, format!("job {id} is {state}, and cannot be {done}"))
            .next(format!("see `zmesh job list {queue}`")))
    })
}

async fn requeue_all(args: &RequeueArgs, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let topic = session.long_running().topic(&args.queue);
    let outcomes = session.change(async {
        let mut outcomes = Vec::new();
        for group in topic.groups().await?.into_iter().filter(|it| it.dead > 0) {
            outcomes.extend(topic.group(group.name).requeue_all().await?);
            note_change();
        }
        Ok::<_, Error>(outcomes)
    });
    let outcomes = outcomes.await?;
    let count = |outcome| outcomes.iter().filter(|it| it.1 == outcome).count();
    let done = count(Outcome::Done);
    if context.out.is_json() {
        context.out.json(&json!({ "queue": args.queue, "requeued": done }))?;
    } else {
        context.out.text(&format!("requeued {done} of {}", outcomes.len()))?;
    }
    match count(Outcome::Full) {
        0 => Ok(()),
        rest => Err(Failure::coded(
            Exit::Refused,
            ErrorCode::GroupFull,
            format!("{rest} jobs exceed the pending limit"),
        )
        .next("retry when the workers have caught up")),
    }
}

impl JobAction {
    /// Returns the state of a job that cannot be changed.
    async fn apply(self, job: &JobHandle) -> Result<Option<&'static str>, Error> {
        let changed = match self {
            Self::Cancel => job.cancel().await,
            Self::Requeue => job.requeue().await,
            Self::Stop => job.stop().await,
        };
        let status = match changed {
            Ok(true) => return Ok(None),
            Ok(false) => job.status().await,
            Err(error) => Err(error),
        };
        match status {
            Ok(JobStatus { state, .. }) => Ok(Some(state.name())),
            Err(Error::Unknown) => Ok(Some("unknown")),
            Err(error) => Err(error),
        }
    }

    const fn participle(self) -> &'static str {
        match self {
            Self::Cancel => "cancelled",
            Self::Requeue => "requeued",
            Self::Stop => "stopped",
        }
    }
}
