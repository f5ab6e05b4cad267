//! `zmesh recover`: creates a new cluster from one member's data after a majority of members is
//! permanently lost.
//!
//! That member may lack acknowledged writes, so recovery always requires confirmation. The old
//! directories are left unchanged, and their members cannot join the new cluster.

use std::collections::BTreeMap;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::json;
use zmesh::ErrorCode;
use zmesh::host::GROUPS_FILE;
use zmesh::kv::{self, KvMachine};
use zmesh::log::{self, LogMachine};
use zmesh::replica::{RecoverError, Recovered, Report, Sessions, new_raft_id, recover, verify};
use zmesh::wal::{self, Disk, OpenMode, RealDisk};
use zmesh_node::service::Service;

use super::failure::{Exit, Failure};
use super::{Context, check, keyring};

/// Arguments of `zmesh recover`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Data directories of the surviving members; the most up-to-date one is used.
    #[arg(required = true)]
    dirs: Vec<PathBuf>,
    /// New data directory; it must be empty or not exist.
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Confirm that the other members are permanently lost, along with any data that only they had.
    #[arg(long, required = true)]
    force: bool,
    /// Do not prompt for confirmation.
    #[arg(long)]
    yes: bool,
}

/// One data directory and its replicas, by service name.
struct Candidate {
    dir: PathBuf,
    replicas: BTreeMap<String, Report>,
}

/// Runs `zmesh recover`.
pub(super) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let mut candidates = Vec::new();
    for dir in &args.dirs {
        candidates.push(inspect(&disk, dir)?);
    }
    let best = choose(candidates)?;
    let services = best.replicas.iter().map(|(name, report)| Ok((known(name, report)?, report)));
    let services: Vec<_> = services.collect::<Result<_, Failure>>()?;
    confirm(args, &best)?;
    for (service, report) in services {
        let to = args.to.join(service.name());
        let recovered = recover_service(&disk, service, &report.dir, &to)?;
        print(service.name(), &recovered, context)?;
    }
    for service in empty_groups(&best) {
        print_empty(service, context)?;
    }
    copy_group_count(disk.as_ref(), &best.dir, &args.to)?;
    keyring::carry_over(&best.dir, &args.to)?;
    let node = best.replicas.values().find_map(|report| report.node.clone());
    let node = node.map_or_else(|| "NAME".to_owned(), |node| node.to_string());
    match context.out.is_json() {
        true => Ok(()),
        false => context.out.text(&format!(
            "start it: zmesh serve --id {node} --data-dir {}; other nodes can then join as new \
             members",
            args.to.display()
        )),
    }
}

/// Durably copies the file that records the log's number of Raft groups. With a different number,
/// topics would be looked up in the wrong Raft group.
fn copy_group_count(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), Failure> {
    let (from, file) = (from.join(GROUPS_FILE), to.join(GROUPS_FILE));
    let copy = || {
        let groups = match std::fs::read(&from) {
            Ok(groups) => groups,
            // The directory of a single replica has no such file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        };
        let file = disk.open(&file, OpenMode::CreateEmpty)?;
        file.write_at(&groups, 0)?;
        file.sync_data()?;
        disk.sync_dir(to)
    };
    copy().map_err(|error| {
        Failure::new(Exit::Refused, format!("cannot copy {}: {error}", from.display()))
    })
}

/// Returns the log's Raft groups that are configured but have no data in the directory. They start
/// empty.
fn empty_groups(best: &Candidate) -> Vec<&'static str> {
    let groups = std::fs::read_to_string(best.dir.join(GROUPS_FILE)).unwrap_or_default();
    let groups = groups.trim().parse::<u16>().unwrap_or(0).min(log::GROUPS_MAX);
    (0..groups).map(log::service).filter(|it| !best.replicas.contains_key(*it)).collect()
}

fn print_empty(service: &str, context: &Context) -> Result<(), Failure> {
    match context.out.is_json() {
        true => context.out.json(&json!({ "service": service, "index": null })),
        false => context.out.text(&format!("{service}: no data found, starting empty")),
    }
}

