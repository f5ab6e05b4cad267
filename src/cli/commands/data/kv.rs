//! `zmesh kv`: the command-line client of the replicated key-value store.
//!
//! Any node accepts requests and finds the leader. Values are printed verbatim, with a trailing
//! newline only on a terminal; `--json` adds the revision and other metadata.
//!
//! A write is one Raft entry, and survives a leader change without being applied twice. A command
//! that makes several writes opens a client session, and closes it before exiting. Otherwise
//! thousands of invocations would leave thousands of sessions behind and evict the sessions of
//! other clients.

use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use zmesh::config::Period;
use zmesh::kv::{self, Error, Fence, Kind, Kv};
use zmesh::log::Log;
use zmesh::replica::ClientError;
use zmesh::{Effect, ErrorCode};
use zmesh_base::{Clock, Time};
use zmesh_commands::kv::VALUE_BYTES_MAX;
use zmesh_protocol::json::Coding;
use zmesh_store::LEASE_KEYS_MAX;

use crate::cli::connect::client::Client;
use crate::cli::output::failure::{Exit, Failure, note_change};
use crate::cli::{Connect, Context, interrupted};

mod capacity;
mod expiry;
mod feed;
mod lease;
mod outbox;
mod prefix;
mod print;
mod read;
pub(crate) mod review;
mod txn;
mod typed;
mod watch;
mod write;

use review::Review;

/// The suggested next step when the outcome of a write is unknown.
const CHECK_FIRST: &str = "check with `zmesh kv get` before retrying";
/// The suggested next step when the store is full.
pub(crate) const WHEN_FULL: &str =
    "delete keys, or see `zmesh kv limits` to raise the limit or evict keys that have a TTL";
/// Maximum time to wait for a session to close; otherwise it expires.
const SESSION_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Subcommands of `zmesh kv`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Set a key; prints the revision once the write is durable on a quorum.
    #[command(visible_alias = "put")]
    Set(write::SetArgs),
    /// Print the value of a key; exits with code 1 if the key does not exist.
    Get(read::GetArgs),
    /// Delete a key, or all keys with a prefix; succeeds if the key does not exist.
    #[command(visible_alias = "delete")]
    Clear(write::ClearArgs),
    /// Add to a counter and print the new value; a missing key counts as 0.
    Add(write::AddArgs),
    /// Set the TTL of a key, after which it is deleted; exits with code 1 if the key does not exist.
    Expire(expiry::ExpireArgs),
    /// Remove the TTL of a key; exits with code 1 if the key does not exist.
    Persist(expiry::PersistArgs),
    /// Print the remaining TTL of a key, or `none`; exits with code 1 if the key does not exist.
    Ttl(expiry::TtlArgs),
    /// List keys and their values in key order.
    List(read::ListArgs),
    /// Print the retained change history of a key.
    History(read::HistoryArgs),
    /// Print changes to a key or a prefix until interrupted.
    Watch(watch::Args),
    /// Run an atomic transaction, read as JSON from standard input.
    Txn(txn::Args),
    /// Create, list and delete feeds, which append every change of a key prefix to a topic.
    #[command(subcommand)]
    Feed(feed::Command),
    /// Show or discard the records of transactions and feeds that have not reached their topics.
    Outbox(outbox::Args),
    /// Grant, renew, revoke and list leases; keys attached to a lease are deleted when it expires.
    #[command(subcommand)]
    Lease(lease::Command),
    /// Show the size of the store, whether it is full, and the extent of its history.
    State(capacity::StateArgs),
    /// Set the size limits of the store and its history, and the eviction policy.
    Limits(capacity::LimitsArgs),
    /// Discard the history before a revision.
    Compact(capacity::CompactArgs),
}

/// The fencing token that `zmesh lock` passes to its command.
#[derive(Debug, clap::Args)]
struct Fenced {
    /// Write only while the lock that issued this fencing token is held.
    #[arg(long, env = "ZMESH_FENCE", value_name = "KEY@TOKEN", value_parser = fence)]
    fence: Option<Fence>,
    /// ID of the cluster that issued the fencing token; any other cluster rejects the write.
    #[arg(long, env = "ZMESH_FENCE_CLUSTER", value_name = "ID")]
    fence_cluster: Option<Uuid>,
}

