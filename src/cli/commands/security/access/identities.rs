//! `zmesh access add`, `list`, `revoke` and `remove`.

use serde::Serialize;
use zmesh::access::{Account, Change, Definition, Policy, Quota, Scope, Who};
use zmesh::keys::{PublicKey, Role};
use zmesh::transport::Kind;
use zmesh::{NodeId, PeerView};
use zmesh_node::__private::stored_policy;
use zmesh_node::status;

use super::{ExpiryArgs, Force, Nothing, PolicySession, time, warn_of_stale_tokens};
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
    #[command(flatten)]
    force: Force,
}

/// Arguments of `zmesh access revoke`.
#[derive(Debug, clap::Args)]
pub(crate) struct RevokeIdentityArgs {
    /// Name of an identity, or a public key.
    #[arg(value_name = "NAME|KEY")]
    whose: NodeId,
    #[command(flatten)]
    force: Force,
}

/// Arguments of `zmesh access remove`.
#[derive(Debug, clap::Args)]
pub(crate) struct Remove {
    /// Name of the identity. The rules and the quota for exactly this name are removed too.
    name: NodeId,
    #[command(flatten)]
    force: Force,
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
    let policy = session.read().await?;
    let mut changes = Vec::new();
    let before = policy.identities.get(&args.name).filter(|it| it.role != Role::Revoked).cloned();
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
    if account.role_at(session.now) == Role::Revoked {
        tracing::warn!("{} has expired, and still has no access: renew it with --ttl", args.name);
    }
    changes.push(Change::AddIdentity(args.name.clone(), account));
    session.change_by_force(changes, &args.force).await?;
    warn_of_acceptance(policy, &args.name, session).await;
    Ok(())
}

/// Names the join tokens that an identity's new role or expiry has made or kept from working.
async fn warn_of_acceptance(before: Definition, name: &NodeId, session: &PolicySession<'_>) {
    let tokens = before.join_tokens.iter().filter(|token| token.program().0 == *name);
    let tokens = Vec::from_iter(tokens.filter_map(|token| Some((token.id(), token.guest?))));
    if tokens.is_empty() {
        return;
    }
    let Ok(after) = session.read().await else { return };
    let policies = [before, after].map(|it| Policy::new(it, session.now));
    for (id, guest) in tokens {
        match policies.each_ref().map(|it| it.guests().any(|(key, _)| key == guest)) {
            [true, false] => tracing::warn!(
                "the join token {id} of {name} no longer works: get a new one with \
                 `zmesh token create --name {name}` and the identity's role"
            ),
            [false, true] => tracing::warn!(
                "the join token {id} of {name} works again: unless it should, run \
                 `zmesh token revoke {id}`"
            ),
            _ => {}
        }
    }
}

pub(super) async fn list(_: &Nothing, session: &PolicySession<'_>) -> Result<(), Failure> {
    let now = session.now;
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
    let policy = session.read().await?;
    let name = &args.whose;
    let change = match name.as_str().parse() {
        Ok(key) => {
            let is_dialed = |peer: PeerView| peer.address.and_then(|it| it.key()) == Some(key);
            let is_known = policy.revoked_keys.contains(&key)
                || policy.identities.values().any(|account| account.keys.contains(&key))
                || session.client.node.peers().into_iter().any(is_dialed);
            args.force.require_known(name.as_str(), is_known)?;
            Change::RevokeKey(key)
        }
        Err(_) => Change::RevokeIdentity(name.clone()),
    };
    session.change_by_force(vec![change], &args.force).await?;
    warn_of_tokens(&policy, name, session).await;
    Ok(())
}

pub(super) async fn remove(args: &Remove, session: &PolicySession<'_>) -> Result<(), Failure> {
    let policy = session.read().await?;
    let is_it = |who: &Who| who.as_str() == args.name.as_str();
    let scopes = policy.quotas.iter().map(|quota| quota.scope.clone());
    let scopes = scopes.filter(|scope| matches!(scope, Scope::Identity(who) if is_it(who)));
    let mut changes = vec![Change::RemoveIdentity(args.name.clone())];
    changes.extend(
        policy.rules.iter().filter(|rule| is_it(rule.who())).cloned().map(Change::Withdraw),
    );
    changes.extend(scopes.map(|scope| Change::SetQuota(Quota::new(scope, None, None))));
    session.change_by_force(changes, &args.force).await?;
    for rule in policy.rules.iter().filter(|rule| is_it(rule.who())) {
        tracing::warn!("withdrew the rule `{rule}`");
    }
    warn_of_tokens(&policy, &args.name, session).await;
    Ok(())
}

/// If `name` was a member, names the join tokens that will not find its replacement.
async fn warn_of_tokens(before: &Definition, name: &NodeId, session: &PolicySession<'_>) {
    if before.identities.get(name).is_none_or(|account| account.role != Role::Peer) {
        return;
    }
    warn_of_stale_tokens(session.client).await;
    let client = session.client;
    let timeout = session.client.time_left() / 3;
    let Ok(stored) = stored_policy(&session.access().with_timeout(timeout)).await else { return };
    let status = status::ask(&client.node, &client.peer, timeout).await;
    let has_lookups = !status.is_ok_and(|it| it.build.transport == Kind::Libzmq);
    let tokens =
        stored.definition.join_tokens.iter().filter(|it| it.role != Role::Peer && !it.single_use);
    for token in tokens.filter(|token| !has_lookups || !stored.ledger.outlives_members(token)) {
        let id = token.id();
        let name = token.program().0;
        tracing::warn!(
            "the join token {id} stops working once all members that it names are replaced: renew it \
             with `zmesh access rotate {name} --overlap 7d`"
        );
    }
}
