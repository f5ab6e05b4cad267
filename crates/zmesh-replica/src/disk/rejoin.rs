//! The state of a rejoin: a replica that may have lost acknowledged writes quarantines its files,
//! and takes part again under a new Raft id.
//!
//! Invariant: the file `rejoin` exists from before the old directory is modified until the new Raft
//! id has replaced the old one, so a restart after a crash resumes the process. After a failed
//! sync, a rename may be visible but not durable, so the next start repeats the renames.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::snapshot::SnapshotFiles;
use super::store::Store;
use super::{members, unsynced_mark};
use crate::consensus::LogError;
use crate::consensus::membership::{Bootstrap, Member};
use crate::roster::RosterMember;
use crate::wal::{Disk, Identity, Wal};

/// The file that records the rejoin state.
const FILE: &str = "rejoin";
/// The suffix of quarantined files, which are named `NAME.N.aside` if they belonged to the Nth old
/// Raft id.
const QUARANTINE_SUFFIX: &str = "aside";
/// Files that are never quarantined, because they do not belong to the old Raft id.
const KEPT: [&str; 3] = ["lock", FILE, "rejoin.new"];
const MAGIC: &str = "zmesh rejoin 2";
/// A wildcard for whichever old Raft id the membership lists for this node. No replica has this id.
pub const ANY_RAFT_ID: u64 = 0;

/// The state that a replica persists until its old Raft id is replaced.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Rejoin {
    cluster: String,
    /// This node's old Raft ids, one of which is still a member. There are several if the power
    /// failed again during the rejoin. If an operator requested the rejoin with [`prepare_rejoin`],
    /// the list ends with the [wildcard](ANY_RAFT_ID).
    former: Vec<u64>,
    /// Whether the replica was a voter, according to local knowledge.
    voter: bool,
    /// Whether all files of the most recent old Raft id are quarantined.
    is_quarantined: bool,
}

/// Whether a replica whose directory is quarantined can replace its old Raft id. This requires
/// readable metadata and evidence of other members, or a rejoin already in progress. Otherwise the
/// member must be removed and added again.
pub fn may_rejoin(disk: &Arc<dyn Disk>, dir: &Path) -> bool {
    let is_rejoining = Rejoin::read(disk.as_ref(), dir).is_ok_and(|rejoin| rejoin.is_some());
    let identity = Wal::identity(disk.as_ref(), dir);
    is_rejoining
        || identity
            .is_ok_and(|found| found.is_some_and(|identity| has_others(disk, dir, &identity)))
}

/// Prepares the new directory `to` so that a replica started on it replaces the old one, whose
/// directory `from` was quarantined. The new replica receives all data from the other members, and
/// then votes if the old one did.
///
/// `from` may be a backup from before the last rejoin. The membership then lists a Raft id unknown
/// to `from`, and that id is replaced.
///
/// # Errors
///
/// Any disk error, or [`io::ErrorKind::NotFound`] if nothing in `from` identifies its owner. The
/// call is safe to retry.
pub fn prepare_rejoin(disk: &Arc<dyn Disk>, from: &Path, to: &Path) -> io::Result<()> {
    let found = Wal::identity(disk.as_ref(), from).map_err(io::Error::other);
    let mut rejoin = match (Rejoin::read(disk.as_ref(), from).ok().flatten(), found) {
        // The old directory was already in the middle of a rejoin.
        (Some(mut before), found) => {
            before.former.extend(found.ok().flatten().map(|identity| identity.raft_id));
            before
        }
        (None, found) => {
            let identity = found?.ok_or(io::ErrorKind::NotFound)?;
            let votes = |it: &Member| it.raft_id == identity.raft_id && it.voter;
            Rejoin {
                cluster: identity.cluster.to_string(),
                former: vec![identity.raft_id],
                voter: any_member(disk, from, &identity, votes),
                is_quarantined: true,
            }
        }
    };
    rejoin.former.retain(|former| *former != ANY_RAFT_ID);
    rejoin.former.push(ANY_RAFT_ID);
    rejoin.is_quarantined = true;
    disk.create_dir(to)?;
    rejoin.write(disk.as_ref(), to)
}

/// Whether the initial membership, or that of a snapshot, includes other nodes.
fn has_others(disk: &Arc<dyn Disk>, dir: &Path, identity: &Identity) -> bool {
    any_member(disk, dir, identity, |member| member.node != identity.node)
}

