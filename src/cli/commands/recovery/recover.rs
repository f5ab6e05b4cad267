//! `zmesh recover`: creates a new cluster from one member's data after a majority of members is
//! permanently lost.
//!
//! That member may lack acknowledged writes, so recovery always requires confirmation. The old
//! directories are left unchanged, and their members cannot join the new cluster. No node starts on
//! the new directory until every service has been recovered.

use std::fs;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::json;
use zmesh::ErrorCode;
use zmesh::kv::{self, KvMachine};
use zmesh_base::SmallMap;
use zmesh_client::service::Service;
use zmesh_log::LogMachine;
use zmesh_member::new_raft_id;
use zmesh_replica::{RecoverError, Recovered, Report, Sessions, recover};
use zmesh_server::host::{GROUPS_FILE, RECOVERY_DIR};
use zmesh_storage::wal::{self, Disk, OpenMode, RealDisk};

use super::{check, credentials};
use crate::cli::Context;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::terminal;

/// The suggested next step when writing the new directory has failed.
const RETRY: &str =
    "the old directories are unchanged: fix the cause, and retry with a new directory as --to";

/// Arguments of `zmesh recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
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
struct SurvivingDirectory {
    dir: PathBuf,
    replicas: SmallMap<String, Report>,
}

/// Runs `zmesh recover`.
pub(crate) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let mut candidates = Vec::new();
    for dir in &args.dirs {
        candidates.push(inspect(&disk, dir)?);
    }
    require_one_cluster(&candidates)?;
    check_target(&args.to, &args.dirs)?;
    let best = choose(candidates)?;
    let services = best.replicas.iter().map(|(name, report)| Ok((known(name, report)?, report)));
    let services: Vec<_> = services.collect::<Result<_, Failure>>()?;
    confirm(args, &best)?;
    // Print only at the end, so that a closed standard output cannot stop the recovery halfway.
    let written = write(&disk, &best.dir, &services, &args.to)?;
    crate::cli::process::give_to_owner_of(&best.dir, &args.to);
    if best.dir.join(zmesh_node::access::POLICY_FILE).exists() {
        tracing::warn!(
            "this member may have missed revocations: compare `zmesh access list` with your records"
        );
    }
    for (service, recovered) in written {
        print(service.name(), &recovered, context)?;
    }
    for service in empty_groups(&best) {
        print_empty(service, context)?;
    }
    let node = best.replicas.values().find_map(|report| report.node.clone());
    let node = node.map_or_else(|| "NAME".to_owned(), |node| node.to_string());
    if context.out.is_json() {
        Ok(())
    } else {
        context.out.text(&format!(
            "start it: zmesh serve --id {node} --data-dir {}; other nodes can then join as new \
             members",
            args.to.display()
        ))
    }
}

/// Fails if the directories belong to different clusters, whose terms and indexes say nothing about
/// which is newer.
fn require_one_cluster(candidates: &[SurvivingDirectory]) -> Result<(), Failure> {
    let mut seen = SmallMap::new();
    for (service, report) in candidates.iter().flat_map(|candidate| &candidate.replicas) {
        let Some(cluster) = report.cluster else { continue };
        let (first, dir) = *seen.entry(service).or_insert((cluster, &report.dir));
        if first != cluster {
            let one = dir.display();
            let other = report.dir.display();
            let message = format!("{one} and {other} belong to different clusters");
            return Err(Failure::new(Exit::Usage, message)
                .adding("nothing was written")
                .next("compare them with `zmesh check`, and pass only those of one cluster"));
        }
    }
    Ok(())
}

