//! The replicas that one node runs: the key-value store and the log's Raft groups.
//!
//! The page of `zmesh::host` describes it for users.

// Shell: this module does I/O.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use zmesh_base::account::StatePlan;
use zmesh_base::{internals, watch};
use zmesh_copies::CopyService;
use zmesh_member::Replica;
use zmesh_member::internals::*;
use zmesh_member::leader_task::spawn_leader_task;
use zmesh_mesh::RegisterError;
use zmesh_mesh::internals::*;
use zmesh_node::__private::state_account;
use zmesh_node::Node;
use zmesh_node::access::{Membership, POLICY_FILE};
use zmesh_node::internals::*;
use zmesh_replica::{Progress, ReplicaSettings};
use zmesh_storage::__private::ReservingDisk;
use zmesh_store::HostedStore;

use crate::id::NodeId;
use crate::kv::history_cutter::HistoryCutter;
use crate::kv::{Kv, KvMachine};
use crate::log::{self, GROUPS_LABEL, GROUPS_MAX, Log};
use crate::relay::Relay;
use crate::replica::{StopCause, Stopped};
use crate::service::Service;
use crate::wal::{self, Disk, OpenMode, RealDisk};

/// The file in a data directory that holds the log's number of Raft groups, as text.
pub const GROUPS_FILE: &str = "log-groups";
/// The subdirectory of a new data directory in which `zmesh recover` builds the replicas. It exists
/// until all of them are in place.
pub const RECOVERY_DIR: &str = "unfinished-recovery";
/// The maximum number of bytes read from [`GROUPS_FILE`].
const GROUPS_FILE_BYTES: usize = 16;
/// The store's WAL segment size and in-memory window size are divided by these values for each of
/// the log's Raft groups. The sizes are smaller because there are several Raft groups, and because
/// retention frees only whole segments.
const GROUP_SHARE: u64 = 4;
const WINDOW_SHARE: usize = 4;

/// How long a stopping replica waits for its leadership transfer. Waiting longer gains nothing,
/// because an election completes in the same time.
const RESIGNATION_MAX: Duration = Duration::from_secs(1);

/// The replicas of one node. Clones are cheap and refer to the same replicas.
///
/// While the node leads the store, it also relays the store's outbox to the log. Dropping the last
/// clone stops that, and the replicas.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use zmesh::{Node, host::Host, kv::Kv, replica::ReplicaSettings};
///
/// let dir = tempfile::tempdir()?;
/// let node = Node::builder("alone").bind("tcp://127.0.0.1:0").start()?;
/// let settings = ReplicaSettings::new(dir.path(), vec![node.id().clone()]);
/// let host = Host::start(&node, &settings, 1)?;
/// host.store().ready(Duration::from_secs(20)).await?;
/// Kv::local(&node, host.store()).set("colour", "green").await?;
/// assert!(dir.path().join("kv").is_dir() && dir.path().join("log0").is_dir());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Host {
    /// One replica for each of [`Service::all`], in that order.
    replicas: Vec<Replica>,
    groups: u16,
    _relay: Arc<Relay>,
    _copies: Arc<CopyService>,
    _membership: Arc<Membership>,
}

/// An error opening a data directory. The directory was not modified.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HostError {
    /// The directory belongs to a log with a different number of Raft groups.
    #[error(
        "{} was created for {found} log groups, not {asked}: the number cannot change",
        dir.display()
    )]
    GroupsDiffer {
        /// The directory.
        dir: PathBuf,
        /// The number that it was created for.
        found: u16,
        /// The number that was requested.
        asked: u16,
    },
    /// The requested number of Raft groups exceeds the maximum.
    #[error("{asked} log groups exceed the maximum of {GROUPS_MAX}")]
    GroupsTooMany {
        /// The number that was requested.
        asked: u16,
    },
    /// The node already runs replicas of these services.
    #[error("this node already has replicas: {0}")]
    Started(#[from] RegisterError),
    /// The operating system reported an error.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The file that records the number of Raft groups is malformed.
    #[error("{} does not contain a valid number of log groups", file.display())]
    Malformed {
        /// The file.
        file: PathBuf,
    },
    /// The directory has the layout of early versions, with a replica's files at the top level.
    #[error(
        "{0} has a replica's files at the top level: move them to {0}/kv (stop the node, then: \
         mkdir {0}/kv && find {0} -maxdepth 1 -type f -exec mv {{}} {0}/kv ';')",
        dir.display()
    )]
    OldLayout {
        /// The directory.
        dir: PathBuf,
    },
    /// A recovery into the directory is running or was interrupted, so it may lack data.
    #[error(
        "the recovery into {} did not finish: run `zmesh recover` again, into a new directory",
        dir.display()
    )]
    UnfinishedRecovery {
        /// The directory.
        dir: PathBuf,
    },
}