/// Whether any initial member, or any member in a snapshot, matches a predicate. The WAL is not
/// read, because it may be corrupt.
fn any_member(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    identity: &Identity,
    predicate: impl Fn(&Member) -> bool,
) -> bool {
    let bootstrap = Wal::bootstrap_in(disk.as_ref(), dir).unwrap_or_default();
    let first = Bootstrap::decode(&bootstrap).map(|it| it.members().to_vec()).unwrap_or_default();
    let files = SnapshotFiles::new(Arc::clone(disk), dir, identity.cluster);
    first.iter().any(&predicate)
        || files.finished().unwrap_or_default().iter().any(|file| {
            files
                .verify(file)
                .is_ok_and(|found| found.membership.members().any(|it| predicate(&it)))
        })
}

#[expect(clippy::missing_errors_doc, reason = "each fails only if the disk does")]
impl Rejoin {
    /// Returns the rejoin needed for a directory that may have lost writes, or `None` if the
    /// replica is the only member. An unfinished earlier rejoin, `before`, is continued.
    pub fn of(store: &Store, before: Option<Self>) -> Result<Option<Self>, LogError> {
        let members = members::last(store.bootstrap(), store.snapshot(), &store.log())?;
        let former = store.identity().raft_id;
        if members.keys().all(|raft_id| *raft_id == former) {
            return Ok(None);
        }
        let voted = members.get(&former).is_some_and(|member| member.voter);
        let (mut formers, voter) = before.map_or_else(Default::default, |it| (it.former, it.voter));
        formers.push(former);
        Ok(Some(Self {
            cluster: store.identity().cluster.to_string(),
            former: formers,
            voter: voter || voted,
            is_quarantined: false,
        }))
    }

    /// Reads the state of an unfinished rejoin, if any.
    pub fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Self>> {
        let Some(content) = unsynced_mark::read(disk, dir, FILE)? else { return Ok(None) };
        let parsed = std::str::from_utf8(&content).ok().and_then(Self::parse);
        let malformed = || io::Error::new(io::ErrorKind::InvalidData, "the rejoin file is corrupt");
        parsed.map(Some).ok_or_else(malformed)
    }

