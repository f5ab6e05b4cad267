//! `zmesh access token`: the bearer tokens with which identities use ports.

use serde::Serialize;
use serde_json::json;
use zmesh::NodeId;
use zmesh::access::{Account, Change, JoinToken, TokenHash};
use zmesh::keys::Role;

use super::{ExpiryArgs, Nothing, PolicySession, With, failed, time};
use crate::cli::Context;
use crate::cli::commands::security::grants::{GrantFlags, require_client, warn_of_rights};
use crate::cli::connect::secrets::Hidden;
use crate::cli::output::failure::Failure;
use crate::cli::output::{TableRow, terminal};

/// Subcommands of `zmesh access token`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Generate a token for an identity and print it. It cannot be shown again.
    Issue(With<Issue>),
    /// List the ids of the tokens.
    List(With<Nothing>),
    /// Revoke one token.
    Revoke(With<RevokeBearerArgs>),
}

/// Arguments of `zmesh access token issue`.
#[derive(Debug, clap::Args)]
pub(crate) struct Issue {
    /// Name of the identity. With --grant, it is added as a client if it is new.
    name: NodeId,
    #[command(flatten)]
    grants: GrantFlags,
    #[command(flatten)]
    expiry: ExpiryArgs,
}

/// Arguments of `zmesh access token revoke`.
#[derive(Debug, clap::Args)]
pub(crate) struct RevokeBearerArgs {
    /// Id of the token, as `list` prints it, or `-` to read the token from standard input.
    #[arg(value_name = "ID|TOKEN")]
    which: Hidden,
}

#[derive(Debug, Serialize)]
struct Row {
    id: String,
    name: NodeId,
    until: Option<String>,
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &["id", "name", "until"];

    fn cells(&self) -> Vec<String> {
        let until = self.until.clone().unwrap_or_else(|| "-".to_owned());
        vec![self.id.clone(), self.name.to_string(), until]
    }
}

pub(super) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Issue(with) => with.run(context, issue).await,
        Command::List(with) => with.run(context, list).await,
        Command::Revoke(with) => with.run(context, revoke).await,
    }
}

async fn issue(args: &Issue, session: &PolicySession<'_>) -> Result<(), Failure> {
    let name = &args.name;
    let rules = args.grants.rules(name)?;
    let policy = session.read().await?;
    let mut programs = policy.join_tokens.iter().map(JoinToken::program);
    let joining = programs.find(|(program, _)| program == name).map(|(_, role)| role);
    let role = policy.identities.get(name).map(|account| account.role).or(joining);
    require_client(&rules, role.unwrap_or(Role::Client))?;
    let mut changes = Vec::from_iter(rules.iter().cloned().map(Change::Grant));
    if role.is_none() && !rules.is_empty() {
        changes.push(Change::AddIdentity(name.clone(), Account::new(Role::Client)));
    }
    let until = args.expiry.until(session);
    let issued = session.access().issue_token_with(name.clone(), until, changes).await;
    let token = issued.map_err(|error| failed(&error))?;
    if role.is_none_or(|role| role == Role::Client) {
        warn_of_rights(&policy, name, &rules);
    }
    let out = session.context.out;
    let id = TokenHash::of(token.as_bytes()).id();
    terminal::make_stdout_private();
    if out.is_json() {
        out.json(&json!({ "id": id, "name": args.name, "token": token }))
    } else {
        out.text(&token)
    }
}

async fn list(_: &Nothing, session: &PolicySession<'_>) -> Result<(), Failure> {
    let mut rows = Vec::new();
    for (name, account) in session.read().await?.identities {
        for (hash, token) in account.tokens {
            rows.push(Row { id: hash.id(), name: name.clone(), until: time(token.until) });
        }
    }
    session.context.out.table_or_json(&rows)
}

async fn revoke(args: &RevokeBearerArgs, session: &PolicySession<'_>) -> Result<(), Failure> {
    let which = args.which.read()?;
    // An id is hexadecimal, and a token is not.
    let id = if which.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        which.to_lowercase()
    } else {
        TokenHash::of(which.as_bytes()).id()
    };
    session.change(vec![Change::RevokeToken(id)]).await
}
