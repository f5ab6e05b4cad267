//! `zmesh mirror`: continuously copies a cluster, a topic or a key prefix to another cluster.
//!
//! The command connects to two clusters: the source with `--from`, and the target with `--connect`.
//! It runs until interrupted. A second instance stands by until the first exits.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde_json::json;
use zmesh::mirror::{
    self, ClusterMirror, ClusterPromotion, Mirror, MirrorError, Promotion, Report, State, What,
};
use zmesh::{Address, Effect, ErrorCode, Node};
use zmesh_base::future::boxed;
use zmesh_copies::mirror::{ClusterComparison, Status, Undone};
use zmesh_copies::scope::replaced_name;
use zmesh_protocol::internals::*;

use crate::cli::connect::client::{self, Client};
use crate::cli::output::failure::{Exit, Failure, note_change};
use crate::cli::{ClientAccess, Connect, Context, interrupted};

mod disk;

/// What a standby with a full disk needs.
pub(crate) const STANDBY_FULL: &str =
    "the standby's disk is full: enlarge it, or trim or delete topics in the source";

/// Arguments of `zmesh mirror`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    what: MirroredArgs,
    /// At startup, set the target's topic or keys aside if they were not copied from this source,
    /// and override an earlier promotion.
    #[arg(long)]
    replace: bool,
    /// With --all, make the join tokens of the source's services valid in the target too. FILE is the
    /// source's admin.token, or the key file of one of its administrators or members.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["topic", "prefix"])]
    keep_tokens: Option<PathBuf>,
    /// With --all, only say how much disk space the copy needs, and fail if the target lacks it.
    #[arg(long, conflicts_with_all = ["topic", "prefix"])]
    dry_run: bool,
    #[command(flatten)]
    connect: Connect,
}

/// The source cluster.
#[derive(Debug, clap::Args)]
struct SourceArgs {
    /// Address of a node in the source cluster; may be repeated.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    #[arg(required_unless_present = "from_token_file")]
    from: Vec<Address>,
    /// File with a join token of the source cluster, instead of --from and --from-cluster.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "from_cluster"])]
    from_token_file: Option<PathBuf>,
    /// Name of the source mesh [default: the value of --cluster].
    #[arg(long, value_name = "NAME")]
    from_cluster: Option<String>,
}

/// Subcommands of `zmesh mirror`.
#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List a cluster's mirrors with their state and lag.
    Status(StatusArgs),
    /// Check that a standby equals its source, and name the parts that differ.
    Compare(CompareArgs),
    /// Stop a mirror for good, and make its topic or keys writable.
    Promote(NamedArgs),
    /// Stop a mirror for good, and bring back what --replace set aside.
    Undo(UndoArgs),
}

#[derive(Debug, clap::Args)]
struct StatusArgs {
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
struct CompareArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
struct NamedArgs {
    #[command(flatten)]
    what: MirroredArgs,
    /// With --all, promote a standby although its first copy is not complete.
    #[arg(long, conflicts_with_all = ["topic", "prefix"])]
    force: bool,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
struct UndoArgs {
    #[command(flatten)]
    what: MirroredArgs,
    /// Undo even after a promotion, although clients may depend on the present data.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    connect: Connect,
}

/// What is mirrored.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct MirroredArgs {
    /// The topic; it has the same name in both clusters.
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// All keys with this prefix; an empty prefix selects all keys.
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,
    /// The whole cluster: keys, topics, consumer groups, feeds and the access policy.
    #[arg(long)]
    all: bool,
}

impl MirroredArgs {
    /// Returns `None` for the whole cluster.
    fn what(&self) -> Option<What> {
        self.topic.clone().map(What::Topic).or_else(|| self.prefix.clone().map(What::Keys))
    }
}

/// Runs `zmesh mirror`.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    match &args.command {
        None if args.dry_run => disk::dry_run(args, context).await,
        None => copy(args).await,
        Some(Command::Compare(args)) => compare(args, context).await,
        Some(Command::Promote(args)) => promote(args, context).await,
        Some(Command::Undo(args)) => undo(args, context).await,
        Some(Command::Status(args)) => status(args, context).await,
    }
}

