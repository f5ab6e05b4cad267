//! `zmesh restore`: imports a dump or a scheduled backup into a cluster.
//!
//! The whole dump is validated, and checked against the cluster, before anything is written.

mod parts;
mod source;

use std::io::Write;
use std::path::{Path, PathBuf};

use serde_json::json;
use zmesh::dump::{Counts, Import, ImportError, PlannedTopic, RevivedCredentials};
use zmesh::keys::{KeyPair, read_key_pair};
use zmesh::{Effect, ErrorCode, kv};
use zmesh_copies::backup::BackupName;

use super::backup;
use super::dump::{QUORUM, has_log, require_quorum, summarize, with_deadline};
use crate::cli::commands::data::kv::review;
use crate::cli::connect::client::Client;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::progress::ProgressMeter;
use crate::cli::output::terminal;
use crate::cli::{Connect, Context};
use parts::PartArgs;
use source::{DumpSource, refused};

/// The suggested next step after an interrupted restore.
const AGAIN: &str = "run the command again with --resume";
/// The suggested next step when the cluster's topic cannot take the records.
const RENAMED: &str = "restore that --topic or --bucket alone, under an unused name, with --as NEW";
/// The suggested next step when the store is full.
const STORE_FULL: &str = "raise the limit with `zmesh kv limits`; if a restore was killed, first wait \
                          5 minutes, after which the store drops its unfinished collection";
/// The suggested next step when the cluster is below the dump's feature level.
const OUTDATED: &str = "upgrade every member; a dump from before an upgrade can \
                        also be restored with the zmesh of the members' release";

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
    /// Continue a restore that was interrupted. Keys that exist stay as they are.
    #[arg(long, group = "mode")]
    resume: bool,
    /// Add the dump to the data of another cluster; refused if one of its names is in use.
    #[arg(long, group = "mode")]
    add: bool,
    /// Restore into a non-empty cluster: every key in the dump replaces the key of that name, and
    /// topics receive the records that they lack. To restore only what was lost, use --topic or --prefix.
    #[arg(long, group = "mode")]
    merge: bool,
    /// Print what would change, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// With --prefix, replace keys without a prompt.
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
        match self {
            Self { add: true, .. } => import.beside(),
            Self { merge: true, .. } => import.merge(),
            Self { resume: true, .. } => import.resume(),
            _ => import,
        }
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
            Ok(())
        } else {
            restore(&client, &mut import, &source, counts, context).await
        }
    };
    let restored = restored.await;
    client.close().await;
    import.revived_credentials().iter().for_each(warn_of_revival);
    restored?;
    if is_part {
        counts = import.written();
    }
    if args.dry_run { Ok(()) } else { report(&import, counts, name, context) }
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
    with_deadline(client, import.check(|| source.rewind())).await?.map_err(|it| unchecked(&it))
}

/// Says what will change. Released scripts rely on standard error being empty, so those for a whole
/// dump are not told.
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
    plan.topics.iter().for_each(warn_of_pauses);
    let source = backup.filter(|_| args.backup.is_none()).map(|name| {
        format!(
            "from {name}, the newest; if that was taken after the loss, choose one with --backup"
        )
    });
    let lines = Vec::from_iter(source.into_iter().chain(parts::describe(plan, args.resume)));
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
    let replaces = is_part && plan.existing_keys > 0 && !args.resume;
    if replaces && !args.yes && review::is_interactive() {
        review::confirm(&format!("replaces {} keys", plan.existing_keys))?;
    }
    Ok(())
}

fn warn_of_pauses(PlannedTopic { name, paused_groups, .. }: &PlannedTopic) {
    for group in paused_groups {
        tracing::warn!(
            "the consumer group {group} of {name} is restored paused, because it would repeat the \
             jobs and transactions since the dump. If that is harmful, first skip them with `zmesh \
             log groups move {name} {group} --to OFFSET --yes`. To continue, run `zmesh log groups \
             resume {name} {group}`"
        );
    }
}

