//! `zmesh log subjects`: topics with a subject index, which know each record by its key.

use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use zmesh::config::{Period, Size};
use zmesh::log::subjects::{
    AppendOutcome, AppendTerms, PurgeRange, SubjectFilter, SubjectOptions, SubjectRetention,
    SubjectStatus,
};
use zmesh::log::{Error, Record, Refusal, Topic};
use zmesh_commands::log::subjects::{ID_HEADER, TTL_HEADER};

use super::unprocessed::{Consent, counted};
use super::{ErrorCode, LogSession, print};
use crate::cli::arguments::headers::HeaderArgs;
use crate::cli::arguments::or_none::OrNone;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::terminal::one_line;
use crate::cli::{Connect, Context};

/// How long a new index remembers the id of a record.
const ID_WINDOW: Duration = Duration::from_secs(120);

/// Subcommands of `zmesh log subjects`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Give a new or empty topic a subject index, or change the given options; `none` removes a limit.
    Configure(IndexArgs),
    /// Print the options and the exact counts of the index.
    Show(IndexedTopicArgs),
    /// List the subjects, each with its number of records.
    List(MatchingArgs),
    /// Print the last record whose subject matches.
    Last(MatchingArgs),
    /// Append one record with an id, a TTL or a condition.
    Append(SubjectAppendArgs),
    /// Remove the records whose subjects match.
    Purge(PurgeArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct IndexedTopicArgs {
    /// Topic name.
    topic: String,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
pub(crate) struct IndexArgs {
    /// Topic name.
    topic: String,
    /// Whether consumer groups remove records [at first: limits].
    #[arg(long, value_name = "KIND")]
    retention: Option<RetentionArg>,
    /// Remove a record at this age.
    #[arg(long, value_name = "DURATION", value_parser = OrNone::period)]
    age: Option<OrNone<Period>>,
    /// Maximum size of all records.
    #[arg(long, value_name = "SIZE")]
    bytes: Option<OrNone<Size>>,
    /// Maximum number of records.
    #[arg(long, value_name = "N")]
    records: Option<OrNone<u64>>,
    /// Maximum number of records of one subject.
    #[arg(long, value_name = "N")]
    subject_records: Option<OrNone<u64>>,
    /// At --bytes and --records, reject appends instead of removing the oldest records.
    #[arg(long, value_name = "BOOL")]
    reject_when_full: Option<bool>,
    /// How long the id of a record prevents another with that id [at first: 2min].
    #[arg(long, value_name = "DURATION")]
    id_window: Option<Period>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum RetentionArg {
    /// Keep a record until it reaches a limit.
    Limits,
    /// Remove a record as soon as no consumer group needs it.
    Interest,
    /// Remove a record when it is finished.
    WorkQueue,
}

#[derive(Debug, clap::Args)]
pub(crate) struct MatchingArgs {
    /// Topic name.
    topic: String,
    /// Subject or pattern: `*` matches one word, and a final `>` one or more.
    #[arg(default_value = ">")]
    pattern: String,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SubjectAppendArgs {
    /// Topic name.
    topic: String,
    /// Subject, which becomes the record's key.
    subject: String,
    /// Value of the record.
    #[arg(allow_negative_numbers = true)]
    value: String,
    /// Append nothing if a recent record had this id, and print the offset of that one.
    #[arg(long)]
    record_id: Option<String>,
    /// Remove the record after this time.
    #[arg(long, value_name = "DURATION")]
    ttl: Option<Period>,
    /// Append only if the last record of the subject has this offset.
    #[arg(long, value_name = "OFFSET")]
    if_last: Option<u64>,
    /// Append only if the subject has no record.
    #[arg(long, conflicts_with = "if_last")]
    if_absent: bool,
    #[command(flatten)]
    headers: HeaderArgs,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PurgeArgs {
    /// Topic name.
    topic: String,
    /// Subject or pattern; `>` matches all.
    #[arg(required_unless_present = "offset")]
    pattern: Option<String>,
    /// Remove only the record at this offset.
    #[arg(long, value_name = "OFFSET", group = "range")]
    offset: Option<u64>,
    /// Remove only the records before this offset.
    #[arg(long, value_name = "OFFSET", group = "range")]
    before: Option<u64>,
    /// Keep this many of the newest records that match.
    #[arg(long, value_name = "N", group = "range")]
    keep: Option<u64>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    connect: Connect,
}

impl IndexArgs {
    /// Changes the options that were given.
    fn apply(&self, present: Option<&SubjectOptions>) -> SubjectOptions {
        let mut options = present.cloned().unwrap_or_default();
        let limit = |given: Option<OrNone<u64>>, old| {
            OrNone::apply(given, old, |it| it).filter(|it| *it > 0)
        };
        options.retention = self.retention.map_or(options.retention, |given| match given {
            RetentionArg::Interest => SubjectRetention::Interest,
            RetentionArg::Limits => SubjectRetention::Limits,
            RetentionArg::WorkQueue => SubjectRetention::WorkQueue,
        });
        options.age = OrNone::apply(self.age, options.age, |it| it.0).filter(|it| !it.is_zero());
        options.bytes = OrNone::apply(self.bytes, options.bytes, |it| it.0).filter(|it| *it > 0);
        options.records = limit(self.records, options.records);
        options.subject_records = limit(self.subject_records, options.subject_records);
        options.rejects_when_full = self.reject_when_full.unwrap_or(options.rejects_when_full);
        let id_window = present.map_or(ID_WINDOW, |it| it.id_window);
        options.id_window = self.id_window.map_or(id_window, |it| it.0);
        options
    }
}

/// Runs `zmesh log subjects`.
pub(super) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Append(args) => append(args, context).await,
        Command::Configure(args) => configure(args, context).await,
        Command::Last(MatchingArgs { topic, pattern, connect }) => {
            let (session, topic) = open(connect, topic).await?;
            let last = session.read(topic.last_of(pattern)).await.map_err(Failure::unread)?;
            let message = format!("no record of {} matches {pattern}", topic.name());
            let last =
                last.ok_or_else(|| Failure::coded(Exit::Refused, ErrorCode::NotFound, message))?;
            print::records(context.out, &[last], |_| None)
        }
        Command::List(MatchingArgs { topic, pattern, connect }) => {
            let (session, topic) = open(connect, topic).await?;
            let counts = session.read(topic.subject_counts(SubjectFilter::new([pattern]))).await;
            let rows = counts.map_err(Failure::unread)?.into_iter().map(|(subject, records)| {
                SubjectCountRow { subject: String::from_utf8_lossy(&subject).into_owned(), records }
            });
            context.out.table_or_json(&Vec::from_iter(rows))
        }
        Command::Purge(args) => purge(args, context).await,
        Command::Show(args) => {
            let (session, topic) = open(&args.connect, &args.topic).await?;
            let status = session.read(topic.subject_status()).await.map_err(Failure::unread)?;
            show(&args.topic, &status, context)
        }
    }
}

async fn open(connect: &Connect, topic: &str) -> Result<(LogSession, Topic), Failure> {
    let session = LogSession::open(connect).await?;
    let topic = session.log.topic(topic);
    Ok((session, topic))
}

async fn configure(args: &IndexArgs, context: &Context) -> Result<(), Failure> {
    let (session, topic) = open(&args.connect, &args.topic).await?;
    let (session, present) = session.check(if_indexed(topic.subject_status())).await?;
    let options = args.apply(present.as_ref().map(|it| &it.options));
    let at_risk = present.filter(|it| may_remove(it, &options)).map_or(0, |it| it.records);
    let session = confirm(session, &args.consent, at_risk).await?;
    let Some(status) = session.change(if_indexed(topic.configure_subjects(options))).await? else {
        let message = "this index could discard the topic's settings, or records that are stored, \
                       scheduled or awaited by its consumer groups; nothing was changed";
        let next = "choose another name or, for an empty plain topic, set the limits afterwards";
        return Err(Failure::new(Exit::Refused, message).next(next));
    };
    show(&args.topic, &status, context)
}

/// The status, unless the topic has no index after the request.
async fn if_indexed(
    request: impl Future<Output = Result<SubjectStatus, Error>>,
) -> Result<Option<SubjectStatus>, Error> {
    match request.await {
        Err(Error::Refused(Refusal::NoSubjects | Refusal::TopicUnknown)) => Ok(None),
        status => status.map(Some),
    }
}

/// Whether new options may remove records that the present ones keep.
fn may_remove(present: &SubjectStatus, new: &SubjectOptions) -> bool {
    fn is_lower<T: Ord>(new: Option<T>, old: Option<T>) -> bool {
        new.is_some_and(|new| old.is_none_or(|old| new < old))
    }
    let old = &present.options;
    let is_full =
        is_lower(new.bytes, Some(present.bytes)) || is_lower(new.records, Some(present.records));
    is_lower(new.age, old.age)
        || (is_full && !new.rejects_when_full)
        || is_lower(new.subject_records, old.subject_records)
        || ![old.retention, SubjectRetention::Limits].contains(&new.retention)
}

async fn confirm(
    session: LogSession,
    consent: &Consent,
    records: u64,
) -> Result<LogSession, Failure> {
    let loss = Vec::from_iter((records > 0).then(|| counted(records, "record")));
    consent.confirm(session, "removes up to", &loss).await
}

async fn append(args: &SubjectAppendArgs, context: &Context) -> Result<(), Failure> {
    let mut headers = args.headers.headers()?;
    let mut terms = AppendTerms::default();
    let ttl = args.ttl.map(|ttl| ttl.0.as_millis().max(1).to_string());
    for (name, value) in [(ID_HEADER, &args.record_id), (TTL_HEADER, &ttl)] {
        let inserted = value.iter().try_for_each(|value| headers.insert(name, value));
        inserted.map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
    }
    terms.subject_end =
        if args.if_absent { Some(0) } else { args.if_last.map(|it| it.saturating_add(1)) };
    let record = Record::with_key(args.subject.clone(), args.value.clone()).with_headers(headers);
    let (session, topic) = open(&args.connect, &args.topic).await?;
    let refused = |code, message: &str| {
        Failure::coded(Exit::Refused, code, message).adding("nothing was changed")
    };
    let (offset, is_duplicate) =
        match session.change(topic.append_each(vec![(record, terms)])).await?[..] {
            [AppendOutcome::Stored(offset)] => (offset, false),
            [AppendOutcome::Duplicate(offset)] => (offset, true),
            [AppendOutcome::WrongSubjectEnd(0)] => {
                return Err(refused(ErrorCode::OffsetMismatch, "the subject has no record"));
            }
            [AppendOutcome::WrongSubjectEnd(end)] => {
                let message = format!("the last record of the subject has offset {}", end - 1);
                return Err(refused(ErrorCode::OffsetMismatch, &message));
            }
            _ => return Err(refused(ErrorCode::LogLimit, "the topic or the subject is full")),
        };
    if context.out.is_json() {
        context
            .out
            .json(&json!({ "topic": args.topic, "offset": offset, "duplicate": is_duplicate }))
    } else {
        context
            .out
            .text(&format!("OK {}offset {offset}", if is_duplicate { "duplicate of " } else { "" }))
    }
}

async fn purge(args: &PurgeArgs, context: &Context) -> Result<(), Failure> {
    let filter = SubjectFilter::new(&args.pattern);
    let kept = args.keep.unwrap_or(0);
    let range = match (args.offset, args.before) {
        (Some(offset), _) => PurgeRange::At(offset),
        (None, Some(before)) => PurgeRange::Before(before),
        (None, None) => PurgeRange::Keep(kept),
    };
    let (session, topic) = open(&args.connect, &args.topic).await?;
    let at_risk = async {
        if args.consent.yes || args.offset.is_some() {
            return Ok::<_, Error>(1);
        }
        let counts = topic.subject_counts(filter.clone()).await?;
        Ok(counts.iter().map(|it| it.1).sum::<u64>().saturating_sub(kept))
    };
    let (session, at_risk) = session.check(at_risk).await?;
    let session = confirm(session, &args.consent, at_risk).await?;
    let removed = session.change(topic.purge(filter, range)).await?;
    if context.out.is_json() {
        context.out.json(&json!({ "topic": args.topic, "removed": removed }))
    } else {
        context.out.text(&format!("OK {} removed", counted(removed, "record")))
    }
}

fn show(topic: &str, status: &SubjectStatus, context: &Context) -> Result<(), Failure> {
    let SubjectStatus { options, first, next, records, bytes, subjects, groups, .. } = status;
    let retention = match options.retention {
        SubjectRetention::Interest => "interest",
        SubjectRetention::Limits => "limits",
        SubjectRetention::WorkQueue => "work-queue",
    };
    let captures = Vec::from_iter(options.captures.iter().map(|it| one_line(it).to_string()));
    if context.out.is_json() {
        let millis = |time: Duration| u64::try_from(time.as_millis()).ok();
        return context.out.json(&json!({
            "topic": topic, "first": first, "next": next, "records": records, "bytes": bytes,
            "subjects": subjects, "groups": groups,
            "options": {
                "retention": retention, "age_ms": options.age.and_then(millis),
                "bytes": options.bytes, "records": options.records,
                "subject_records": options.subject_records,
                "rejects_when_full": options.rejects_when_full, "sealed": options.is_sealed,
                "id_window_ms": millis(options.id_window), "captures": captures,
            },
        }));
    }
    let keeps = [
        Some(retention.to_owned()),
        options.age.map(|age| Period(age).to_string()),
        options.bytes.map(|bytes| Size(bytes).to_string()),
        options.records.map(|records| counted(records, "record")),
        options.subject_records.map(|records| format!("{records} per subject")),
        options.rejects_when_full.then(|| "rejects when full".to_owned()),
        options.is_sealed.then(|| "sealed".to_owned()),
    ];
    let mut lines = vec![
        format!("records    {records} ({bytes} bytes)"),
        format!("subjects   {subjects}"),
        format!("offsets    first {first}, next {next}"),
        format!("retention  {}", Vec::from_iter(keeps.into_iter().flatten()).join(", ")),
        format!("id window  {}", Period(options.id_window)),
    ];
    lines.extend(captures.iter().map(|pattern| format!("captures   {pattern}")));
    context.out.text(&lines.join("\n"))
}

#[derive(Debug, Serialize)]
struct SubjectCountRow {
    subject: String,
    records: u64,
}

impl TableRow for SubjectCountRow {
    const COLUMNS: &'static [&'static str] = &["subject", "records"];

    fn cells(&self) -> Vec<String> {
        vec![one_line(&self.subject).to_string(), self.records.to_string()]
    }
}