    /// Reads the state of an unfinished rejoin, first completing an interrupted quarantine.
    pub fn resume(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Self>> {
        match Self::read(disk, dir)? {
            Some(rejoin) if rejoin.is_quarantined => rejoin.write(disk, dir).map(|()| Some(rejoin)),
            Some(rejoin) => rejoin.quarantine(disk, dir).map(Some),
            None => Ok(None),
        }
    }

    /// Whether this replica belonged to `cluster`.
    pub fn is_of(&self, cluster: &str) -> bool {
        self.cluster == cluster
    }

    /// Quarantines the directory's files, atomically with respect to crashes.
    ///
    /// On a repeated rejoin, the files quarantined first are kept, because they hold more data than
    /// the later ones.
    pub fn quarantine(mut self, disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        self.write(disk, dir)?;
        let suffix = format!(".{}.{QUARANTINE_SUFFIX}", self.former.len());
        rename_all(disk, dir, |name| name.strip_suffix(&suffix).map(str::to_owned))?;
        rename_all(disk, dir, |name| belongs_to_old_id(name).then(|| format!("{name}{suffix}")))?;
        disk.sync_dir(dir)?;
        self.is_quarantined = true;
        self.write(disk, dir)?;
        if self.former.len() > 1 {
            remove_all(disk, dir, &suffix)?;
        }
        Ok(self)
    }

    /// The old Raft ids, of which one is still a member. One may be the [wildcard](ANY_RAFT_ID).
    pub fn former(&self) -> &[u64] {
        &self.former
    }

    /// Whether the new Raft id is to be promoted.
    pub fn was_voter(&self) -> bool {
        self.voter
    }

    /// Records whether the replica was a voter, given the leader's entry for its old Raft id.
    pub fn learn(&mut self, disk: &dyn Disk, dir: &Path, member: &RosterMember) -> io::Result<()> {
        let voter = self.voted(member);
        if std::mem::replace(&mut self.voter, voter) == voter {
            Ok(())
        } else {
            self.write(disk, dir)
        }
    }

    /// Deletes the quarantined files, and then the rejoin file.
    pub fn finish(self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        remove_all(disk, dir, QUARANTINE_SUFFIX)?;
        disk.sync_dir(dir)?;
        disk.remove(&dir.join(FILE))?;
        disk.sync_dir(dir)
    }

    /// Whether this replica was a voter, given the membership entry of its old Raft id.
    fn voted(&self, member: &RosterMember) -> bool {
        // An id after the first may be a learner only because its rejoin had not completed. In that
        // case the stored voter status applies.
        let first = self.former.first().map(|former| format!("{former:016x}"));
        member.voter || (self.voter && Some(&member.raft_id) != first.as_ref())
    }

    fn write(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let Self { cluster, former, voter, is_quarantined } = self;
        let former: Vec<String> = former.iter().map(|former| format!("{former:016x}")).collect();
        let former = former.join(" ");
        let content = format!("{MAGIC}\n{cluster} {voter} {is_quarantined} {former}\n");
        unsynced_mark::replace(disk, dir, FILE, content.as_bytes())
    }

    fn parse(text: &str) -> Option<Self> {
        let mut words = text.strip_prefix(MAGIC)?.split_whitespace();
        let cluster = words.next()?.to_owned();
        let voter = words.next()?.parse().ok()?;
        let is_quarantined = words.next()?.parse().ok()?;
        let former = words.map(|word| u64::from_str_radix(word, 16).ok());
        let former: Vec<u64> = former.collect::<Option<_>>()?;
        (!former.is_empty()).then_some(Self { cluster, former, voter, is_quarantined })
    }
}

fn remove_all(disk: &dyn Disk, dir: &Path, suffix: &str) -> io::Result<()> {
    let files = disk.list(dir)?;
    files
        .iter()
        .filter(|path| name_of(path).ends_with(suffix))
        .try_for_each(|path| disk.remove(path))
}

/// Renames each file for which `to` returns a new name.
fn rename_all(disk: &dyn Disk, dir: &Path, to: impl Fn(&str) -> Option<String>) -> io::Result<()> {
    for path in disk.list(dir)? {
        if let Some(name) = to(name_of(&path)) {
            disk.rename(&path, &dir.join(name))?;
        }
    }
    Ok(())
}

fn belongs_to_old_id(name: &str) -> bool {
    !name.ends_with(QUARANTINE_SUFFIX) && !KEPT.contains(&name)
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::membership::Bootstrap;
    use crate::wal::{self, Keep, MemoryDisk, OpenMode};

    fn rejoin() -> Rejoin {
        let cluster = "c".to_owned();
        Rejoin { cluster, former: vec![0xABC], voter: true, is_quarantined: false }
    }

    fn put(disk: &MemoryDisk, name: &str) {
        disk.overwrite(&Path::new("/data").join(name), name.as_bytes().to_vec());
    }

    fn names(disk: &MemoryDisk) -> Vec<String> {
        let files = disk.list(Path::new("/data")).unwrap();
        files.iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect()
    }

    /// After a power failure at any step, all old files exist under either their original or their
    /// quarantine names, and the next start can resume.
    #[test]
    fn quarantine_survives_a_power_cut_at_every_step() {
        let dir = Path::new("/data");
        for seed in 0..300 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let disk = MemoryDisk::new();
            disk.create_dir(dir).unwrap();
            ["00.wal", "meta", "lock", "unsynced"].iter().for_each(|name| put(&disk, name));
            let kind = [wal::Operation::Rename, wal::Operation::SyncDir];
            disk.fail(kind[rng.usize(..2)], rng.u64(..6), wal::Fault::Broken);
            let mut done = rejoin().quarantine(&disk, dir).is_ok();
            if rng.bool() {
                // A restart without a reboot sees renames that are not yet durable.
                done |= Rejoin::resume(&disk, dir).is_ok_and(|rejoin| rejoin.is_some());
            }
            disk.heal();
            disk.crash(&mut rng, Keep::Torn);
            let found = Rejoin::resume(&disk, dir).unwrap();
            disk.crash(&mut rng, Keep::Nothing);
            assert_eq!(found, Rejoin::read(&disk, dir).unwrap(), "seed {seed}");
            match (found, names(&disk)) {
                (Some(read), found) => {
                    assert_eq!(read, Rejoin { is_quarantined: true, ..rejoin() });
                    let expected =
                        ["00.wal.1.aside", "lock", "meta.1.aside", "rejoin", "unsynced.1.aside"];
                    assert_eq!(found, expected, "seed {seed}");
                }
                (None, found) => {
                    assert!(!done, "seed {seed}: it was durable");
                    assert!(found.contains(&"meta".to_owned()), "seed {seed}: {found:?}");
                }
            }
        }
    }

    /// A second loss discards the newer files and keeps the older, more complete state. Both are
    /// gone after the rejoin.
    #[test]
    fn second_loss_keeps_the_first_quarantined_files() {
        let disk = MemoryDisk::new();
        let dir = Path::new("/data");
        disk.create_dir(dir).unwrap();
        put(&disk, "meta");
        let mut again = rejoin().quarantine(&disk, dir).unwrap();
        drop(disk.open(&dir.join("meta"), OpenMode::CreateNew).unwrap());
        again.former.push(1);
        again.quarantine(&disk, dir).unwrap();
        assert_eq!(names(&disk), ["meta.1.aside", "rejoin"]);
        assert_eq!(disk.contents(&dir.join("meta.1.aside")).unwrap(), b"meta");
        rejoin().finish(&disk, dir).unwrap();
        assert_eq!(names(&disk), [""; 0]);
        assert_eq!(Rejoin::read(&disk, dir).unwrap(), None);
    }