/// Starts the node that reads from the source, to which the target's token means nothing.
fn start_source(args: &SourceArgs, target: &Connect) -> Result<Node, Failure> {
    let Some(file) = &args.from_token_file else {
        let cluster = args.from_cluster.as_ref().unwrap_or(&target.cluster);
        let access = ClientAccess { token: None, ..target.access.clone() };
        return client::start(cluster, &args.from, &access);
    };
    let token = zmesh::env::read_join_token(file).map_err(|it| Failure::new(Exit::Usage, it))?;
    let addresses: Vec<_> = token.members().iter().map(|it| it.address.clone()).collect();
    let access = ClientAccess {
        token: Some(token.clone()),
        token_file: Some(file.clone()),
        ..ClientAccess::default()
    };
    client::start(token.cluster(), &addresses, &access)
}

async fn copy(args: &Args) -> Result<(), Failure> {
    let Connect { connect, cluster, access, development, .. } = &args.connect;
    development.check()?;
    if development.stopped().is_some() {
        // Only a connection shows who has its addresses.
        Client::connect(&args.connect).await?.close().await;
    }
    let holder = args.keep_tokens.as_deref().map(super::restore::read_holder).transpose()?;
    let source = start_source(&args.source, &args.connect)?;
    let target = client::start(cluster, connect, access)?;
    for node in [&source, &target] {
        tokio::spawn(boxed(client::report_refusals(node.events())));
    }
    let copying = async {
        let Some(what) = args.what.what() else {
            if args.replace {
                disk::announce(&source, &target).await;
            }
            let mirror = ClusterMirror::new(&source, &target);
            let mirror = holder.into_iter().fold(mirror, ClusterMirror::keep_tokens);
            return if args.replace { mirror.replace() } else { mirror }.run().await;
        };
        let mirror = Mirror::new(&source, &target, what);
        if args.replace { mirror.replace() } else { mirror }.run().await
    };
    let ended = tokio::select! {
        error = copying => Err(error.into()),
        () = interrupted() => Ok(()),
    };
    source.stop().await;
    target.stop().await;
    ended
}

async fn compare(args: &CompareArgs, context: &Context) -> Result<(), Failure> {
    let client = Client::connect(&args.connect).await?;
    let source = start_source(&args.source, &args.connect)?;
    let compared = zmesh_copies::mirror::compare(&source, &client.node).await;
    source.stop().await;
    client.close().await;
    let ClusterComparison { parts, differing, is_same_moment, .. } = compared?;
    if context.out.is_json() {
        let equal = differing.is_empty();
        let same_moment = is_same_moment;
        let json = json!({ "equal": equal, "parts": parts, "differing": differing, "same_moment": same_moment });
        context.out.json(&json)?;
    } else if differing.is_empty() {
        context.out.text(&format!("all {parts} parts are equal"))?;
    } else {
        differing.iter().try_for_each(|part| context.out.text(&format!("differs: {part}")))?;
    }
    if differing.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Refused, format!("{} of {parts} parts differ", differing.len())).next(
        if is_same_moment {
            "if a mirror process or a member runs an earlier release, upgrade it and compare again. Otherwise do not rely on this standby: check the members of both clusters with `zmesh check`, and mirror into an empty cluster"
        } else {
            "no mirror is keeping up with this source, so its later writes count as differences; see `zmesh mirror status`"
        },
    ))
}

/// Connects, and reads the state of the mirrors. The steps that follow cannot tell which of them have
/// taken effect, so only this read fails with the certainty that nothing was changed.
async fn connect_to_change(connect: &Connect) -> Result<(Client, Vec<Report>), Failure> {
    let client = Client::connect(connect).await?;
    match zmesh_copies::mirror::reports(&client.node).await {
        Ok(reports) => {
            note_change();
            Ok((client, reports))
        }
        Err(error) => {
            client.close().await;
            Err(Failure::from_code(error.code(), Effect::None, &error))
        }
    }
}

