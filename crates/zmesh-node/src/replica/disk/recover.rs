//! Forced recovery: when the quorum is gone for good, one member's directory becomes the start of a new
//! cluster.
//!
//! Nobody can tell whether this directory has everything that the lost members acknowledged, so only an
//! operator can decide this; it is never automatic. The new cluster has a new id and one member with a new
//! raft id: members of the old one that come back are refused, and cannot mix their data into it.
//!
//! Numbers that clients of the old cluster remember must not mean something else in the new one, even if this
//! directory lacked the last of them. So the new cluster's numbers begin far above the old ones, and it knows
//! which clusters it replaced.
//!
//! The state is copied as a snapshot. Log entries that the machine refers to are copied too, with a snapshot
//! from before them, so that members that join later can start there.
//!
//! Pure but for the disk it is given.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::error::StoreError;
use super::snapshot::{SnapshotError, SnapshotFiles};
use super::store::Store;
use crate::consensus::membership::{
    Bootstrap, InvalidBootstrap, Member, Membership, decode_level, encode_level,
};
use crate::consensus::{Log, LogError};
use crate::member::LEVEL_MIN;
use crate::replica::machine::{Effects, FEATURE_LEVEL, Machine};
use crate::wal::{self, Disk, Entry, EntryKind, Point, Wal};

/// Bytes of log that are read at a time.
const READ_BYTES: u64 = 1024 * 1024;

/// The result of a recovery.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Recovered {
    /// The id of the new cluster.
    pub cluster: uuid::Uuid,
    /// The last log index in its state.
    pub index: u64,
    /// Entries among them that were not known to be committed. They were kept, since some of them may have
    /// been acknowledged.
    pub uncertain: u64,
}

