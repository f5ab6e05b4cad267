//! The membership according to a replica's directory.
//!
//! Pure except for disk reads.

use std::path::Path;
use std::sync::Arc;

use zmesh_base::SmallMap;

use super::snapshot::SnapshotFiles;
use super::store::SharedLog;
use crate::consensus::membership::{Bootstrap, Change, Member, decode_changes};
use crate::consensus::{Log, LogError, Snapshot};
use crate::wal::{Disk, EntryKind, Identity, ReadOnlyDisk, Wal};

/// Bytes of log that are read at a time.
const READ_BYTES: u64 = 1024 * 1024;

/// Counts the voters that the stopped replica in `dir` last knew, including itself. Returns `None`
/// if it is not a voter, or if damage prevents reading the membership. Changes nothing.
pub fn count_voters(disk: &Arc<dyn Disk>, dir: &Path) -> Option<usize> {
    let Identity { cluster, raft_id, .. } = Wal::identity(disk.as_ref(), dir).ok()??;
    let wal = Wal::open_read_only(Arc::clone(disk), dir).ok()??;
    let bootstrap = Bootstrap::decode(wal.bootstrap()).ok()?;
    let files = SnapshotFiles::new(Arc::new(ReadOnlyDisk(Arc::clone(disk))), dir, cluster);
    let snapshot = files.load(wal.compaction().index).ok()?.newest;
    let members = last(&bootstrap, snapshot.as_ref(), &SharedLog::new(wal)).ok()?;
    members.get(&raft_id)?.voter.then(|| members.values().filter(|member| member.voter).count())
}

/// Returns the members of the snapshot, or else the initial ones, updated by all later changes in
/// the log. They are keyed by Raft id.
pub(crate) fn last(
    bootstrap: &Bootstrap,
    snapshot: Option<&Snapshot>,
    log: &impl Log,
) -> Result<SmallMap<u64, Member>, LogError> {
    let (mut at, first): (u64, Vec<Member>) = match snapshot {
        Some(snapshot) => (snapshot.point.index, snapshot.membership.members().collect()),
        None => (0, bootstrap.members().to_vec()),
    };
    let mut members: SmallMap<_, _> =
        first.into_iter().map(|member| (member.raft_id, member)).collect();
    at = at.max(log.first_index() - 1);
    while at < log.last_index() {
        for entry in log.entries(at + 1, log.last_index() + 1, READ_BYTES)? {
            at = entry.index;
            if entry.kind != EntryKind::Membership {
                continue;
            }
            for change in decode_changes(&entry.data).unwrap_or_default() {
                match change {
                    Change::Add(member) => members.insert(member.raft_id, member),
                    Change::Remove(raft_id) => members.remove(&raft_id),
                };
            }
        }
    }
    Ok(members)
}
