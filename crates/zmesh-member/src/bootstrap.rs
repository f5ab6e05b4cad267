//! Shell: Opens a replica's data directory, or bootstraps a new cluster with the other initial
//! members.
//!
//! A Raft id identifies a data directory and is never reused, so a member that lost its disk cannot
//! vote under its old identity. The id is generated at random, written to disk, and only then
//! announced as a label. Once every initial member has announced an id, each computes the same
//! member list. A replica that starts later fetches this list from a running one. A replica whose
//! new Raft id is not in the list must have lost its disk, and does not participate unless it
//! [enrolls](zmesh_client::replica::Admin::enroll) as a new member.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use zmesh_base::{NodeId, SmallMap};
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_protocol::replica::error::StopCause;
use zmesh_protocol::replica::labels::{ENROLLS_LABEL, cluster_label, former_label, raft_id_label};
use zmesh_protocol::replica::operation::bootstrap_subject;
use zmesh_replica::__private::{JOIN_MARK, Rejoin, ReplicaPhase, must_join, stop_cause};
use zmesh_replica::{Confidence, ReplicaSettings, Store, StoreError};
use zmesh_storage::consensus::membership::{Bootstrap, InvalidBootstrap, Member};
use zmesh_storage::consensus::{Log, LogError};
use zmesh_storage::wal::{Disk, OpenMode};

use super::mesh::{announce, announce_former, announce_member};
use super::rejoin::Rejoining;
use super::state::ReplicaState;

/// The timeout for fetching the initial members from a peer, and the interval between searches for
/// such a peer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The file that holds a directory's Raft id until the WAL contains it.
const RAFT_ID_FILE: &str = "raft-id";

/// The reason a replica cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
    #[error("invalid initial members: {0}")]
    Bootstrap(#[from] InvalidBootstrap),
    #[error("the replica was stopped")]
    Closed,
    #[error("{file}: {error}")]
    Io { file: PathBuf, error: std::io::Error },
    #[error(transparent)]
    Log(LogError),
    #[error(
        "{file} holds no raft id: remove this member and add it again, with an empty directory"
    )]
    Malformed { file: PathBuf },
    #[error(
        "`zmesh repair` has quarantined the data of {dir}, so this replica must not form a new, \
         empty cluster: start it with --join and add it to its cluster; if it was the only \
         member, restore a backup into a new data directory"
    )]
    MustJoin { dir: PathBuf },
    #[error("{node} is not among the initial members")]
    NotMember { node: NodeId },
    #[error(
        "cluster {cluster} was formed without this directory, which is empty: if its disk was \
         lost, remove the member and add it again; if the path is wrong, correct it"
    )]
    Outsider { cluster: String },
    #[error("the data directory belongs to node {owner}, not to {node}")]
    Owner { owner: NodeId, node: NodeId },
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl BootstrapError {
    pub(crate) fn cause(&self) -> StopCause {
        match self {
            Self::Bootstrap(_)
            | Self::MustJoin { .. }
            | Self::NotMember { .. }
            | Self::Outsider { .. }
            | Self::Owner { .. } => StopCause::Configuration,
            Self::Closed => StopCause::Asked,
            Self::Io { .. } | Self::Log(_) => StopCause::Failed,
            Self::Malformed { .. } => StopCause::Corrupt,
            Self::Store(error) => stop_cause(error),
        }
    }
}

/// Opens the directory, or waits for the other members and creates it.
pub(crate) async fn form(
    disk: Arc<dyn Disk>,
    node: &Mesh,
    name: &str,
    settings: &ReplicaSettings,
    shared: &ReplicaState,
) -> Result<Store, BootstrapError> {
    let mut store = open_or_create(disk, node, name, settings, shared).await?;
    store.begin(settings.sync)?;
    Ok(store)
}

