//! `zmesh repair`: plans and applies repairs to a damaged data directory.
//!
//! Without `--apply` nothing is changed. Nothing is ever deleted: damaged files are quarantined
//! under a name that ends in `.damaged-N`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::json;
use zmesh::host::GROUPS_FILE;
use zmesh::replica::{
    Action, RepairError, Report, VerifyError, apply_repair, may_rejoin, name_aside, plan_repair,
    prepare_rejoin, verify,
};
use zmesh::wal::{Disk, DiskLock, RealDisk};
use zmesh::{ErrorCode, NodeId};

use super::failure::{Exit, Failure};
use super::{Context, check, keyring};

/// Arguments of `zmesh repair`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Data directory of a stopped node.
    dir: PathBuf,
    /// Apply the repairs; without this flag they are only listed.
    #[arg(long)]
    apply: bool,
    /// Truncate the WAL at the damage, if that is past everything known to be committed and synced.
    /// May lose acknowledged entries: use only in a single-node cluster.
    #[arg(long, conflicts_with = "rejoin")]
    cut_unsynced: bool,
    /// Quarantine the whole directory, so that on its next start the node rejoins and gets all data
    /// from the other members.
    #[arg(long)]
    rejoin: bool,
    /// Rejoin even if all files are intact. Use this if the directory or a file in it was restored
    /// from a backup or machine image and lacks writes that the node acknowledged later, or if its
    /// state has diverged. Such a node must not vote again under its old identity.
    #[arg(long, requires = "rejoin")]
    even_if_sound: bool,
}

/// Runs `zmesh repair`.
pub(super) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let mut reports = Vec::new();
    for dir in check::replicas(&args.dir)? {
        reports.push(verify(&disk, &dir)?);
    }
    if reports.iter().all(|report| report.sound) && !args.even_if_sound {
        let nothing = format!("{}: sound; nothing to do", args.dir.display());
        return match context.out.is_json() {
            true => context.out.json(&json!({ "dir": args.dir, "sound": true, "actions": [] })),
            false => context.out.text(&nothing),
        };
    }
    match args.rejoin {
        true => rejoin(args, &disk, &reports, context),
        false => repair(args, &disk, &reports, context),
    }
}

/// Repairs each replica in turn.
fn repair(
    args: &Args,
    disk: &Arc<dyn Disk>,
    reports: &[Report],
    context: &Context,
) -> Result<(), Failure> {
    let (mut possible, mut sound) = (0, true);
    for report in reports {
        let actions = plan_repair(disk, report, args.cut_unsynced)?;
        possible += actions.iter().filter(|action| action.is_possible()).count();
        let after = match args.apply {
            true => apply_repair(disk, &report.dir, &actions)?.sound,
            false => report.sound,
        };
        sound &= after;
        print(report, &actions, after, args.apply, context)?;
    }
    if sound {
        return Ok(());
    }
    let shown = args.dir.display();
    let failure = |message: String| Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message);
    if !args.apply && possible > 0 {
        return Err(failure(format!("{shown} is damaged; nothing was changed"))
            .next("to perform the steps above, run the command again with --apply"));
    }
    Err(failure(format!("{shown} cannot be repaired locally"))
        .next(format!("if other members are up, rejoin: zmesh repair {shown} --rejoin --apply")))
}

fn print(
    report: &Report,
    actions: &[Action],
    sound: bool,
    applied: bool,
    context: &Context,
) -> Result<(), Failure> {
    if context.out.is_json() {
        let record = json!({
            "dir": report.dir, "applied": applied, "sound": sound, "actions": actions,
        });
        return context.out.json(&record);
    }
    let would = if applied { "" } else { "would " };
    for action in actions {
        context.out.text(&match action {
            Action::Aside { file, to, reason } => {
                let (file, to) = (file.display(), to.display());
                format!("{would}rename {file} to {to}: {reason}")
            }
            Action::Cut { file, offset, copy, reason } => {
                let (file, copy) = (file.display(), copy.display());
                format!("{would}copy {file} to {copy}, and truncate it at byte {offset}: {reason}")
            }
            Action::Hopeless { file, reason } => {
                format!("cannot repair {}: {reason}", file.display())
            }
            Action::Rename { file, to } => {
                format!("{would}rename {} back to {}", file.display(), to.display())
            }
        })?;
    }
    if applied {
        let state = if sound { "sound" } else { "NOT SOUND" };
        context.out.text(&format!("{}: {state}", report.dir.display()))?;
    }
    Ok(())
}

