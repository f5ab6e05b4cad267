//! Shell: How a replica gets its data directory: it opens an existing one, or forms a new cluster together
//! with the other initial members.
//!
//! A raft id names a data directory and is never reused, so a member that lost its disk cannot vote under its
//! old identity. The id is drawn at random, written to disk, and only then announced as a label. Once every
//! initial member has announced one, each of them computes the same list of members. A replica that comes
//! later asks one that has already started for this list. A replica with a new raft id that is not in that
//! list must have lost its disk, and does not take part.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::disk::StoreError;
use super::disk::snapshot::SnapshotError;
use super::disk::store::Store;
use super::disk::unsynced_mark::Confidence;
use super::labels::{cluster_label, former_label, raft_id_label};
use super::operation::bootstrap_subject;
use super::options::ReplicaSettings;
use super::rejoin::Rejoin;
use super::shared::{Phase, Shared};
use crate::consensus::membership::{Bootstrap, InvalidBootstrap, Member};
use crate::consensus::{Log, LogError};
use crate::id::NodeId;
use crate::node::Node;
use crate::replica::announce::{announce, announce_former, announce_member};
use crate::replica::error::{StopCause, Stopped};
use crate::wal::{Disk, OpenMode};

/// How long a linked node may take to say how the cluster began, and the time between two looks for such a
/// node.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// The file with the raft id of a directory, until there is a log that contains it.
const RAFT_ID_FILE: &str = "raft-id";

/// Why a replica cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub(super) enum BootstrapError {
    #[error("the initial members cannot be: {0}")]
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
    #[error("{node} is not among the initial members")]
    NotMember { node: NodeId },
    #[error(
        "the cluster {cluster} has begun without this directory, which is empty: if its disk was \
         lost, remove the member and add it again; if the path is wrong, correct it"
    )]
    Outsider { cluster: String },
    #[error("the data directory belongs to node {owner}, not to {node}")]
    Owner { owner: NodeId, node: NodeId },
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl BootstrapError {
    pub(super) fn cause(&self) -> StopCause {
        match self {
            Self::Bootstrap(_)
            | Self::NotMember { .. }
            | Self::Outsider { .. }
            | Self::Owner { .. } => StopCause::Configuration,
            Self::Closed => StopCause::Asked,
            Self::Io { .. } | Self::Log(_) => StopCause::Failed,
            Self::Malformed { .. }
            | Self::Store(StoreError::Bootstrap(_) | StoreError::Condemned { .. }) => {
                StopCause::Corrupt
            }
            Self::Store(StoreError::Incomplete { .. }) => StopCause::Configuration,
            Self::Store(StoreError::Snapshot(error)) if error.is_damage() => StopCause::Corrupt,
            Self::Store(StoreError::Snapshot(
                SnapshotError::Foreign { .. } | SnapshotError::NewerFormat { .. },
            )) => StopCause::Configuration,
            Self::Store(StoreError::Snapshot(_)) => StopCause::Failed,
            Self::Store(StoreError::Mark { .. }) => StopCause::Failed,
            Self::Store(StoreError::Copy { .. } | StoreError::Restore(_)) => StopCause::Corrupt,
            Self::Store(StoreError::Wal(error)) if error.is_damage() => StopCause::Corrupt,
            Self::Store(StoreError::Wal(error)) if error.is_of_others() => StopCause::Configuration,
            Self::Store(StoreError::Wal(_)) => StopCause::Failed,
        }
    }
}

/// Opens the directory, or waits for the other members and creates it.
pub(super) async fn form(
    disk: Arc<dyn Disk>,
    node: &Node,
    name: &str,
    settings: &ReplicaSettings,
    shared: &Shared,
) -> Result<Store, BootstrapError> {
    let mut store = open_or_create(disk, node, name, settings, shared).await?;
    store.begin(settings.sync)?;
    Ok(store)
}

async fn open_or_create(
    disk: Arc<dyn Disk>,
    node: &Node,
    name: &str,
    settings: &ReplicaSettings,
    shared: &Shared,
) -> Result<Store, BootstrapError> {
    let dir = settings.data_dir.as_path();
    let io = |error| BootstrapError::Io { file: dir.to_owned(), error };
    let begun = Rejoin::resume(disk.as_ref(), dir).map_err(io)?;
    let rejoin = match Store::open(Arc::clone(&disk), dir, settings.wal) {
        Ok(Some(store)) => {
            check_owner(&store, node)?;
            let Some(rejoin) = in_doubt(&store, begun)? else {
                return adopt(disk.as_ref(), dir, node, name, store);
            };
            // The others may not have begun yet, and need this replica's list of members.
            let _ = shared.bootstrap.set(store.bootstrap().encode());
            let cluster = store.identity().cluster.to_string();
            node.set_system_label(&cluster_label(name), Some(cluster));
            if !rejoin.wait_for_leader(node, name, shared).await {
                return Err(BootstrapError::Closed);
            }
            Some(rejoin.set_aside(disk.as_ref(), dir).map_err(io)?)
        }
        Ok(None) | Err(StoreError::Incomplete { .. }) => begun,
        Err(error) => return Err(error.into()),
    };
    if settings.join || rejoin.is_some() {
        let raft_id = raft_id(node, disk.as_ref(), dir)?;
        announce(node, name, raft_id, None);
        let bootstrap = find_cluster(node, name, shared, rejoin.as_ref()).await?;
        let id = node.id().clone();
        let store = Store::create(Arc::clone(&disk), dir, settings.wal, id, raft_id, &bootstrap)?;
        return adopt(disk.as_ref(), dir, node, name, store);
    }
    if !settings.members.contains(node.id()) {
        return Err(BootstrapError::NotMember { node: node.id().clone() });
    }
    let raft_id = raft_id(node, disk.as_ref(), dir)?;
    announce(node, name, raft_id, None);
    let bootstrap = meet(node, name, raft_id, settings, shared).await?;
    let id = node.id().clone();
    let store = Store::create(Arc::clone(&disk), dir, settings.wal, id, raft_id, &bootstrap)?;
    adopt(disk.as_ref(), dir, node, name, store)
}

