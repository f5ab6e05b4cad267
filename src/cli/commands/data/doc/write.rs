//! `zmesh doc patch`, `set` and `delete`.

use serde_json::json;
use zmesh::document::{Document, Documents, Edit, Error};
use zmesh::kv::Kv;

use super::{failed, input, open, split_store_error};
use crate::cli::commands::data::kv::StoreSession;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// The suggested next step when the outcome of a change is unknown.
const CHECK_FIRST: &str = "check with `zmesh doc get` before retrying";

/// Arguments of `zmesh doc patch`.
#[derive(Debug, clap::Args)]
pub(crate) struct PatchArgs {
    /// Document name.
    document: String,
    /// JSON Patch, such as '[{"op":"replace","path":"/title","value":"Plan B"}]'; `-` reads it from
    /// standard input.
    patch: String,
    /// Version that the patch is based on [default: the current version]. The patch is rejected if
    /// the same part has changed since.
    #[arg(long, value_name = "VERSION")]
    on: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh doc set`.
#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Document name: letters, digits, `.`, `_` and `-`.
    document: String,
    /// New content as JSON; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    value: String,
    /// Write only if the document is at this version; 0 if it must not exist.
    #[arg(long, value_name = "VERSION")]
    on: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh doc delete`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    /// Document name.
    document: String,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh doc patch`.
pub(super) async fn patch(args: &PatchArgs, context: &Context) -> Result<(), Failure> {
    let patch = input(&args.patch, "the patch")?;
    change(&args.connect, &args.document, args.on, context, |document| document.patch(patch)).await
}

/// Runs `zmesh doc set`.
pub(super) async fn set(args: &SetArgs, context: &Context) -> Result<(), Failure> {
    let value = input(&args.value, "the document")?;
    change(&args.connect, &args.document, args.on, context, |document| document.set(&value)).await
}

async fn change(
    connect: &Connect,
    name: &str,
    on: Option<u64>,
    context: &Context,
    edit: impl FnOnce(&Document) -> Edit,
) -> Result<(), Failure> {
    let store = StoreSession::connect(connect).await?;
    let kv = store.kv();
    let changed = match open(&store, &kv, name).await {
        Ok(document) => {
            let edit = edit(&document);
            write(&store, &kv, if let Some(version) = on { edit.on(version) } else { edit }).await
        }
        Err(failure) => Err(failure),
    };
    store.close().await;
    let version = changed?;
    if context.out.is_json() {
        context.out.json(&json!({ "document": name, "version": version }))
    } else {
        context.out.text(&format!("OK version {version}"))
    }
}

/// Runs `zmesh doc delete`.
pub(super) async fn delete(args: &DeleteArgs, context: &Context) -> Result<(), Failure> {
    let store = StoreSession::connect(&args.connect).await?;
    let kv = store.kv();
    let deleted = write(&store, &kv, Documents::over(kv.clone()).delete(&args.document)).await;
    store.close().await;
    let deleted = deleted?;
    if context.out.is_json() {
        context.out.json(&json!({ "document": args.document, "deleted": deleted }))
    } else {
        context.out.text(if deleted { "OK" } else { "OK, there was none" })
    }
}

async fn write<T>(
    store: &StoreSession,
    kv: &Kv,
    change: impl IntoFuture<Output = Result<T, Error>>,
) -> Result<T, Failure> {
    let written = store.write(kv, split_store_error(change)).await.map_err(|failure| {
        if failure.exit() == Exit::Unknown { failure.next(CHECK_FIRST) } else { failure }
    });
    written?.map_err(failed)
}