/// Quarantines the whole directory, because a node is a member of either all services or none.
fn rejoin(
    args: &Args,
    disk: &Arc<dyn Disk>,
    reports: &[Report],
    context: &Context,
) -> Result<(), Failure> {
    let dir = &args.dir;
    let aside = name_aside(&without_trailing_slash(dir), Path::exists);
    let node = reports.iter().find_map(|report| report.node.clone());
    // The new directory must use the same number of Raft groups for the log.
    let groups = std::fs::read_to_string(dir.join(GROUPS_FILE)).ok();
    let by_itself = reports.iter().all(|report| may_rejoin(disk, &report.dir));
    if args.apply {
        quarantine(dir, &aside, reports)?;
        if by_itself {
            prepare(disk, (&aside, dir), reports)?;
        }
        keyring::carry_over(&aside, dir)?;
    }
    if context.out.is_json() {
        let record = json!({
            "dir": dir, "applied": args.apply, "aside": aside, "node": node, "by_itself": by_itself,
        });
        context.out.json(&record)?;
    } else {
        let would = if args.apply { "" } else { "would " };
        let (from, to) = (dir.display(), aside.display());
        context.out.text(&format!("{would}rename {from} to {to}, and recreate {from}"))?;
        context.out.text(&match by_itself {
            true => "then start the node as before, while the other members are up: it rejoins \
                     and gets all data from them"
                .to_owned(),
            false => steps(node.as_ref(), groups.as_deref().map(str::trim), dir),
        })?;
    }
    match args.apply {
        true => Ok(()),
        false => {
            let message = format!("nothing was changed in {}", dir.display());
            Err(Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message)
                .next("run the command again with --apply"))
        }
    }
}

/// Prepares every replica to rejoin when the node starts on the new directory.
fn prepare(
    disk: &Arc<dyn Disk>,
    (aside, dir): (&Path, &Path),
    reports: &[Report],
) -> Result<(), Failure> {
    let failed = |error: std::io::Error| {
        let (dir, aside) = (dir.display(), aside.display());
        Failure::new(Exit::Refused, format!("cannot write to {dir}: {error}"))
            .next(format!("delete {dir}, rename {aside} back, and run the command again"))
    };
    for report in reports {
        let replica = report.dir.strip_prefix(dir).unwrap_or_else(|_| Path::new(""));
        prepare_rejoin(disk, (&aside.join(replica), &dir.join(replica))).map_err(failed)?;
    }
    let groups = aside.join(GROUPS_FILE);
    if groups.exists() {
        let copy = dir.join(GROUPS_FILE);
        std::fs::copy(&groups, &copy)
            .and_then(|_| std::fs::File::open(&copy)?.sync_all())
            .map_err(failed)?;
    }
    disk.sync_dir(dir).map_err(failed)
}

/// Returns the manual rejoin steps for a node whose identity cannot be read from its directory.
fn steps(node: Option<&NodeId>, groups: Option<&str>, dir: &Path) -> String {
    let node = node.map_or("NODE", NodeId::as_str);
    let groups = groups.map(|groups| format!(" --log-groups {groups}")).unwrap_or_default();
    let dir = dir.display();
    format!(
        "then, while the other members are up:\n  \
         zmesh member remove {node}\n  \
         zmesh serve --id {node} --data-dir {dir} --join --peer ADDRESS{groups}\n  \
         zmesh member add {node} --promote"
    )
}

fn quarantine(dir: &Path, aside: &Path, reports: &[Report]) -> Result<(), Failure> {
    let failed = |error: std::io::Error| {
        let (from, to) = (dir.display(), aside.display());
        Failure::new(Exit::Refused, format!("cannot rename {from} to {to}: {error}"))
            .next("a mount point cannot be renamed: use a subdirectory of it as --data-dir")
    };
    // Hold the locks until the directory is renamed, so that no replica starts on it meanwhile.
    let mut held: Vec<Box<dyn DiskLock>> = Vec::new();
    for report in reports {
        let lock = RealDisk.try_lock(&report.dir.join("lock")).map_err(failed)?;
        let in_use = || VerifyError::InUse { dir: report.dir.clone() };
        held.push(lock.ok_or_else(in_use)?);
    }
    std::fs::rename(dir, aside).map_err(failed)?;
    RealDisk.create_dir(dir).map_err(failed)?;
    let parent = aside.parent().filter(|parent| !parent.as_os_str().is_empty());
    RealDisk.sync_dir(parent.unwrap_or_else(|| Path::new("."))).map_err(failed)
}

/// Strips a trailing slash, so that a suffix can be appended to the name.
fn without_trailing_slash(dir: &Path) -> PathBuf {
    dir.components().collect()
}

impl From<RepairError> for Failure {
    fn from(error: RepairError) -> Self {
        if let RepairError::Verify(error) = error {
            return error.into();
        }
        Self::from_error(Exit::Refused, &error)
            .next("run the command again: completed steps are kept")
    }
}
