//! `zmesh log`: the command-line client for topics of the replicated log.
//!
//! Any node accepts requests and finds the leaders. Records are printed verbatim, one per line,
//! prefixed with their offset, time and key on a terminal; `--json` prints all fields.

use zmesh::jobs::{self, Jobs};
use zmesh::kv::Kv;
use zmesh::log::groups::GroupError;
use zmesh::log::{Error, Log};
use zmesh::{Effect, ErrorCode};

use crate::cli::connect::client::Client;
use crate::cli::output::failure::{Exit, Failure, note_change};
use crate::cli::{Connect, Context, interrupted};

mod append;
mod consume;
mod count;
mod cursors;
mod dead_letters;
mod discard;
mod from;
mod group_options;
mod groups;
mod input;
pub(crate) mod mistyped;
mod periodic;
pub(super) mod print;
mod queue;
mod read;
mod scheduled;
mod subjects;
mod topics;
mod unprocessed;

pub(crate) use unprocessed::unattended_remarks;

/// The suggested next step when the outcome of a change is unknown.
const CHECK_FIRST: &str = "check with `zmesh log topics` or `zmesh log read` before retrying";

/// Subcommands of `zmesh log`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Append records to a topic; prints their offsets once they are durable on a quorum.
    Append(append::Args),
    /// Print records up to the current end of a topic, or follow it.
    Read(read::ReadArgs),
    /// Print records as they are appended, until interrupted.
    Tail(read::TailArgs),
    /// Consume a topic in a consumer group, running a command for each record.
    Consume(consume::Args),
    /// List topics.
    Topics(topics::ListArgs),
    /// Create a topic; succeeds if it already exists with the same options.
    Create(topics::CreateArgs),
    /// Change the given options of a topic; `none` removes a limit.
    Configure(discard::ConfigureArgs),
    /// Delete a topic with its records, scheduled records, cursors and consumer groups.
    Delete(discard::DeleteArgs),
    /// Remove the records before an offset.
    Trim(discard::TrimArgs),
    /// Make a topic a job queue, which keeps a record until it is processed.
    #[command(subcommand)]
    Queue(queue::Command),
    /// Index a topic by its keys, to find, limit and remove the records of each subject.
    #[command(subcommand)]
    Subjects(subjects::Command),
    /// List, set and clear the cursors of a topic.
    #[command(subcommand)]
    Cursors(cursors::Command),
    /// Manage consumer groups, which share the records of a topic between consumers.
    #[command(subcommand)]
    Groups(groups::Command),
    /// List and cancel the records that wait for their time; see `append --deliver-after`.
    #[command(subcommand)]
    Scheduled(scheduled::Command),
    /// Manage periodic jobs, which the cluster appends at an interval or by a cron expression.
    #[command(subcommand)]
    Periodic(periodic::Command),
}

/// Runs `zmesh log`.
pub(crate) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Append(args) => append::run(args, context).await,
        Command::Configure(args) => discard::configure(args, context).await,
        Command::Consume(args) => consume::run(args, context).await.map_err(Failure::unread),
        Command::Create(args) => topics::create(args, context).await,
        Command::Cursors(command) => cursors::run(command, context).await,
        Command::Delete(args) => discard::delete(args, context).await,
        Command::Groups(command) => groups::run(command, context).await,
        Command::Periodic(command) => periodic::run(command, context).await,
        Command::Queue(command) => queue::run(command, context).await,
        Command::Read(args) => read::read(args, context).await.map_err(Failure::unread),
        Command::Scheduled(command) => scheduled::run(command, context).await,
        Command::Subjects(command) => subjects::run(command, context).await,
        Command::Tail(args) => read::tail(args, context).await.map_err(Failure::unread),
        Command::Topics(args) => topics::list(args, context).await.map_err(Failure::unread),
        Command::Trim(args) => discard::trim(args, context).await,
    }
}

/// One command's client node and log client.
pub(super) struct LogSession {
    client: Client,
    log: Log,
}

impl LogSession {
    pub(super) async fn open(connect: &Connect) -> Result<Self, Failure> {
        let client = Client::connect(connect).await?;
        let log = Log::new(&client.node).with_timeout(client.time_left());
        Ok(Self { client, log })
    }

    /// Returns a log client that applies the full timeout to each operation, for long-running
    /// commands.
    pub(super) fn long_running(&self) -> Log {
        Log::new(&self.client.node).with_timeout(self.client.timeout())
    }

    fn kv(&self) -> Kv {
        Kv::new(&self.client.node).with_timeout(self.client.time_left())
    }

    pub(super) fn jobs(&self, topic: &str) -> Jobs {
        Jobs::of(&self.kv(), &self.log.topic(topic))
    }