    /// The power fails again before the membership has the new Raft id. It still lists the first
    /// id, whose voter status applies.
    #[test]
    fn second_loss_records_both_old_ids_and_voter_status() {
        let member =
            |raft_id: u64, name: &str| Member { raft_id, node: name.parse().unwrap(), voter: true };
        let members = vec![member(1, "a"), member(2, "b"), member(3, "c")];
        let bootstrap = Bootstrap::new(members).unwrap();
        let disk = MemoryDisk::new();
        let dir = Path::new("/data");
        let options = wal::Options { segment_bytes: 4_096, reserve_bytes: 0, ..Default::default() };
        let create = |raft_id| {
            let disk = Arc::new(disk.clone());
            Store::create(disk, dir, options, "a".parse().unwrap(), raft_id, &bootstrap).unwrap()
        };
        let first = create(1);
        let rejoin = Rejoin::of(&first, None).unwrap().expect("there are others");
        assert_eq!((&rejoin.former[..], rejoin.voter), (&[1][..], true));
        let pending = rejoin.quarantine(&disk, dir).unwrap();
        drop(first);
        let second = create(4);
        let rejoin = Rejoin::of(&second, Some(pending)).unwrap().expect("there are others");
        assert_eq!((&rejoin.former[..], rejoin.voter), (&[1, 4][..], true));
        assert!(rejoin.is_of(&bootstrap.cluster_id().to_string()));
    }

    /// A backup may predate the last rejoin, so the membership lists a Raft id that the backup does
    /// not contain.
    #[test]
    fn older_backup_replaces_whichever_id_is_a_member() {
        let member =
            |raft_id: u64, name: &str| Member { raft_id, node: name.parse().unwrap(), voter: true };
        let bootstrap = Bootstrap::new(vec![member(1, "a"), member(2, "b")]).unwrap();
        let memory = MemoryDisk::new();
        let from = Path::new("/copy");
        let to = Path::new("/data");
        let disk: Arc<dyn Disk> = Arc::new(memory);
        let options = wal::Options { segment_bytes: 4_096, reserve_bytes: 0, ..Default::default() };
        let name = "a".parse().unwrap();
        drop(Store::create(Arc::clone(&disk), from, options, name, 1, &bootstrap).unwrap());
        prepare_rejoin(&disk, from, to).unwrap();
        let mut rejoin = Rejoin::read(disk.as_ref(), to).unwrap().unwrap();
        assert_eq!((&rejoin.former[..], rejoin.voter), (&[1, ANY_RAFT_ID][..], true));
        // If quarantined again before it starts, the directory contains only the rejoin file.
        let again = Path::new("/again");
        assert!(may_rejoin(&disk, to) && !may_rejoin(&disk, again));
        prepare_rejoin(&disk, to, again).unwrap();
        assert_eq!(Rejoin::read(disk.as_ref(), again).unwrap().as_ref(), Some(&rejoin));

        let has = |raft_id: u64, voter| RosterMember {
            node: "a".parse().unwrap(),
            raft_id: format!("{raft_id:016x}"),
            voter,
            progress: None,
        };
        assert!(!rejoin.voted(&has(1, false)), "the membership overrides the backup");
        assert!(rejoin.voted(&has(7, false)), "that id was still rejoining");
        rejoin.voter = false;
        assert!(!rejoin.voted(&has(7, false)));
        assert!(rejoin.voted(&has(7, true)), "it was promoted since");
    }

    /// The only member of a cluster has no peers to wait for or to mislead.
    #[test]
    fn lone_replica_has_nothing_to_rejoin() {
        let only = Member { raft_id: 1, node: "a".parse().unwrap(), voter: true };
        let bootstrap = Bootstrap::new(vec![only]).unwrap();
        let disk = MemoryDisk::new();
        let dir = Path::new("/data");
        let options = wal::Options { segment_bytes: 4_096, reserve_bytes: 0, ..Default::default() };
        let name = "a".parse().unwrap();
        let store = Store::create(Arc::new(disk.clone()), dir, options, name, 1, &bootstrap);
        assert_eq!(Rejoin::of(&store.unwrap(), None).unwrap(), None);
    }

    /// A corrupt rejoin file must be rejected, not misinterpreted.
    #[test]
    fn corrupt_rejoin_file_is_rejected() {
        let disk = MemoryDisk::new();
        let dir = Path::new("/data");
        disk.create_dir(dir).unwrap();
        for text in
            ["", "zmesh rejoin 2\nc true", "zmesh rejoin 2\nc true true xyz", "c true true abc"]
        {
            disk.overwrite(&dir.join(FILE), text.as_bytes().to_vec());
            assert!(Rejoin::read(&disk, dir).is_err(), "{text:?}");
        }
    }
}