fn inspect(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Candidate, Failure> {
    let mut replicas = BTreeMap::new();
    for replica in check::replicas(dir)? {
        let report = verify(disk, &replica)?;
        if let Some((file, offset, reason)) = report.damages().next() {
            let message = format!("{} is damaged at byte {offset}: {reason}", file.file.display());
            return Err(Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message).next(
                "use the directory of another member, or list the repair options: zmesh repair",
            ));
        }
        let service = replica.strip_prefix(dir).ok().and_then(Path::file_name);
        let service = service.map(|name| name.to_string_lossy().into_owned());
        // The argument may also be the directory of a single replica.
        let service = service.unwrap_or_else(|| kv::SERVICE.to_owned());
        replicas.insert(service, report);
    }
    Ok(Candidate { dir: dir.to_path_buf(), replicas })
}

/// Returns the directory that is at least as up to date as all others for every service.
fn choose(candidates: Vec<Candidate>) -> Result<Candidate, Failure> {
    let last = |candidate: &Candidate, service: &str| {
        let report = candidate.replicas.get(service);
        report.map_or((0, 0), |report| (report.last_term, report.last_index))
    };
    let is_most_recent = |candidate: &Candidate| {
        candidates.iter().all(|other| {
            let mut services = other.replicas.keys();
            services.all(|service| last(candidate, service) >= last(other, service))
        })
    };
    let best = candidates.iter().position(is_most_recent);
    let Some(best) = best else {
        let message = "no directory is the most up to date for every service";
        return Err(Failure::new(Exit::Refused, message)
            .next("compare them with `zmesh check`, and pass only the one to recover from"));
    };
    if let Some(empty) = candidates[best].replicas.values().find(|it| it.cluster.is_none()) {
        let message =
            format!("{} has not received its data from the other members yet", empty.dir.display());
        return Err(
            Failure::new(Exit::Refused, message).next("use the directory of another member")
        );
    }
    let mut candidates = candidates;
    Ok(candidates.swap_remove(best))
}

/// Prompts for confirmation on a terminal; otherwise requires `--yes`.
fn confirm(args: &Args, best: &Candidate) -> Result<(), Failure> {
    if args.yes {
        return Ok(());
    }
    let refused = || {
        Failure::new(Exit::Usage, "not confirmed; nothing was done")
            .next("use --yes to skip the prompt")
    };
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(refused());
    }
    let question = format!(
        "Create a new cluster from {}? Data that only other members have will be lost. [y/N] ",
        best.dir.display()
    );
    let mut stderr = io::stderr().lock();
    let asked = write!(stderr, "{question}").and_then(|()| stderr.flush());
    let mut answer = String::new();
    let answered = asked.and_then(|()| io::stdin().lock().read_line(&mut answer));
    match answered.is_ok() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        true => Ok(()),
        false => Err(refused()),
    }
}

/// Looks up a service by name. Recovery needs the service's state machine to replay the Raft log.
fn known(name: &str, report: &Report) -> Result<Service, Failure> {
    Service::named(name).ok_or_else(|| {
        let message = format!("{} belongs to no service of this binary", report.dir.display());
        Failure::new(Exit::Refused, message)
            .next("nothing was written; move it out of the data directory")
    })
}

fn recover_service(
    disk: &Arc<dyn Disk>,
    service: Service,
    from: &Path,
    to: &Path,
) -> Result<Recovered, Failure> {
    let (options, raft_id) = (wal::Options::default(), new_raft_id());
    let recovered = match service {
        Service::Store => {
            recover(disk, (from, to), options, raft_id, Sessions::new(KvMachine::new()))
        }
        Service::Log(_) => {
            recover(disk, (from, to), options, raft_id, Sessions::new(LogMachine::new()))
        }
    };
    recovered.map_err(Failure::from)
}

fn print(service: &str, recovered: &Recovered, context: &Context) -> Result<(), Failure> {
    let Recovered { cluster, index, uncertain } = recovered;
    match context.out.is_json() {
        true => context.out.json(&json!({
            "service": service, "cluster": cluster, "index": index, "uncertain": uncertain,
        })),
        false => context.out.text(&format!(
            "{service}: {index} entries, {uncertain} of which were not known to be committed; the \
             new cluster is {cluster}"
        )),
    }
}

impl From<RecoverError> for Failure {
    fn from(error: RecoverError) -> Self {
        if let RecoverError::NotEmpty { .. } = error {
            return Self::from_error(Exit::Usage, &error)
                .next("choose another directory with --to");
        }
        Self::from_error(Exit::Refused, &error)
            .next("empty the new directory before retrying; the old ones are unchanged")
    }
}
