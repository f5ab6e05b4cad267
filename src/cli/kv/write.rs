//! `zmesh kv set`, `clear` and `add`.

use bytes::Bytes;
use serde_json::json;
use zmesh::ErrorCode;
use zmesh::kv::{Condition, Fence, KeyRange, Operation, StepResult, Written};
use zmesh::replica::{AckLevel, Acks};

use super::super::failure::Failure;
use super::super::{Connect, Context};
use super::{Fenced, KeyCoding, Store, print, value};

/// Arguments of `zmesh kv set`.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SetArgs {
    /// Key to set.
    key: String,
    #[command(flatten)]
    coding: KeyCoding,
    /// Value; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    value: String,
    /// Attach the key to this lease, so that it is deleted with the lease (see `zmesh kv lease`).
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    lease: Option<u64>,
    /// Print the previous entry as JSON.
    #[arg(long)]
    previous: bool,
    /// Acknowledgement level: none, leader, quorum, all, or all:N to require at least N in-sync
    /// replicas [default: quorum]. A condition, --lease or --previous raises it to at least quorum.
    #[arg(long, value_name = "LEVEL")]
    acks: Option<Acks>,
    #[command(flatten)]
    conditions: Conditions,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv clear`.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ClearArgs {
    /// Key to delete.
    key: String,
    #[command(flatten)]
    coding: KeyCoding,
    /// Delete all keys that have KEY as a prefix, and print how many. Large ranges are deleted in
    /// several steps, between which other clients may write.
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
    conditions: Conditions,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv add`.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AddArgs {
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
struct Conditions {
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
    fenced: Fenced,
}

impl Conditions {
    fn on(&self, key: &Bytes) -> Vec<Condition> {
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
    let store = Store::connect(&args.connect).await?;
    let kv = store.fenced_kv(&args.conditions.fenced).acks(args.acks.unwrap_or_default());
    let conditions = args.conditions.on(&key);
    let mut set = conditions.into_iter().fold(kv.set(key.clone(), value), |set, it| set.when(it));
    if let Some(lease) = args.lease {
        set = set.lease(lease);
    }
    if args.previous {
        set = set.with_previous();
    }
    let written = store.write(&kv, set).await;
    store.close().await;
    print_written(&key, &written?, args.previous, context)
}

/// Runs `zmesh kv clear`.
pub(super) async fn clear(args: &ClearArgs, context: &Context) -> Result<(), Failure> {
    let key = args.coding.key(&args.key)?;
    let store = Store::connect(&args.connect).await?;
    if args.prefix {
        let cleared = clear_prefix(&store, &key, args).await;
        store.close().await;
        let (revision, keys) = cleared?;
        return match context.out.is_json() {
            true => context.out.json(&json!({ "revision": revision, "cleared": keys })),
            false => context.out.text(&format!("OK revision {revision}, {keys} keys cleared")),
        };
    }
    let kv = store.fenced_kv(&args.conditions.fenced).acks(args.acks.unwrap_or_default());
    let conditions = args.conditions.on(&key);
    let mut clear = conditions.into_iter().fold(kv.clear(key.clone()), |clear, it| clear.when(it));
    if args.previous {
        clear = clear.with_previous();
    }
    let written = store.write(&kv, clear).await;
    store.close().await;
    print_written(&key, &written?, args.previous, context)
}

/// Clears all keys with a prefix, in batches as large as one Raft entry allows.
async fn clear_prefix(
    store: &Store,
    prefix: &Bytes,
    args: &ClearArgs,
) -> Result<(u64, u64), Failure> {
    let mut keys = 0;
    loop {
        let kv = store.fenced_kv(&args.conditions.fenced);
        let range = KeyRange::prefix(prefix.clone());
        let mut clear = kv.txn().then(Operation::ClearRange { range });
        if let Some(fence) = &args.conditions.fenced.fence {
            clear = clear.fenced_by(fence);
        }
        let settled = store.write(&kv, clear).await?;
        let Some(StepResult::ClearedRange { cleared, has_more }) = settled.results.first() else {
            return Ok((settled.revision, keys));
        };
        keys += u64::from(*cleared);
        if !has_more {
            return Ok((settled.revision, keys));
        }
    }
}

/// Runs `zmesh kv add`.
pub(super) async fn add(args: &AddArgs, context: &Context) -> Result<(), Failure> {
    let key = args.coding.key(&args.key)?;
    let store = Store::connect(&args.connect).await?;
    let kv = store.fenced_kv(&args.conditions.fenced);
    let conditions = args.conditions.on(&key);
    let add = kv.add(key.clone(), args.delta);
    let add = conditions.into_iter().fold(add, |add, it| add.when(it));
    let number = store.write(&kv, add).await;
    store.close().await;
    let number = number.map_err(|failure| match failure.is(ErrorCode::NotANumber) {
        true => failure.adding(&format!("the key is {}", print::text(&key))),
        false => failure,
    })?;
    match context.out.is_json() {
        true => context.out.json(&print::keyed(&key, json!({ "number": number }))),
        false => context.out.text(&number.to_string()),
    }
}

fn print_written(
    key: &Bytes,
    written: &Written,
    with_previous: bool,
    context: &Context,
) -> Result<(), Failure> {
    let Written { revision, index, term, level, previous } = written;
    let previous = previous.as_ref().map(print::entry);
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
