//! `zmesh kv feed`: manages feeds, which append the changes of a key prefix to a topic.

use serde::Serialize;
use serde_json::json;
use zmesh::kv::Feed;

use super::{KeyCoding, StoreSession, print};
use crate::cli::output::TableRow;
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context};

/// Subcommands of `zmesh kv feed`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Append every change of the keys with a prefix to a topic; a missing topic is created.
    Create(CreateArgs),
    /// Delete a feed; succeeds if it does not exist. Earlier changes still reach the topic.
    Delete(DeleteArgs),
    /// List feeds.
    List(ListArgs),
}

/// Arguments of `zmesh kv feed create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Name of the feed.
    name: String,
    /// Prefix of the keys; empty for all keys.
    #[arg(long)]
    prefix: String,
    /// Topic to append to.
    #[arg(long)]
    topic: String,
    /// Also append the keys that exist now.
    #[arg(long)]
    current_keys: bool,
    #[command(flatten)]
    coding: KeyCoding,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv feed delete`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    /// Name of the feed.
    name: String,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv feed list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    connect: Connect,
}

#[derive(Serialize)]
#[serde(transparent)]
struct Row {
    json: serde_json::Value,
    #[serde(skip)]
    feed: Feed,
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &["name", "prefix", "topic", "state"];

    fn cells(&self) -> Vec<String> {
        let Feed { name, prefix, topic, copying, .. } = &self.feed;
        let state = if copying.is_some() { "copying keys" } else { "following" };
        vec![name.clone(), print::text(prefix), topic.clone(), state.to_owned()]
    }
}

/// Runs `zmesh kv feed`.
pub(super) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    let report = match command {
        Command::Create(args) => {
            let prefix = args.coding.key(&args.prefix)?;
            let store = StoreSession::connect(&args.connect).await?;
            let kv = store.kv();
            let create = kv.create_feed(&args.name, prefix, &store.log().topic(&args.topic));
            let create = if args.current_keys { create.with_current_keys() } else { create };
            let created = store.write(&kv, create).await;
            store.close().await;
            created.map(|()| json!({ "name": args.name, "topic": args.topic }))?
        }
        Command::Delete(args) => {
            let store = StoreSession::connect(&args.connect).await?;
            let kv = store.kv();
            let deleted = store.write(&kv, kv.delete_feed(&args.name)).await;
            store.close().await;
            json!({ "name": args.name, "deleted": deleted? })
        }
        Command::List(args) => {
            let store = StoreSession::connect(&args.connect).await?;
            let feeds = store.read(store.kv().feeds()).await;
            store.close().await;
            let rows = feeds?.into_iter().map(|feed| Row { json: feed.to_json(), feed });
            return context.out.table_or_json(&Vec::from_iter(rows));
        }
    };
    if context.out.is_json() { context.out.json(&report) } else { context.out.text("OK") }
}
