//! `zmesh kv get`, `list` and `history`.

use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use zmesh::kv::{self, Attributes, Entry, KeyRange, Kind};

use super::watch::print_event;
use super::{KeyCoding, StoreSession, not_found, print};
use crate::cli::output::failure::Failure;
use crate::cli::output::{ListOutput, TableRow, terminal};
use crate::cli::{Connect, Context};

/// Maximum time that a stale read waits for a key's TTL.
const STALE_TTL_TIMEOUT: Duration = Duration::from_secs(1);

/// Arguments of `zmesh kv get`.
#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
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
pub(crate) struct ListArgs {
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
pub(crate) struct HistoryArgs {
    /// Key whose history to print.
    key: String,
    #[command(flatten)]
    coding: KeyCoding,
    /// Print only changes after this revision.
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    after: u64,
    /// Maximum number of changes to print, oldest first [default: all].
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh kv get`.
pub(super) async fn get(args: &GetArgs, context: &Context) -> Result<(), Failure> {
    let key = args.coding.key(&args.key)?;
    let store = StoreSession::connect(&args.connect).await?;
    let shows_ttl = context.out.is_json() || context.out.is_terminal();
    let found = if args.stale {
        store.read(read_stale(&store, key, shows_ttl)).await
    } else {
        store.read(read(&store, key, args)).await
    };
    store.close().await;
    let FoundString { entry, attributes, index } = found?.ok_or_else(|| not_found(&args.key))?;
    if context.out.is_json() {
        let mut line = print::entry(&entry, &attributes);
        if let Some(index) = index {
            line["index"] = json!(index);
        }
        return context.out.json(&line);
    }
    context.out.bytes(&entry.value)?;
    if let Some(ttl) = attributes.ttl.filter(|_| shows_ttl) {
        // The note is optional, so a failure to write it is ignored.
        let _ignored = writeln!(terminal::stderr(), "(expires in {})", print::seconds(ttl));
    }
    Ok(())
}

/// A string that `zmesh kv get` has read.
struct FoundString {
    entry: Entry,
    attributes: Attributes,
    /// The applied index of the replica, after a stale read.
    index: Option<u64>,
}

async fn read(
    store: &StoreSession,
    key: Bytes,
    args: &GetArgs,
) -> Result<Option<FoundString>, kv::Error> {
    let mut get = store.kv().get(key).at(args.revision.unwrap_or(0));
    if let Some(revision) = args.at_least {
        get = get.at_least(revision).on(&store.client.peer);
    }
    let Some((entry, attributes)) = get.with_attributes().await? else { return Ok(None) };
    if attributes.kind == Kind::String {
        Ok(Some(FoundString { entry, attributes, index: None }))
    } else {
        Err(kv::Failure::WrongType { kind: attributes.kind }.into())
    }
}

async fn read_stale(
    store: &StoreSession,
    key: Bytes,
    with_ttl: bool,
) -> Result<Option<FoundString>, kv::Error> {
    let peer = &store.client.peer;
    let stale = store.kv().get_stale(peer, key.clone()).await?;
    let Some(entry) = stale.entry else { return Ok(None) };
    let mut found =
        FoundString { entry, attributes: Attributes::default(), index: Some(stale.index) };
    // The TTL takes a second query. The value is worth printing even if that one fails.
    let again = store.kv().with_timeout(STALE_TTL_TIMEOUT).get(key).at_least(0).on(peer);
    if with_ttl
        && let Ok(Some((entry, attributes))) = again.with_attributes().await
        && entry == found.entry
    {
        found.attributes = attributes;
    }
    Ok(Some(found))
}

/// Runs `zmesh kv list`.
pub(super) async fn list(args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let prefix = args.coding.key(args.prefix.as_deref().unwrap_or_default())?;
    let range = if prefix.is_empty() { KeyRange::all() } else { KeyRange::prefix(prefix) };
    let store = StoreSession::connect(&args.connect).await?;
    if args.count {
        let count = store.read(store.kv().count(range)).await;
        store.close().await;
        let count = count?;
        return if context.out.is_json() {
            context.out.json(&json!({ "keys": count }))
        } else {
            context.out.text(&count.to_string())
        };
    }
    let mut list = store.kv().list(range).at(args.revision.unwrap_or(0));
    if args.keys_only {
        list = list.keys_only();
    }
    if args.reverse {
        list = list.reverse();
    }
    let pages = list.pages().up_to(args.limit.unwrap_or(u64::MAX));
    let row = |entry: &Entry, it: &Attributes| print::Row::new(entry, it, args.keys_only);
    let printed = if context.out.is_terminal() {
        let wide_row = |entry: &Entry, it: &Attributes| print::WideRow(row(entry, it));
        print_pages(&store, pages, context.out.list(), wide_row).await
    } else {
        print_pages(&store, pages, context.out.list(), row).await
    };
    store.close().await;
    if printed? == 0 && args.prefix.as_ref().is_some_and(|prefix| prefix.contains('*')) {
        tracing::warn!("no key has this prefix; it is not a pattern, so omit the `*`");
    }
    Ok(())
}

impl StoreSession {
    /// Prints a row for each item of a list, as its pages arrive.
    pub(super) async fn print_list<T: Send + 'static, R: TableRow>(
        &self,
        mut list: kv::PagedList<T, kv::Error>,
        row: impl Fn(T) -> R,
        context: &Context,
    ) -> Result<(), Failure> {
        let mut rows = context.out.list();
        while let Some(page) = self.read(list.next_page()).await? {
            rows.extend(page.into_iter().map(&row))?;
        }
        rows.finish()
    }
}

/// Prints a row for each key, and returns their number.
async fn print_pages<R: TableRow>(
    store: &StoreSession,
    mut pages: kv::Pages,
    mut rows: ListOutput<R>,
    row: impl Fn(&Entry, &Attributes) -> R,
) -> Result<usize, Failure> {
    let mut count = 0;
    while let Some((page, attributes)) = store.read(pages.next_with_attributes()).await? {
        count += page.entries.len();
        rows.extend(page.entries.iter().zip(&attributes).map(|(entry, it)| row(entry, it)))?;
    }
    rows.finish()?;
    Ok(count)
}

/// Runs `zmesh kv history`.
pub(super) async fn history(args: &HistoryArgs, context: &Context) -> Result<(), Failure> {
    let key = args.coding.key(&args.key)?;
    let store = StoreSession::connect(&args.connect).await?;
    let print = async {
        let mut changes = store.kv().history_pages(key, args.after).limit(args.limit);
        while let Some(page) = store.read(changes.next_page()).await? {
            for event in &page {
                print_event(&store, event, context).await?;
            }
        }
        Ok(())
    };
    let printed = print.await;
    store.close().await;
    printed
}
