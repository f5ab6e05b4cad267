//! `zmesh check`: verifies the integrity of a data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use zmesh::ErrorCode;
use zmesh_replica::{Report, VerifyError, verify};
use zmesh_storage::wal::{Disk, FileKind, FileReport, RealDisk, Verdict};

use super::{compare, credentials};
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Maximum depth at which replica directories are searched for below the given directory.
const DEPTH_MAX: usize = 3;

/// Arguments of `zmesh check`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Data directory of a stopped node. Every file is read; none is modified.
    #[arg(required_unless_present = "online", conflicts_with = "online")]
    dir: Option<PathBuf>,
    /// Compare the state of the running replicas over the network instead.
    #[arg(long)]
    online: bool,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh check`.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    match &args.dir {
        Some(dir) => verify_dir(dir, context),
        None => compare::run(&args.connect, context).await,
    }
}

/// Verifies every replica in a directory.
fn verify_dir(dir: &Path, context: &Context) -> Result<(), Failure> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let reports = reports(&disk, dir)?;
    print(&reports, context)?;
    outcome(&reports, dir)?;
    credentials::verify(dir)
}

/// Verifies every replica in `dir`, and returns the reports sorted by directory.
pub(crate) fn reports(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Vec<Report>, Failure> {
    replicas(dir)?.iter().map(|replica| Ok(verify(disk, replica)?)).collect()
}

/// Fails unless `dir` is the data directory of one node or the directory of one replica, as opposed
/// to a directory that merely contains some.
pub(crate) fn require_one_node(dir: &Path, reports: &[Report]) -> Result<(), Failure> {
    let refuse = |problem: String, next: String| {
        let message = format!("{} is not the data directory of one node: {problem}", dir.display());
        Err(Failure::new(Exit::Usage, message).adding("nothing was changed").next(next))
    };
    let mut parents = reports.iter().filter(|it| it.dir != dir).filter_map(|it| it.dir.parent());
    if let Some(inner) = parents.find(|parent| *parent != dir) {
        let inner = inner.display();
        let next = format!("specify the --data-dir of a node, such as {inner}");
        return refuse(format!("it contains the data directory {inner}"), next);
    }
    let mut nodes = reports.iter().filter_map(|report| report.node.as_ref());
    let first = nodes.next();
    match first.zip(nodes.find(|node| Some(*node) != first)) {
        Some((one, other)) => refuse(
            format!("it has replicas of {one} and of {other}"),
            format!("list them: zmesh check {}", dir.display()),
        ),
        None => Ok(()),
    }
}

/// Returns the replica directories in `dir`, including `dir` itself, sorted by name.
fn replicas(dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut found = Vec::new();
    collect(dir, DEPTH_MAX, &mut found).map_err(|error| {
        Failure::new(Exit::Usage, format!("cannot read {}: {error}", dir.display()))
    })?;
    if found.is_empty() {
        return Err(VerifyError::NothingThere { dir: dir.to_path_buf() }.into());
    }
    Ok(found)
}

fn collect(dir: &Path, depth: usize, found: &mut Vec<PathBuf>) -> std::io::Result<()> {
    let mut inner = Vec::new();
    let mut is_replica = false;
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let extension = path.extension().unwrap_or_default();
        if path.is_dir() {
            // A quarantined directory is only checked when it is named explicitly. A mount point
            // has one that only root can read.
            if !is_quarantined(&path) && !path.ends_with("lost+found") {
                inner.push(path);
            }
        } else {
            let known = extension == "wal" || extension == "snapshot";
            // A rejoining replica may contain only the rejoin marker.
            let is_known = |name: &std::ffi::OsStr| name == "meta" || name == "rejoin";
            is_replica |= known || path.file_name().is_some_and(is_known);
        }
    }
    if is_replica {
        found.push(dir.to_path_buf());
    }
    inner.sort();
    match depth {
        0 => Ok(()),
        _ => inner.iter().try_for_each(|dir| collect(dir, depth - 1, found)),
    }
}

/// Whether `zmesh repair` has quarantined this path.
fn is_quarantined(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().contains(".damaged-"))
}

fn print(reports: &[Report], context: &Context) -> Result<(), Failure> {
    if context.out.is_json() {
        return reports.iter().try_for_each(|report| context.out.json(report));
    }
    let rows = reports.iter().flat_map(|report| &report.files).map(|file| Row { file });
    let rows: Vec<_> = rows.collect();
    context.out.table_or_json(&rows)?;
    reports.iter().try_for_each(|report| context.out.text(&summary(report)))
}

fn summary(report: &Report) -> String {
    let state = if report.sound { "sound" } else { "NOT SOUND" };
    let dir = report.dir.display();
    let (Some(node), Some(raft_id), Some(cluster)) =
        (&report.node, &report.raft_id, &report.cluster)
    else {
        return format!("{dir}: {state}");
    };
    format!(
        "{dir}: {state}; node {node}, directory {raft_id}, cluster {cluster}, term {}, entries {} \
         to {}, committed at least {}",
        report.term, report.first_index, report.last_index, report.commit
    )
}

/// Fails if a file is damaged or cannot be verified, so that the exit code reflects the result.
fn outcome(reports: &[Report], dir: &Path) -> Result<(), Failure> {
    let damages: Vec<_> = reports.iter().flat_map(Report::damages).collect();
    if let Some((file, offset, reason)) = damages.first() {
        let count = match damages.len() {
            1 => String::new(),
            more => format!("; {} more", more - 1),
        };
        let message =
            format!("{} is damaged at byte {offset}: {reason}{count}", file.file.display());
        return Err(Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message)
            .next(format!("list the repair options: zmesh repair {}", dir.display())));
    }
    unverifiable(reports).map_or(Ok(()), |message| Err(Failure::new(Exit::Refused, message)))
}

/// Describes the first file that could not be verified, if there is one.
pub(crate) fn unverifiable(reports: &[Report]) -> Option<String> {
    let mut files = reports.iter().filter(|report| !report.sound).flat_map(|it| &it.files);
    files.find_map(|file| match &file.verdict {
        Verdict::Unknown { reason } => {
            Some(format!("{} cannot be verified: {reason}", file.file.display()))
        }
        Verdict::Damaged { .. } | Verdict::Harmless { .. } | Verdict::Sound => None,
    })
}

/// One file in the table.
#[derive(Serialize)]
struct Row<'a> {
    #[serde(flatten)]
    file: &'a FileReport,
}

impl TableRow for Row<'_> {
    const COLUMNS: &'static [&'static str] = &["file", "kind", "bytes", "content", "verdict"];

    fn cells(&self) -> Vec<String> {
        let FileReport { file, kind, bytes, content, verdict } = self.file;
        let kind = match kind {
            FileKind::Metadata => "metadata",
            FileKind::Other => "other",
            FileKind::Segment => "segment",
            FileKind::Snapshot => "snapshot",
        };
        let verdict = match verdict {
            Verdict::Damaged { offset, reason } => format!("DAMAGED at byte {offset}: {reason}"),
            Verdict::Harmless { offset: 0, reason } => format!("harmless: {reason}"),
            Verdict::Harmless { offset, reason } => format!("harmless at byte {offset}: {reason}"),
            Verdict::Sound => "sound".to_owned(),
            Verdict::Unknown { reason } => format!("UNKNOWN: {reason}"),
        };
        let name = file.display().to_string();
        vec![name, kind.to_owned(), bytes.to_string(), content.clone(), verdict]
    }
}

impl From<VerifyError> for Failure {
    fn from(error: VerifyError) -> Self {
        let failure = |exit| Self::from_error(exit, &error);
        if let VerifyError::InUse { .. } = error {
            return failure(Exit::Refused).next(
                "stop the node first, or compare the running replicas: zmesh check --online",
            );
        }
        if let VerifyError::NothingThere { .. } = error {
            return failure(Exit::Refused).next("specify the --data-dir of a node");
        }
        failure(Exit::Refused)
    }
}