/// Why nothing was recovered. The old directory is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The name of the member is invalid.
    #[error(transparent)]
    Bootstrap(#[from] InvalidBootstrap),
    /// The new directory could not be read.
    #[error("{}: {source}", dir.display())]
    Io {
        /// The directory.
        dir: PathBuf,
        /// The error of the system.
        source: std::io::Error,
    },
    /// The log of the old directory cannot be read.
    #[error(transparent)]
    Log(#[from] LogError),
    /// There is no replica in the old directory.
    #[error("{} holds no replica", dir.display())]
    NothingThere {
        /// The directory.
        dir: PathBuf,
    },
    /// The new directory is not empty. It is never overwritten.
    #[error("{} is not empty", dir.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
    },
    /// The new snapshot could not be written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// One of the directories cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Creates in `to` the directory of a new cluster with this one member, from the directory `from`, which only
/// changes as far as opening its log does.
///
/// `raft_id` is the new one of the member, drawn at random as [`new_raft_id`](crate::replica::new_raft_id)
/// does. `machine` is an empty one of the kind that the replica ran. A replica that is started on `to` leads
/// at once; others join it as new members.
///
/// # Errors
///
/// [`RecoverError`]; `to` may be incomplete then, but no replica starts on it.
pub fn recover(
    disk: &Arc<dyn Disk>,
    (from, to): (&Path, &Path),
    options: wal::Options,
    raft_id: u64,
    mut machine: impl Machine,
) -> Result<Recovered, RecoverError> {
    let store = Store::open(Arc::clone(disk), from, options)?;
    let store = store.ok_or_else(|| RecoverError::NothingThere { dir: from.to_path_buf() })?;
    let io = |source| RecoverError::Io { dir: to.to_path_buf(), source };
    disk.create_dir(to).map_err(io)?;
    if !disk.list(to).map_err(io)?.is_empty() {
        return Err(RecoverError::NotEmpty { dir: to.to_path_buf() });
    }
    let (last, level) = replay(&store, &mut machine)?;
    let leap = leap(&mut machine, last);
    let point = leap.last().map_or(last, point_of);
    let level = leap.iter().filter_map(|entry| decode_level(&entry.data)).fold(level, u32::max);
    let node = store.identity().node.clone();
    let bootstrap = Bootstrap::new(vec![Member { raft_id, node: node.clone(), voter: true }])?;
    let bootstrap = bootstrap.instead_of(store.identity().cluster, store.bootstrap());
    let cluster = bootstrap.cluster_id();
    let membership = |level| {
        let mut membership = Membership::new(&bootstrap);
        membership.agree(level);
        membership
    };
    // The snapshots come first: a directory without a log does not count, whatever else is there.
    let files = SnapshotFiles::new(Arc::clone(disk), to, cluster);
    files.write(point, membership(level), machine.snapshot())?;
    let (disk, member) = (Arc::clone(disk), (node, raft_id));
    match machine.log_floor() {
        None => {
            let nothing = |_: &mut Wal| Ok(point);
            Store::create_with((disk, to), options, member, &bootstrap, (point, nothing))?;
        }
        Some(floor) => {
            let log = store.log();
            let begins = log.first_index() - 1;
            let begins = Point { index: begins, term: log.term(begins).unwrap_or_default() };
            // Joining members can start from this one. A log that is complete needs no snapshot for them.
            let whole = begins.index == Bootstrap::INDEX;
            let base = match restore_before(&store, floor, &mut machine).filter(|_| !whole) {
                Some((base, level)) => {
                    files.write(base, membership(level), machine.snapshot())?;
                    base
                }
                None => begins,
            };
            let fill = |wal: &mut Wal| {
                copy(&log, base, last, wal)?;
                wal.append(&leap)?;
                Ok(point)
            };
            Store::create_with((disk, to), options, member, &bootstrap, (base, fill))?;
        }
    }
    let uncertain = last.index.saturating_sub(store.hard_state().commit);
    Ok(Recovered { cluster, index: point.index, uncertain })
}

/// The first entries of the new cluster, which are applied to the machine. They raise its numbers far above
/// the old ones, which every member has to support. None if the machine assigns no numbers.
fn leap(machine: &mut impl Machine, last: Point) -> Vec<Entry> {
    let Some(command) = machine.leap(last.index) else { return Vec::new() };
    let entry =
        |after, kind, data| Entry { term: last.term, index: last.index + after, kind, data };
    machine.apply(last.index + 2, &command, &mut Effects::at_level(FEATURE_LEVEL));
    let agreement = entry(1, EntryKind::Membership, encode_level(FEATURE_LEVEL));
    vec![agreement, entry(2, EntryKind::Normal, command)]
}

fn point_of(entry: &Entry) -> Point {
    Point { index: entry.index, term: entry.term }
}

/// Restores the machine from the newest snapshot before `floor`. Returns its point, and the feature level
/// that the members had agreed on there; none if there is no intact one.
fn restore_before(store: &Store, floor: u64, machine: &mut impl Machine) -> Option<(Point, u32)> {
    let newest = store.snapshot().map(|snapshot| snapshot.point);
    let points = store.older_snapshots().iter().copied().chain(newest);
    let points: Vec<Point> = points.filter(|point| point.index < floor).collect();
    points.into_iter().rev().find_map(|point| {
        let found = store.files().inspect(point).and_then(|snapshot| {
            let body = store.files().open(point)?;
            Ok((body, snapshot.membership.level()))
        });
        let restored = found.map_err(|error| error.to_string()).and_then(|(mut body, level)| {
            machine.restore(&mut body).map_err(|error| error.to_string())?;
            Ok(level)
        });
        if let Err(error) = &restored {
            tracing::warn!(index = point.index, error, "a snapshot is not taken over");
        }
        Some((point, restored.ok()?))
    })
}

/// Copies the entries after `base` up to `last` into another log. Members of the old cluster are not members
/// of the new one, so changes of members become entries without a command. Agreements on a feature level are
/// kept, since later entries depend on them.
fn copy(log: &impl Log, base: Point, last: Point, wal: &mut Wal) -> Result<(), StoreError> {
    let mut next = base.index + 1;
    while next <= last.index {
        let read = log.entries(next, last.index + 1, READ_BYTES);
        let mut entries = read.map_err(|error| StoreError::Copy { reason: error.reason })?;
        for entry in &mut entries {
            if entry.kind == EntryKind::Membership && decode_level(&entry.data).is_none() {
                (entry.kind, entry.data) = (EntryKind::Normal, bytes::Bytes::new());
            }
        }
        wal.append(&entries)?;
        next += entries.len() as u64;
    }
    Ok(())
}

/// Applies all entries in the directory to the machine, committed or not. Returns the last entry, and the
/// feature level that the members had agreed on.
fn replay(store: &Store, machine: &mut impl Machine) -> Result<(Point, u32), RecoverError> {
    store.restore(machine)?;
    let bootstrap = Point { index: Bootstrap::INDEX, term: Bootstrap::TERM };
    let mut point = store.snapshot().map_or(bootstrap, |snapshot| snapshot.point);
    let mut level = store.snapshot().map_or(LEVEL_MIN, |snapshot| snapshot.membership.level());
    let log = store.log();
    while point.index < log.last_index() {
        let entries = log.entries(point.index + 1, log.last_index() + 1, READ_BYTES)?;
        for entry in entries {
            point = point_of(&entry);
            match entry.kind {
                EntryKind::Membership => {
                    level = decode_level(&entry.data).map_or(level, |agreed| agreed.max(level));
                }
                EntryKind::Normal if entry.data.is_empty() => {}
                EntryKind::Normal => {
                    machine.apply(entry.index, &entry.data, &mut Effects::at_level(level));
                }
            }
        }
    }
    Ok((point, level))
}
