//! `zmesh restore`: imports a dump or a scheduled backup into a cluster.
//!
//! The whole dump is validated, and checked against the cluster, before anything is written.

mod errors;
mod holds;
mod parts;
mod source;

use std::io::Write;
use std::path::{Path, PathBuf};

use errors::{RENAMED, again, failed};
pub(crate) use holds::remarks;
use parts::PartArgs;
use serde_json::json;
use source::{DumpSource, refused};
use zmesh::dump::{Counts, Import, ImportError};
use zmesh::keys::{KeyPair, read_key_pair};
use zmesh::{Effect, kv};
use zmesh_copies::backup::BackupName;
use zmesh_copies::dump::{PlannedTopic, RevivedCredentials};
use zmesh_copies::internals::*;
use zmesh_protocol::internals::*;

use super::backup;
use super::dump::{QUORUM, has_log, require_quorum, summarize, with_deadline};
use crate::cli::commands::data::kv::review;
use crate::cli::connect::client::Client;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::progress::ProgressMeter;
use crate::cli::output::terminal;
use crate::cli::{Connect, Context};

/// Arguments of `zmesh restore`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("1h")))]
pub(crate) struct Args {
    /// Dump file, `-` for standard input, or a backup target: a directory or s3://BUCKET/PREFIX.
    /// The dump is fully validated before anything is written; piped input and downloads are
    /// spooled to TMPDIR, or /var/tmp by default.
    file: PathBuf,
    /// The backup in the target, as `zmesh backup list` names it [default: the newest].
    #[arg(long, value_name = "NAME")]
    backup: Option<BackupName>,
    /// Continue an interrupted restore of the same dump and parts.
    #[arg(long)]
    resume: bool,
    /// Add the dump to the data of another cluster; refused if one of its names is in use.
    #[arg(long, group = "mode")]
    add: bool,
    /// Restore into a non-empty cluster: every key in the dump replaces the key of that name, and
    /// topics receive the records that they lack. To restore only what was lost, use --topic or --prefix.
    #[arg(long, group = "mode")]
    merge: bool,
    /// With --prefix, also replace the keys that exist.
    #[arg(long, group = "mode", requires = "prefix")]
    replace: bool,
    /// Print what would change, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// With --merge or --replace, replace keys without a prompt.
    #[arg(long)]
    yes: bool,
    /// Restore identities, rules and revocations, but none of the keys and tokens, which may have
    /// been revoked since.
    #[arg(long)]
    without_credentials: bool,
    /// Keep the services' join tokens valid. FILE is the old cluster's admin.token, or the key file
    /// of one of its administrators or members.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["mode", "without_credentials", "topic", "bucket", "prefix"])]
    keep_tokens: Option<PathBuf>,
    #[command(flatten)]
    connect: Connect,
    #[command(flatten)]
    parts: PartArgs,
}

impl Args {
    fn import(&self, client: &Client) -> Import {
        let import = Import::new(&client.node);
        let import = if self.without_credentials { import.without_credentials() } else { import };
        let import = if self.resume { import.resume() } else { import };
        let import = if self.add { import.beside() } else { import };
        if self.replaces() { import.merge() } else { import }
    }

    fn replaces(&self) -> bool {
        self.merge || self.replace
    }

    /// The argument, if it is a backup target rather than a dump.
    fn target(&self) -> Option<&str> {
        let text = self.file.to_str()?;
        let is_url = text.contains(":/") && !self.file.exists();
        let is_directory = text != "-" && self.file.is_dir();
        (is_url || is_directory || self.backup.is_some()).then_some(text)
    }
}

