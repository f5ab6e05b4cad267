//! `zmesh access add`, `list`, `revoke` and `remove`.

use serde::Serialize;
use zmesh::NodeId;
use zmesh::access::{Account, Change, Quota, Scope, Who};
use zmesh::keys::{PublicKey, Role};

use super::{ExpiryArgs, Nothing, PolicySession, time};
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};

/// Arguments of `zmesh access add`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddIdentityArgs {
    /// Name of the identity. For a peer, the name of its node.
    name: NodeId,
    /// Role of the identity [default: client, or the role that it has].
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// Public key to add, as printed by `zmesh key show`; may be repeated.
    #[arg(long, value_name = "KEY")]
    key: Vec<PublicKey>,
    /// Let other nodes dial it, so that it can serve without being a peer.
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    discoverable: Option<bool>,
    /// Nodes of other sites whose messages it may forward, such as `till-*`; replaces the list.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    speaks_for: Vec<Who>,
    #[command(flatten)]
    expiry: ExpiryArgs,
}

/// Arguments of `zmesh access revoke`.
#[derive(Debug, clap::Args)]
pub(crate) struct RevokeIdentityArgs {
    /// Name of an identity, or a public key.
    #[arg(value_name = "NAME|KEY")]
    whose: NodeId,
}

/// Arguments of `zmesh access remove`.
#[derive(Debug, clap::Args)]
pub(crate) struct Remove {
    /// Name of the identity. The rules and the quota for exactly this name are removed too.
    name: NodeId,
}

#[derive(Debug, Serialize)]
struct Row {
    name: NodeId,
    role: Role,
    keys: Vec<PublicKey>,
    tokens: usize,
    discoverable: bool,
    until: Option<String>,
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &["name", "role", "keys", "tokens", "until"];

    fn cells(&self) -> Vec<String> {
        let role =
            format!("{}{}", self.role, if self.discoverable { ", discoverable" } else { "" });
        let keys = match &self.keys[..] {
            [only] => only.to_string(),
            keys => keys.len().to_string(),
        };
        let until = self.until.clone().unwrap_or_else(|| "-".to_owned());
        vec![self.name.to_string(), role, keys, self.tokens.to_string(), until]
    }
}

pub(super) async fn add(
    args: &AddIdentityArgs,
    session: &PolicySession<'_>,
) -> Result<(), Failure> {
    if args.role == Some(Role::Revoked) {
        let failure = Failure::new(Exit::Usage, "an identity cannot be added as revoked");
        return Err(failure.next(format!("zmesh access revoke {}", args.name)));
    }
    let (mut policy, mut changes) = (session.read().await?, Vec::new());
    let before = policy.identities.remove(&args.name).filter(|it| it.role != Role::Revoked);
    // What is kept must not undo a revocation that was made meanwhile.
    changes.extend(before.is_some().then_some(Change::Expect(policy.revision)));
    let mut account = before.unwrap_or(const { Account::new(Role::Client) });
    account.role = args.role.unwrap_or(account.role);
    account.keys.extend(&args.key);
    account.discoverable = args.discoverable.unwrap_or(account.discoverable);
    account.until = args.expiry.until(session).or(account.until);
    if !args.speaks_for.is_empty() {
        account.speaks_for = args.speaks_for.iter().cloned().collect();
    }
    changes.push(Change::AddIdentity(args.name.clone(), account));
    session.change(changes).await
}

pub(super) async fn list(_: &Nothing, session: &PolicySession<'_>) -> Result<(), Failure> {
    let now = session.now();
    let row = |(name, account): (NodeId, Account)| Row {
        name,
        role: account.role_at(now),
        keys: account.keys.iter().copied().collect(),
        tokens: account.tokens.len(),
        discoverable: account.discoverable,
        until: time(account.until),
    };
    let rows = Vec::from_iter(session.read().await?.identities.into_iter().map(row));
    session.context.out.table_or_json(&rows)
}

pub(super) async fn revoke(
    args: &RevokeIdentityArgs,
    session: &PolicySession<'_>,
) -> Result<(), Failure> {
    let change = match args.whose.as_str().parse() {
        Ok(key) => Change::RevokeKey(key),
        Err(_) => Change::RevokeIdentity(args.whose.clone()),
    };
    session.change(vec![change]).await
}

pub(super) async fn remove(args: &Remove, session: &PolicySession<'_>) -> Result<(), Failure> {
    let policy = session.read().await?;
    let is_it = |who: &Who| who.as_str() == args.name.as_str();
    let rules = policy.rules.into_iter().filter(|rule| is_it(rule.who()));
    let scopes = policy.quotas.into_iter().map(|quota| quota.scope);
    let scopes = scopes.filter(|scope| matches!(scope, Scope::Identity(who) if is_it(who)));
    let mut changes = vec![Change::RemoveIdentity(args.name.clone())];
    changes.extend(rules.map(Change::Withdraw));
    changes.extend(scopes.map(|scope| Change::SetQuota(Quota::new(scope, None, None))));
    session.change(changes).await
}