impl HostError {
    /// Returns the category of the error, which determines the remedy.
    pub const fn cause(&self) -> StopCause {
        match self {
            Self::GroupsDiffer { .. }
            | Self::GroupsTooMany { .. }
            | Self::OldLayout { .. }
            | Self::Started(_)
            | Self::UnfinishedRecovery { .. } => StopCause::Configuration,
            Self::Io { .. } => StopCause::Failed,
            Self::Malformed { .. } => StopCause::Corrupt,
        }
    }
}

/// Another node has a different number of Raft groups for the log.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "{node} runs {theirs} log groups and this node {ours}: all members must use the same number"
)]
pub struct GroupsDisagree {
    /// The other node.
    pub node: NodeId,
    /// The number that it announces.
    pub theirs: String,
    /// The number on this node.
    pub ours: u16,
}

#[internals]
impl Host {
    /// Starts a replica of the store and `log_groups` replicas of the log on `node`, in
    /// subdirectories of [`ReplicaSettings::data_dir`].
    ///
    /// The log's Raft groups get WAL segments and windows a quarter the size of the store's. All
    /// share one [reserve](wal::Options::reserve_bytes), in the directory of the store.
    ///
    /// # Errors
    ///
    /// Returns a [`HostError`] if the directory is unusable. Nothing was started.
    ///
    /// # Panics
    ///
    /// Panics in the same cases as [`Replica::start`].
    pub fn start(
        node: &Node,
        settings: &ReplicaSettings,
        log_groups: u16,
    ) -> Result<Self, HostError> {
        node.access().keep_in(settings.data_dir.join(POLICY_FILE));
        Self::start_on(Arc::new(RealDisk), node, settings, log_groups)
    }

    /// Returns store and log handles for `node` that use the local replicas, if there are any.
    #[internal]
    pub(crate) fn clients(host: Option<&Self>, node: &Node) -> (Kv, Log) {
        let kv = host.map_or_else(|| Kv::new(node), |host| Kv::local(node, host.store()));
        match host.map(Self::log).unwrap_or_default() {
            [] => (kv, Log::new(node)),
            replicas => (kv, Log::local(node, replicas.to_vec())),
        }
    }

    /// Like [`start`](Self::start), on the given disk.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`start`](Self::start).
    ///
    /// # Panics
    ///
    /// Panics in the same cases as [`start`](Self::start).
    #[internal]
    pub(crate) fn start_on(
        disk: Arc<dyn Disk>,
        node: &Node,
        settings: &ReplicaSettings,
        log_groups: u16,
    ) -> Result<Self, HostError> {
        prepare(disk.as_ref(), &settings.data_dir, log_groups)?;
        let disk = with_reserve(disk, node, settings);
        let wal = wal::Options { reserve_bytes: 0, ..settings.wal };
        let (policy, policies) = watch::channel(Arc::default());
        let start = |service: Service| {
            let disk = Arc::clone(&disk);
            let name = service.name();
            let data_dir = settings.data_dir.join(name);
            let settings = ReplicaSettings { data_dir, wal, ..settings.clone() };
            match service {
                Service::Store => {
                    let policy = policy.clone();
                    let observer = move |table| drop(policy.send_replace(table));
                    let machine = KvMachine::within(node.budget(), planned_store_bytes(node));
                    let machine = machine.observing_policy(observer);
                    let store = Replica::try_start_on(disk, node, name, settings, machine)?;
                    // Set the label before any replica of the log announces itself.
                    node.set_system_label(GROUPS_LABEL, Some(log_groups.to_string()));
                    Ok(store)
                }
                Service::Log(group) => {
                    let wal = group_wal(settings.wal);
                    log::try_start_on(disk, node, group, ReplicaSettings { wal, ..settings })
                }
            }
        };
        let replicas: Vec<_> = Service::all(log_groups).map(start).collect::<Result<_, _>>()?;
        zmesh_node::join::serve(node, log_groups)?;
        zmesh_client::jobs::serve_cancellations(node)?;
        spawn_leader_task(&replicas[0], HistoryCutter::default);
        crate::scheduler::start(node, &replicas[0]);
        crate::held_jobs::start(node, &replicas[0]);
        let _relay = Arc::new(Relay::start(node, &replicas[0], &replicas[1..]));
        let membership = Membership::start(node, &replicas[0], &replicas[1..], policies);
        let services = Vec::from_iter(Service::all(log_groups).zip(replicas.clone()));
        let _copies = CopyService::start(node, &services)?;
        Ok(Self {
            replicas,
            groups: log_groups,
            _relay,
            _copies,
            _membership: Arc::new(membership),
        })
    }