/// Runs `zmesh restore`.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let holder = args.keep_tokens.as_deref().map(read_holder).transpose()?;
    let selection = args.parts.selection()?;
    let is_part = selection.is_some();
    let found = match args.target() {
        Some(target) => {
            Some(backup::find(target, args.backup, args.merge || is_part, &args.connect).await?)
        }
        None => None,
    };
    let (source, mut counts) = match &found {
        Some((target, backup)) => DumpSource::of_backup(target, backup, context)?,
        None => DumpSource::checked(&args.file, context)?,
    };
    let name = found.map(|(_, backup)| backup.name);
    let client = Client::connect(&args.connect).await?;
    let import = args.import(&client);
    let import = selection.into_iter().fold(import, Import::select);
    let mut import = holder.into_iter().fold(import, Import::keep_tokens);
    let restored = async {
        let needs_log = counts.topics + counts.records > 0 && !is_part;
        let checked = check(&client, &mut import, &source, needs_log).await;
        let announced = checked.and_then(|()| announce(args, &import, name, is_part, context));
        announced.map_err(|failure| failure.adding("nothing was written"))?;
        if args.dry_run {
            return Ok(());
        }
        let replaced = import.plan().existing_keys;
        if args.replaces() && replaced > 0 && !args.yes {
            review::confirm(&format!("replaces {replaced} keys with their values in the dump"))?;
        }
        restore(&client, &mut import, &source, counts, context).await
    };
    let restored = restored.await;
    client.close().await;
    import.revived_credentials().iter().for_each(warn_of_revival);
    restored?;
    if is_part {
        counts = import.written();
    }
    if args.dry_run {
        return Ok(());
    }
    held_topics(&import).for_each(|topic| tracing::warn!("{}", holds::explain(topic)));
    report(&import, counts, name, context)?;
    require_whole(&import, is_part)
}

async fn check(
    client: &Client,
    import: &mut Import,
    source: &DumpSource,
    needs_log: bool,
) -> Result<(), Failure> {
    if needs_log && !has_log(client).await {
        let message = "the dump has topics, but no node in this mesh runs the log";
        return Err(Failure::new(Exit::Refused, message).next("start nodes with the log enabled"));
    }
    require_quorum(client).await?;
    let checked = with_deadline(client, import.check(|| source.rewind())).await?;
    checked.map_err(|error| unchecked(&error, import))
}

/// Says what will change. A script that restores a whole dump has selected nothing, so it gets no plan.
fn announce(
    args: &Args,
    import: &Import,
    backup: Option<BackupName>,
    is_part: bool,
    context: &Context,
) -> Result<(), Failure> {
    let plan = import.plan();
    args.parts.check(plan)?;
    for topic in plan.topics.iter().filter(|it| it.expired_records > 0) {
        let PlannedTopic { name, expired_records: records, .. } = topic;
        tracing::warn!(
            "{records} records of {name} are older than its age limit, which removes them again"
        );
    }
    let source = backup.filter(|_| args.backup.is_none()).map(|name| {
        format!(
            "from {name}, the newest; if that was taken after the loss, choose one with --backup"
        )
    });
    let lines = Vec::from_iter(source.into_iter().chain(parts::describe(plan, args.replaces())));
    if args.dry_run && context.out.is_json() {
        return context.out.json(&json!({ "dry_run": true, "plan": plan, "backup": backup }));
    }
    if args.dry_run {
        return context.out.text(&format!("dry run:\n{}", lines.join("\n")));
    }
    let mut stderr = terminal::stderr();
    if (is_part || stderr.is_terminal()) && !context.out.is_json() {
        lines.iter().for_each(|line| drop(writeln!(stderr, "{line}")));
    }
    Ok(())
}

fn held_topics(import: &Import) -> impl Iterator<Item = &str> {
    import.plan().topics.iter().filter(|it| it.is_held).map(|it| it.name.as_str())
}

/// Prints what was restored.
fn report(
    import: &Import,
    counts: Counts,
    name: Option<BackupName>,
    context: &Context,
) -> Result<(), Failure> {
    let removed = import.removed_records();
    let kept = import.kept_keys();
    let expired_keys = import.expired_keys();
    let expired_records: u64 = import.plan().topics.iter().map(|it| it.expired_records).sum();
    if context.out.is_json() {
        let mut json = json!({ "restored": counts, "omitted": { "removed_records": removed } });
        let omitted = [
            ("kept_keys", kept),
            ("expired_keys", expired_keys),
            ("expired_records", expired_records),
        ];
        for (field, count) in omitted.into_iter().filter(|(_, count)| *count > 0) {
            json["omitted"][field] = count.into();
        }
        for topic in held_topics(import) {
            json["held"][topic] = holds::release_command(topic).into();
        }
        if import.has_restored_policy() == Some(true) {
            json["revived"] = json!(import.revived_credentials());
        }
        if let Some(name) = name {
            json["backup"] = json!(name);
        }
        return context.out.json(&json);
    }
    let keys = counts.keys.saturating_sub(kept + expired_keys);
    let records = counts.records.saturating_sub(removed + expired_records);
    let summary = summarize(&Counts { keys, records, ..counts });
    let source = name.map(|name| format!(" from {name}")).unwrap_or_default();
    context.out.text(&format!("restored {summary}{source}"))?;
    if kept > 0 {
        context.out.text(&format!("kept {kept} keys that the store has"))?;
    }
    if expired_keys + expired_records > 0 {
        context
            .out
            .text(&format!("{expired_keys} keys and {expired_records} records have expired"))?;
    }
    Ok(())
}