async fn open_or_create(
    disk: Arc<dyn Disk>,
    node: &Mesh,
    name: &str,
    settings: &ReplicaSettings,
    shared: &ReplicaState,
) -> Result<Store, BootstrapError> {
    let dir = settings.data_dir.as_path();
    let io = |error| BootstrapError::Io { file: dir.to_owned(), error };
    let pending = Rejoin::resume(disk.as_ref(), dir).map_err(io)?;
    let rejoin = match Store::open(Arc::clone(&disk), dir, settings.wal) {
        Ok(Some(store)) => {
            check_owner(&store, node)?;
            let Some(rejoin) = required_rejoin(&store, pending)? else {
                return adopt(disk.as_ref(), dir, node, name, store);
            };
            // The others may not have formed the cluster yet, and need this replica's member list.
            let _ = shared.driver.bootstrap.set(store.bootstrap().encode());
            let cluster = store.identity().cluster.to_string();
            node.set_system_label(&cluster_label(name), Some(cluster));
            if !(Rejoining { node, shared }).wait_for_leader(&rejoin).await {
                return Err(BootstrapError::Closed);
            }
            Some(rejoin.quarantine(disk.as_ref(), dir).map_err(io)?)
        }
        Ok(None) | Err(StoreError::Incomplete { .. }) => pending,
        Err(error) => return Err(error.into()),
    };
    let is_newcomer =
        !settings.members.contains(node.id()) && node.labels().contains_key(ENROLLS_LABEL);
    if settings.join || is_newcomer || rejoin.is_some() {
        let raft_id = raft_id(node, disk.as_ref(), dir)?;
        announce(node, name, raft_id, None);
        let bootstrap = find_cluster(node, name, shared, rejoin.as_ref()).await?;
        let id = node.id().clone();
        let store = Store::create(Arc::clone(&disk), dir, settings.wal, id, raft_id, &bootstrap)?;
        return adopt(disk.as_ref(), dir, node, name, store);
    }
    if must_join(disk.as_ref(), dir).map_err(io)? {
        return Err(BootstrapError::MustJoin { dir: dir.to_owned() });
    }
    if !settings.members.contains(node.id()) {
        return Err(BootstrapError::NotMember { node: node.id().clone() });
    }
    let raft_id = raft_id(node, disk.as_ref(), dir)?;
    announce(node, name, raft_id, None);
    let bootstrap = wait_for_initial_members(node, name, raft_id, settings, shared).await?;
    let id = node.id().clone();
    let store = Store::create(Arc::clone(&disk), dir, settings.wal, id, raft_id, &bootstrap)?;
    adopt(disk.as_ref(), dir, node, name, store)
}

/// Starts using an existing directory, if this node owns it.
fn adopt(
    disk: &dyn Disk,
    dir: &Path,
    node: &Mesh,
    name: &str,
    store: Store,
) -> Result<Store, BootstrapError> {
    check_owner(&store, node)?;
    let identity = store.identity();
    // From here on only the WAL holds the Raft id, so the id cannot outlive a lost WAL.
    remove_bootstrap_files(disk, dir)?;
    if store.log().last_index() > Bootstrap::INDEX {
        announce_member(node, name);
    }
    announce_former(node, name, store.bootstrap());
    announce(node, name, identity.raft_id, Some(identity.cluster.to_string()));
    Ok(store)
}

fn check_owner(store: &Store, node: &Mesh) -> Result<(), BootstrapError> {
    let owner = &store.identity().node;
    if owner == node.id() {
        return Ok(());
    }
    Err(BootstrapError::Owner { owner: owner.clone(), node: node.id().clone() })
}

/// Returns the rejoin that is required if the directory may have lost acknowledged writes.
fn required_rejoin(
    store: &Store,
    pending: Option<Rejoin>,
) -> Result<Option<Rejoin>, BootstrapError> {
    if store.confidence() == Confidence::Whole {
        return Ok(None);
    }
    let rejoin = Rejoin::of(store, pending).map_err(BootstrapError::Log)?;
    if rejoin.is_none() {
        // This is the only member, so no other replica has the lost writes or relies on them.
        tracing::warn!("writes from before the system crash may have been lost");
    }
    Ok(rejoin)
}