/// The encoding of keys on the command line.
#[derive(Clone, Copy, Debug, clap::Args)]
struct KeyCoding {
    /// Encoding of the key argument; `--json` prints keys that are not UTF-8 in base64 and marks
    /// them.
    #[arg(long, value_name = "ENCODING", value_enum, default_value = "utf-8")]
    key_encoding: Coding,
}

impl KeyCoding {
    fn key(self, text: &str) -> Result<Bytes, Failure> {
        let decoded = self.key_encoding.decode(text).map(Bytes::from);
        decoded.map_err(|reason| Failure::new(Exit::Usage, format!("the key is {reason}")))
    }
}

/// Runs `zmesh kv`.
pub(crate) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Add(args) => write::add(args, context).await,
        Command::Clear(args) => write::clear(args, context).await,
        Command::Compact(args) => capacity::compact(args, context).await,
        Command::Expire(args) => expiry::expire(args, context).await,
        Command::Feed(command) => feed::run(command, context).await,
        Command::Get(args) => read::get(args, context).await.map_err(Failure::unread),
        Command::History(args) => read::history(args, context).await.map_err(Failure::unread),
        Command::Lease(command) => lease::run(command, context).await,
        Command::Limits(args) => capacity::limits(args, context).await,
        Command::List(args) => read::list(args, context).await.map_err(Failure::unread),
        Command::Outbox(args) => outbox::run(args, context).await,
        Command::Persist(args) => expiry::persist(args, context).await,
        Command::Set(args) => write::set(args, context).await,
        Command::State(args) => capacity::state(args, context).await,
        Command::Ttl(args) => expiry::ttl(args, context).await.map_err(Failure::unread),
        Command::Txn(args) => txn::run(args, context).await.map_err(Failure::unread),
        Command::Watch(args) => watch::run(args, context).await.map_err(Failure::unread),
    }
}

/// One command's connection to the store.
pub(crate) struct StoreSession {
    client: Client,
    /// The deadline after a prompt, whose duration does not count against the timeout.
    resumed: Option<(Clock, Time)>,
}

impl StoreSession {
    pub(crate) async fn connect(connect: &Connect) -> Result<Self, Failure> {
        Ok(Self { client: Client::connect(connect).await?, resumed: None })
    }

    /// Returns a client whose timeout is the command's remaining time.
    pub(crate) fn kv(&self) -> Kv {
        Kv::new(&self.client.node).with_timeout(self.time_left())
    }

    /// Like [`kv`](Self::kv), for the log.
    fn log(&self) -> Log {
        Log::new(&self.client.node).with_timeout(self.time_left())
    }

    /// Announces a loss, and fails if the user declines it. See [`Review::confirm`].
    fn confirm(&mut self, review: &Review, loss: &str) -> Result<(), Failure> {
        let left = self.time_left();
        review.confirm(loss)?;
        let clock = Clock::start();
        let deadline = clock.now() + left;
        self.resumed = Some((clock, deadline));
        Ok(())
    }

    fn time_left(&self) -> Duration {
        match &self.resumed {
            Some((clock, deadline)) => deadline.saturating_since(clock.now()),
            None => self.client.time_left(),
        }
    }

    /// Returns a client for writes. With a fencing token, it is bound to the cluster that issued
    /// the token.
    fn fenced_kv(&self, fenced: &Fenced) -> Kv {
        let cluster = fenced.fence_cluster.filter(|_| fenced.fence.is_some());
        cluster.map_or_else(|| self.kv(), |cluster| self.kv().of_cluster(cluster))
    }

    /// Awaits a write started with `kv`, then closes the client session. If the outcome is unknown,
    /// the session is still needed and stays open.
    pub(crate) async fn write<T>(
        &self,
        kv: &Kv,
        write: impl IntoFuture<Output = Result<T, Error>>,
    ) -> Result<T, Failure> {
        let written = written(write, interrupted(), self.client.timeout()).await;
        let is_unknown = |failure: &Failure| failure.exit() == Exit::Unknown;
        if !written.as_ref().is_err_and(is_unknown) {
            let end = kv.client().clone().with_timeout(self.time_left().min(SESSION_CLOSE_TIMEOUT));
            // If this fails, the session expires later.
            let _ended = end.end().await;
        }
        written
    }