/// Fails if something was asked for, and not restored. A part asks only for the missing keys.
fn require_whole(import: &Import, is_part: bool) -> Result<(), Failure> {
    let omitted = |what| Failure::new(Exit::Refused, format!("not restored: {what}"));
    if let removed @ 1.. = import.removed_records() {
        let what = format!("{removed} records that their topics no longer have");
        return Err(omitted(what).next(RENAMED));
    }
    match import.kept_keys() {
        kept @ 1.. if !is_part => {
            Err(omitted(format!("{kept} keys that the cluster has written itself"))
                .next("if those are not newer, replace them with --prefix PREFIX --replace"))
        }
        _ => Ok(()),
    }
}

async fn restore(
    client: &Client,
    import: &mut Import,
    source: &DumpSource,
    counts: Counts,
    context: &Context,
) -> Result<(), Failure> {
    let reader = source.rewind().map_err(|error| refused(&source.name, 1, &error))?;
    let mut progress = ProgressMeter::at_terminal(context.out);
    let mut on_progress = |what: &str, done, total| progress.set(what, done, total);
    let restored = with_deadline(client, import.run(reader, counts, &mut on_progress)).await;
    warn_of_omissions(client, import).await;
    let (failure, effect) = match restored {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => (failed(&error, import), error.effect()),
        Err(failure) => {
            import.abandon().await;
            (failure.next(again(import)), Effect::Unknown)
        }
    };
    let written = import.written();
    let has_begun = import.is_unfinished() || import.has_restored_policy() == Some(true);
    Err(if written != Counts::default() {
        failure.after_changes(&format!("{} have been written", summarize(&written)))
    } else if has_begun || effect == Effect::Unknown {
        failure.after_changes("no key or record is known to have been written")
    } else {
        failure.adding("nothing was written")
    })
}

/// Reads the keys of a former administrator or member from a token or a key file.
pub(super) fn read_holder(file: &Path) -> Result<KeyPair, Failure> {
    let of_token = zmesh::env::read_join_token(file).ok().and_then(|token| token.guest());
    of_token.map_or_else(|| read_key_pair(file), Ok).map_err(|_| {
        let message = "the file of --keep-tokens is neither a readable token nor a key file";
        Failure::new(Exit::Usage, message).next("pass the copy of the old cluster's admin.token")
    })
}

fn warn_of_revival(revived: &RevivedCredentials) {
    let RevivedCredentials { identity, role, keys, bearer_tokens, join_tokens, .. } = revived;
    let counts = [("keys", keys), ("bearer tokens", bearer_tokens), ("join tokens", join_tokens)];
    let counts = counts
        .iter()
        .filter(|(_, count)| **count > 0)
        .map(|(what, count)| format!("{what}: {count}"));
    let counts = Vec::from_iter(counts).join(", ");
    tracing::warn!(
        "revived the credentials of {identity} ({role}; {counts}): revoke any that you had revoked since"
    );
}

/// Says what a merge has left as the cluster had it.
async fn warn_of_omissions(client: &Client, import: &Import) {
    for (topic, group) in import.kept_groups() {
        tracing::warn!(
            "the consumer group {group} of {topic} is in use or was restored before, so it keeps \
             its own options, position and dead letters, and may repeat finished jobs: see `zmesh \
             log groups show {topic} {group}`"
        );
    }
    if import.has_restored_policy() == Some(false) {
        let consequence = match client.node.access().read().await.map(|policy| policy.enforced) {
            Ok(true) => "only the cluster's own rules protect the restored data",
            Ok(false) => "enforcement is OFF, so every client can read and write the restored data",
            Err(_) => "the restored data may be open to every client",
        };
        tracing::warn!(
            "the dump's identities, rules, quotas and enforcement were not restored, because the \
             cluster has rules or enforcement of its own; {consequence}: see `zmesh access show`"
        );
    }
}

/// Converts an error of the check that precedes the restore.
fn unchecked(error: &ImportError, import: &Import) -> Failure {
    let is_unreachable =
        matches!(error, ImportError::Kv(kv::Error::Client(_)) | ImportError::Log(_));
    let failure = failed(error, import);
    if is_unreachable && failure.exit() != Exit::Refused { failure.next(QUORUM) } else { failure }
}
