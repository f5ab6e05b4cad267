//! `zmesh kv lease`: manages leases, to which keys can be attached.

use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use zmesh::config::Period;
use zmesh::kv::{self, Lease};
use zmesh_store::{LEASE_TTL_MAX, LEASE_TTL_MIN};

use super::StoreSession;
use super::review::preview;
use crate::cli::output::TableRow;
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context};

/// Seconds per day.
const DAY: u64 = 24 * 3600;

/// Subcommands of `zmesh kv lease`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Grant a lease and print its ID; its keys are deleted if it is not renewed within its TTL.
    Grant(GrantArgs),
    /// Renew a lease, restarting its TTL.
    Keep(IdArgs),
    /// Revoke a lease and delete its keys.
    Revoke(RevokeArgs),
    /// List leases.
    List(ListArgs),
}

/// Arguments of `zmesh kv lease grant`.
#[derive(Debug, clap::Args)]
pub(crate) struct GrantArgs {
    /// Time to live without renewal, such as `30s`; 100ms to one year.
    #[arg(value_name = "DURATION", value_parser = ttl)]
    ttl: Period,
    #[command(flatten)]
    connect: Connect,
}

/// Parses a TTL. Rejects values that are out of range, because the store would silently clamp them.
fn ttl(text: &str) -> Result<Period, String> {
    match Period::read(text)? {
        // Compare whole days, because `1year` parses as 365.25 days.
        Period(time)
            if time < LEASE_TTL_MIN || time.as_secs() / DAY > LEASE_TTL_MAX.as_secs() / DAY =>
        {
            Err("the TTL must be from 100ms to 1year".to_owned())
        }
        ttl => Ok(ttl),
    }
}

/// Arguments of `zmesh kv lease keep`.
#[derive(Debug, clap::Args)]
pub(crate) struct IdArgs {
    /// Lease ID, as printed by `grant`.
    id: u64,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv lease revoke`.
#[derive(Debug, clap::Args)]
pub(crate) struct RevokeArgs {
    /// Print how many keys would be deleted, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    lease: IdArgs,
}

/// Arguments of `zmesh kv lease list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    connect: Connect,
}

#[derive(Serialize)]
struct Row {
    id: u64,
    ttl_ms: u64,
    keys: u64,
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &["id", "time to live", "keys"];

    fn cells(&self) -> Vec<String> {
        let ttl = Period(Duration::from_millis(self.ttl_ms));
        vec![self.id.to_string(), ttl.to_string(), self.keys.to_string()]
    }
}

/// Runs `zmesh kv lease`.
pub(super) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Grant(args) => {
            let store = StoreSession::connect(&args.connect).await?;
            let kv = store.kv();
            let lease = store.write(&kv, kv.grant(args.ttl.0)).await;
            store.close().await;
            print(&lease?, context)
        }
        Command::Keep(args) => {
            let store = StoreSession::connect(&args.connect).await?;
            let kv = store.kv();
            let lease = store.write(&kv, kv.keep_alive(args.id)).await;
            store.close().await;
            print(&lease?, context)
        }
        Command::List(args) => list(args, context).await,
        Command::Revoke(args) => {
            let store = StoreSession::connect(&args.lease.connect).await?;
            let revoked = revoke(&store, args, context).await;
            store.close().await;
            revoked
        }
    }
}

async fn revoke(store: &StoreSession, args: &RevokeArgs, context: &Context) -> Result<(), Failure> {
    let kv = store.kv();
    let id = args.lease.id;
    let find = async {
        let found = kv.leases(id.saturating_sub(1), 1).await?.into_iter().find(|it| it.id == id);
        Ok(found.ok_or(kv::Failure::LeaseUnknown { lease: id })?)
    };
    let keys = store.read(find).await.map_err(|it| it.adding("nothing was written"))?.keys;
    if args.dry_run {
        let effect = format!("deletes lease {id} and its {keys} keys");
        return preview(&effect, json!({ "id": id, "keys": keys }), context);
    }
    let revision = store.write(&kv, kv.revoke(id)).await?.revision;
    match (context.out.is_json(), context.out.is_terminal()) {
        (true, _) => context.out.json(&json!({ "id": id, "revision": revision, "keys": keys })),
        (false, true) => context.out.text(&format!("OK revision {revision}, {keys} keys cleared")),
        (false, false) => context.out.text(&format!("OK revision {revision}")),
    }
}

async fn list(args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let store = StoreSession::connect(&args.connect).await?;
    let printed = store.print_list(store.kv().leases(0, None), |lease| row(&lease), context).await;
    store.close().await;
    printed
}

fn row(lease: &Lease) -> Row {
    let ttl_ms = u64::try_from(lease.ttl.as_millis()).unwrap_or(u64::MAX);
    Row { id: lease.id, ttl_ms, keys: lease.keys }
}

fn print(lease: &Lease, context: &Context) -> Result<(), Failure> {
    if context.out.is_json() {
        context.out.json(&row(lease))
    } else {
        context.out.text(&lease.id.to_string())
    }
}
