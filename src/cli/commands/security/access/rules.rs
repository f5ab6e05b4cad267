//! `zmesh access grant`, `withdraw`, `rules`, `quota` and `check`.

use std::num::NonZeroU32;

use serde::Serialize;
use serde_json::json;
use zmesh::NodeId;
use zmesh::access::{Change, Definition, Identity, Policy, Quota, Rule, Scope, Verb, Who};
use zmesh::config::Size;
use zmesh::keys::Role;
use zmesh_protocol::access::Decision;
use zmesh_protocol::internals::*;

use super::{Force, PolicySession};
use crate::cli::arguments::or_none::OrNone;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};

/// The prefixes of the names that ports give to the clients without an identity in the store.
const PORT_IDENTITIES: [&str; 2] = ["anonymous-", "token-file-"];

/// Arguments of `zmesh access grant`.
#[derive(Debug, clap::Args)]
pub(crate) struct GrantArgs {
    #[command(flatten)]
    rules: Rules,
    #[command(flatten)]
    force: Force,
}

/// The rules of `zmesh access grant` and `withdraw`.
#[derive(Debug, clap::Args)]
pub(crate) struct Rules {
    /// Name of an identity, or a prefix of names followed by `*`.
    who: Who,
    /// Comma-separated verbs: call, serve, publish, subscribe, read, write, append, consume, manage.
    verbs: String,
    /// Subject patterns, key prefixes, or topics. A topic may end with `*`.
    #[arg(required = true)]
    what: Vec<String>,
}

/// Arguments of `zmesh access rules`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListRulesArgs {
    /// List only the rules that apply to this identity.
    name: Option<NodeId>,
}

/// Arguments of `zmesh access quota`.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("scope")), group(clap::ArgGroup::new("limit").multiple(true)))]
pub(crate) struct SetQuota {
    /// Limit each identity with this name, or with this prefix followed by `*`.
    #[arg(long, value_name = "WHO", group = "scope", requires = "limit")]
    identity: Option<Who>,
    /// Limit the keys with this prefix.
    #[arg(long, group = "scope", requires = "limit")]
    prefix: Option<String>,
    /// Maximum size of the keys, such as 100MiB. For an identity, of all keys that it may write.
    #[arg(long, value_name = "SIZE", group = "limit", requires = "scope")]
    bytes: Option<OrNone<Size>>,
    /// Maximum operations per second on each node.
    #[arg(long, value_name = "N", group = "limit", requires = "scope")]
    rate: Option<OrNone<NonZeroU32>>,
    /// Remove the quota. Otherwise a limit that is not given stays, and `none` removes one.
    #[arg(long, group = "limit", requires = "scope", conflicts_with_all = ["bytes", "rate"])]
    remove: bool,
    #[command(flatten)]
    force: Force,
}

/// Arguments of `zmesh access check`.
#[derive(Debug, clap::Args)]
pub(crate) struct CheckRuleArgs {
    /// Name of an identity. One that the store does not have is taken as a client.
    who: NodeId,
    /// What it wants to do.
    #[arg(value_enum)]
    verb: Verb,
    /// The subject, key or topic.
    what: String,
}

#[derive(Debug, Serialize)]
struct Row<'a> {
    who: &'a Who,
    verb: Verb,
    what: &'a str,
}

impl TableRow for Row<'_> {
    const COLUMNS: &'static [&'static str] = &["who", "verb", "what"];

    fn cells(&self) -> Vec<String> {
        vec![self.who.to_string(), self.verb.to_string(), self.what.to_owned()]
    }
}

impl TableRow for Quota {
    const COLUMNS: &'static [&'static str] = &["scope", "bytes", "rate"];

    fn cells(&self) -> Vec<String> {
        let limits =
            [self.bytes.map(|it| Size(it).to_string()), self.rate.map(|it| it.to_string())];
        let [bytes, rate] = limits.map(|limit| limit.unwrap_or_else(|| "-".to_owned()));
        vec![self.scope.to_string(), bytes, rate]
    }
}

impl Rules {
    fn changes(&self, change: fn(Rule) -> Change) -> Result<Vec<Change>, Failure> {
        let rules = super::super::grants::rules(&self.who, &self.verbs, &self.what)?;
        Ok(rules.into_iter().map(change).collect())
    }
}