/// Fails if `to` holds a node's data, or is inside one of the old directories. Other files, such as
/// keys or `lost+found`, are left alone.
fn check_target(to: &Path, dirs: &[PathBuf]) -> Result<(), Failure> {
    let refuse = |problem: String| {
        let message = format!("{} {problem}; nothing was written", to.display());
        Err(Failure::new(Exit::Usage, message).next("choose another directory with --to"))
    };
    // A missing directory is located by its nearest existing ancestor.
    let absolute = std::path::absolute(to).unwrap_or_else(|_| to.to_path_buf());
    let real = absolute.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
    if let Some(dir) =
        dirs.iter().find(|dir| dir.canonicalize().is_ok_and(|it| real.starts_with(it)))
    {
        return refuse(format!("is within the old directory {}", dir.display()));
    }
    let is_used = |path: &Path| match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_some(),
        Err(_) => path.symlink_metadata().is_ok(),
    };
    let services = Service::all(zmesh_commands::log::GROUPS_MAX).map(Service::name);
    let mut names = services.chain([GROUPS_FILE, "meta"]);
    let used = names.find(|name| is_used(&to.join(name)));
    match used.or_else(|| to.join(RECOVERY_DIR).exists().then_some(RECOVERY_DIR)) {
        Some(name) => refuse(format!("is not empty: it contains {name}")),
        None => Ok(()),
    }
}

/// Recovers all services into a subdirectory of `to`, and then moves them into place.
fn write(
    disk: &Arc<dyn Disk>,
    from: &Path,
    services: &[(Service, &Report)],
    to: &Path,
) -> Result<Vec<(Service, Recovered)>, Failure> {
    let failed = |error: io::Error| {
        Failure::new(Exit::Refused, format!("cannot write to {}: {error}", to.display()))
            .next(RETRY)
    };
    let draft = to.join(RECOVERY_DIR);
    // Creating the draft fails if it exists, so it never belongs to a concurrent recovery.
    disk.create_dir(to).and_then(|()| fs::create_dir(&draft)).map_err(failed)?;
    let build = || {
        disk.sync_dir(to).map_err(failed)?;
        let mut all = Vec::new();
        for (service, report) in services {
            let replica = draft.join(service.name());
            all.push((*service, recover_service(disk, *service, &report.dir, &replica)?));
        }
        credentials::carry_over(from, to).map_err(failed)?;
        Ok::<_, Failure>(all)
    };
    // If the draft cannot be removed, it keeps nodes from starting there.
    let all = build().inspect_err(|_| drop(fs::remove_dir_all(&draft)))?;
    let publish = || {
        for (service, _) in services {
            fs::rename(draft.join(service.name()), to.join(service.name()))?;
        }
        copy_group_count(disk.as_ref(), from, to)?;
        disk.sync_dir(to)?;
        fs::remove_dir(&draft)?;
        disk.sync_dir(to)
    };
    publish().map_err(failed)?;
    Ok(all)
}

/// Copies and syncs the file that records the log's number of Raft groups. With a different number,
/// topics would be looked up in the wrong Raft group.
fn copy_group_count(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    let groups = match fs::read(from.join(GROUPS_FILE)) {
        // The directory of a single replica has no such file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read?,
    };
    let file = disk.open(&to.join(GROUPS_FILE), OpenMode::CreateNew)?;
    file.write_at(&groups, 0)?;
    file.sync_data()
}

/// Returns the log's Raft groups that are configured but have no data in the directory. They start
/// empty.
fn empty_groups(best: &SurvivingDirectory) -> Vec<&'static str> {
    let groups = fs::read_to_string(best.dir.join(GROUPS_FILE)).unwrap_or_default();
    let groups = groups.trim().parse::<u16>().unwrap_or(0).min(zmesh_commands::log::GROUPS_MAX);
    (0..groups)
        .map(zmesh_commands::log::service)
        .filter(|it| !best.replicas.contains_key(*it))
        .collect()
}

fn print_empty(service: &str, context: &Context) -> Result<(), Failure> {
    if context.out.is_json() {
        context.out.json(&json!({ "service": service, "index": null }))
    } else {
        context.out.text(&format!("{service}: no data found, starting empty"))
    }
}

