//! `zmesh repair --rejoin`: quarantines a node's whole data directory, because a node is a member
//! of either all services or none.
//!
//! The replacement is built beside the directory before anything is renamed, and no replica can
//! form a new, empty cluster in it. A mount point cannot be renamed, so its replicas are
//! quarantined within it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde_json::json;
use zmesh::{ErrorCode, NodeId};
use zmesh_replica::{
    Report, VerifyError, count_voters, may_rejoin, name_aside, prepare_rejoin, require_join,
};
use zmesh_server::host::GROUPS_FILE;
use zmesh_storage::wal::{Disk, DiskLock};

use crate::cli::Context;
use crate::cli::commands::recovery::{check, credentials};
use crate::cli::output::failure::{Exit, Failure};

/// The remedy for the only voter of a cluster.
pub(super) const RESTORE: &str =
    "keep this directory, and if it is damaged, restore a backup into a node with a new --data-dir";
/// The remedy for one of two voters.
pub(super) const RECOVER: &str = "the other one has no quorum without it, so stop that node and \
                                  run `zmesh recover` on its data directory";

/// The number of voters, as far as it matters to a rejoin.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Voters {
    /// The node is the only voter, so its directory is the only complete copy.
    Only,
    /// The node is one of two voters.
    Two,
    /// The others can form a quorum, or damage hides the membership.
    Other,
}

impl Voters {
    /// Returns the worst case among the replicas whose membership can be read.
    pub(super) fn of(disk: &Arc<dyn Disk>, reports: &[Report]) -> Self {
        match reports.iter().filter_map(|report| count_voters(disk, &report.dir)).min() {
            Some(1) => Self::Only,
            Some(2) => Self::Two,
            Some(_) | None => Self::Other,
        }
    }
}

/// Plans the quarantine of `given`, whose replicas `reports` describes, and performs it if `apply`.
pub(super) fn run(
    given: &Path,
    apply: bool,
    disk: &Arc<dyn Disk>,
    reports: &[Report],
    context: &Context,
) -> Result<(), Failure> {
    check::require_one_node(given, reports)?;
    let node = reports.iter().find_map(|report| report.node.clone());
    match Voters::of(disk, reports) {
        Voters::Only => return Err(only_copy(given)),
        Voters::Two => tracing::warn!("this is one of two voters, which cannot rejoin: {RECOVER}"),
        Voters::Other => {}
    }
    let dir = real_name(given).map_err(|error| unchanged("find", given, &error))?;
    let mut aside = if is_mount_point(&dir) { aside_within(&dir) } else { free_aside(&dir) };
    // The new directory must use the same number of Raft groups for the log.
    let groups = fs::read_to_string(dir.join(GROUPS_FILE)).ok();
    let by_itself = reports.iter().all(|report| may_rejoin(disk, &report.dir));
    if apply {
        let replicas: Vec<_> = reports.iter().flat_map(|it| it.dir.strip_prefix(given)).collect();
        aside = quarantine(disk, &dir, aside, &replicas, by_itself)?;
    }
    if context.out.is_json() {
        let record = json!({
            "dir": given, "applied": apply, "aside": aside, "node": node, "by_itself": by_itself,
        });
        context.out.json(&record)?;
    } else {
        let would = if apply { "" } else { "would " };
        let from = dir.display();
        let to = aside.display();
        context.out.text(&if aside.starts_with(&dir) {
            format!("{would}move the replicas in {from} to {to}, and recreate them")
        } else {
            format!("{would}rename {from} to {to}, and recreate {from}")
        })?;
        context.out.text(&if by_itself {
            "then start the node as before, while the other members are up: it rejoins \
                     and gets all data from them"
                .to_owned()
        } else {
            steps(node.as_ref(), groups.as_deref().map(str::trim), given)
        })?;
    }
    if apply {
        Ok(())
    } else {
        let message = format!("nothing was changed in {}", given.display());
        Err(Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message)
            .next("run the command again with --apply"))
    }
}

fn only_copy(dir: &Path) -> Failure {
    let message = format!(
        "{} belongs to the only voter of its cluster, so there is no member to get the data from; \
         nothing was changed",
        dir.display()
    );
    Failure::new(Exit::Refused, message).next(format!(
        "{RESTORE}; if it is a copy from before other members were added, start a new node with \
         --join and use `zmesh member replace`"
    ))
}

/// Returns the name under which a directory can be renamed. Renaming a symbolic link instead would
/// leave the data where it is, and put the new directory on the link's file system.
fn real_name(dir: &Path) -> io::Result<PathBuf> {
    // Collecting the components strips a trailing slash.
    let name: PathBuf = dir.components().collect();
    if name.is_symlink() || name.file_name().is_none() { name.canonicalize() } else { Ok(name) }
}

/// Whether a directory is on another device than its parent. A bind mount may go unnoticed.
fn is_mount_point(dir: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    device(dir).zip(device(&dir.join(".."))).is_some_and(|(own, parent)| own != parent)
}

fn free_aside(path: &Path) -> PathBuf {
    name_aside(path, |name| name.symlink_metadata().is_ok())
}

fn aside_within(dir: &Path) -> PathBuf {
    free_aside(&dir.join("replicas"))
}