/// Takes an existing directory into use, if it is this node's.
fn adopt(
    disk: &dyn Disk,
    dir: &Path,
    node: &Node,
    name: &str,
    store: Store,
) -> Result<Store, BootstrapError> {
    check_owner(&store, node)?;
    let identity = store.identity();
    // From here on only the log has the raft id, so the two can only be lost together.
    forget_raft_id(disk, dir)?;
    if store.log().last_index() > Bootstrap::INDEX {
        announce_member(node, name);
    }
    announce_former(node, name, store.bootstrap());
    announce(node, name, identity.raft_id, Some(identity.cluster.to_string()));
    Ok(store)
}

fn check_owner(store: &Store, node: &Node) -> Result<(), BootstrapError> {
    let owner = &store.identity().node;
    if owner == node.id() {
        return Ok(());
    }
    Err(BootstrapError::Owner { owner: owner.clone(), node: node.id().clone() })
}

/// What has to be done before a directory is used that was not closed in order.
fn in_doubt(store: &Store, begun: Option<Rejoin>) -> Result<Option<Rejoin>, BootstrapError> {
    if store.confidence() == Confidence::Whole {
        return Ok(None);
    }
    let rejoin = Rejoin::of(store, begun).map_err(BootstrapError::Log)?;
    if rejoin.is_none() {
        // No other member can have what was lost, or be misled by the loss.
        tracing::warn!("writes of the time before the system went down may be lost");
    }
    Ok(rejoin)
}

/// Replaces the old raft id of a replica that came back under a new one, if it did. Returns only if that is
/// not possible.
pub(super) async fn finish(
    (disk, dir): (Arc<dyn Disk>, PathBuf),
    node: Node,
    name: &'static str,
    joins: bool,
    shared: &Arc<Shared>,
) -> Stopped {
    match Rejoin::read(disk.as_ref(), &dir) {
        Ok(Some(rejoin)) => {
            let reason = rejoin.finish((disk, dir), node, name, joins, Arc::clone(shared)).await;
            Stopped::new(StopCause::Configuration, &reason)
        }
        Ok(None) => std::future::pending().await,
        Err(error) => Stopped::new(StopCause::Failed, &error),
    }
}

/// Waits until a linked node runs a replica, and asks it how the cluster began: a new directory begins with
/// the same members, and then follows the log.
async fn find_cluster(
    node: &Node,
    name: &str,
    shared: &Shared,
    rejoin: Option<&Rejoin>,
) -> Result<Bootstrap, BootstrapError> {
    let label = cluster_label(name);
    let mut events = node.events();
    *shared.progress.lock() = Phase::Forming(Vec::new());
    loop {
        let peers = node.peers();
        // Members of a cluster that was replaced may still be there.
        let is_superseded = |cluster: &str| {
            let mut former = peers.iter().filter_map(|peer| peer.labels.get(&former_label(name)));
            former.any(|clusters| clusters.split(' ').any(|former| former == cluster))
        };
        for peer in &peers {
            let Some(cluster) = peer.labels.get(&label) else { continue };
            if is_superseded(cluster) || rejoin.is_some_and(|rejoin| !rejoin.is_of(cluster)) {
                continue;
            }
            if let Some(found) = ask_how_it_began(node, name, &peer.node, cluster).await {
                return Ok(found);
            }
        }
        if node.is_stopped() {
            return Err(BootstrapError::Closed);
        }
        // Labels change without an event, and an answer may have been lost.
        if let Ok(Ok(None)) = tokio::time::timeout(LOOK_AGAIN, events.next()).await {
            return Err(BootstrapError::Closed);
        }
    }
}

