//! `zmesh access enforce`, `show` and `apply`: the policy as a whole.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde_json::json;
use zmesh::access::{Change, Definition};
use zmesh::{ErrorCode, status};

use super::status::outdated;
use super::{Nothing, PolicySession, failed};
use crate::cli::connect::client;
use crate::cli::output::failure::{Exit, Failure};

/// Arguments of `zmesh access enforce`.
#[derive(Debug, clap::Args)]
pub(crate) struct Enforce {
    /// Whether clients are limited to what the rules allow.
    #[arg(value_enum)]
    state: PolicyState,
    /// Turn it on although nodes of an earlier release would not check anything.
    #[arg(long)]
    force: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
enum PolicyState {
    On,
    Off,
}

/// Arguments of `zmesh access apply`.
#[derive(Debug, clap::Args)]
pub(crate) struct Apply {
    /// The policy, or `-` for standard input. Its `revision` must be the current one, so that it
    /// undoes no later change.
    file: PathBuf,
    /// Print what would change, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Apply it whatever its revision, and although it removes administrators or peers, or nodes of
    /// an earlier release would not enforce it.
    #[arg(long)]
    force: bool,
}

pub(super) async fn enforce(args: &Enforce, session: &PolicySession<'_>) -> Result<(), Failure> {
    if args.state == PolicyState::On && !args.force {
        require_current_nodes(session).await?;
    }
    session.change(vec![Change::Enforce(args.state == PolicyState::On)]).await
}

pub(super) async fn show(_: &Nothing, session: &PolicySession<'_>) -> Result<(), Failure> {
    let (policy, out) = (session.read().await?, session.context.out);
    if out.is_json() {
        out.json(&policy)
    } else {
        out.text(&serde_json::to_string_pretty(&policy).expect("every map has text keys"))
    }
}

pub(super) async fn apply(args: &Apply, session: &PolicySession<'_>) -> Result<(), Failure> {
    let (wanted, current, out) = (load(&args.file)?, session.read().await?, session.context.out);
    let revision = if args.force { current.revision } else { wanted.revision };
    let changes = vec![Change::Expect(revision), Change::Replace(wanted)];
    let next = current.changed(&changes, session.now()).map_err(|error| failed(&error.into()))?;
    let differences = current.differences(&next);
    if args.dry_run {
        return if out.is_json() {
            out.json(&json!({ "dry_run": true, "differences": differences }))
        } else {
            differences.iter().try_for_each(|line| out.text(line))
        };
    }
    if !args.force {
        require_administrators(&current, &next)?;
        if next.enforced && !current.enforced {
            require_current_nodes(session).await?;
        }
    }
    session.change(changes).await
}

fn load(file: &Path) -> Result<Definition, Failure> {
    let invalid =
        |reason: String| Failure::new(Exit::Usage, format!("{}: {reason}", file.display()));
    let text = if file == Path::new("-") {
        io::read_to_string(io::stdin())
    } else {
        fs::read(file).map(|bytes| zmesh::text::decode_any(&bytes))
    };
    let text = text.map_err(|error| invalid(error.to_string()))?;
    Definition::decode(text.as_bytes()).map_err(|error| invalid(error.to_string()))
}

/// A file that lacks a member's key would cut the cluster apart, and could not be taken back.
fn require_administrators(current: &Definition, next: &Definition) -> Result<(), Failure> {
    let privileged =
        current.identities.iter().filter(|(_, it)| it.role >= zmesh::keys::Role::Admin);
    for (name, account) in privileged {
        let after = next.identities.get(name);
        if !after.is_some_and(|it| it.role >= account.role && it.keys.is_superset(&account.keys)) {
            let message = format!("the file takes access from the {} {name}", account.role);
            let failure = Failure::new(Exit::Refused, message).adding("nothing was changed");
            return Err(failure.next("start from `zmesh access show`, or pass --force"));
        }
    }
    Ok(())
}

/// Fails if any node that the mesh knows of would ignore the policy.
async fn require_current_nodes(session: &PolicySession<'_>) -> Result<(), Failure> {
    let client = session.client;
    let first = status::overview(&client.node, &client.peer, client.time_left()).await?;
    if !first.status.encrypted {
        tracing::warn!("the mesh has no keys, so every node is a peer: only ports check clients");
    }
    let listening = first.status.peers.iter().filter(|peer| peer.address.is_some());
    let ids = Vec::from_iter(listening.map(|peer| peer.node.clone()));
    let others = client::overviews(&client.node, ids, client.time_left() / 3).await;
    let all = others.values().chain([&first]);
    let Some(names) = outdated(all.map(|it| (&it.status, &it.remote[..]))) else { return Ok(()) };
    let message = format!("these nodes run an earlier release, and would check nothing: {names}");
    let failure = Failure::coded(Exit::Refused, ErrorCode::Outdated, message);
    Err(failure.adding("nothing was changed").next("upgrade them, or pass --force"))
}