/// Waits until a connected node runs a replica, and fetches the initial members from it. A new
/// directory starts from the same members and then follows the log.
async fn find_cluster(
    node: &Mesh,
    name: &str,
    shared: &ReplicaState,
    rejoin: Option<&Rejoin>,
) -> Result<Bootstrap, BootstrapError> {
    let label = cluster_label(name);
    let mut events = node.events();
    *shared.driver.progress.lock() = ReplicaPhase::Forming(Vec::new());
    loop {
        let peers = node.peers();
        // Members of a superseded cluster may still be running.
        let is_superseded = |cluster: &str| {
            let mut former = peers.iter().filter_map(|peer| peer.labels.get(&former_label(name)));
            former.any(|clusters| clusters.split(' ').any(|former| former == cluster))
        };
        for peer in &peers {
            let Some(cluster) = peer.labels.get(&label) else { continue };
            if is_superseded(cluster) || rejoin.is_some_and(|rejoin| !rejoin.is_of(cluster)) {
                continue;
            }
            if let Some(found) = fetch_bootstrap(node, name, &peer.node, cluster).await {
                return Ok(found);
            }
        }
        if node.is_stopped() {
            return Err(BootstrapError::Closed);
        }
        // Labels can change without an event, and a response may have been lost.
        if let Ok(Ok(None)) = tokio::time::timeout(RETRY_INTERVAL, events.next()).await {
            return Err(BootstrapError::Closed);
        }
    }
}

/// Fetches the initial members of a cluster from a peer whose replica belongs to it.
async fn fetch_bootstrap(
    node: &Mesh,
    name: &str,
    peer: &NodeId,
    cluster: &str,
) -> Option<Bootstrap> {
    let subject = bootstrap_subject(name);
    let request = node.system_request(peer, &subject, bytes::Bytes::new());
    let bytes = request.timeout(REQUEST_TIMEOUT).await.ok()?;
    let found = Bootstrap::decode(&bytes).ok().filter(|it| it.cluster_id().to_string() == cluster);
    if found.is_none() {
        tracing::warn!(%peer, "peer returned invalid initial members");
    }
    found
}

/// Waits until every initial member has announced its Raft id, or one of them has formed a cluster
/// that includes our Raft id.
async fn wait_for_initial_members(
    node: &Mesh,
    name: &str,
    raft_id: u64,
    settings: &ReplicaSettings,
    shared: &ReplicaState,
) -> Result<Bootstrap, BootstrapError> {
    let mut events = node.events();
    loop {
        let seen = announced(node, name, raft_id);
        let missing: Vec<NodeId> =
            settings.members.iter().filter(|member| !seen.contains_key(*member)).cloned().collect();
        let ours = if missing.is_empty() {
            let members = settings.members.iter().map(|member| Member {
                raft_id: seen[member],
                node: member.clone(),
                voter: true,
            });
            Some(Bootstrap::new(members.collect())?)
        } else {
            None
        };
        match check_peer_clusters(node, name, raft_id, settings, ours.as_ref()).await {
            PeerCluster::IncludesUs(bootstrap) => return Ok(bootstrap),
            PeerCluster::ExcludesUs { .. } if node.labels().contains_key(ENROLLS_LABEL) => {
                return find_cluster(node, name, shared, None).await;
            }
            PeerCluster::ExcludesUs { cluster } if ours.is_some() => {
                return Err(BootstrapError::Outsider { cluster });
            }
            PeerCluster::NotYet => {
                if let Some(ours) = ours {
                    return Ok(ours);
                }
            }
            PeerCluster::ExcludesUs { .. } | PeerCluster::Unanswered => {}
        }
        if !matches!(&*shared.driver.progress.lock(), ReplicaPhase::Forming(before) if *before == missing)
        {
            tracing::debug!(?missing, "waiting for the initial members");
        }
        *shared.driver.progress.lock() = ReplicaPhase::Forming(missing);
        if node.is_stopped() {
            return Err(BootstrapError::Closed);
        }
        // Labels can change without an event, and a response may have been lost.
        if let Ok(Ok(None)) = tokio::time::timeout(RETRY_INTERVAL, events.next()).await {
            return Err(BootstrapError::Closed);
        }
    }
}

/// Whether another initial member has already formed a cluster that differs from the cluster we
/// would form now.
enum PeerCluster {
    NotYet,
    /// The cluster includes our Raft id. It differs because another initial member has changed its
    /// Raft id since, after losing its directory or acknowledged writes.
    IncludesUs(Bootstrap),
    ExcludesUs {
        cluster: String,
    },
    /// A peer has formed a cluster but did not return its initial members.
    Unanswered,
}

