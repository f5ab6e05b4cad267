//! `zmesh kv set`, `clear` and `add`.

use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use zmesh::ErrorCode;
use zmesh::kv::{Condition, Fence, Written};
use zmesh::replica::{AckLevel, Acks};

use super::review::Review;
use super::{Fenced, KeyCoding, StoreSession, parse_ttl, prefix, print, typed, value};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Arguments of `zmesh kv set`.
#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Key to set.
    key: String,
    #[command(flatten)]
    coding: KeyCoding,
    /// Value; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    value: String,
    /// Delete the key after this time, such as `30s`. A write without a TTL makes the key permanent.
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Attach the key to this lease, so that it is deleted with the lease (see `zmesh kv lease`).
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    lease: Option<u64>,
    /// Print the previous entry as JSON.
    #[arg(long)]
    previous: bool,
    /// Acknowledgement level: none, leader, quorum, all, or all:N to require at least N in-sync
    /// replicas [default: quorum]. A condition, --ttl, --lease or --previous raises it to at least
    /// quorum.
    #[arg(long, value_name = "LEVEL")]
    acks: Option<Acks>,
    #[command(flatten)]
    conditions: Conditions,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv clear`.
#[derive(Debug, clap::Args)]
pub(crate) struct ClearArgs {
    /// Key to delete, of any type.
    key: String,
    #[command(flatten)]
    coding: KeyCoding,
    /// Delete all keys that have KEY as a prefix, and print how many. An empty prefix matches every
    /// key, and prompts at a terminal.
    #[arg(long, conflicts_with_all = ["if_revision", "if_absent", "if_exists", "if_value"])]
    prefix: bool,
    /// Print the previous entry as JSON.
    #[arg(long, conflicts_with = "prefix")]
    previous: bool,
    /// Acknowledgement level: none, leader, quorum, all, or all:N to require at least N in-sync
    /// replicas [default: quorum]. A condition, --prefix or --previous raises it to at least
    /// quorum.
    #[arg(long, value_name = "LEVEL")]
    acks: Option<Acks>,
    #[command(flatten)]
    review: Review,
    #[command(flatten)]
    conditions: Conditions,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv add`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Key of the counter.
    key: String,
    #[command(flatten)]
    coding: KeyCoding,
    /// Amount to add; may be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    delta: i64,
    #[command(flatten)]
    conditions: Conditions,
    #[command(flatten)]
    connect: Connect,
}

/// Conditions of a write; the exit code is 1 if one does not hold.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Conditions")]
pub(super) struct Conditions {
    /// Write only if the key was last modified at this revision; 0 if it must not exist.
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    /// Write only if the key does not exist.
    #[arg(long, conflicts_with = "if_exists")]
    if_absent: bool,
    /// Write only if the key exists.
    #[arg(long)]
    if_exists: bool,
    /// Write only if the key has this value.
    #[arg(long, value_name = "VALUE")]
    if_value: Option<String>,
    #[command(flatten)]
    pub(super) fenced: Fenced,
}

impl Conditions {
    pub(super) fn on(&self, key: &Bytes) -> Vec<Condition> {
        let key = || key.clone();
        let revision = self.if_revision.map(|revision| Condition::revision(key(), revision));
        let value = self.if_value.as_ref().map(|value| Condition::value(key(), value.clone()));
        let absent = self.if_absent.then(|| Condition::absent(key()));
        let exists = self.if_exists.then(|| Condition::exists(key()));
        let fence = self.fenced.fence.as_ref().map(Fence::condition);
        [fence, revision, value, absent, exists].into_iter().flatten().collect()
    }
}

/// Runs `zmesh kv set`.
pub(super) async fn set(args: &SetArgs, context: &Context) -> Result<(), Failure> {
    let key = args.coding.key(&args.key)?;
    let value = value(&args.value)?;
    let store = StoreSession::connect(&args.connect).await?;
    let kv = store.fenced_kv(&args.conditions.fenced).with_acks(args.acks.unwrap_or_default());
    let conditions = args.conditions.on(&key);
    let mut set = conditions.into_iter().fold(kv.set(key.clone(), value), |set, it| set.when(it));
    if let Some(ttl) = args.ttl {
        set = set.ttl(ttl);
    }
    if let Some(lease) = args.lease {
        set = set.lease(lease);
    }
    if args.previous {
        set = set.with_previous();
    }
    let written = store.write(&kv, set).await;
    finish(store, &key, written, args.previous, context).await
}

/// Runs `zmesh kv clear`.
pub(super) async fn clear(args: &ClearArgs, context: &Context) -> Result<(), Failure> {
    let key = args.coding.key(&args.key)?;
    if args.review.dry_run && !args.prefix {
        return Err(Failure::new(Exit::Usage, "--dry-run needs --prefix; nothing was done")
            .next("read a single key with `zmesh kv get`"));
    }
    let mut store = StoreSession::connect(&args.connect).await?;
    if args.prefix {
        let fenced = &args.conditions.fenced;
        let acks = args.acks.unwrap_or_default();
        let cleared = prefix::clear(&mut store, &key, fenced, acks, &args.review, context).await;
        store.close().await;
        return cleared;
    }
    let kv = store.fenced_kv(&args.conditions.fenced).with_acks(args.acks.unwrap_or_default());
    let conditions = args.conditions.on(&key);
    let mut clear = conditions.into_iter().fold(kv.clear(key.clone()), |clear, it| clear.when(it));
    if args.previous {
        clear = clear.with_previous();
    }
    let written = store.write(&kv, clear).await;
    finish(store, &key, written, args.previous, context).await
}

/// Runs `zmesh kv add`.
pub(super) async fn add(args: &AddArgs, context: &Context) -> Result<(), Failure> {
    let key = args.coding.key(&args.key)?;
    let store = StoreSession::connect(&args.connect).await?;
    let kv = store.fenced_kv(&args.conditions.fenced);
    let conditions = args.conditions.on(&key);
    let add = kv.add(key.clone(), args.delta);
    let add = conditions.into_iter().fold(add, |add, it| add.when(it));
    let number = store.write(&kv, add).await;
    store.close().await;
    let number = number.map_err(|failure| {
        if failure.is(ErrorCode::NotANumber) {
            failure.adding(&format!("the key is {}", print::text(&key)))
        } else {
            failure
        }
    })?;
    if context.out.is_json() {
        context.out.json(&print::keyed(&key, json!({ "number": number })))
    } else {
        context.out.text(&number.to_string())
    }
}

/// Disconnects and prints the result of a write.
async fn finish(
    store: StoreSession,
    key: &Bytes,
    written: Result<Written, Failure>,
    with_previous: bool,
    context: &Context,
) -> Result<(), Failure> {
    let mut previous = None;
    if let Ok(Written { previous: Some(entry), revision, .. }) = &written {
        previous = Some(typed::json(&store, entry, *revision).await);
    }
    store.close().await;
    let Written { revision, index, term, level, .. } = written?;
    if !context.out.is_json() {
        let text = match level {
            AckLevel::None | AckLevel::Leader | AckLevel::LeaderUnsynced => {
                format!("OK {level}, not known to be applied")
            }
            AckLevel::All | AckLevel::AllUnsynced | AckLevel::Quorum | AckLevel::QuorumUnsynced => {
                format!("OK revision {revision}")
            }
        };
        context.out.text(&text)?;
        return if with_previous { context.out.json(&previous) } else { Ok(()) };
    }
    let mut line = json!({ "revision": revision, "index": index, "term": term, "level": level });
    line = print::keyed(key, line);
    if with_previous {
        line["previous"] = json!(previous);
    }
    context.out.json(&line)
}
