//! `zmesh token`: creates, lists and revokes join tokens.

use serde::Serialize;
use zmesh::access::{Change, Definition, Error, JoinToken, Rejected};
use zmesh::join::{self, Terms, Token};
use zmesh::keys::Role;
use zmesh::{ErrorCode, NodeId};
use zmesh_node::__private::cluster_time;
use zmesh_protocol::internals::*;

use super::access::{Force, failed, unread, warn_of_stale_tokens};
use super::grants::{GrantFlags, require_client, warn_of_rights};
use super::ttl::{Ttl, ttl};
use crate::cli::connect::client::Client;
use crate::cli::connect::secrets::Hidden;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::{Output, TableRow, terminal};
use crate::cli::{Connect, Context};

/// Subcommands of `zmesh token`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create a join token and print it; it cannot be shown again.
    Create(CreateArgs),
    /// List the join tokens that have not expired.
    List(ListArgs),
    /// Revoke a join token and the keys that it has admitted; members keep theirs.
    Revoke(RevokeArgs),
}

/// Arguments of `zmesh token create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Role of those who join: client, admin, or peer for a member.
    #[arg(long, value_name = "ROLE", default_value = "client", value_parser = role)]
    role: Role,
    /// Identity of those who join, to which rules refer [default: token-ID; for a peer, its --id].
    #[arg(long, value_name = "NAME")]
    name: Option<NodeId>,
    #[command(flatten)]
    grants: GrantFlags,
    #[command(flatten)]
    lifetime: Lifetime,
    /// Admit only one key.
    #[arg(long)]
    single_use: bool,
    /// Let other nodes dial those who join, as a service needs; they cannot replicate.
    #[arg(long)]
    discoverable: bool,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Lifetime {
    /// Time until the join token expires, or `never`.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = ttl)]
    pub(crate) ttl: Ttl,
}

/// Arguments of `zmesh token list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh token revoke`.
#[derive(Debug, clap::Args)]
pub(crate) struct RevokeArgs {
    /// The token's id, as `zmesh token list` shows it, or `-` to read the token from standard input.
    #[arg(value_name = "ID|TOKEN")]
    which: Hidden,
    /// Only retire the token: whoever it has admitted keeps access.
    #[arg(long)]
    keep_admitted: bool,
    #[command(flatten)]
    force: Force,
    #[command(flatten)]
    connect: Connect,
}

fn role(text: &str) -> Result<Role, &'static str> {
    let role = <Role as clap::ValueEnum>::from_str(text, true).ok();
    role.filter(|role| *role != Role::Revoked).ok_or("expected client, admin or peer")
}

/// Runs `zmesh token`.
pub(crate) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    let connect = match command {
        Command::Create(args) => &args.connect,
        Command::List(args) => &args.connect,
        Command::Revoke(args) => &args.connect,
    };
    let client = Client::connect(connect).await?;
    let done = match command {
        Command::Create(args) => create(args, &client, context.out).await,
        Command::List(_) => list(&client, context.out).await,
        Command::Revoke(args) => revoke(args, &client, context.out).await,
    };
    client.close().await;
    done
}

async fn create(args: &CreateArgs, client: &Client, out: Output) -> Result<(), Failure> {
    // The token names the members to which this command is linked.
    client.settle().await;
    let mut terms = Terms::new(args.role, args.lifetime.ttl.0);
    terms.name.clone_from(&args.name);
    terms.single_use = args.single_use;
    terms.discoverable = args.discoverable;
    if let Some(name) = &args.name {
        terms.grants = args.grants.rules(name)?;
    }
    require_client(&terms.grants, args.role)?;
    let policy = read(client).await?;
    let issued = join::issue(&client.node, &terms, client.time_left()).await;
    let (token, record) = issued.map_err(|error| {
        let Error::Rejected(Rejected::Name(name)) = &error else { return failed(&error) };
        failed(&error).next(format!(
            "choose another name, or see `zmesh access list`: readmit a revoked identity with `zmesh access \
             add {name}`, and only if it is a lost member, free its name with `zmesh access remove {name}`"
        ))
    })?;
    if args.role == Role::Client {
        warn_of_rights(&policy, &record.program().0, &terms.grants);
    }
    print(&token, &record, out)
}

