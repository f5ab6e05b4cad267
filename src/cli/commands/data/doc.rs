//! `zmesh doc`: JSON documents shared between programs.
//!
//! Documents are kept in the replicated store, so the guarantees of `zmesh kv` apply: any node
//! accepts requests, and a write survives a leader change without being applied twice.

use serde_json::{Value, json};
use zmesh::ErrorCode;
use zmesh::document::{self, Change, Document, Documents, Error, Listed, Unfit};
use zmesh::kv::Kv;
use zmesh_protocol::json::InvalidJson;

use super::kv::StoreSession;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context, interrupted};

mod write;

/// Subcommands of `zmesh doc`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Print a document; exits with code 1 if it does not exist.
    Get(GetArgs),
    /// Print a document and then every change as a JSON Patch, until interrupted.
    Watch(WatchArgs),
    /// Apply a JSON Patch (RFC 6902); prints the new version once it is durable on a quorum.
    Patch(write::PatchArgs),
    /// Create or replace a document.
    #[command(visible_alias = "put")]
    Set(write::SetArgs),
    /// Delete a document; succeeds if it does not exist.
    #[command(visible_alias = "clear")]
    Delete(write::DeleteArgs),
    /// List documents.
    List(ListArgs),
}

/// Arguments of `zmesh doc get`.
#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
    /// Document name.
    document: String,
    /// Print only the part at this JSON Pointer, such as /tasks/0.
    #[arg(long, value_name = "POINTER")]
    path: Option<String>,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh doc watch`.
#[derive(Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// Document name; the document need not exist yet.
    document: String,
    /// Exit after this many changes, counting the initial document as one.
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh doc list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// List only documents whose names start with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh doc`.
pub(crate) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Delete(args) => write::delete(args, context).await,
        Command::Get(args) => get(args, context).await.map_err(Failure::unread),
        Command::List(args) => list(args, context).await.map_err(Failure::unread),
        Command::Patch(args) => write::patch(args, context).await,
        Command::Set(args) => write::set(args, context).await,
        Command::Watch(args) => watch(args, context).await.map_err(Failure::unread),
    }
}

async fn get(args: &GetArgs, context: &Context) -> Result<(), Failure> {
    let store = StoreSession::connect(&args.connect).await?;
    let document = open(&store, &store.kv(), &args.document).await;
    let view = document.and_then(|document| document.view().map_err(failed));
    store.close().await;
    let view = view?;
    let name = &args.document;
    if view.version == 0 {
        return Err(not_found(name));
    }
    let part = view.value.pointer(args.path.as_deref().unwrap_or_default()).ok_or_else(|| {
        let path = args.path.as_deref().unwrap_or_default();
        let message = format!("document {name} has no value at {path:?}");
        let failure = Failure::coded(Exit::Refused, ErrorCode::NotFound, message);
        if path.starts_with('/') {
            failure
        } else {
            failure.next("a JSON Pointer begins with a slash, as in /tasks/0")
        }
    })?;
    if context.out.is_json() {
        context.out.json(&json!({ "document": name, "version": view.version, "value": part }))
    } else {
        context.out.bytes(format!("{part:#}\n").as_bytes())
    }
}

async fn list(args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let store = StoreSession::connect(&args.connect).await?;
    let documents = Documents::over(store.kv());
    let listed = store.read(split_store_error(documents.list(&args.prefix))).await;
    store.close().await;
    context.out.table_or_json(&listed?.map_err(failed)?)
}

/// Runs `zmesh doc watch`. The timeout applies to connecting; the watch itself has none.
async fn watch(args: &WatchArgs, context: &Context) -> Result<(), Failure> {
    let store = StoreSession::connect(&args.connect).await?;
    let watched = tokio::select! {
        watched = print_changes(&store, args, context) => watched,
        () = interrupted() => match args.limit {
            // Without a limit, an interrupt is the normal way to stop.
            None => Ok(()),
            Some(_) => Err(Failure::new(Exit::Refused, "interrupted before completion")),
        },
    };
    store.close().await;
    watched
}

async fn print_changes(
    store: &StoreSession,
    args: &WatchArgs,
    context: &Context,
) -> Result<(), Failure> {
    let document = open(store, &store.kv(), &args.document).await?;
    let mut changes = document.changes().from_start();
    for _ in 0..args.limit.unwrap_or(u64::MAX) {
        let Change { version, from, patch } = changes.next().await.map_err(failed)?;
        if context.out.is_json() {
            context.out.json(&json!({ "version": version, "from": from, "patch": patch }))?;
        } else {
            let from = if from.is_empty() { "-" } else { &from };
            context.out.text(&format!("{version} {from} {patch}"))?;
        }
    }
    Ok(())
}

async fn open(store: &StoreSession, kv: &Kv, name: &str) -> Result<Document, Failure> {
    let documents = Documents::over(kv.clone());
    store.read(split_store_error(documents.open(name))).await?.map_err(failed)
}

/// Separates out store errors, so that they are reported as in `zmesh kv`.
async fn split_store_error<T>(
    operation: impl IntoFuture<Output = Result<T, Error>>,
) -> Result<Result<T, Error>, zmesh::kv::Error> {
    match operation.await {
        Err(Error::Store(error)) => Err(error),
        done => Ok(done),
    }
}

fn not_found(name: &str) -> Failure {
    Failure::coded(Exit::Refused, ErrorCode::NotFound, format!("document {name} does not exist"))
        .next("see `zmesh doc list`, or create it: zmesh doc set NAME JSON")
}

/// Converts an error that does not come from the store. Nothing was changed.
fn failed(error: Error) -> Failure {
    let code = error.code();
    let effect = error.effect();
    let is_usage = matches!(error, Error::Invalid { .. } | Error::Unfit(_));
    let exit = if is_usage { Exit::Usage } else { Exit::of(code, effect) };
    let failure = Failure::coded(exit, code, error.to_string());
    if let Error::Conflict(conflict) = &error {
        let next = format!("read version {} and base the change on it", conflict.version);
        return failure.adding("nothing was changed").next(next);
    }
    if let Error::Damaged { .. } = error {
        return failure
            .next("save it with `zmesh dump`, then `zmesh doc delete` it and recreate it");
    }
    if let Error::Misfit { version: 0, .. } = error {
        return failure.next("the document does not exist: create it with `zmesh doc set`");
    }
    if matches!(error, Error::Misfit { .. } | Error::VersionUnknown { .. }) {
        failure.adding("nothing was changed").next("inspect it with `zmesh doc get`")
    } else {
        failure
    }
}

/// Parses JSON from the argument or, for `-`, from standard input.
fn input(given: &str, what: &str) -> Result<Value, Failure> {
    let text = super::kv::value(given)?;
    document::parse(&text).map_err(|unfit| {
        let failure = Failure::new(Exit::Usage, format!("{what} is {unfit}"));
        if let Unfit::Inexact { .. } = unfit {
            return failure.next(InvalidJson::ADVICE);
        }
        let next = if given == "-" {
            "provide one JSON value, without comments or a Markdown fence"
        } else {
            "JSON strings need double quotes inside the shell quotes: '\"text\"'"
        };
        if let Unfit::NotJson { .. } = unfit { failure.next(next) } else { failure }
    })
}

impl TableRow for Listed {
    const COLUMNS: &'static [&'static str] = &["document", "version"];

    fn cells(&self) -> Vec<String> {
        vec![self.document.clone(), self.version.to_string()]
    }
}