/// Prints what was restored, and fails if something was not.
fn report(
    import: &Import,
    counts: Counts,
    name: Option<BackupName>,
    context: &Context,
) -> Result<(), Failure> {
    let removed = import.removed_records();
    let kept = import.kept_keys();
    if context.out.is_json() {
        let mut json = json!({ "restored": counts, "omitted": { "removed_records": removed } });
        if kept > 0 {
            json["omitted"]["kept_keys"] = kept.into();
        }
        if import.has_restored_policy() == Some(true) {
            json["revived"] = json!(import.revived_credentials());
        }
        if let Some(name) = name {
            json["backup"] = json!(name);
        }
        context.out.json(&json)?;
    } else {
        let records = counts.records.saturating_sub(removed);
        let summary =
            summarize(&Counts { keys: counts.keys.saturating_sub(kept), records, ..counts });
        let source = name.map(|name| format!(" from {name}")).unwrap_or_default();
        context.out.text(&format!("restored {summary}{source}"))?;
    }
    let omitted = |what| Failure::new(Exit::Refused, format!("not restored: {what}"));
    if removed > 0 {
        return Err(
            omitted(format!("{removed} records that their topics no longer have")).next(RENAMED)
        );
    }
    if kept > 0 {
        return Err(omitted(format!("{kept} keys that have other values in the cluster"))
            .next("if those are not newer, replace them with --prefix PREFIX"));
    }
    Ok(())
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
        Ok(Err(error)) => (failed(&error), error.effect()),
        Err(failure) => {
            import.abandon().await;
            (failure.next(AGAIN), Effect::Unknown)
        }
    };
    let written = import.written();
    Err(match (written == Counts::default(), effect) {
        (true, Effect::None) => failure.adding("nothing was written"),
        (true, Effect::Unknown) => failure.adding("no write is known to have succeeded"),
        (false, _) => failure.adding(&format!("{} have been written", summarize(&written))),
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
fn unchecked(error: &ImportError) -> Failure {
    let is_unreachable =
        matches!(error, ImportError::Kv(kv::Error::Client(_)) | ImportError::Log(_));
    if is_unreachable { failed(error).next(QUORUM) } else { failed(error) }
}

fn failed(error: &ImportError) -> Failure {
    if let ImportError::Kv(error) = error {
        let failure = Failure::from_code(error.code(), error.effect(), error);
        if error.code() == ErrorCode::Outdated {
            return failure.next(OUTDATED);
        }
        return if error.code() == ErrorCode::QuotaExceeded {
            failure.next(format!("{STORE_FULL}; then run the command with --resume"))
        } else {
            failure.next(AGAIN)
        };
    }
    if let ImportError::Log(error) = error {
        return Failure::from_code(error.code(), error.effect(), error).next(AGAIN);
    }
    if let ImportError::Policy(cause) = error {
        let failure = Failure::from_code(cause.code(), cause.effect(), error);
        return failure.next(if let zmesh::access::Error::Rejected(_) = cause {
            "correct that, and run the command again"
        } else {
            "run the command again, with the key of an administrator"
        });
    }
    if let ImportError::NoSpace { .. } = error {
        let failure = Failure::from_code(ErrorCode::QuotaExceeded, Effect::None, error);
        return failure.next(STORE_FULL);
    }
    let failure = Failure::from_error(Exit::Refused, error);
    if let ImportError::Mirrored { .. } = error {
        return failure.next("restore into the mirror's source, or see `zmesh mirror status`");
    }
    if let ImportError::StoreInUse { .. } = error {
        let next = "restore only what was lost, with --topic, --bucket or --prefix; or continue an interrupted restore with --resume";
        return failure.next(next);
    }
    if let ImportError::TopicInUse { .. } = error {
        return failure
            .next(format!("{RENAMED}; or continue an interrupted restore with --resume"));
    }
    if let ImportError::ScheduleDiffers { topic } = error {
        return failure.next(format!(
            "{RENAMED}; or stop the producers, note the scheduled records with \
             `zmesh log scheduled list {topic} --records`, process the others, delete the topic, run \
             the command with --resume, and schedule them again"
        ));
    }
    if let ImportError::IndexDiffers { .. } = error {
        return failure.next(format!(
            "{RENAMED}; or stop the producers, process or save the records of the conflicting \
             topic, delete it, and run the command with --resume. Topics that are partly restored \
             stay unavailable until then"
        ));
    }
    if let ImportError::TopicDiffers { .. } | ImportError::TopicPassed { .. } = error {
        return failure.next(RENAMED);
    }
    if let ImportError::TopicUnfinished { .. } = error {
        return failure.next("name the backup of the interrupted restore with --backup NAME");
    }
    if let ImportError::KeysExist { .. } = error {
        return failure.next("restore them under another prefix with --prefix PREFIX --as NEW, or replace them with --merge");
    }
    failure.next(AGAIN)
}
