//! `zmesh access`: manages the identities, rules and quotas in the replicated store.

use std::time::SystemTime;

use serde_json::json;
use zmesh::access::{self, Change, Definition, Rejected};
use zmesh::config::Period;
use zmesh::{Effect, ErrorCode, NodeId};
use zmesh_node::__private::cluster_time;

use crate::cli::commands::copies::dump::QUORUM;
use crate::cli::connect::client::Client;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

mod audit;
mod identities;
mod policy;
mod rotate;
mod rules;
pub(crate) mod status;
mod tokens;

/// Subcommands of `zmesh access`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Add an identity, or change one.
    Add(With<identities::AddIdentityArgs>),
    /// List the identities.
    List(With<Nothing>),
    /// Revoke an identity with its keys and tokens, or one key.
    Revoke(With<identities::RevokeIdentityArgs>),
    /// Revoke an identity, and free its name for another.
    Remove(With<identities::Remove>),
    /// Replace the keys and tokens of an identity, keep its rules, and print the new tokens.
    Rotate(With<rotate::RotateArgs>),
    /// Issue, list and revoke bearer tokens for the HTTP, Redis and NATS ports.
    #[command(subcommand)]
    Token(tokens::Command),
    /// Allow identities to use subjects, keys or topics.
    Grant(With<rules::GrantArgs>),
    /// Remove rules.
    Withdraw(With<rules::Rules>),
    /// List the rules.
    Rules(With<rules::ListRulesArgs>),
    /// Set or remove a quota, or list the quotas.
    Quota(With<rules::SetQuota>),
    /// Explain whether an identity may do something; exit with 1 if not.
    Check(With<rules::CheckRuleArgs>),
    /// Turn the enforcement of rules and quotas on or off.
    Enforce(With<policy::Enforce>),
    /// Print the policy as JSON.
    Show(With<policy::ShowArgs>),
    /// Make the rules and quotas those of a file in the format of `show`, and print what changes.
    Apply(With<policy::Apply>),
    /// Print the latest denials and policy changes.
    Audit(With<audit::Args>),
}

/// The arguments of a subcommand, and its connection.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct With<A: clap::Args> {
    #[command(flatten)]
    args: A,
    #[command(flatten)]
    connect: Connect,
}

/// No arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct Nothing {}

/// Overrides the refusal of a dangerous change.
#[derive(Debug, clap::Args)]
pub(crate) struct Force {
    /// Go ahead although the change locks out NAME, or the cluster does not know NAME.
    #[arg(long, value_name = "NAME")]
    force: Vec<NodeId>,
}

impl Force {
    pub(crate) fn apply(&self, access: access::Access) -> access::Access {
        self.force.iter().cloned().fold(access, access::Access::force)
    }

    /// Fails for a name that the policy does not know, unless it is forced. Allow-list files and
    /// other sites may still have it.
    fn require_known(&self, name: &str, is_known: bool) -> Result<(), Failure> {
        if is_known || self.force.iter().any(|forced| forced.as_str() == name) {
            return Ok(());
        }
        let message = format!("the policy does not know {name}; nothing was changed");
        let next = format!(
            "see `zmesh access list`; if it is not a typo, add it first, or pass --force {name}"
        );
        Err(Failure::coded(Exit::Refused, ErrorCode::NotFound, message).next(next))
    }
}

/// A connection to the policy.
struct PolicySession<'a> {
    client: &'a Client,
    context: &'a Context,
    /// The cluster's time when the command began.
    now: SystemTime,
}

/// Runs `zmesh access`.
pub(crate) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Add(with) => with.run(context, identities::add).await,
        Command::Apply(with) => with.run(context, policy::apply).await,
        Command::Audit(with) => with.run(context, audit::run).await,
        Command::Check(with) => with.run(context, rules::check).await,
        Command::Enforce(with) => with.run(context, policy::enforce).await,
        Command::Grant(with) => with.run(context, rules::grant).await,
        Command::List(with) => with.run(context, identities::list).await,
        Command::Quota(with) => with.run(context, rules::quota).await,
        Command::Remove(with) => with.run(context, identities::remove).await,
        Command::Revoke(with) => with.run(context, identities::revoke).await,
        Command::Rotate(with) => with.run(context, rotate::run).await,
        Command::Rules(with) => with.run(context, rules::list).await,
        Command::Show(with) => with.run(context, policy::show).await,
        Command::Token(command) => tokens::run(command, context).await,
        Command::Withdraw(with) => with.run(context, rules::withdraw).await,
    }
}