/// The initial members of a cluster, according to a linked node whose replica belongs to it.
async fn ask_how_it_began(
    node: &Node,
    name: &str,
    peer: &NodeId,
    cluster: &str,
) -> Option<Bootstrap> {
    let subject = bootstrap_subject(name);
    let request = node.system_request(peer, &subject, bytes::Bytes::new());
    let bytes = request.timeout(ASK_TIMEOUT).await.ok()?;
    let found = Bootstrap::decode(&bytes).ok().filter(|it| it.cluster_id().to_string() == cluster);
    if found.is_none() {
        tracing::warn!(%peer, "told of no cluster");
    }
    found
}

/// Waits until every initial member has announced its raft id, or one of them has begun with ours.
async fn meet(
    node: &Node,
    name: &str,
    raft_id: u64,
    settings: &ReplicaSettings,
    shared: &Shared,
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
        match how_others_began(node, name, raft_id, settings, ours.as_ref()).await {
            Others::With(bootstrap) => return Ok(bootstrap),
            Others::Without { cluster } if ours.is_some() => {
                return Err(BootstrapError::Outsider { cluster });
            }
            Others::NotYet => {
                if let Some(ours) = ours {
                    return Ok(ours);
                }
            }
            Others::Without { .. } | Others::Unanswered => {}
        }
        if !matches!(&*shared.progress.lock(), Phase::Forming(before) if *before == missing) {
            tracing::debug!(?missing, "waiting for the initial members");
        }
        *shared.progress.lock() = Phase::Forming(missing);
        if node.is_stopped() {
            return Err(BootstrapError::Closed);
        }
        // Labels change without an event, and an answer may have been lost.
        if let Ok(Ok(None)) = tokio::time::timeout(LOOK_AGAIN, events.next()).await {
            return Err(BootstrapError::Closed);
        }
    }
}

/// Whether other initial members have begun a different cluster from the one that we would begin now.
enum Others {
    NotYet,
    /// Our raft id is among its members. Since then, another member that we would need to begin has lost its
    /// directory or confirmed writes.
    With(Bootstrap),
    Without {
        cluster: String,
    },
    /// One of them has begun, but has not answered how.
    Unanswered,
}

async fn how_others_began(
    node: &Node,
    name: &str,
    raft_id: u64,
    settings: &ReplicaSettings,
    ours: Option<&Bootstrap>,
) -> Others {
    let label = cluster_label(name);
    let ours = ours.map(|bootstrap| bootstrap.cluster_id().to_string());
    let mut others = Others::NotYet;
    for peer in node.peers().into_iter().filter(|peer| settings.members.contains(&peer.node)) {
        let Some(cluster) = peer.labels.get(&label).filter(|it| Some(*it) != ours.as_ref()) else {
            continue;
        };
        match ask_how_it_began(node, name, &peer.node, cluster).await {
            Some(found) if found.members().iter().any(|member| member.raft_id == raft_id) => {
                return Others::With(found);
            }
            Some(_) => others = Others::Without { cluster: cluster.clone() },
            None if matches!(others, Others::NotYet) => others = Others::Unanswered,
            None => {}
        }
    }
    others
}

/// Raft ids by node, as announced by every peer that has joined, and our own.
fn announced(node: &Node, name: &str, raft_id: u64) -> BTreeMap<NodeId, u64> {
    let label = raft_id_label(name);
    let parse = |text: &String| u64::from_str_radix(text, 16).ok().filter(|id| *id != 0);
    let mut seen: BTreeMap<NodeId, u64> = node
        .peers()
        .into_iter()
        .filter_map(|peer| Some((peer.node, peer.labels.get(&label).and_then(parse)?)))
        .collect();
    seen.insert(node.id().clone(), raft_id);
    seen
}

/// A raft id for a new directory. It is random, so that no id is ever reused.
pub fn new_raft_id() -> u64 {
    loop {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        if high ^ low != 0 {
            return high ^ low;
        }
    }
}

/// The raft id of this directory: read from its file, or drawn and written there before it is announced.
fn raft_id(node: &Node, disk: &dyn Disk, dir: &Path) -> Result<u64, BootstrapError> {
    let file = dir.join(RAFT_ID_FILE);
    let io = |error| BootstrapError::Io { file: file.clone(), error };
    disk.create_dir(dir).map_err(io)?;
    if disk.list(dir).map_err(io)?.contains(&file) {
        return read_raft_id(disk, &file);
    }
    let raft_id = node.random_nonzero();
    let draft = dir.join("raft-id.new");
    let written = disk.open(&draft, OpenMode::CreateEmpty).map_err(io)?;
    written.write_at(format!("{raft_id:016x}").as_bytes(), 0).map_err(io)?;
    written.sync_data().map_err(io)?;
    disk.rename(&draft, &file).map_err(io)?;
    disk.sync_dir(dir).map_err(io)?;
    Ok(raft_id)
}

/// Removes the file of [`raft_id`], if it is there.
fn forget_raft_id(disk: &dyn Disk, dir: &Path) -> Result<(), BootstrapError> {
    let file = dir.join(RAFT_ID_FILE);
    let io = |error| BootstrapError::Io { file: file.clone(), error };
    if disk.list(dir).map_err(io)?.contains(&file) {
        disk.remove(&file).map_err(io)?;
        disk.sync_dir(dir).map_err(io)?;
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