pub(super) async fn grant(args: &GrantArgs, session: &PolicySession<'_>) -> Result<(), Failure> {
    let changes = args.rules.changes(Change::Grant)?;
    let who = &args.rules.who;
    let policy = session.read().await?;
    args.force.require_known(who.as_str(), may_exist(&policy, who))?;
    session.change_rules(&policy, changes).await
}

/// Whether a name is more than a typo. Without identities in the policy, they are all in files.
pub(super) fn may_exist(policy: &Definition, who: &Who) -> bool {
    let name = who.as_str();
    let accounts = || policy.identities.values();
    let programs =
        || policy.join_tokens.iter().filter(|it| it.role != Role::Peer).map(|it| it.program().0);
    name.ends_with('*')
        || name == Identity::anonymous().name().as_str()
        || PORT_IDENTITIES.iter().any(|prefix| name.starts_with(prefix))
        || policy.identities.contains_key(name)
        || programs().any(|program| program.as_str() == name)
        || policy.rules.iter().any(|rule| rule.who() == who)
        || accounts().flat_map(|it| &it.speaks_for).any(|names| names.matches(name))
        || accounts().count() + programs().count() == 0
}

pub(super) async fn withdraw(args: &Rules, session: &PolicySession<'_>) -> Result<(), Failure> {
    let changes = args.changes(Change::Withdraw)?;
    session.change_rules(&session.read().await?, changes).await
}

pub(super) async fn list(args: &ListRulesArgs, session: &PolicySession<'_>) -> Result<(), Failure> {
    let policy = session.read().await?;
    let applies =
        |rule: &&Rule| args.name.as_ref().is_none_or(|it| rule.who().matches(it.as_str()));
    let rules = policy.rules.iter().filter(applies);
    let rows = rules.map(|rule| Row { who: rule.who(), verb: rule.verb(), what: rule.what() });
    session.context.out.table_or_json(&Vec::from_iter(rows))
}

pub(super) async fn quota(args: &SetQuota, session: &PolicySession<'_>) -> Result<(), Failure> {
    let prefix = |text: &String| Scope::Prefix(text.strip_suffix('*').unwrap_or(text).to_owned());
    let scope = args.identity.clone().map(Scope::Identity);
    let Some(scope) = scope.or_else(|| args.prefix.as_ref().map(prefix)) else {
        return session.context.out.table_or_json(&session.read().await?.quotas);
    };
    let policy = session.read().await?;
    let has_quota = args.remove && policy.quotas.iter().any(|it| it.scope == scope);
    if let Some(who) = &args.identity {
        args.force.require_known(who.as_str(), has_quota || may_exist(&policy, who))?;
    }
    if args.remove && !has_quota {
        tracing::warn!("there is no such quota to remove: see `zmesh access quota`");
    }
    let quota = if args.remove {
        Quota::new(scope, None, None)
    } else {
        let present = policy.quotas.iter().find(|it| it.scope == scope);
        let bytes = OrNone::apply(args.bytes, present.and_then(|it| it.bytes), |size| size.0);
        let rate = OrNone::apply(args.rate, present.and_then(|it| it.rate), |rate| rate);
        Quota::new(scope, bytes, rate)
    };
    session.change_rules(&policy, vec![Change::SetQuota(quota)]).await
}

pub(super) async fn check(
    args: &CheckRuleArgs,
    session: &PolicySession<'_>,
) -> Result<(), Failure> {
    let policy = Policy::new(session.read().await?, session.now);
    let stored = policy.identity(args.who.as_str());
    let identity = stored.clone().unwrap_or_else(|| Identity::new(args.who.clone(), Role::Client));
    let decision = policy.explain(&identity, args.verb, args.what.as_bytes());
    let is_allowed = !matches!(decision, Decision::Denied(_));
    let out = session.context.out;
    if out.is_json() {
        let rule = if let Decision::Granted(rule) = &decision { Some(rule) } else { None };
        out.json(&json!({
            "allowed": is_allowed,
            "reason": decision.to_string(),
            "rule": rule,
            "role": stored.as_ref().map(Identity::role),
            "enforced": policy.is_enforced(),
            "revision": policy.revision(),
        }))?;
    } else {
        out.text(&decision.to_string())?;
        if stored.is_none() {
            out.text(&format!(
                "the store has no identity {}, so it was taken as a client",
                args.who
            ))?;
        }
    }
    if is_allowed { Ok(()) } else { Err(Failure::new(Exit::Refused, "")) }
}
