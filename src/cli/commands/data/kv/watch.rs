//! `zmesh kv watch`: prints changes to a key or a prefix until interrupted.

use serde_json::json;
use zmesh::kv::{Error, Event, KeyRange, Revision, Watch};

use super::{KeyCoding, StoreSession, print, read_failed, typed};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context, interrupted};

/// Arguments of `zmesh kv watch`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Key to watch; all keys if omitted.
    key: Option<String>,
    /// Watch all keys that have KEY as a prefix.
    #[arg(long, requires = "key")]
    prefix: bool,
    #[command(flatten)]
    coding: KeyCoding,
    /// Start with the first change after this revision [default: now]. REVISION@CLUSTER is rejected
    /// by any other cluster.
    #[arg(long, value_name = "REVISION")]
    after: Option<Revision>,
    /// Include the previous value of each key; only with --json.
    #[arg(long)]
    previous: bool,
    /// Exit after this many changes.
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh kv watch`. The timeout applies to connecting; the watch itself has none.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let key = args.key.as_ref().map(|key| args.coding.key(key)).transpose()?;
    let range = match (key, args.prefix) {
        (None, _) => KeyRange::all(),
        (Some(key), true) => KeyRange::prefix(key),
        (Some(key), false) => KeyRange::key(key),
    };
    let store = StoreSession::connect(&args.connect).await?;
    let watched = tokio::select! {
        watched = watch(&store, range, args, context) => watched,
        () = interrupted() => match args.limit {
            // Without a limit, an interrupt is the normal way to stop.
            None => Ok(()),
            Some(_) => Err(Failure::new(Exit::Refused, "interrupted before completion")),
        },
    };
    store.close().await;
    watched
}

async fn watch(
    store: &StoreSession,
    range: KeyRange,
    args: &Args,
    context: &Context,
) -> Result<(), Failure> {
    let mut watch = store.kv().watch(range);
    if let Some(revision) = args.after {
        watch = watch.after(revision);
    }
    if args.previous {
        watch = watch.with_previous();
    }
    let mut watch = store.read(watch).await?;
    let mut left = args.limit.unwrap_or(u64::MAX);
    while left > 0 {
        let event = next(&mut watch).await;
        let event = event.map_err(|error| read_failed(&error, store.client.timeout()))?;
        print_event(store, &event, context).await?;
        left -= 1;
    }
    Ok(())
}

/// Prints a change as `REVISION set KEY VALUE`, `REVISION clear KEY`, or one line of JSON.
pub(super) async fn print_event(
    store: &StoreSession,
    event: &Event,
    context: &Context,
) -> Result<(), Failure> {
    let revision = event.revision;
    if !context.out.is_json() {
        let key = print::text(&event.key);
        return context.out.text(&match &event.entry {
            Some(entry) => format!("{revision} set {key} {}", print::text(&entry.value)),
            None => format!("{revision} clear {key}"),
        });
    }
    let mut line = match &event.entry {
        Some(found) => typed::json(store, found, revision).await,
        None => print::keyed(&event.key, json!({ "revision": revision })),
    };
    line["event"] = json!(if event.entry.is_some() { "set" } else { "clear" });
    if let Some(previous) = &event.previous {
        line["previous"] = typed::json(store, previous, revision).await;
    }
    context.out.json(&line)
}

/// Returns the next change, retrying for as long as the store is unreachable.
async fn next(watch: &mut Watch) -> Result<Event, Error> {
    loop {
        match watch.next().await {
            Err(error) if error.is_retryable() => {
                tracing::warn!(%error, "cannot reach the store; the watch resumes when it is \
                                        available");
            }
            answer => return answer,
        }
    }
}