fn inspect(disk: &Arc<dyn Disk>, dir: &Path) -> Result<SurvivingDirectory, Failure> {
    let mut replicas = SmallMap::new();
    let reports = check::reports(disk, dir)?;
    check::require_one_node(dir, &reports)?;
    for report in reports {
        if let Some((file, offset, reason)) = report.damages().next() {
            let message = format!("{} is damaged at byte {offset}: {reason}", file.file.display());
            return Err(Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message).next(
                "use the directory of another member, or list the repair options: zmesh repair",
            ));
        }
        let service = match report.dir.strip_prefix(dir).ok().and_then(Path::file_name) {
            Some(name) => name.to_string_lossy().into_owned(),
            None => single_replica(dir)?.to_owned(),
        };
        replicas.insert(service, report);
    }
    Ok(SurvivingDirectory { dir: dir.to_path_buf(), replicas })
}

/// Returns the service of a replica whose own directory was given. Only the store can be recovered
/// on its own.
fn single_replica(dir: &Path) -> Result<&'static str, Failure> {
    let real = dir.canonicalize().unwrap_or_else(|_| dir.to_path_buf());
    let node = real.parent().unwrap_or(dir);
    let name = real.file_name().and_then(|name| name.to_str());
    if let Some(Service::Log(_)) = name.and_then(Service::named) {
        let message =
            format!("{} is one Raft group of the log; nothing was written", dir.display());
        return Err(Failure::new(Exit::Usage, message)
            .next(format!("specify the node's data directory: {}", node.display())));
    }
    if node.join(zmesh_commands::log::service(0)).exists() {
        let dir = dir.display();
        let node = node.display();
        tracing::warn!("{dir} has only the keys: to recover the topics too, specify {node}");
    }
    Ok(kv::SERVICE)
}

/// Returns the directory that is at least as up to date as all others for every service.
fn choose(candidates: Vec<SurvivingDirectory>) -> Result<SurvivingDirectory, Failure> {
    let last = |candidate: &SurvivingDirectory, service: &str| {
        let report = candidate.replicas.get(service);
        report.map_or((0, 0), |report| (report.last_term, report.last_index))
    };
    let is_most_recent = |candidate: &SurvivingDirectory| {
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
fn confirm(args: &Args, best: &SurvivingDirectory) -> Result<(), Failure> {
    if args.yes {
        return Ok(());
    }
    let refused = || {
        Failure::new(Exit::Usage, "not confirmed; nothing was done")
            .next("use --yes to skip the prompt")
    };
    if !io::stdin().is_terminal() || !terminal::stderr().is_terminal() {
        return Err(refused());
    }
    let question = format!(
        "Create a new cluster from {}? Data that only other members have will be lost. [y/N] ",
        best.dir.display()
    );
    let mut stderr = terminal::stderr();
    let asked = write!(stderr, "{question}").and_then(|()| stderr.flush());
    let mut answer = String::new();
    let answered = asked.and_then(|()| io::stdin().lock().read_line(&mut answer));
    if answered.is_ok() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        Ok(())
    } else {
        Err(refused())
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
    let options = wal::Options::default();
    let raft_id = new_raft_id();
    let recovered = match service {
        Service::Store => {
            recover(disk, from, to, options, raft_id, Sessions::new(KvMachine::new()))
        }
        Service::Log(_) => {
            recover(disk, from, to, options, raft_id, Sessions::new(LogMachine::new()))
        }
    };
    recovered.map_err(Failure::from)
}

fn print(service: &str, recovered: &Recovered, context: &Context) -> Result<(), Failure> {
    let Recovered { cluster, index, uncertain } = recovered;
    if context.out.is_json() {
        context.out.json(&json!({
            "service": service, "cluster": cluster, "index": index, "uncertain": uncertain,
        }))
    } else {
        context.out.text(&format!(
            "{service}: {index} entries, {uncertain} of which were not known to be committed; the \
             new cluster is {cluster}"
        ))
    }
}

impl From<RecoverError> for Failure {
    fn from(error: RecoverError) -> Self {
        Self::from_error(Exit::Refused, &error).next(RETRY)
    }
}