async fn promote(args: &NamedArgs, context: &Context) -> Result<(), Failure> {
    let Some(what) = args.what.what() else { return promote_all(args, context).await };
    let (client, _) = connect_to_change(&args.connect).await?;
    let promoted = mirror::promote(&client.node, &what).await;
    client.close().await;
    let Some(promotion) = promoted.map_err(unfinished)? else {
        return Err(Failure::new(Exit::Refused, format!("there is no mirror of {what}"))
            .next("see `zmesh mirror status`"));
    };
    if !context.out.is_json() {
        return context.out.text(&describe(&what, &promotion).join("\n"));
    }
    context.out.json(&promotion.to_json(&what))
}

async fn promote_all(args: &NamedArgs, context: &Context) -> Result<(), Failure> {
    let (client, reports) = connect_to_change(&args.connect).await?;
    let behind = reports.iter().find_map(|it| it.behind);
    let promoted = if args.force {
        zmesh_copies::mirror::force_promote_all(&client.node).await
    } else {
        mirror::promote_all(&client.node).await
    };
    client.close().await;
    let promotion = promoted.map_err(unfinished)?;
    if promotion.mirrors.is_empty() {
        return Err(Failure::new(Exit::Refused, "this cluster has no mirror")
            .next("check --connect; see `zmesh mirror status`"));
    }
    if context.out.is_json() {
        context.out.json(&promotion.to_json())?;
    } else {
        let age = behind.map(|it| {
            format!("that state is {:.1} s old: later writes to the source are not here, and their offsets are used again", it.as_secs_f64())
        });
        let full = reports.iter().any(|it| it.lacks_space).then(|| {
            "the standby's disk was full, so it could copy nothing since that state".to_owned()
        });
        let lines = describe_all(&promotion).into_iter().chain(age).chain(full);
        context.out.text(&Vec::from_iter(lines).join("\n"))?;
    }
    if promotion.is_consistent() {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Refused,
        "everything is writable, but the data is not one state of the source",
    )
    .next("review what is missing before clients connect, or restore a backup"))
}

fn describe_all(promotion: &ClusterPromotion) -> Vec<String> {
    let parts = promotion.mirrors.iter().map(|(what, it)| describe(what, it).join("\n  "));
    let omitted = promotion
        .omitted
        .iter()
        .map(|(what, why)| format!("{what} differs from the source: {why}"));
    let policy = promotion.has_applied_policy.then_some("the source's access policy applies now");
    let result = promotion.is_consistent().then(|| {
        if promotion.mirrors.values().all(|it| it.not_copied.is_empty()) {
            "keys, records and jobs are one state of the source"
        } else {
            "keys, records and jobs are one state of the source, but not its latest"
        }
    });
    parts.chain(omitted).chain(policy.into_iter().chain(result).map(str::to_owned)).collect()
}

