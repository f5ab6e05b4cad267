//! `zmesh access enforce`, `show` and `apply`: the policy as a whole.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use zmesh::access::{Change, Definition, Quota, Rejected, Verb};
use zmesh_node::__private::stored_policy;
use zmesh_node::status;
use zmesh_protocol::access::amendment::Amendment;

use super::rules::may_exist;
use super::{PolicySession, confirmation, failed, unread};
use crate::cli::output::failure::{Exit, Failure};

/// Arguments of `zmesh access enforce`.
#[derive(Debug, clap::Args)]
pub(crate) struct Enforce {
    /// Whether clients are limited to what the rules allow.
    #[arg(value_enum)]
    state: PolicyState,
    /// Turn it on without the check that the mesh has keys.
    #[arg(long)]
    force: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
enum PolicyState {
    On,
    Off,
}

/// Arguments of `zmesh access show`.
#[derive(Debug, clap::Args)]
pub(crate) struct ShowArgs {
    /// Print only the rules, the quotas and whether they are enforced: a file for version control.
    #[arg(long)]
    rules: bool,
}

/// Arguments of `zmesh access apply`.
#[derive(Debug, clap::Args)]
pub(crate) struct Apply {
    /// A file from `show --rules`, or `-` for standard input. One from `show` has a revision, which
    /// must be the current one; only then do its identities and tokens apply too.
    file: PathBuf,
    /// Print what would change, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Apply its rules whatever its revision, and although it removes administrators or peers.
    #[arg(long)]
    force: bool,
}

/// A policy as an operator has written it, with the fields that the file has.
struct PolicyFile {
    policy: Definition,
    fields: Map<String, Value>,
}

pub(super) async fn enforce(args: &Enforce, session: &PolicySession<'_>) -> Result<(), Failure> {
    if args.state == PolicyState::On && !args.force {
        warn_without_keys(session).await?;
    }
    session.change(vec![Change::Enforce(args.state == PolicyState::On)]).await
}

pub(super) async fn show(args: &ShowArgs, session: &PolicySession<'_>) -> Result<(), Failure> {
    let policy = session.read().await?;
    let out = session.context.out;
    let Definition { enforced, rules, quotas, .. } = &policy;
    let rules =
        args.rules.then(|| json!({ "enforced": enforced, "rules": rules, "quotas": quotas }));
    let print = |json: &dyn Fn() -> serde_json::Result<String>| {
        out.text(&json().expect("every map has text keys"))
    };
    match (rules, out.is_json()) {
        (Some(rules), true) => out.json(&rules),
        (Some(rules), false) => print(&|| serde_json::to_string_pretty(&rules)),
        (None, true) => out.json(&policy),
        (None, false) => print(&|| serde_json::to_string_pretty(&policy)),
    }
}

pub(super) async fn apply(args: &Apply, session: &PolicySession<'_>) -> Result<(), Failure> {
    let file = PolicyFile::load(&args.file)?;
    let out = session.context.out;
    let stored = stored_policy(&session.access()).await.map_err(|error| unread(&error))?;
    let current = &stored.definition;
    if file.fields.contains_key("revision")
        && file.policy.revision != current.revision
        && !args.force
    {
        let next = "pass --force to apply only its rules and quotas; a file from `zmesh access show \
                    --rules` has no revision";
        return Err(failed(&Rejected::Conflict(current.revision).into()).next(next));
    }
    let amendment = Amendment { changes: file.changes(current), ..Amendment::default() };
    let predict =
        |amendment| stored.amended(amendment, session.now).map_err(|it| failed(&it.into()));
    // What has expired is not the file's doing.
    let nothing = Amendment::default();
    let next = predict(&amendment)?.definition;
    let differences = predict(&nothing)?.definition.differences(&next);
    let mut known = next.clone();
    known.rules.clone_from(&current.rules);
    for rule in next.rules.iter().filter(|rule| !may_exist(&known, rule.who())) {
        tracing::warn!("the policy has no identity for the rule `{rule}`");
    }
    if !args.dry_run && !args.force {
        require_administrators(current, &next)?;
        if next.enforced && !current.enforced {
            warn_without_keys(session).await?;
        }
    }
    let mut printed = json!({ "dry_run": true, "differences": differences });
    let mut lines = differences.clone();
    if !args.dry_run {
        let revision =
            session.access().change(amendment.changes).await.map_err(|it| failed(&it))?;
        printed =
            json!({ "revision": revision, "enforced": next.enforced, "differences": differences });
        lines.push(confirmation(revision, next.enforced));
    }
    if out.is_json() {
        out.json(&printed)
    } else {
        lines.iter().try_for_each(|line| out.text(line))
    }
}

impl PolicyFile {
    fn load(file: &Path) -> Result<Self, Failure> {
        let invalid =
            |reason: String| Failure::new(Exit::Usage, format!("{}: {reason}", file.display()));
        let mut bytes = Vec::new();
        let read = if file == Path::new("-") {
            io::stdin().read_to_end(&mut bytes)
        } else {
            fs::File::open(file).and_then(|mut file| file.read_to_end(&mut bytes))
        };
        read.map_err(|error| invalid(error.to_string()))?;
        let text = zmesh_base::text::decode(&bytes).map_err(|error| invalid(error.to_string()))?;
        let text = plain_json(&text);
        let policy =
            Definition::decode(text.as_bytes()).map_err(|error| invalid(error.to_string()))?;
        let fields: Map<_, _> =
            serde_json::from_str(&text).map_err(|error| invalid(error.to_string()))?;
        if fields.is_empty() {
            let next = r#"to withdraw every rule, write {"rules": []}"#;
            return Err(invalid("it has no rules, quotas or other field".to_owned()).next(next));
        }
        Ok(Self { policy, fields })
    }

