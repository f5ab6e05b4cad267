//! `zmesh access rotate`: replaces the credentials of an identity, and keeps its rules.

use serde_json::json;
use zmesh::NodeId;
use zmesh::config::Period;
use zmesh::join::{self, Rotated, Rotation};
use zmesh::keys::PublicKey;

use super::{Force, PolicySession, failed};
use crate::cli::commands::security::ttl::{Ttl, ttl};
use crate::cli::output::failure::Failure;
use crate::cli::output::terminal;

/// Arguments of `zmesh access rotate`.
#[derive(Debug, clap::Args)]
pub(crate) struct RotateArgs {
    /// Name of the identity.
    name: NodeId,
    /// Keep the old credentials working for this time, such as 1h [default: revoke them now].
    #[arg(long, value_name = "DURATION")]
    overlap: Option<Period>,
    /// Time until the new tokens expire, or `never` [default: 90d, or never unless all old ones of
    /// the same kind expire].
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl: Option<Ttl>,
    /// New public key, as printed by `zmesh key show`; may be repeated.
    #[arg(long, value_name = "KEY")]
    key: Vec<PublicKey>,
    #[command(flatten)]
    force: Force,
}

/// Prints the new join token and then the new bearer token, as far as the identity gets them.
pub(super) async fn run(args: &RotateArgs, session: &PolicySession<'_>) -> Result<(), Failure> {
    let name = &args.name;
    let out = session.context.out;
    // A join token names the members to which this command is linked.
    session.client.settle().await;
    let account = session.read().await?.identities.remove(name);
    let key_files = account.map_or(0, |it| it.keys.len().saturating_sub(it.temporary_keys.len()));
    let mut rotation = Rotation::default();
    rotation.overlap = args.overlap.as_ref().map(|overlap| overlap.0).unwrap_or_default();
    rotation.ttl = args.ttl.map(|ttl| ttl.0);
    rotation.keys = args.key.clone();
    let rotated = join::rotate(&args.force.apply(session.access()), name, &rotation).await;
    let Rotated { revision, join_token, bearer_token, .. } =
        rotated.map_err(|error| failed(&error))?;
    if key_files > 0 && args.key.is_empty() {
        tracing::warn!(
            "the keys of {name} are replaced too: programs with a key file need a new one, which \
             the join token admits"
        );
    }
    let join_token = join_token.map(|(token, _)| token.reveal());
    if join_token.is_some() || bearer_token.is_some() {
        terminal::make_stdout_private();
    }
    if out.is_json() {
        let rotated = json!({
            "name": name, "revision": revision, "join_token": join_token, "bearer_token": bearer_token,
        });
        return out.json(&rotated);
    }
    if join_token.is_none() && bearer_token.is_none() {
        return out.text(&format!("OK policy revision {revision}"));
    }
    join_token.iter().chain(&bearer_token).try_for_each(|token| out.text(token))
}