/// The lines that report a promotion.
fn describe(what: &What, promotion: &Promotion) -> Vec<String> {
    let Promotion { position, not_copied, next_offset, expiring_keys, .. } = promotion;
    let first = not_copied.start;
    let last = not_copied.end.saturating_sub(1);
    let mut lines = vec![format!("{what}: others can write there now")];
    lines.push(match (what, position) {
        (What::Keys(_), None) => "the first copy was not complete: keys may be missing".to_owned(),
        (What::Topic(_), None) => "it is not known how much was copied".to_owned(),
        (What::Topic(_), _) if promotion.is_incomplete && not_copied.is_empty() => {
            "not copied: the latest changes to the scheduled records".to_owned()
        }
        (What::Topic(_), _) if promotion.is_incomplete => format!(
            "not copied: offsets {first} to {last}, and the latest changes to the scheduled records"
        ),
        _ if promotion.is_incomplete => "the copy was not complete: keys may be missing or \
            outdated (the mirror was interrupted, or its release copies no collections and expiry \
            times)"
            .to_owned(),
        _ if not_copied.is_empty() => "everything up to the last contact was copied".to_owned(),
        (What::Keys(_), _) => format!("not copied: the source's revisions {first} to {last}"),
        (What::Topic(_), _) => format!("not copied: offsets {first} to {last}"),
    });
    lines.extend(next_offset.map(|next| format!("next offset: {next}")));
    lines.extend(promotion.redelivered.iter().map(|(group, count)| {
        format!(
            "consumer group {group} receives up to {count} acknowledged or dropped records again"
        )
    }));
    if let count @ 1.. = promotion.waiting_records {
        lines.push(format!("not copied: {count} records that waited in the source's outbox"));
    }
    lines.extend(promotion.unmatched.iter().map(|(topic, revisions)| {
        let first = revisions.start;
        let last = revisions.end - 1;
        format!(
            "topic {topic} may lack the records of the source's revisions {first} to {last}, whose \
             keys were copied"
        )
    }));
    lines.extend(promotion.ahead.iter().map(|(topic, revisions)| {
        let first = revisions.start;
        let last = revisions.end - 1;
        format!(
            "topic {topic} may have records and acknowledgements of the source's revisions {first} \
             to {last}, whose keys were not copied"
        )
    }));
    if promotion.may_repeat_jobs {
        lines.push("not all processed jobs are known: the latest may be applied again".to_owned());
    }
    if *expiring_keys > 0 {
        lines.push(format!("keys that had a lease and now expire after its TTL: {expiring_keys}"));
    }
    lines
}

async fn undo(args: &UndoArgs, context: &Context) -> Result<(), Failure> {
    let (client, _) = connect_to_change(&args.connect).await?;
    let undone = undo_parts(&client.node, args, context).await;
    client.close().await;
    undone
}

/// Undoes the named part or, with `--all`, the keys and each topic that was set aside.
async fn undo_parts(target: &Node, args: &UndoArgs, context: &Context) -> Result<(), Failure> {
    let parts = match args.what.what() {
        Some(what) => vec![what],
        None => {
            let topics = disk::topics(target).await?.into_keys();
            let replaced =
                topics.filter_map(|it| Some(What::Topic(replaced_name(&it)?.to_owned())));
            Vec::from_iter(BTreeSet::from_iter(replaced.chain([What::Keys(String::new())])))
        }
    };
    let mut nothing = None;
    let mut has_undone = false;
    for what in parts {
        let undone = if args.force {
            zmesh_copies::mirror::force_undo(target, &what).await
        } else {
            zmesh_copies::mirror::undo(target, &what).await
        };
        match undone {
            Err(error @ MirrorError::NothingSetAside(_)) => nothing = Some(error),
            undone => {
                print_undone(&what, undone.map_err(unfinished)?, context)?;
                has_undone = true;
            }
        }
    }
    nothing.filter(|_| !has_undone).map_or(Ok(()), |error| Err(error.into()))
}

fn print_undone(what: &What, undone: Undone, context: &Context) -> Result<(), Failure> {
    if context.out.is_json() {
        return context.out.json(&json!({
            "kind": what.kind(), "name": what.name(), "restored": undone.restored,
            "from": undone.from, "copy": undone.copy,
        }));
    }
    let from = undone.from.map_or_else(|| format!("{} keys", undone.restored), topic);
    context.out.text(&format!("{what}: brought back {from}; others can write there now"))?;
    let copy = undone.copy.map(|copy| format!("the mirror's copy is kept as {}", topic(copy)));
    copy.map_or(Ok(()), |copy| context.out.text(&copy))
}