/// Prints a new token, and nothing else unless the output is JSON.
pub(crate) fn print(token: &Token, record: &JoinToken, out: Output) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Created {
        token: String,
        #[serde(flatten)]
        row: Row,
    }
    terminal::make_stdout_private();
    if out.is_json() {
        out.json(&Created { token: token.reveal(), row: Row::of(record) })
    } else {
        out.text(&token.reveal())
    }
}

async fn list(client: &Client, out: Output) -> Result<(), Failure> {
    let tokens = read(client).await?.join_tokens;
    let now = cluster_time(&client.node.access().with_timeout(client.time_left())).await;
    warn_of_stale_tokens(client).await;
    let rows = tokens.iter().filter(|token| !token.has_expired(now)).map(Row::of);
    out.table_or_json(&rows.collect::<Vec<_>>())
}

async fn revoke(args: &RevokeArgs, client: &Client, out: Output) -> Result<(), Failure> {
    let which = args.which.read()?;
    let key = which.parse::<Token>().ok().map(|token| token.applicant().public());
    let is_meant = |it: &JoinToken| Some(it.key) == key || it.id().eq_ignore_ascii_case(&which);
    let Some(token) = read(client).await?.join_tokens.into_iter().find(is_meant) else {
        let message = "the cluster has no such join token, so nothing was revoked";
        return Err(Failure::coded(Exit::Refused, ErrorCode::NotFound, message).next(
            "see `zmesh token list`; for a bearer token use `zmesh access token revoke`, and after an \
             expired one `zmesh access rotate NAME`",
        ));
    };
    let access = args.force.apply(client.node.access().with_timeout(client.time_left()));
    let change = if args.keep_admitted { Change::RetireJoinToken } else { Change::RevokeJoinToken };
    let revision = access.change([change(token.key)]).await;
    let revision = revision.map_err(|error| not_revoked(&error, &token))?;
    let id = token.id();
    if out.is_json() {
        return out.json(&serde_json::json!({ "id": id, "revision": revision }));
    }
    out.text(&match token.role {
        _ if args.keep_admitted => format!("revoked {id}; the keys that it admitted stay valid"),
        Role::Admin => format!(
            "revoked {id} and the keys that it admitted; credentials that its holder has issued stay \
             valid: see `zmesh access audit`"
        ),
        Role::Peer => format!(
            "revoked {id} and the clients that it admitted; peers keep their keys: see `zmesh access list`"
        ),
        Role::Client | Role::Revoked => format!("revoked {id} and the keys that it admitted"),
    })
}

fn not_revoked(error: &Error, token: &JoinToken) -> Failure {
    if error.code() != ErrorCode::Outdated {
        return failed(error);
    }
    let (name, _) = token.program();
    let message =
        "below feature level 8, the cluster cannot revoke the keys that a token has admitted";
    Failure::coded(Exit::Refused, ErrorCode::Outdated, message).adding("nothing was changed").next(format!(
        "upgrade every member; until then, `zmesh access revoke {name}` shuts out the whole identity, \
         and --keep-admitted ends only the token"
    ))
}

async fn read(client: &Client) -> Result<Definition, Failure> {
    let policy = client.node.access().with_timeout(client.time_left()).read().await;
    policy.map_err(|error| unread(&error))
}

/// What the cluster knows about a token.
#[derive(Debug, Serialize)]
struct Row {
    id: String,
    role: Role,
    /// `None` if a peer chooses its name.
    name: Option<NodeId>,
    until: Option<String>,
    single_use: bool,
    used: bool,
    discoverable: bool,
}

impl Row {
    fn of(token: &JoinToken) -> Self {
        Self {
            id: token.id(),
            role: token.role,
            name: if token.role == Role::Peer {
                token.name.clone()
            } else {
                Some(token.program().0)
            },
            until: token.until.map(|until| humantime::format_rfc3339_seconds(until).to_string()),
            single_use: token.single_use,
            used: token.redeemed_by.is_some(),
            discoverable: token.discoverable,
        }
    }
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &["id", "role", "name", "until", "uses"];

    fn cells(&self) -> Vec<String> {
        let uses = match (self.single_use, self.used) {
            (false, _) => "any",
            (true, false) => "one",
            (true, true) => "used",
        };
        vec![
            self.id.clone(),
            format!("{}{}", self.role, if self.discoverable { ", discoverable" } else { "" }),
            self.name.as_ref().map_or("-", NodeId::as_str).to_owned(),
            self.until.clone().unwrap_or_else(|| "never".to_owned()),
            uses.to_owned(),
        ]
    }
}