    /// Awaits a read.
    pub(crate) async fn read<T>(
        &self,
        read: impl IntoFuture<Output = Result<T, Error>>,
    ) -> Result<T, Failure> {
        let within = self.client.timeout();
        read.into_future().await.map_err(|error| read_failed(&error, within))
    }

    pub(crate) async fn close(self) {
        self.client.close().await;
    }
}

/// Awaits a write. A signal cancels the wait but not the write, so the outcome is reported as
/// unknown.
async fn written<T>(
    write: impl IntoFuture<Output = Result<T, Error>>,
    interrupted: impl Future<Output = ()>,
    within: Duration,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        written = write.into_future() => written.inspect(|_| note_change()).map_err(|error| write_failed(&error, within)),
        () = interrupted => {
            let message = "interrupted; the write may have been applied, or may still \
                           be"; Err(Failure::new(Exit::Unknown, message)
                .next(CHECK_FIRST))
        }
    }
}

/// Returns the argument, or standard input for `-`.
pub(crate) fn value(given: &str) -> Result<Vec<u8>, Failure> {
    if given == "-" { stdin(VALUE_BYTES_MAX) } else { Ok(given.as_bytes().to_owned()) }
}

/// Reads standard input up to one byte past `bytes_max`, so that oversized input is rejected later.
fn stdin(bytes_max: usize) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let limit = u64::try_from(bytes_max).unwrap_or(u64::MAX).saturating_add(1);
    match io::stdin().lock().take(limit).read_to_end(&mut bytes) {
        Ok(_) => Ok(bytes),
        Err(error) => {
            Err(Failure::new(Exit::Usage, format!("cannot read standard input: {error}")))
        }
    }
}

/// Parses a key's TTL. Zero is rejected, because a script that computes it rarely means to delete.
fn parse_ttl(text: &str) -> Result<Duration, String> {
    match Period::read(text)? {
        Period(Duration::ZERO) => Err("must be longer than 0".to_owned()),
        Period(ttl) => Ok(ttl),
    }
}

/// Parses a fencing token as `zmesh lock` formats it: the lock key, `@`, and the token.
fn fence(text: &str) -> Result<Fence, String> {
    let parts = text.rsplit_once('@');
    let parsed = parts.and_then(|(key, token)| {
        Some(Fence { key: key.to_owned().into(), token: token.parse().ok()? })
    });
    parsed.ok_or_else(|| "expected KEY@TOKEN, as set in ZMESH_FENCE by `zmesh lock`".to_owned())
}

pub(crate) fn write_failed(error: &Error, within: Duration) -> Failure {
    let failure = failed(error, error.effect(), within);
    match error.effect() {
        Effect::None => failure.adding("nothing was written"),
        Effect::Unknown
            if matches!(error.code(), ErrorCode::AlreadyApplied | ErrorCode::NotRelayed) =>
        {
            failure.next("do not retry")
        }
        Effect::Unknown => failure.next(CHECK_FIRST),
    }
}

fn not_found(key: &str) -> Failure {
    Failure::coded(Exit::Refused, ErrorCode::NotFound, format!("{key} has no value"))
}

fn read_failed(error: &Error, within: Duration) -> Failure {
    failed(error, Effect::None, within)
}