    /// The policy of the file. Rules, quotas or enforcement that it does not mention stay as they are.
    fn completed(&self, current: &Definition) -> Definition {
        let of = |field| if self.fields.contains_key(field) { &self.policy } else { current };
        let mut wanted = self.policy.clone();
        wanted.enforced = of("enforced").enforced;
        wanted.quotas.clone_from(&of("quotas").quotas);
        wanted.rules.clone_from(&of("rules").rules);
        wanted
    }

    /// The changes that make the policy agree with the file. Credentials count only in an edited copy
    /// of the current revision: in any other file, they are an outdated record.
    fn changes(&self, current: &Definition) -> Vec<Change> {
        let wanted = self.completed(current);
        let has_credentials = self.fields.contains_key("identities");
        if has_credentials && wanted.revision == current.revision {
            return vec![Change::Expect(current.revision), Change::Replace(wanted)];
        }
        if ["identities", "join_tokens", "revoked_keys"]
            .iter()
            .any(|it| self.fields.contains_key(*it))
        {
            tracing::warn!(
                "the file's identities, keys and tokens are ignored, because it is not of the current revision"
            );
        }
        let cleared =
            current.quotas.iter().map(|quota| Quota::new(quota.scope.clone(), None, None));
        let mut changes =
            Vec::from_iter(cleared.chain(wanted.quotas.iter().cloned()).map(Change::SetQuota));
        changes.extend(current.rules.difference(&wanted.rules).cloned().map(Change::Withdraw));
        changes.extend(wanted.rules.difference(&current.rules).cloned().map(Change::Grant));
        changes.extend(
            self.fields.contains_key("enforced").then_some(Change::Enforce(wanted.enforced)),
        );
        changes
    }
}

/// Removes the comments, from `#` or `//` to the end of a line, and writes a rule with several verbs as
/// several rules. Everything stays on its line.
fn plain_json(mut text: &str) -> String {
    let mut plain = String::new();
    while let Some(first) = text.chars().next() {
        let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
        let end = if first == '#' || text.starts_with("//") {
            text.find('\n').unwrap_or(text.len())
        } else if first == '"'
            && let Some(Ok(string)) = strings.next()
        {
            plain +=
                &each_verb(&string).unwrap_or_else(|| text[..strings.byte_offset()].to_owned());
            strings.byte_offset()
        } else {
            plain.push(first);
            first.len_utf8()
        };
        text = &text[end..];
    }
    plain
}

/// The JSON strings for each verb of `WHO VERB,VERB WHAT`.
fn each_verb(rule: &str) -> Option<String> {
    let (who, rest) = rule.split_once(' ')?;
    let (verbs, what) = rest.split_once(' ').filter(|(verbs, _)| verbs.contains(','))?;
    let one = |verb: &str| {
        verb.parse::<Verb>().is_ok().then(|| json!(format!("{who} {verb} {what}")).to_string())
    };
    Some(verbs.split(',').map(one).collect::<Option<Vec<_>>>()?.join(","))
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

/// Warns if the policy cannot limit nodes, because they have no identities.
async fn warn_without_keys(session: &PolicySession<'_>) -> Result<(), Failure> {
    let client = session.client;
    let first = status::overview(&client.node, &client.peer, client.time_left()).await?;
    if !first.status.encrypted {
        tracing::warn!("the mesh has no keys, so every node is a peer: only ports check clients");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_file_may_have_comments_and_several_verbs_in_a_rule() {
        let file = "# \"Billing\"\n[\"a read,write x//#\\\"/\", // why\n\"a read,wrte é\"] # end";
        let expected = "\n[\"a read x//#\\\"/\",\"a write x//#\\\"/\", \n\"a read,wrte é\"] ";
        assert_eq!(plain_json(file), expected);
    }
}