impl<A: clap::Args> With<A> {
    async fn run(
        &self,
        context: &Context,
        command: impl AsyncFnOnce(&A, &PolicySession<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let client = Client::connect(&self.connect).await?;
        let now = cluster_time(&client.node.access().with_timeout(client.time_left())).await;
        let done = command(&self.args, &PolicySession { client: &client, context, now }).await;
        client.close().await;
        done
    }
}

impl PolicySession<'_> {
    fn access(&self) -> access::Access {
        self.client.node.access().with_timeout(self.client.time_left())
    }

    async fn read(&self) -> Result<Definition, Failure> {
        self.access().read().await.map_err(|error| unread(&error))
    }

    /// Applies changes, and prints the revision.
    async fn change(&self, changes: Vec<Change>) -> Result<(), Failure> {
        self.change_by_force(changes, &Force { force: Vec::new() }).await
    }

    /// Like [`change`](Self::change), for rules and quotas, which have no effect unless `policy` is
    /// enforced.
    async fn change_rules(&self, policy: &Definition, changes: Vec<Change>) -> Result<(), Failure> {
        let revision = self.access().change(changes).await.map_err(|error| failed(&error))?;
        if self.context.out.is_json() {
            self.context.out.json(&json!({ "revision": revision, "enforced": policy.enforced }))
        } else {
            self.context.out.text(&confirmation(revision, policy.enforced))
        }
    }

    async fn change_by_force(&self, changes: Vec<Change>, force: &Force) -> Result<(), Failure> {
        let revision =
            force.apply(self.access()).change(changes).await.map_err(|error| failed(&error))?;
        if self.context.out.is_json() {
            self.context.out.json(&json!({ "revision": revision }))
        } else {
            self.context.out.text(&format!("OK policy revision {revision}"))
        }
    }
}

/// The answer to a change of rules or quotas.
fn confirmation(revision: u64, is_enforced: bool) -> String {
    let caveat =
        ", but NOT ENFORCED: every client may do everything until `zmesh access enforce on`";
    format!("OK policy revision {revision}{}", if is_enforced { "" } else { caveat })
}

/// Names the join tokens that have the addresses of too few members.
pub(crate) async fn warn_of_stale_tokens(client: &Client) {
    let overview =
        zmesh_node::status::overview(&client.node, &client.peer, client.time_left() / 3).await;
    for token in overview.iter().flat_map(|it| &it.stale_tokens) {
        tracing::warn!("{token}");
    }
}

/// Converts the error of a read of the policy.
pub(crate) fn unread(error: &zmesh::kv::Error) -> Failure {
    with_quorum_hint(Failure::from_code(error.code(), Effect::None, error))
}

fn with_quorum_hint(failure: Failure) -> Failure {
    if failure.exit() == Exit::Unreachable { failure.next(QUORUM) } else { failure }
}

/// Converts the error of a change of the policy.
pub(crate) fn failed(error: &access::Error) -> Failure {
    let code = error.code();
    let failure = Failure::from_code(code, error.effect(), error);
    if code == ErrorCode::Outdated {
        failure.next("upgrade every member")
    } else if matches!(error, access::Error::Rejected(Rejected::NotFound(_))) {
        failure.next("see `zmesh access show`")
    } else if error.effect() == Effect::Unknown {
        failure.next("see `zmesh access show` for whether the change was made")
    } else {
        with_quorum_hint(failure)
    }
}

/// When a credential expires.
#[derive(Debug, clap::Args)]
struct ExpiryArgs {
    /// Expire after this time, such as 90d [default: never].
    #[arg(long, value_name = "DURATION", value_parser = crate::cli::period_above_zero)]
    ttl: Option<Period>,
}

impl ExpiryArgs {
    fn until(&self, session: &PolicySession<'_>) -> Option<SystemTime> {
        self.ttl.as_ref().and_then(|ttl| session.now.checked_add(ttl.0))
    }
}

/// An expiry as text.
fn time(until: Option<SystemTime>) -> Option<String> {
    until.map(|until| humantime::format_rfc3339_seconds(until).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lack_of_a_quorum_is_named_once_and_has_a_next_step() {
        let code = ErrorCode::NoQuorum;
        let message = "no quorum".to_owned();
        let error =
            zmesh::kv::Error::Client(zmesh::replica::ClientError::Refused { code, message });
        let expected = Failure::coded(Exit::Unreachable, code, "no quorum").next(QUORUM);
        for failure in [unread(&error), failed(&error.into())] {
            assert_eq!(format!("{failure:?}"), format!("{expected:?}"));
        }
    }
}