fn failed(error: &Error, effect: Effect, within: Duration) -> Failure {
    if error.code() == ErrorCode::NoReplica {
        let message = format!("no node that runs a replica was found within {within:?}");
        return Failure::coded(Exit::Unreachable, ErrorCode::NoReplica, message)
            .next("start one: zmesh serve --id NAME --data-dir DIR");
    }
    if let Error::Client(ClientError::OtherCluster { was, is }) = error {
        let message = format!("expected cluster {was}, but the replicas belong to cluster {is}");
        return Failure::coded(Exit::Refused, ErrorCode::OtherCluster, message).next(
            "state from the previous cluster is not valid here: re-read the keys, re-acquire \
             the lock, or restart the watch",
        );
    }
    if let Error::Client(ClientError::TwoClusters { one, other }) = error {
        let message = format!("found replicas of two clusters, {one} and {other}");
        return Failure::coded(Exit::Refused, ErrorCode::OtherCluster, message)
            .next("see `zmesh status --all`, and stop the members of the wrong cluster");
    }
    if let Error::Failed(kv::Failure::Compacted { first }) = error {
        let message = format!("the oldest available revision is {first}");
        return Failure::coded(Exit::Refused, ErrorCode::Compacted, message).next(format!(
            "read it with --revision {first}, or read the current keys and watch with \
             --after {first}"
        ));
    }
    if error.code() == ErrorCode::Fenced && std::env::var_os("ZMESH_FENCE").is_some() {
        return Failure::from_code(error.code(), effect, error).next(
            "ZMESH_FENCE is set by a `zmesh lock` that has exited or lost its lock. For work \
             that needs no lock, unset ZMESH_FENCE and ZMESH_FENCE_CLUSTER",
        );
    }
    if let Error::Failed(failure) = error
        && let Some(next) = next_step(*failure)
    {
        return Failure::from_code(error.code(), effect, error).next(next);
    }
    if let Error::Invalid(invalid) = error {
        return Failure::coded(Exit::Usage, error.code(), invalid.to_string());
    }
    let Error::Client(ClientError::Refused { code, message }) = error else {
        return Failure::from_code(error.code(), effect, error);
    };
    // `Failure` already prints the code in front of the message.
    let failure = Failure::coded(Exit::of(*code, effect), *code, message);
    if *code == ErrorCode::NotFormed {
        return failure
            .next("start the missing nodes; the cluster forms once all members have started");
    }
    if [ErrorCode::NoQuorum, ErrorCode::NotLeader].contains(code) {
        return failure.next(
            "see `zmesh status --all`: more than half of the members must be up, with disk space",
        );
    }
    failure
}

/// Returns the advice for a failure whose message does not already contain it.
fn next_step(failure: kv::Failure) -> Option<String> {
    if let kv::Failure::WrongType { kind } = failure {
        let reads = [
            (Kind::Hash, "HGETALL KEY"),
            (Kind::List, "LRANGE KEY 0 -1"),
            (Kind::Set, "SMEMBERS KEY"),
            (Kind::SortedSet, "ZRANGE KEY 0 -1 WITHSCORES"),
            (Kind::Stream, "XRANGE KEY - +"),
        ];
        let (_, read) = reads.into_iter().find(|(known, _)| *known == kind)?;
        return Some(format!("run `redis-cli {read}`; `zmesh kv list KEY` shows its length"));
    }
    if failure == kv::Failure::LeaseFull {
        return Some(format!(
            "a lease has at most {LEASE_KEYS_MAX} keys: give expiring keys a TTL instead"
        ));
    }
    if failure == kv::Failure::Outdated {
        return Some("find that member with `zmesh status --all`".to_owned());
    }
    matches!(failure, kv::Failure::Quota { .. }).then(|| WHEN_FULL.to_owned())
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    /// After Ctrl-C, the user must not be led to believe that nothing was written.
    #[tokio::test]
    async fn interrupted_write_has_an_unknown_outcome() {
        let within = Duration::from_secs(5);
        let failure = written::<()>(pending(), ready(()), within).await.unwrap_err();
        assert_eq!(failure.exit(), Exit::Unknown);
        let done = written::<()>(ready(Err(ClientError::NoReplica.into())), ready(()), within)
            .await
            .unwrap_err();
        assert_eq!(done.exit(), Exit::Unreachable, "an available result takes precedence");
    }

    /// Deleting other keys or raising the size limit makes no space in a lease.
    #[test]
    fn full_lease_is_not_mistaken_for_a_full_store() {
        let failure = write_failed(&kv::Failure::LeaseFull.into(), Duration::from_secs(5));
        let text = format!("{failure:?}");
        assert!(text.contains("a TTL instead") && !text.contains(WHEN_FULL), "{text}");
    }

    /// Lock names may contain any character, including `@`.
    #[test]
    fn fence_is_split_at_the_last_at_sign() {
        let found = fence("_lock/a@b/0001@17").unwrap();
        assert_eq!((&found.key[..], found.token), (&b"_lock/a@b/0001"[..], 17));
        assert!(fence("17").is_err() && fence("a@b").is_err());
    }
}