async fn check_peer_clusters(
    node: &Mesh,
    name: &str,
    raft_id: u64,
    settings: &ReplicaSettings,
    ours: Option<&Bootstrap>,
) -> PeerCluster {
    let label = cluster_label(name);
    let ours = ours.map(|bootstrap| bootstrap.cluster_id().to_string());
    let mut others = PeerCluster::NotYet;
    for peer in node.peers().into_iter().filter(|peer| settings.members.contains(&peer.node)) {
        let Some(cluster) = peer.labels.get(&label).filter(|it| Some(*it) != ours.as_ref()) else {
            continue;
        };
        match fetch_bootstrap(node, name, &peer.node, cluster).await {
            Some(found) if found.members().iter().any(|member| member.raft_id == raft_id) => {
                return PeerCluster::IncludesUs(found);
            }
            Some(_) => others = PeerCluster::ExcludesUs { cluster: cluster.clone() },
            None if matches!(others, PeerCluster::NotYet) => others = PeerCluster::Unanswered,
            None => {}
        }
    }
    others
}

/// The Raft ids announced by all connected peers, plus our own, by node.
fn announced(node: &Mesh, name: &str, raft_id: u64) -> SmallMap<NodeId, u64> {
    let label = raft_id_label(name);
    let parse = |text: &String| u64::from_str_radix(text, 16).ok().filter(|id| *id != 0);
    let mut seen: SmallMap<NodeId, u64> = node
        .peers()
        .into_iter()
        .filter_map(|peer| Some((peer.node, peer.labels.get(&label).and_then(parse)?)))
        .collect();
    seen.insert(node.id().clone(), raft_id);
    seen
}

/// Generates a Raft id for a new directory. It is random, so that no id is ever reused.
pub fn new_raft_id() -> u64 {
    loop {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        if high ^ low != 0 {
            return high ^ low;
        }
    }
}

/// Reads the directory's Raft id from its file, or generates and persists one before it is
/// announced.
fn raft_id(node: &Mesh, disk: &dyn Disk, dir: &Path) -> Result<u64, BootstrapError> {
    let file = dir.join(RAFT_ID_FILE);
    let io = |error| BootstrapError::Io { file: file.clone(), error };
    disk.create_dir(dir).map_err(io)?;
    if disk.list(dir).map_err(io)?.contains(&file) {
        return read_raft_id(disk, &file);
    }
    let raft_id = node.random_nonzero();
    let temp = dir.join("raft-id.new");
    let written = disk.open(&temp, OpenMode::CreateEmpty).map_err(io)?;
    written.write_at(format!("{raft_id:016x}").as_bytes(), 0).map_err(io)?;
    written.sync_data().map_err(io)?;
    disk.rename(&temp, &file).map_err(io)?;
    disk.sync_dir(dir).map_err(io)?;
    Ok(raft_id)
}

/// Removes the file written by [`raft_id`] and the join marker, if they exist.
fn remove_bootstrap_files(disk: &dyn Disk, dir: &Path) -> Result<(), BootstrapError> {
    let files = disk.list(dir).map_err(|error| BootstrapError::Io { file: dir.into(), error })?;
    for file in [RAFT_ID_FILE, JOIN_MARK].map(|name| dir.join(name)) {
        if files.contains(&file) {
            let removed = disk.remove(&file).and_then(|()| disk.sync_dir(dir));
            removed.map_err(|error| BootstrapError::Io { file, error })?;
        }
    }
    Ok(())
}

fn read_raft_id(disk: &dyn Disk, file: &Path) -> Result<u64, BootstrapError> {
    let io = |error| BootstrapError::Io { file: file.to_owned(), error };
    let mut text = [0; 16];
    disk.open(file, OpenMode::Existing).map_err(io)?.read_at(&mut text, 0).map_err(io)?;
    let parsed =
        std::str::from_utf8(&text).ok().and_then(|text| u64::from_str_radix(text, 16).ok());
    parsed.filter(|id| *id != 0).ok_or_else(|| BootstrapError::Malformed { file: file.to_owned() })
}