    /// Returns the replica of the key-value store.
    pub fn store(&self) -> &Replica {
        &self.replicas[0]
    }

    /// Returns the replicas of the log, indexed by Raft group.
    pub fn log(&self) -> &[Replica] {
        &self.replicas[1..]
    }

    /// Returns all replicas with their service names.
    pub fn replicas(&self) -> impl Iterator<Item = (&'static str, &Replica)> {
        self.services().map(|(service, replica)| (service.name(), replica))
    }

    /// Returns all replicas with their services.
    #[internal]
    pub(crate) fn services(&self) -> impl Iterator<Item = (Service, &Replica)> {
        Service::all(self.groups).zip(&self.replicas)
    }

    /// Waits until a replica stops, and returns its service name and the reason.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost if the future is dropped.
    pub async fn stopped(&self) -> (&'static str, Stopped) {
        let stopped = self
            .replicas()
            .map(|(name, replica)| Box::pin(async move { (name, replica.stopped().await) }));
        let mut stopped: Vec<_> = stopped.collect();
        std::future::poll_fn(move |cx| {
            let ready = stopped.iter_mut().find_map(|it| match it.as_mut().poll(cx) {
                std::task::Poll::Ready(stopped) => Some(stopped),
                std::task::Poll::Pending => None,
            });
            ready.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
        })
        .await
    }

    /// Waits until another node announces a different number of Raft groups while a replica on this
    /// node is still forming its Raft group. Once all local replicas have formed, a disagreeing
    /// node is the misconfigured one, so this never returns.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost if the future is dropped.
    #[internal]
    pub(crate) async fn disagreement(&self, node: &Node) -> GroupsDisagree {
        let mut events = node.events();
        let ours = self.groups.to_string();
        while self.is_forming().await {
            for peer in node.peers() {
                if let Some(theirs) = peer.labels.get(GROUPS_LABEL).filter(|it| **it != ours) {
                    let node = peer.node;
                    let theirs = theirs.clone();
                    return GroupsDisagree { node, theirs, ours: self.groups };
                }
            }
            // A missed event is harmless, because every iteration checks all peers.
            if let Ok(None) = events.next().await {
                break;
            }
        }
        std::future::pending().await
    }

    async fn is_forming(&self) -> bool {
        for (_, replica) in self.replicas() {
            if let Progress::Forming { .. } = replica.status().await {
                return true;
            }
        }
        false
    }

    /// Transfers each replica's leadership, waiting up to a second, then stops all replicas.
    /// Returns once all have closed their directories.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, leadership may have been transferred while the replicas keep
    /// running.
    pub async fn close(&self) {
        let resign = |(_, replica): (_, &Replica)| replica.resign(RESIGNATION_MAX);
        let resignations: Vec<_> = self.replicas().map(resign).collect();
        for resignation in resignations {
            resignation.await;
        }
        self.stop();
        for (_, replica) in self.replicas() {
            replica.stopped().await;
        }
    }

    /// Stops all replicas. Everything that they acknowledged is on disk.
    pub fn stop(&self) {
        self.replicas().for_each(|(_, replica)| replica.stop());
    }
}

/// Creates the directory, or checks that it matches `groups`.
fn prepare(disk: &dyn Disk, dir: &Path, groups: u16) -> Result<(), HostError> {
    if groups > GROUPS_MAX {
        return Err(HostError::GroupsTooMany { asked: groups });
    }
    let io = |source| HostError::Io { path: dir.to_path_buf(), source };
    disk.create_dir(dir).map_err(io)?;
    let entries = disk.list(dir).map_err(io)?;
    if entries.iter().any(|path| is_of_replica(path)) {
        return Err(HostError::OldLayout { dir: dir.to_path_buf() });
    }
    match disk.list(&dir.join(RECOVERY_DIR)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(io(error)),
        Ok(_) => return Err(HostError::UnfinishedRecovery { dir: dir.to_path_buf() }),
    }
    let file = dir.join(GROUPS_FILE);
    if !entries.contains(&file) {
        return write_groups(disk, dir, groups);
    }
    let found = read_groups(disk, &file)?;
    if found != groups {
        let dir = dir.to_path_buf();
        return Err(HostError::GroupsDiffer { dir, found, asked: groups });
    }
    Ok(())
}

/// Returns whether a file belongs in a replica's directory.
fn is_of_replica(path: &Path) -> bool {
    let named = |name: &str| path.file_name().is_some_and(|file| file == name);
    let ends = path.extension().is_some_and(|ending| ending == "wal" || ending == "snapshot");
    ends || named("meta") || named("raft-id")
}

