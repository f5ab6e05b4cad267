//! `--grant`: the rights that a command gives together with a token.

use zmesh::NodeId;
use zmesh::access::{Definition, Rule, Who};
use zmesh::keys::Role;

use crate::cli::output::failure::{Exit, Failure};

/// The rules for the identity of a new token.
#[derive(Debug, clap::Args)]
pub(crate) struct GrantFlags {
    /// Also allow the identity this, as `access grant` does, such as 'read,write orders/'; repeatable.
    #[arg(long, value_name = "'VERBS WHAT'", requires = "name")]
    grant: Vec<String>,
}

impl GrantFlags {
    pub(super) fn rules(&self, name: &NodeId) -> Result<Vec<Rule>, Failure> {
        let who = Who::from(name);
        let mut all = Vec::new();
        for grant in &self.grant {
            let words = Vec::from_iter(grant.split_whitespace());
            let Some((verbs, what)) = words.split_first().filter(|(_, what)| !what.is_empty())
            else {
                let message = format!("--grant {grant:?}: expected verbs, and what they apply to");
                return Err(Failure::new(Exit::Usage, message)
                    .next("quote both together, as in --grant 'read,write orders/'"));
            };
            all.extend(rules(&who, verbs, what)?);
        }
        Ok(all)
    }
}

/// One rule for each of the comma-separated `verbs` and each of `what`.
pub(super) fn rules(
    who: &Who,
    verbs: &str,
    what: &[impl AsRef<str>],
) -> Result<Vec<Rule>, Failure> {
    let pairs = verbs.split(',').flat_map(|verb| what.iter().map(move |it| (verb, it.as_ref())));
    let rules = pairs.map(|(verb, what)| Rule::new(who.clone(), verb.parse()?, what));
    rules.collect::<Result<_, _>>().map_err(|error| Failure::from_error(Exit::Usage, &error))
}

/// Fails if rules are given for an identity that they would not limit.
pub(super) fn require_client(rules: &[Rule], role: Role) -> Result<(), Failure> {
    if rules.is_empty() || role <= Role::Client {
        return Ok(());
    }
    let message = format!("rules do not limit the role {role}; nothing was changed");
    Err(Failure::new(Exit::Usage, message).next("omit --grant, or use the role client"))
}

/// Warns if a client's new token allows nothing, or everything. `policy` is from before `granted`.
pub(super) fn warn_of_rights(policy: &Definition, name: &NodeId, granted: &[Rule]) {
    let mut rules = policy.rules.iter().chain(granted);
    if !policy.enforced {
        tracing::warn!("{name} may read and change all data until `zmesh access enforce on`");
    } else if !rules.any(|rule| rule.who().matches(name.as_str())) {
        tracing::warn!(
            "{name} has no rights yet; grant them, as in `zmesh access grant {name} read,write {name}/`"
        );
    }
}