async fn status(args: &StatusArgs, context: &Context) -> Result<(), Failure> {
    let client = Client::connect(&args.connect).await?;
    let found = zmesh_copies::mirror::reports(&client.node).await;
    client.close().await;
    let found = found.map_err(|error| Failure::from_code(error.code(), Effect::None, &error))?;
    if found.is_empty() && !context.out.is_json() {
        return context.out.text("no mirrors");
    }
    let lacks_space = found.iter().any(|it| it.lacks_space);
    for report in found {
        let Report { state, status: Status { what, position, lag, silent }, is_incomplete, .. } =
            report.clone();
        let silent = silent.as_secs();
        if context.out.is_json() {
            context.out.json(&report.to_json())?;
        } else if is_incomplete {
            context.out.text(&format!("{what}  {state}  the copy may be incomplete"))?;
        } else if state == State::Promoted {
            context.out.text(&format!("{what}  {state}  {lag} not copied"))?;
        } else {
            let lag =
                if state == State::NoContact { "unknown".to_owned() } else { lag.to_string() };
            let at = position.unwrap_or_else(|| "the first copy is not complete".to_owned());
            let behind = report.behind.map(|it| format!("  {:.1} s behind", it.as_secs_f64()));
            let line = format!("{what}  {state}  lag {lag}  heard {silent} s ago  at {at}");
            context.out.text(&(line + &behind.unwrap_or_default()))?;
        }
    }
    if lacks_space && !context.out.is_json() {
        context.out.text(STANDBY_FULL)?;
    }
    Ok(())
}

fn topic(name: String) -> String {
    What::Topic(name).to_string()
}

/// The failure of a command with several steps, of which some may have been taken.
fn unfinished(error: MirrorError) -> Failure {
    if matches!(error, MirrorError::Kv(_) | MirrorError::Log(_) | MirrorError::Policy(_)) {
        Failure::from(error).next("the mirror may have stopped; run this command again")
    } else {
        error.into()
    }
}

impl From<MirrorError> for Failure {
    fn from(error: MirrorError) -> Self {
        if let MirrorError::Kv(cause) = &error {
            return Self::from_code(cause.code(), cause.effect(), cause);
        }
        if let MirrorError::Log(cause) = &error {
            return Self::from_code(cause.code(), cause.effect(), cause);
        }
        if let MirrorError::SourceMissing(_) = error {
            return Self::from_code(ErrorCode::TopicUnknown, Effect::None, &error).next(
                "check --from and --topic, or create the topic there; the target is unchanged",
            );
        }
        let failure = Self::from_error(Exit::Refused, &error);
        if let MirrorError::Ended(_) = error {
            failure.next(
                "leave it stopped; --replace begins again, and sets aside what was written since",
            )
        } else if let MirrorError::Incomplete = error {
            failure.adding("nothing was changed").next("wait until `zmesh mirror status` shows `following`; if the source is lost, restore a backup into another cluster, or take the fragment with `zmesh mirror promote --all --force`")
        } else if let MirrorError::InUse(_) = error {
            failure.next("if `zmesh mirror status` shows it as promoted, leave this mirror stopped; --replace sets the target's data aside")
        } else if let MirrorError::Indexed(_) = error {
            failure.next("copy the whole cluster with `zmesh mirror --all`")
        } else if let MirrorError::NotAdministrator(_) = error {
            failure.next("pass the admin.token of both clusters, with --from-token-file and --join-token-file; an existing copy is adopted")
        } else if let MirrorError::NothingSetAside(_) = error {
            failure.next("to stop a mirror and keep its copy, run `zmesh mirror promote`")
        } else if let MirrorError::OtherSource { .. } = error {
            failure.next(
                "if this source is correct, pass --replace to set the copy aside and begin again",
            )
        } else if let MirrorError::Promoted { .. } = error {
            failure.next("nothing was changed; to undo anyway, run `zmesh dump`, then pass --force")
        } else if let MirrorError::Unconfirmed(_) = error {
            failure.next("first run `zmesh mirror undo` to bring it back, or `zmesh mirror promote` to give it up")
        } else if let MirrorError::Unfit(_) = error {
            failure.next("give the target the source's settings, and run this command again")
        } else if let MirrorError::SameCluster(_) = error {
            failure.next("name the source with --from and the target with --connect")
        } else if let MirrorError::SourceEmpty(_) = error {
            failure.next("check --from, --topic and --prefix; nothing was changed")
        } else if let MirrorError::Reversed(_) = error {
            failure.next("check --from and --connect; to fail back, first run `zmesh mirror promote` on the source")
        } else if let MirrorError::Overlaps(_) = error {
            failure
                .next("choose another prefix, or first run `zmesh mirror promote` for that mirror")
        } else {
            failure
        }
    }
}