/// Renames `dir` to `aside`, and puts a directory in its place in which `replicas` can only rejoin.
/// Returns where the old replicas are.
fn quarantine(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    aside: PathBuf,
    replicas: &[&Path],
    by_itself: bool,
) -> Result<PathBuf, Failure> {
    // Hold the locks until the directory is replaced, so that no replica starts on it meanwhile.
    let mut held: Vec<Box<dyn DiskLock>> = Vec::new();
    for replica in replicas.iter().map(|replica| dir.join(replica)) {
        let lock = disk.try_lock(&replica.join("lock"));
        let lock = lock.map_err(|error| unchanged("lock", &replica, &error))?;
        held.push(lock.ok_or(VerifyError::InUse { dir: replica })?);
    }
    if aside.starts_with(dir) {
        return quarantine_within(disk, dir, replicas, by_itself);
    }
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or_else(|| Path::new("."));
    // The draft is removed on failure.
    let draft = tempfile::Builder::new().prefix(".rejoin-").tempdir_in(parent);
    let draft = draft.map_err(|error| unchanged("write to", parent, &error))?;
    let new = draft.path().join("new");
    let prepared = prepare(disk, dir, &new, replicas, by_itself);
    prepared.map_err(|error| unchanged("prepare a replacement for", dir, &error))?;
    match fs::rename(dir, &aside) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            return quarantine_within(disk, dir, replicas, by_itself);
        }
        renamed => renamed.map_err(|error| unchanged("rename", dir, &error))?,
    }
    fs::rename(&new, dir).and_then(|()| disk.sync_dir(parent)).map_err(|error| {
        let dir = dir.display();
        let aside = aside.display();
        Failure::new(Exit::Refused, format!("cannot recreate {dir}: {error}"))
            .next(format!("do not start the node: rename {aside} back, and run the command again"))
    })?;
    Ok(aside)
}

/// Replaces the `replicas` in `dir` one by one, and returns the subdirectory with the old ones.
fn quarantine_within(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    replicas: &[&Path],
    by_itself: bool,
) -> Result<PathBuf, Failure> {
    if replicas.iter().any(|replica| replica.as_os_str().is_empty()) {
        let error = io::Error::other("it is a mount point that holds a single replica");
        return Err(unchanged("rename", dir, &error));
    }
    let aside = aside_within(dir);
    let new = aside.join("new");
    prepare(disk, dir, &new, replicas, by_itself).map_err(|error| {
        drop(fs::remove_dir_all(&aside));
        unchanged("prepare a replacement for", dir, &error)
    })?;
    let replace = |name: &Path| {
        if dir.join(name).exists() {
            fs::rename(dir.join(name), aside.join(name))?;
        }
        if new.join(name).exists() { fs::rename(new.join(name), dir.join(name)) } else { Ok(()) }
    };
    let replaced = replicas.iter().copied().chain([Path::new(GROUPS_FILE)]).try_for_each(replace);
    replaced.and_then(|()| disk.sync_dir(&aside)).and_then(|()| disk.sync_dir(dir)).map_err(|error| {
        let dir = dir.display();
        let aside = aside.display();
        let new = new.display();
        Failure::new(Exit::Refused, format!("cannot replace the replicas in {dir}: {error}")).next(
            format!("do not start the node: move the old replicas to {aside}, and those in {new} to {dir}"),
        )
    })?;
    // Only the copies of the credentials are left in it.
    drop(fs::remove_dir_all(&new));
    crate::cli::process::give_to_owner_of(dir, &aside);
    Ok(aside)
}

/// Durably builds the directory `new` that replaces `old`.
fn prepare(
    disk: &Arc<dyn Disk>,
    old: &Path,
    new: &Path,
    replicas: &[&Path],
    by_itself: bool,
) -> io::Result<()> {
    disk.create_dir(new)?;
    fs::set_permissions(new, fs::metadata(old)?.permissions())?;
    for replica in replicas {
        if by_itself {
            prepare_rejoin(disk, &old.join(replica), &new.join(replica))?
        } else {
            require_join(disk.as_ref(), &new.join(replica))?
        }
    }
    if by_itself && old.join(GROUPS_FILE).exists() {
        fs::copy(old.join(GROUPS_FILE), new.join(GROUPS_FILE))?;
        fs::File::open(new.join(GROUPS_FILE))?.sync_all()?;
    }
    credentials::carry_over(old, new)?;
    crate::cli::process::give_to_owner_of(old, new);
    disk.sync_dir(new)
}

fn unchanged(operation: &str, path: &Path, error: &io::Error) -> Failure {
    let message = format!("cannot {operation} {}: {error}; nothing was changed", path.display());
    Failure::new(Exit::Refused, message)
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

#[cfg(test)]
mod tests {
    use zmesh_storage::wal::RealDisk;

    use super::*;

    #[test]
    fn replicas_of_a_mount_point_are_quarantined_within_it() {
        let mount = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let dir = mount.path();
        let replicas = ["kv", "log0"].map(Path::new);
        for replica in replicas {
            fs::create_dir(dir.join(replica)).unwrap();
            fs::write(dir.join(replica).join("meta"), "damaged").unwrap();
        }
        fs::write(dir.join("node.key"), "key").unwrap();
        let aside = quarantine(&disk, dir, aside_within(dir), &replicas, false).unwrap();
        assert_eq!(aside, dir.join("replicas.damaged-1"));
        for replica in replicas {
            let has = |dir: &Path, file| dir.join(replica).join(file).exists();
            assert!(has(&aside, "meta") && !has(dir, "meta") && has(dir, "must-join"));
        }
        assert!(dir.join("node.key").exists() && !aside.join("new").exists());
    }
}
