//! `zmesh log read` and `zmesh log tail`: print existing records or follow a topic.

use std::time::Duration;

use zmesh::Headers;
use zmesh::config::Period;
use zmesh::log::{Cursor, Error, Lag, OnLag, ReadLimits, Refusal, Start, Stored, Tail, Topic};

use super::from::StartPosition;
use super::{Effect, LogFailure, LogSession, exit, mistyped, print};
use crate::cli::output::Output;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context, interrupted};

/// Records per page of a tail.
const PAGE: u32 = 1_000;
/// How often a read starts again because the first record has just been removed, as happens with every
/// append to a topic at its limit.
const RESTARTS_MAX: u32 = 100;
/// Minimum interval between cursor updates while tailing; each update is a write.
const STORE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failed request is retried while following a topic.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Arguments of `zmesh log read`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReadArgs {
    /// Topic name.
    topic: String,
    /// Start position: an offset, `first`, `end`, `-10` for the last ten, a timestamp, an age such
    /// as `10min`, or a bookmark.
    #[arg(long, value_name = "WHERE", default_value = "first", allow_hyphen_values = true)]
    from: StartPosition,
    /// Maximum number of records to print.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Keep printing new records until interrupted, like `tail`.
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    following: Following,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh log tail`.
#[derive(Debug, clap::Args)]
pub(crate) struct TailArgs {
    /// Topic name; the topic need not exist yet.
    topic: String,
    /// Start position: an offset, `first`, `end`, `-10` for the last ten, a timestamp, an age such
    /// as `10min`, or a bookmark.
    #[arg(long, value_name = "WHERE", default_value = "end", allow_hyphen_values = true)]
    from: StartPosition,
    /// Exit after this many records.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    following: Following,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
struct Following {
    /// Start at this cursor if it exists, and advance it past the printed records.
    #[arg(long, value_name = "NAME")]
    cursor: Option<String>,
    /// With --json, add a bookmark to each record, which `--from` accepts to resume after it.
    /// Unlike an offset, a bookmark is rejected if the topic has been recreated.
    #[arg(long)]
    bookmarks: bool,
    /// What to do when the output falls behind the topic; drop-oldest and fail require
    /// --lag-records or --lag-age.
    #[arg(long, value_name = "POLICY", default_value = "block")]
    policy: ReadPolicyArg,
    /// Maximum number of records that the output may fall behind.
    #[arg(long, value_name = "N")]
    lag_records: Option<u64>,
    /// Maximum time that the output may fall behind, measured with the writer's and reader's
    /// clocks.
    #[arg(long, value_name = "DURATION")]
    lag_age: Option<Period>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
enum ReadPolicyArg {
    /// Print every record, however late.
    Block,
    /// Skip records that exceed the lag limit.
    DropOldest,
    /// Exit with an error.
    Fail,
}

impl Following {
    fn on_lag(&self) -> Result<OnLag, Failure> {
        let lag = Lag { records: self.lag_records, age: self.lag_age.map(|period| period.0) };
        let has_limit = lag != Lag::default();
        match self.policy {
            ReadPolicyArg::Block if has_limit => {
                let message = "--lag-records and --lag-age require --policy drop-oldest or fail";
                Err(Failure::new(Exit::Usage, message))
            }
            ReadPolicyArg::Block => Ok(OnLag::Block),
            _ if !has_limit => {
                let message = "--policy drop-oldest and fail need --lag-records or --lag-age";
                Err(Failure::new(Exit::Usage, message))
            }
            ReadPolicyArg::DropOldest => Ok(OnLag::DropOldest(lag)),
            ReadPolicyArg::Fail => Ok(OnLag::Fail(lag)),
        }
    }
}

/// Prints records up to the current end of the topic, or follows it.
pub(super) async fn read(args: &ReadArgs, context: &Context) -> Result<(), Failure> {
    let on_lag = args.following.on_lag()?;
    if args.follow {
        return follow(&args.topic, args.from, args.count, &args.following, &args.connect, context)
            .await;
    }
    if on_lag != OnLag::Block {
        return Err(Failure::new(Exit::Usage, "--policy requires --follow"));
    }
    let session = LogSession::open(&args.connect).await?;
    let reader = TopicPrinter::new(&session, &args.topic, &args.following, context.out);
    let result = async {
        let start = reader.begin(args.from).await.map_err(|error| reader.failed(error))?;
        reader.print_all(start, args.count).await
    };
    let result = result.await;
    session.client.close().await;
    result
}

/// Follows a topic until it is interrupted.
pub(super) async fn tail(args: &TailArgs, context: &Context) -> Result<(), Failure> {
    follow(&args.topic, args.from, args.count, &args.following, &args.connect, context).await
}

async fn follow(
    topic: &str,
    from: StartPosition,
    count: Option<u64>,
    following: &Following,
    connect: &Connect,
    context: &Context,
) -> Result<(), Failure> {
    let on_lag = following.on_lag()?;
    let session = LogSession::open(connect).await?;
    let reader = TopicPrinter::new(&session, topic, following, context.out);
    let result = match reader.begin_with_retry(from).await {
        Ok(start) => {
            let log = session.long_running();
            // The tail reports a log that does not respond, so the warning's error is ignored.
            let warning = async {
                mistyped::warn_if_missing(&log, topic, "waiting for it").await.ok();
                std::future::pending().await
            };
            tokio::select! {
                biased;
                ended = reader.follow(start, count, on_lag) => ended,
                never = warning => never,
            }
        }
        Err(failure) => Err(failure),
    };
    session.client.close().await;
    result
}

/// Prints a topic.
struct TopicPrinter {
    topic: Topic,
    /// The cursor and its name.
    cursor: Option<(Cursor, String)>,
    has_bookmarks: bool,
    within: Duration,
    out: Output,
}

/// The progress of a tail.
struct TailProgress {
    /// Records left to print; `None` means unlimited.
    left: Option<u64>,
    /// The offset of a record that was received but could not be printed.
    unprinted: Option<u64>,
}

impl TopicPrinter {
    fn new(session: &LogSession, topic: &str, following: &Following, out: Output) -> Self {
        let topic = session.long_running().topic(topic);
        let cursor = following.cursor.clone().map(|name| (topic.cursor(name.clone()), name));
        let within = session.client.timeout();
        Self { topic, cursor, has_bookmarks: following.bookmarks, within, out }
    }

    /// Resolves the start position, preferring the cursor if it exists.
    async fn begin(&self, from: StartPosition) -> Result<Start, Error> {
        match self.load().await {
            Ok(Some(offset)) => return Ok(Start::Offset(offset)),
            Ok(None) => {}
            // A topic that does not exist yet has no cursor.
            Err(error) if error.code() == zmesh::ErrorCode::TopicUnknown => {}
            Err(error) => return Err(error),
        }
        from.resolve(&self.topic).await
    }

    /// Like [`begin`](Self::begin), but retries transient errors until interrupted.
    async fn begin_with_retry(&self, from: StartPosition) -> Result<Start, Failure> {
        let beginning = async {
            loop {
                match self.begin(from).await {
                    Err(error) if error.is_retryable() => {
                        tracing::warn!(%error, "cannot resolve the start position; retrying");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    found => return found.map_err(|error| self.failed(error)),
                }
            }
        };
        tokio::select! {
            biased;
            start = beginning => start,
            () = interrupted() => Err(interrupted_early()),
        }
    }

    /// Returns the cursor's offset, if it is valid for this topic.
    async fn load(&self) -> Result<Option<u64>, Error> {
        let Some((cursor, _)) = &self.cursor else { return Ok(None) };
        let end = self.topic.end().await?;
        let offset = cursor.load().await?;
        // Check the end again: more records may have been appended and read since the first query.
        if offset.is_none_or(|offset| offset <= end) || offset <= Some(self.topic.end().await?) {
            return Ok(offset);
        }
        // The first zmesh release could store a cursor beyond the end if the topic was recreated
        // during a read.
        tracing::warn!(
            offset,
            end,
            "ignoring the cursor, which belongs to a former topic of this name"
        );
        Ok(None)
    }

    /// Prints the existing records, page by page.
    async fn print_all(&self, start: Start, count: Option<u64>) -> Result<(), Failure> {
        // Records appended meanwhile are not printed, or the read might never finish.
        let (mut next, mut end) = match start {
            // Take the end offset from the first page, which comes from the same incarnation of the
            // topic as the resolved start offset.
            Start::Offset(offset) => (offset, u64::MAX),
            Start::End | Start::First => {
                let view = self.topic.view().await.map_err(|error| self.failed(error))?;
                (if start == Start::End { view.next } else { view.first }, view.next)
            }
        };
        let mut left = count.unwrap_or(u64::MAX);
        let mut restarts = if start == Start::First { RESTARTS_MAX } else { 0 };
        while next < end && left > 0 {
            let records = u32::try_from((end - next).min(left)).unwrap_or(u32::MAX);
            let limits = ReadLimits { records, ..ReadLimits::PAGE };
            let read = tokio::select! {
                biased;
                () = interrupted() => return Err(interrupted_early()),
                read = self.topic.read_with_headers(next, limits) => read,
            };
            if let (Err(Error::Refused(Refusal::OffsetTooOld { first })), 1..) = (&read, restarts) {
                next = *first;
                end = u64::MAX;
                restarts -= 1;
                continue;
            }
            let (page, headers) = read.map_err(|error| self.failed(error))?;
            end = end.min(page.end);
            restarts = 0;
            let records = page.records.into_iter().zip(headers);
            let records = records.take_while(|(stored, _)| stored.offset < end);
            let records = Vec::from_iter(records);
            let Some((last, _)) = records.last() else { break };
            next = last.offset + 1;
            left = left.saturating_sub(records.len() as u64);
            self.print(&records)?;
            self.store(next).await?;
        }
        Ok(())
    }

    /// Prints records as they arrive, until interrupted or until `count` is reached.
    async fn follow(&self, start: Start, count: Option<u64>, on_lag: OnLag) -> Result<(), Failure> {
        let limits = ReadLimits { records: PAGE, ..ReadLimits::PAGE };
        let mut tail = self.topic.tail(start).on_lag(on_lag).with_limits(limits);
        let mut progress = TailProgress { left: count, unprinted: None };
        let result = self.print_tail(&mut tail, &mut progress).await;
        // However the tail ended, store the cursor after the last printed record and before any
        // unprinted one.
        let stored = match progress.unprinted.or_else(|| tail.position()) {
            Some(position) => self.store(position).await,
            None => Ok(()),
        };
        if tail.skipped() > 0 {
            tracing::warn!(
                records = tail.skipped(),
                "skipped records because the output was too slow"
            );
        }
        result.and(stored)
    }

    async fn print_tail(
        &self,
        tail: &mut Tail,
        progress: &mut TailProgress,
    ) -> Result<(), Failure> {
        let mut signal = std::pin::pin!(interrupted());
        let mut store = tokio::time::interval(STORE_INTERVAL);
        store.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut stored = None;
        while progress.left != Some(0) {
            let next = tokio::select! {
                biased;
                () = &mut signal => return match progress.left {
                    // Without a count, an interrupt is the normal way to stop.
                    None => Ok(()),
                    Some(_) => Err(interrupted_early()),
                },
                _ = store.tick() => {
                    if stored != tail.position() && let Some(position) = tail.position() {
                        stored = self.try_store(position).await?.or(stored);
                    }
                    continue;
                }
                next = tail.next() => next,
            };
            match next {
                Ok(record) => {
                    progress.unprinted = Some(record.offset);
                    self.print(&[(record, tail.headers().clone())])?;
                    progress.unprinted = None;
                }
                // Keep tailing after a transient error.
                Err(Error::Client(error)) if error.is_retryable() => {
                    tracing::warn!(%error, "no response; retrying");
                    continue;
                }
                Err(error) => return Err(self.failed(error)),
            }
            progress.left = progress.left.map(|left| left - 1);
        }
        Ok(())
    }

    async fn store(&self, offset: u64) -> Result<(), Failure> {
        self.put(offset).await.map_err(|error| self.failed(error))
    }

    /// Like [`store`](Self::store), but tolerates transient errors. Returns the offset if it was
    /// stored.
    async fn try_store(&self, offset: u64) -> Result<Option<u64>, Failure> {
        match self.put(offset).await {
            Ok(()) => Ok(Some(offset)),
            Err(error) if error.is_retryable() || error.effect() == Effect::Unknown => {
                tracing::warn!(%error, "the cursor is not stored yet");
                Ok(None)
            }
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Stores the cursor. This is idempotent, so an unknown outcome can simply be retried.
    async fn put(&self, offset: u64) -> Result<(), Error> {
        match &self.cursor {
            Some((cursor, _)) => cursor.store(offset).await,
            None => Ok(()),
        }
    }

    fn print(&self, records: &[(Stored, Headers)]) -> Result<(), Failure> {
        let bookmark = |offset| self.topic.bookmark(offset).filter(|_| self.has_bookmarks);
        print::records(self.out, records, bookmark)
    }

    fn failed(&self, error: Error) -> Failure {
        if let Error::TooSlow { .. } = error {
            let code = error.code();
            return Failure::coded(exit(code, Effect::None), code, error.to_string())
                .next("resume with --from or --cursor, or use --policy drop-oldest");
        }
        let failure = LogFailure::from(error.clone()).failure(Effect::None, self.within);
        match (error, &self.cursor) {
            (Error::Refused(Refusal::OffsetTooOld { first }), Some((_, cursor))) => {
                let topic = self.topic.name();
                failure.next(format!(
                    "resume at the oldest record: zmesh log cursors set {topic} {cursor} {first}"
                ))
            }
            (Error::Refused(Refusal::OffsetTooOld { .. }), None) => {
                failure.next("resume at the oldest record: --from first")
            }
            _ => failure,
        }
    }
}

/// Returns the failure for an interrupted read, so that scripts do not mistake it for a complete
/// read.
fn interrupted_early() -> Failure {
    Failure::new(Exit::Refused, "interrupted before completion")
}
