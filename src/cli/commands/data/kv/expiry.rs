//! `zmesh kv expire`, `persist` and `ttl`.

use std::time::Duration;

use serde_json::json;
use zmesh::config::Period;
use zmesh::kv::{Error, Settled, StepResult};

use super::write::Conditions;
use super::{KeyCoding, StoreSession, not_found, parse_ttl, print};
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context};

/// Arguments of `zmesh kv expire`.
#[derive(Debug, clap::Args)]
pub(crate) struct ExpireArgs {
    /// Key of any type.
    key: String,
    /// Time to live from now, such as `30s`.
    #[arg(value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Duration,
    #[command(flatten)]
    change: TtlChangeArgs,
}

/// Arguments of `zmesh kv persist`.
#[derive(Debug, clap::Args)]
pub(crate) struct PersistArgs {
    /// Key of any type.
    key: String,
    #[command(flatten)]
    change: TtlChangeArgs,
}

/// Flags of the commands that change a TTL.
#[derive(Debug, clap::Args)]
struct TtlChangeArgs {
    #[command(flatten)]
    coding: KeyCoding,
    #[command(flatten)]
    conditions: Conditions,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv ttl`.
#[derive(Debug, clap::Args)]
pub(crate) struct TtlArgs {
    /// Key of any type.
    key: String,
    #[command(flatten)]
    coding: KeyCoding,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh kv expire`.
pub(super) async fn expire(args: &ExpireArgs, context: &Context) -> Result<(), Failure> {
    change(&args.key, Some(args.ttl), &args.change, context).await
}

/// Runs `zmesh kv persist`.
pub(super) async fn persist(args: &PersistArgs, context: &Context) -> Result<(), Failure> {
    change(&args.key, None, &args.change, context).await
}

/// Runs `zmesh kv ttl`.
pub(super) async fn ttl(args: &TtlArgs, context: &Context) -> Result<(), Failure> {
    let key = args.coding.key(&args.key)?;
    let store = StoreSession::connect(&args.connect).await?;
    let found = store.read(store.kv().get(key.clone()).with_attributes()).await;
    store.close().await;
    let (entry, attributes) = found?.ok_or_else(|| not_found(&args.key))?;
    if !context.out.is_json() {
        let ttl = attributes.ttl.map_or_else(|| "none".to_owned(), |ttl| Period(ttl).to_string());
        return context.out.text(&match entry.lease {
            Some(lease) => format!("{ttl} (deleted with lease {lease})"),
            None => ttl,
        });
    }
    let line = json!({
        "type": attributes.kind.name(),
        "ttl_ms": attributes.ttl.map(print::millis),
        "expires_at": attributes.expires_at,
        "lease": entry.lease,
    });
    context.out.json(&print::keyed(&key, line))
}

async fn change(
    name: &str,
    ttl: Option<Duration>,
    args: &TtlChangeArgs,
    context: &Context,
) -> Result<(), Failure> {
    let key = args.coding.key(name)?;
    let store = StoreSession::connect(&args.connect).await?;
    let kv = store.fenced_kv(&args.conditions.fenced);
    let txn = args.conditions.on(&key).into_iter().fold(kv.txn(), |txn, it| txn.when(it));
    let write = async {
        let settled = txn.then_expire(key.clone(), ttl).await?;
        match settled.unmet {
            Some(unmet) => Err(Error::Conflict { current: unmet.current }),
            None => Ok(settled),
        }
    };
    let settled = store.write(&kv, write).await;
    store.close().await;
    let Settled { revision, results, .. } = settled?;
    if !matches!(results.first(), Some(StepResult::Got(Some(_)))) {
        return Err(not_found(name).adding("nothing was written"));
    }
    let line = json!({ "revision": revision, "ttl_ms": ttl.map(print::millis) });
    if context.out.is_json() {
        context.out.json(&print::keyed(&key, line))
    } else {
        context.out.text(&format!("OK revision {revision}"))
    }
}