    /// Like [`long_running`](Self::long_running), for the jobs of a topic.
    pub(super) fn long_running_jobs(&self, topic: &str) -> Jobs {
        Jobs::of(&self.kv().with_timeout(self.client.timeout()), &self.long_running().topic(topic))
    }

    /// Awaits a read-only operation and closes the session.
    pub(super) async fn read<T, E: Into<LogFailure>>(
        self,
        query: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        let result = query.await;
        let within = self.client.timeout();
        self.client.close().await;
        result.map_err(|error| error.into().failure(Effect::None, within))
    }

    /// Awaits a read-only operation that precedes a change. Closes the session only if it fails.
    pub(super) async fn check<T, E: Into<LogFailure>>(
        self,
        query: impl Future<Output = Result<T, E>>,
    ) -> Result<(Self, T), Failure> {
        match query.await {
            Ok(found) => Ok((self, found)),
            Err(error) => {
                let failure = error.into().failure(Effect::None, self.client.timeout());
                self.client.close().await;
                Err(failure.adding("nothing was changed"))
            }
        }
    }

    /// Awaits a change and closes the session. A signal cancels the wait but not the change, so the
    /// outcome is reported as unknown.
    pub(super) async fn change<T, E: Into<LogFailure>>(
        self,
        change: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        let within = self.client.timeout();
        let result = changed(change, within).await;
        self.client.close().await;
        result
    }
}

async fn changed<T, E: Into<LogFailure>>(
    change: impl Future<Output = Result<T, E>>,
    within: std::time::Duration,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        result = change => result.inspect(|_| note_change()).map_err(|error| error.into().change_failed(within)),
        () = interrupted() => Err(change_interrupted()),
    }
}

/// The failure for an interrupted wait for a change.
fn change_interrupted() -> Failure {
    let message = "interrupted; the change may have been applied, or may still be";
    Failure::new(Exit::Unknown, message).next(CHECK_FIRST)
}

/// The failure for an option value that is out of range.
fn out_of_limits(option: &str, limits: &str) -> Failure {
    Failure::new(Exit::Usage, format!("{option} is out of range: {limits}"))
}

/// Why an operation on the log failed.
#[derive(Debug)]
pub(super) struct LogFailure {
    pub(super) code: ErrorCode,
    pub(super) effect: Effect,
    pub(super) message: String,
}

impl LogFailure {
    fn failure(&self, effect: Effect, within: std::time::Duration) -> Failure {
        if self.code == ErrorCode::NoReplica {
            let message = format!("no node that runs the log was found within {within:?}");
            return Failure::coded(Exit::Unreachable, self.code, message)
                .next("start one: zmesh serve --id NAME --data-dir DIR");
        }
        // `Failure` already prints the code in front of the message.
        let code = format!("{}: ", self.code);
        let message = self.message.strip_prefix(&code).unwrap_or(&self.message);
        let failure = Failure::coded(exit(self.code, effect), self.code, message);
        if [ErrorCode::NoQuorum, ErrorCode::NotLeader].contains(&self.code) {
            failure.next("see `zmesh status --all`: more than half of the members must be up, with disk space")
        } else if self.code == ErrorCode::TopicUnknown {
            failure.next("see `zmesh log topics`")
        } else if [ErrorCode::OtherCluster, ErrorCode::TopicRemade].contains(&self.code) {
            failure.next("use --from first to read all available records")
        } else if self.code == ErrorCode::GroupNotFound {
            failure.next("see `zmesh log groups list TOPIC`")
        } else {
            failure
        }
    }

    fn change_failed(&self, within: std::time::Duration) -> Failure {
        let failure = self.failure(self.effect, within);
        match self.effect {
            Effect::None => failure.adding("nothing was changed"),
            Effect::Unknown => failure.next(CHECK_FIRST),
        }
    }
}

/// Maps an error to an exit code. Limit errors are retryable, but waiting does not clear them, so
/// they count as refusals.
fn exit(code: ErrorCode, effect: Effect) -> Exit {
    let limits = [ErrorCode::GroupFull, ErrorCode::GroupLimit, ErrorCode::LogLimit];
    if limits.contains(&code) { Exit::Refused } else { Exit::of(code, effect) }
}

impl From<Error> for LogFailure {
    fn from(error: Error) -> Self {
        Self { code: error.code(), effect: error.effect(), message: error.to_string() }
    }
}

impl From<GroupError> for LogFailure {
    fn from(error: GroupError) -> Self {
        Self { code: error.code(), effect: error.effect(), message: error.to_string() }
    }
}

impl From<jobs::Error> for LogFailure {
    fn from(error: jobs::Error) -> Self {
        Self { code: error.code(), effect: error.effect(), message: error.to_string() }
    }
}
