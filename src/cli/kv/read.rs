//! `zmesh kv get`, `list` and `history`.

use serde_json::json;
use zmesh::ErrorCode;
use zmesh::kv::KeyRange;

use super::super::failure::{Exit, Failure};
use super::super::{Connect, Context};
use super::{KeyCoding, Store, print};

/// Default maximum number of changes to print.
const HISTORY_LIMIT: u32 = 1_000;

/// Arguments of `zmesh kv get`.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct GetArgs {
    /// Key to read.
    key: String,
    #[command(flatten)]
    coding: KeyCoding,
    /// Read locally from the connected node: faster and works without a quorum, but may be stale.
    #[arg(long, conflicts_with_all = ["at_least", "revision"])]
    stale: bool,
    /// Read locally from the connected node once it has applied this revision, to read your own
    /// writes.
    #[arg(long, value_name = "REVISION")]
    at_least: Option<u64>,
    /// Read the value as of this revision.
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv list`.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ListArgs {
    /// List only keys with this prefix.
    prefix: Option<String>,
    #[command(flatten)]
    coding: KeyCoding,
    /// Maximum number of keys to list [default: all].
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,
    /// Omit the values.
    #[arg(long)]
    keys_only: bool,
    /// List in descending key order.
    #[arg(long)]
    reverse: bool,
    /// List the keys as of this revision.
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,
    /// Print only the current number of keys.
    #[arg(long, conflicts_with_all = ["limit", "keys_only", "reverse", "revision"])]
    count: bool,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv history`.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct HistoryArgs {
    /// Key whose history to print.
    key: String,
    #[command(flatten)]
    coding: KeyCoding,
    /// Print only changes after this revision.
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    after: u64,
    /// Maximum number of changes to print, oldest first.
    #[arg(long, value_name = "COUNT", default_value_t = HISTORY_LIMIT)]
    limit: u32,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh kv get`.
pub(super) async fn get(args: &GetArgs, context: &Context) -> Result<(), Failure> {
    let key = args.coding.key(&args.key)?;
    let store = Store::connect(&args.connect).await?;
    let (kv, peer) = (store.kv(), store.client.peer.clone());
    let (index, found) = if args.stale {
        let stale = store.read(kv.get_stale(&peer, key)).await;
        (stale.as_ref().ok().map(|stale| stale.index), stale.map(|stale| stale.entry))
    } else {
        let mut get = kv.get(key).at(args.revision.unwrap_or(0));
        if let Some(revision) = args.at_least {
            get = get.at_least(revision).on(&peer);
        }
        (None, store.read(get).await)
    };
    store.close().await;
    let Some(entry) = found? else {
        let message = format!("{} has no value", args.key);
        return Err(Failure::coded(Exit::Refused, ErrorCode::NotFound, message));
    };
    if !context.out.is_json() {
        return context.out.bytes(&entry.value);
    }
    let mut line = print::entry(&entry);
    if let Some(index) = index {
        line["index"] = json!(index);
    }
    context.out.json(&line)
}

/// Runs `zmesh kv list`.
pub(super) async fn list(args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let prefix = args.coding.key(args.prefix.as_deref().unwrap_or_default())?;
    let range = if prefix.is_empty() { KeyRange::all() } else { KeyRange::prefix(prefix) };
    let store = Store::connect(&args.connect).await?;
    if args.count {
        let count = store.read(store.kv().count(range)).await;
        store.close().await;
        let count = count?;
        return match context.out.is_json() {
            true => context.out.json(&json!({ "keys": count })),
            false => context.out.text(&count.to_string()),
        };
    }
    let mut list = store.kv().list(range).at(args.revision.unwrap_or(0));
    if args.keys_only {
        list = list.keys_only();
    }
    if args.reverse {
        list = list.reverse();
    }
    let mut left = args.limit.unwrap_or(u64::MAX);
    if let Ok(limit) = u32::try_from(left) {
        list = list.limit(limit);
    }
    let mut pages = list.pages();
    let mut rows = Vec::new();
    let read = async {
        while left > 0
            && let Some(page) = store.read(pages.next()).await?
        {
            let count = u64::try_from(page.entries.len()).unwrap_or(u64::MAX).min(left);
            let taken = page.entries.into_iter().take(usize::try_from(count).unwrap_or(usize::MAX));
            rows.extend(taken.map(|entry| print::Row::new(&entry, args.keys_only)));
            left -= count;
        }
        Ok(())
    };
    let read: Result<(), Failure> = read.await;
    store.close().await;
    read?;
    context.out.table_or_json(&rows)
}

/// Runs `zmesh kv history`.
pub(super) async fn history(args: &HistoryArgs, context: &Context) -> Result<(), Failure> {
    let key = args.coding.key(&args.key)?;
    let store = Store::connect(&args.connect).await?;
    let found = store.read(store.kv().history(key, args.after, args.limit)).await;
    store.close().await;
    found?.events.iter().try_for_each(|event| print::event(event, context))
}