fn write_groups(disk: &dyn Disk, dir: &Path, groups: u16) -> Result<(), HostError> {
    let draft = dir.join("log-groups.new");
    let io = |source| HostError::Io { path: draft.clone(), source };
    let written = disk.open(&draft, OpenMode::CreateEmpty).map_err(io)?;
    written.write_at(format!("{groups}\n").as_bytes(), 0).map_err(io)?;
    written.sync_data().map_err(io)?;
    disk.rename(&draft, &dir.join(GROUPS_FILE)).map_err(io)?;
    disk.sync_dir(dir).map_err(io)
}

fn read_groups(disk: &dyn Disk, file: &Path) -> Result<u16, HostError> {
    let io = |source| HostError::Io { path: file.to_path_buf(), source };
    let opened = disk.open(file, OpenMode::Existing).map_err(io)?;
    let length = usize::try_from(opened.len().map_err(io)?).unwrap_or(usize::MAX);
    let mut text = vec![0; length.min(GROUPS_FILE_BYTES)];
    opened.read_at(&mut text, 0).map_err(io)?;
    let number = std::str::from_utf8(&text).ok().and_then(|text| text.trim_end().parse().ok());
    number
        .filter(|number| *number <= GROUPS_MAX)
        .ok_or_else(|| HostError::Malformed { file: file.to_path_buf() })
}

/// The memory that a node announces for the store.
fn planned_store_bytes(node: &Node) -> Option<u64> {
    Some(StatePlan::parse(node.labels().get(StatePlan::LABEL)?)?.store)
}

/// Keeps the space allocated that the replicas need in order to shrink.
fn with_reserve(disk: Arc<dyn Disk>, node: &Node, settings: &ReplicaSettings) -> Arc<dyn Disk> {
    let least = settings.wal.reserve_bytes;
    let account = state_account(node).clone();
    if least == 0 {
        return disk;
    }
    let needed = move || account.totals().disk_reserve.max(least);
    Arc::new(ReservingDisk::new(disk, &settings.data_dir.join(Service::Store.name()), needed))
}

fn group_wal(store: wal::Options) -> wal::Options {
    wal::Options {
        segment_bytes: store.segment_bytes / GROUP_SHARE,
        window_bytes_max: store.window_bytes_max / WINDOW_SHARE,
        ..store
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::MemoryDisk;

    const DIR: &str = "/data";

    fn write(disk: &MemoryDisk, name: &str, text: &[u8]) {
        disk.create_dir(Path::new(DIR)).unwrap();
        let file = disk.open(&Path::new(DIR).join(name), OpenMode::CreateEmpty).unwrap();
        file.write_at(text, 0).unwrap();
    }

    /// A different number would route topics to the wrong Raft group.
    #[test]
    fn number_of_groups_is_fixed_when_the_directory_is_made() {
        let disk = MemoryDisk::new();
        let dir = Path::new(DIR);
        let groups = |groups| prepare(&disk, dir, groups);
        let too_many = groups(GROUPS_MAX + 1).unwrap_err();
        assert!(matches!(too_many, HostError::GroupsTooMany { .. }), "{too_many}");
        groups(4).unwrap();
        disk.crash(&mut fastrand::Rng::with_seed(1), wal::Keep::Nothing);
        groups(4).unwrap();
        for other in [0, 3, GROUPS_MAX] {
            let error = groups(other).unwrap_err();
            let expected = format!(
                "/data was created for 4 log groups, not {other}: the number cannot change"
            );
            assert_eq!(error.to_string(), expected);
        }
        for text in [&b""[..], b"x", b"17", b"4 groups", b"-1", b"44444444444444444444"] {
            write(&disk, GROUPS_FILE, text);
            let error = groups(4).unwrap_err();
            assert!(matches!(error, HostError::Malformed { .. }), "{text:?}: {error}");
        }
    }

    /// For a directory of an early version, the error explains the migration, and no files are
    /// created.
    #[test]
    fn directory_that_is_a_replica_itself_is_refused() {
        for name in ["meta", "raft-id", "0000000001-00000000000000000002.wal", "1-1.snapshot"] {
            let disk = MemoryDisk::new();
            write(&disk, name, b"x");
            let error = prepare(&disk, Path::new(DIR), 4).unwrap_err();
            assert!(error.to_string().contains("mkdir /data/kv && find /data"), "{name}: {error}");
            assert_eq!(disk.list(Path::new(DIR)).unwrap().len(), 1);
        }
    }
}
