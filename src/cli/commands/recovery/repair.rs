//! `zmesh repair`: plans and applies repairs to a damaged data directory.
//!
//! Without `--apply` nothing is changed. Nothing is ever deleted: damaged files are quarantined
//! under a name that ends in `.damaged-N`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::json;
use zmesh::ErrorCode;
use zmesh_replica::{Action, RepairError, Report, apply_repair, plan_repair};
use zmesh_storage::wal::{Disk, RealDisk};

use super::{check, credentials};
use crate::cli::Context;
use crate::cli::output::failure::{Exit, Failure};

mod rejoin;

/// Arguments of `zmesh repair`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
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
    /// from the other members. Refused for the only voter of a cluster.
    #[arg(long)]
    rejoin: bool,
    /// Rejoin even if all files are intact. Use this if the directory or a file in it was restored
    /// from a backup or machine image and lacks writes that the node acknowledged later, or if its
    /// state has diverged. Such a node must not vote again under its old identity.
    #[arg(long, requires = "rejoin")]
    even_if_sound: bool,
}

/// Runs `zmesh repair`.
pub(crate) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let reports = check::reports(&disk, &args.dir)?;
    if reports.iter().all(|report| report.sound) && !args.even_if_sound {
        credentials::verify(&args.dir)?;
        let nothing = format!("{}: sound; nothing to do", args.dir.display());
        return if context.out.is_json() {
            context.out.json(&json!({ "dir": args.dir, "sound": true, "actions": [] }))
        } else {
            context.out.text(&nothing)
        };
    }
    if args.rejoin {
        rejoin::run(&args.dir, args.apply, &disk, &reports, context)
    } else {
        let repaired = repair(args, &disk, &reports, context);
        if args.apply {
            crate::cli::process::give_to_owner_of(&args.dir, &args.dir);
        }
        repaired.and_then(|()| credentials::verify(&args.dir))
    }
}

/// Plans the repair of all replicas, applies the plans, and then prints them.
fn repair(
    args: &Args,
    disk: &Arc<dyn Disk>,
    reports: &[Report],
    context: &Context,
) -> Result<(), Failure> {
    let plans = reports.iter().map(|report| plan_repair(disk, report, args.cut_unsynced));
    let plans = plans.collect::<Result<Vec<_>, _>>()?;
    // A closed standard output must neither stop the repair halfway nor hide its failure.
    let mut sound = true;
    let mut printed = Ok(());
    for (report, actions) in reports.iter().zip(&plans) {
        let after =
            if args.apply { apply_repair(disk, &report.dir, actions)?.sound } else { report.sound };
        sound &= after;
        printed = printed.and_then(|()| print(report, actions, after, args.apply, context));
    }
    if sound {
        return printed;
    }
    let shown = args.dir.display();
    let failure = |message: String| Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message);
    if !args.apply && plans.iter().flatten().any(Action::is_possible) {
        return Err(failure(format!("{shown} is damaged; nothing was changed"))
            .next("to perform the steps above, run the command again with --apply"));
    }
    let failure = failure(format!("{shown} cannot be repaired locally"));
    let is_damaged = reports.iter().any(|report| report.damages().next().is_some());
    Err(match check::unverifiable(reports).filter(|_| !is_damaged) {
        Some(problem) => failure.adding(&problem).next(
            "no damage was found: check the file's permissions and origin, and use the version \
             that wrote it",
        ),
        None => failure.next(last_resort(disk, &args.dir, reports)),
    })
}

/// Suggests a step for damage that cannot be repaired locally. It is a rejoin only if that would be
/// accepted.
fn last_resort(disk: &Arc<dyn Disk>, dir: &Path, reports: &[Report]) -> String {
    if check::require_one_node(dir, reports).is_err() {
        return "run the command again with the --data-dir of the damaged node".to_owned();
    }
    match rejoin::Voters::of(disk, reports) {
        rejoin::Voters::Only => format!("this is the only voter: {}", rejoin::RESTORE),
        rejoin::Voters::Two => format!("this is one of two voters: {}", rejoin::RECOVER),
        rejoin::Voters::Other => format!(
            "if other members are up, rejoin: zmesh repair {} --rejoin --apply",
            dir.display()
        ),
    }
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
                let file = file.display();
                let to = to.display();
                format!("{would}rename {file} to {to}: {reason}")
            }
            Action::Cut { file, offset, copy, reason } => {
                let file = file.display();
                let copy = copy.display();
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

impl From<RepairError> for Failure {
    fn from(error: RepairError) -> Self {
        if let RepairError::Verify(error) = error {
            return error.into();
        }
        Self::from_error(Exit::Refused, &error)
            .next("run the command again: completed steps are kept")
    }
}
