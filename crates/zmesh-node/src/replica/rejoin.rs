//! Shell: How a replica that may have lost confirmed writes comes back: under a new raft id.
//!
//! Its copies were counted for quorums, so it must not vote with what is left of them. It waits until the
//! others have a leader without it, sets its directory aside, draws a new raft id, and has the leader replace
//! the old id by the new one, as a learner. Once that learner has everything, it becomes a voter if the old
//! one was, and the old files are deleted.
//!
//! As long as there is no leader, nothing is changed: if all members went down at once, their directories are
//! all that is left, and an operator has to decide which one to [recover](super::disk::recover()) from.
//!
//! Invariant: the file `rejoin` exists from before the old directory is touched until the new raft id has
//! replaced the old one, so after a crash in between the next start continues. After a failed sync, a rename
//! may be visible that a power cut would undo, so the next start repeats the renames.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::disk::snapshot::SnapshotFiles;
use super::disk::store::Store;
use super::disk::unsynced_mark;
use super::labels;
use super::operation::{self, Operation, Verb};
use super::roster::{Roster, RosterMember};
use super::service;
use super::shared::{Phase, Shared};
use crate::consensus::membership::{Bootstrap, Change, Member, decode_changes};
use crate::consensus::{Log, LogError};
use crate::error::ErrorCode;
use crate::id::NodeId;
use crate::node::Node;
use crate::wal::{Disk, EntryKind, Identity, Wal};

/// How long one request may take, and the time between two.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// Bytes of log that are read at a time.
const READ_BYTES: u64 = 1024 * 1024;

/// The file that says what is left to do.
const FILE: &str = "rejoin";
/// The ending of the names of files that are set aside, after the number of the raft id that they belonged
/// to.
const ASIDE: &str = "aside";
/// Files that do not belong to the old raft id.
const KEPT: [&str; 3] = ["lock", FILE, "rejoin.new"];
const MAGIC: &str = "zmesh rejoin 2";
/// Stands for whichever old raft id the members have for this node. No replica has this raft id.
const WHICHEVER: u64 = 0;

/// What a replica has to remember until its old raft id is replaced.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Rejoin {
    cluster: String,
    /// Old raft ids of this node, one of which is still a member. There are several if the power failed again
    /// in the meantime. After an operator's command, it is [any](WHICHEVER) that the members have.
    former: Vec<u64>,
    /// Whether the replica was a voter, as far as is known here.
    voter: bool,
    /// Whether all files of the last old raft id are set aside.
    is_set_aside: bool,
}

/// Whether a replica whose directory is set aside can replace its old raft id. This needs readable metadata
/// and a sign of other members, or a rejoin that had just begun. Otherwise the member has to be removed and
/// added again.
pub fn may_rejoin(disk: &Arc<dyn Disk>, dir: &Path) -> bool {
    let is_on_its_way = Rejoin::read(disk.as_ref(), dir).is_ok_and(|rejoin| rejoin.is_some());
    let identity = Wal::identity(disk.as_ref(), dir);
    is_on_its_way
        || identity
            .is_ok_and(|found| found.is_some_and(|identity| has_others(disk, dir, &identity)))
}

/// Prepares the new directory `to` so that a replica started on it replaces the old one, whose directory
/// `from` was set aside: it receives everything from the other members, and then votes if the old one did.
///
/// `from` may be a copy from before the last rejoin. The members then have a raft id that `from` does not
/// know, and that one is replaced.
///
/// # Errors
///
/// The error of the disk, or [`io::ErrorKind::NotFound`] if nothing in `from` tells whose it is. It is safe
/// to call this again.
pub fn prepare_rejoin(disk: &Arc<dyn Disk>, (from, to): (&Path, &Path)) -> io::Result<()> {
    let found = Wal::identity(disk.as_ref(), from).map_err(io::Error::other);
    let mut rejoin = match (Rejoin::read(disk.as_ref(), from).ok().flatten(), found) {
        // It was already rejoining.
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
                voter: knows(disk, from, &identity, votes),
                is_set_aside: true,
            }
        }
    };
    rejoin.former.retain(|former| *former != WHICHEVER);
    rejoin.former.push(WHICHEVER);
    rejoin.is_set_aside = true;
    disk.create_dir(to)?;
    rejoin.write(disk.as_ref(), to)
}

/// Whether the initial members, or those of a snapshot, include others than this one.
fn has_others(disk: &Arc<dyn Disk>, dir: &Path, identity: &Identity) -> bool {
    knows(disk, dir, identity, |member| member.node != identity.node)
}

/// Whether one of the initial members, or of those of a snapshot, fulfils a condition. The log is not read:
/// it may be what is damaged.
fn knows(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    identity: &Identity,
    is_such: impl Fn(&Member) -> bool,
) -> bool {
    let bootstrap = Wal::bootstrap_in(disk.as_ref(), dir).unwrap_or_default();
    let first = Bootstrap::decode(&bootstrap).map(|it| it.members().to_vec()).unwrap_or_default();
    let files = SnapshotFiles::new(Arc::clone(disk), dir, identity.cluster);
    first.iter().any(&is_such)
        || files.finished().unwrap_or_default().iter().any(|file| {
            files.verify(file).is_ok_and(|found| found.membership.members().any(|it| is_such(&it)))
        })
}

impl Rejoin {
    /// What has to be done with a directory that may have lost writes. None if there is no other member that
    /// could have them, or be misled. If an earlier rejoin, `before`, was not finished, this one continues
    /// it.
    pub(super) fn of(store: &Store, before: Option<Self>) -> Result<Option<Self>, LogError> {
        let members = last_members(store)?;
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
            is_set_aside: false,
        }))
    }

    /// What is left to do, if anything.
    pub(super) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Self>> {
        let Some(content) = unsynced_mark::read(disk, dir, FILE)? else { return Ok(None) };
        let parsed = std::str::from_utf8(&content).ok().and_then(Self::parse);
        let malformed = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the file rejoin is not what was written here",
            )
        };
        parsed.map(Some).ok_or_else(malformed)
    }

    /// What is left to do once the directory is set aside. If that had only begun, it is finished first.
    pub(super) fn resume(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Self>> {
        match Self::read(disk, dir)? {
            Some(rejoin) if rejoin.is_set_aside => rejoin.write(disk, dir).map(|()| Some(rejoin)),
            Some(rejoin) => rejoin.set_aside(disk, dir).map(Some),
            None => Ok(None),
        }
    }

    /// Whether a cluster is the one that this replica belonged to.
    pub(super) fn is_of(&self, cluster: &str) -> bool {
        self.cluster == cluster
    }

    /// Waits until a leader of the cluster has a quorum without this replica; returns false if the node stops
    /// first.
    pub(super) async fn wait_for_leader(&self, node: &Node, name: &str, shared: &Shared) -> bool {
        tracing::warn!(
            former = ?self.former,
            "writes may be lost that this replica had confirmed: it stays out until the others have \
             a leader, and then begins anew as a learner; if they went down with it, recover one of \
             the directories by force"
        );
        loop {
            *shared.progress.lock() = Phase::Doubtful;
            for leader in self.leaders(node, name) {
                if is_confirmed(node, name, &leader).await {
                    return true;
                }
            }
            if node.is_stopped() {
                return false;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Sets the directory aside. After a crash, either all or none of it appears to be done.
    ///
    /// Files that were set aside first are kept, since they had more than what has come since.
    pub(super) fn set_aside(mut self, disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        self.write(disk, dir)?;
        let ending = format!(".{}.{ASIDE}", self.former.len());
        rename_all(disk, dir, |name| name.strip_suffix(&ending).map(str::to_owned))?;
        rename_all(disk, dir, |name| is_of_former_self(name).then(|| format!("{name}{ending}")))?;
        disk.sync_dir(dir)?;
        self.is_set_aside = true;
        self.write(disk, dir)?;
        if self.former.len() > 1 {
            remove_all(disk, dir, &ending)?;
        }
        Ok(self)
    }

    /// Replaces the old raft id by the new one, and waits until the new one is a voter, if the old one was.
    ///
    /// Returns only if that is not possible, with the reason. `joins`: the replica was started to join the
    /// cluster, so that it may be added as a new member if the old one was removed.
    pub(super) async fn finish(
        mut self,
        (disk, dir): (Arc<dyn Disk>, PathBuf),
        node: Node,
        name: &'static str,
        joins: bool,
        shared: Arc<Shared>,
    ) -> String {
        let own_name = Bytes::copy_from_slice(node.id().as_str().as_bytes());
        let leads = || shared.leadership().leader.as_ref() == Some(node.id());
        let asked = self.ask_whether_it_voted((disk.as_ref(), &dir), &node, name, leads).await;
        if let Err(error) = asked {
            return error.to_string();
        }
        loop {
            let replaced = self.replace(&node, name, &shared).await;
            // A deposed leader may not know a member yet; one that a quorum has confirmed since does.
            if replaced == Err(ErrorCode::DirectoryUnknown)
                && self.has_confirmed_leader(&node, name).await
                && self.replace(&node, name, &shared).await == Err(ErrorCode::DirectoryUnknown)
            {
                if !joins {
                    return "this replica is no member any more: it was removed while it was down"
                        .to_owned();
                }
                tracing::info!("its former self was removed: it can be added as a new member");
                break;
            }
            let promoted = match replaced {
                Ok(()) if self.voter => {
                    self.ask(&node, name, &shared, Verb::Promote, own_name.clone()).await
                }
                other => other,
            };
            match promoted {
                Ok(()) => {
                    tracing::info!("the replica has its place again");
                    break;
                }
                Err(code) => tracing::debug!(%code, "not back yet"),
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        if let Err(error) = forget(disk.as_ref(), &dir) {
            tracing::warn!(%error, "what was set aside could not be deleted; the next start tries again");
        }
        std::future::pending().await
    }

    /// Remembers whether the old raft id was a voter, if it is still among the members.
    async fn ask_whether_it_voted(
        &mut self,
        (disk, dir): (&dyn Disk, &Path),
        node: &Node,
        name: &str,
        leads: impl Fn() -> bool,
    ) -> io::Result<()> {
        // If this replica leads, it has already replaced the old one.
        while !leads() {
            let Some(roster) = self.roster(node, name).await else {
                tokio::time::sleep(LOOK_AGAIN).await;
                continue;
            };
            let voter = former_member(&roster, node, name).map(|member| self.voted(member));
            if let Some(voter) = voter.filter(|voter| *voter != self.voter) {
                self.voter = voter;
                self.write(disk, dir)?;
            }
            break;
        }
        Ok(())
    }

    /// Whether this replica was a voter, if `member` is its old raft id.
    fn voted(&self, member: &RosterMember) -> bool {
        // The later ones were learners until they would have replaced the first.
        let first = self.former.first().map(|former| format!("{former:016x}"));
        member.voter || (self.voter && Some(&member.raft_id) != first.as_ref())
    }

    /// The members according to the leader; none if there is no leader, or no answer.
    async fn roster(&self, node: &Node, name: &str) -> Option<Roster> {
        let leader = self.leaders(node, name).into_iter().next()?;
        let subject = operation::list_subject(name);
        let request = node.system_request(&leader, &subject, Bytes::new()).timeout(ASK_TIMEOUT);
        serde_json::from_slice(&request.await.ok()?).ok()
    }

    /// Asks the leader to replace each of the old raft ids, one of which is a member.
    async fn replace(
        &self,
        node: &Node,
        name: &'static str,
        shared: &Arc<Shared>,
    ) -> Result<(), ErrorCode> {
        for former in &self.former {
            let former = match *former {
                WHICHEVER => {
                    let roster = self.roster(node, name).await.ok_or(ErrorCode::NoQuorum)?;
                    let member = former_member(&roster, node, name);
                    member.and_then(|it| u64::from_str_radix(&it.raft_id, 16).ok())
                }
                known => Some(known),
            };
            let Some(former) = former else { continue };
            let mut payload = BytesMut::new();
            payload.put_u64_le(former);
            payload.put_slice(node.id().as_str().as_bytes());
            match self.ask(node, name, shared, Verb::Replace, payload.freeze()).await {
                Err(ErrorCode::DirectoryUnknown) => {}
                answer => return answer,
            }
        }
        Err(ErrorCode::DirectoryUnknown)
    }

    async fn has_confirmed_leader(&self, node: &Node, name: &str) -> bool {
        for leader in self.leaders(node, name) {
            if is_confirmed(node, name, &leader).await {
                return true;
            }
        }
        false
    }

    /// Asks the leader for a change of members.
    async fn ask(
        &self,
        node: &Node,
        name: &'static str,
        shared: &Arc<Shared>,
        verb: Verb,
        payload: Bytes,
    ) -> Result<(), ErrorCode> {
        let operation = Operation::Member(verb);
        if let Some(leader) = self.leaders(node, name).into_iter().next() {
            let subject = operation.subject(name);
            let request = node.system_request(&leader, &subject, payload).timeout(ASK_TIMEOUT);
            return request.await.map(drop).map_err(|error| error.code());
        }
        // This replica may be the leader itself by now.
        let done = service::operate(node, name, shared, operation, payload, ASK_TIMEOUT).await;
        done.map(drop).map_err(|error| error.code)
    }

    /// Linked nodes that announce that they lead the cluster.
    fn leaders(&self, node: &Node, name: &str) -> Vec<NodeId> {
        let (role, cluster) = (labels::role_label(name), labels::cluster_label(name));
        let mut peers = node.peers();
        peers.retain(|peer| {
            let is =
                |label: &str, value: &str| peer.labels.get(label).is_some_and(|it| it == value);
            is(&role, "leader") && is(&cluster, &self.cluster)
        });
        peers.into_iter().map(|peer| peer.node).collect()
    }

    fn write(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let Self { cluster, former, voter, is_set_aside } = self;
        let former: Vec<String> = former.iter().map(|former| format!("{former:016x}")).collect();
        let former = former.join(" ");
        let content = format!("{MAGIC}\n{cluster} {voter} {is_set_aside} {former}\n");
        unsynced_mark::replace(disk, dir, FILE, content.as_bytes())
    }

    fn parse(text: &str) -> Option<Self> {
        let mut words = text.strip_prefix(MAGIC)?.split_whitespace();
        let cluster = words.next()?.to_owned();
        let voter = words.next()?.parse().ok()?;
        let is_set_aside = words.next()?.parse().ok()?;
        let former = words.map(|word| u64::from_str_radix(word, 16).ok());
        let former: Vec<u64> = former.collect::<Option<_>>()?;
        (!former.is_empty()).then_some(Self { cluster, former, voter, is_set_aside })
    }
}

/// The member that has the name of this node, but another directory than the present one.
fn former_member<'a>(roster: &'a Roster, node: &Node, name: &str) -> Option<&'a RosterMember> {
    let labels = node.labels();
    let present = labels.get(&labels::raft_id_label(name));
    let mut members = roster.members.iter();
    members.find(|member| member.node == *node.id() && Some(&member.raft_id) != present)
}

/// Whether a quorum confirms that a node leads: an inquiry is not answered before that.
async fn is_confirmed(node: &Node, name: &str, leader: &NodeId) -> bool {
    let subject = Operation::Inquire.subject(name);
    let question = node.system_request(leader, &subject, Bytes::from_static(&[0; 16]));
    question.timeout(ASK_TIMEOUT).await.is_ok()
}

/// Deletes the files that were set aside, and then the file that says what is left to do.
fn forget(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    remove_all(disk, dir, ASIDE)?;
    disk.sync_dir(dir)?;
    disk.remove(&dir.join(FILE))?;
    disk.sync_dir(dir)
}

fn remove_all(disk: &dyn Disk, dir: &Path, ending: &str) -> io::Result<()> {
    let files = disk.list(dir)?;
    files
        .iter()
        .filter(|path| name_of(path).ends_with(ending))
        .try_for_each(|path| disk.remove(path))
}

/// Renames files as `to` says.
fn rename_all(disk: &dyn Disk, dir: &Path, to: impl Fn(&str) -> Option<String>) -> io::Result<()> {
    for path in disk.list(dir)? {
        if let Some(name) = to(name_of(&path)) {
            disk.rename(&path, &dir.join(name))?;
        }
    }
    Ok(())
}

fn is_of_former_self(name: &str) -> bool {
    !name.ends_with(ASIDE) && !KEPT.contains(&name)
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// The members according to this directory: those in its snapshot, and all that its log mentions.
fn last_members(store: &Store) -> Result<BTreeMap<u64, Member>, LogError> {
    let (mut at, first): (u64, Vec<Member>) = match store.snapshot() {
        Some(snapshot) => (snapshot.point.index, snapshot.membership.members().collect()),
        None => (0, store.bootstrap().members().to_vec()),
    };
    let mut members: BTreeMap<_, _> =
        first.into_iter().map(|member| (member.raft_id, member)).collect();
    let log = store.log();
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::membership::Bootstrap;
    use crate::wal::{self, Keep, MemoryDisk, OpenMode};

    fn rejoin() -> Rejoin {
        let cluster = "c".to_owned();
        Rejoin { cluster, former: vec![0xABC], voter: true, is_set_aside: false }
    }

    fn put(disk: &MemoryDisk, name: &str) {
        disk.overwrite(&Path::new("/data").join(name), name.as_bytes().to_vec());
    }

    fn names(disk: &MemoryDisk) -> Vec<String> {
        let files = disk.list(Path::new("/data")).unwrap();
        files.iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect()
    }

    /// Whenever the power fails on the way: the old directory is there as a whole, under its names or
    /// under those that it was set aside with, and the next start knows what to do.
    #[test]
    fn setting_aside_survives_a_power_cut_at_every_step() {
        let dir = Path::new("/data");
        for seed in 0..300 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let disk = MemoryDisk::new();
            disk.create_dir(dir).unwrap();
            ["00.wal", "meta", "lock", "unsynced"].iter().for_each(|name| put(&disk, name));
            let kind = [wal::Operation::Rename, wal::Operation::SyncDir];
            disk.fail(kind[rng.usize(..2)], rng.u64(..6), wal::Fault::Broken);
            let mut done = rejoin().set_aside(&disk, dir).is_ok();
            if rng.bool() {
                // The next start is of the same boot, and believes the names that it sees.
                done |= Rejoin::resume(&disk, dir).is_ok_and(|rejoin| rejoin.is_some());
            }
            disk.heal();
            disk.crash(&mut rng, Keep::Torn);
            let found = Rejoin::resume(&disk, dir).unwrap();
            disk.crash(&mut rng, Keep::Nothing);
            assert_eq!(found, Rejoin::read(&disk, dir).unwrap(), "seed {seed}");
            match (found, names(&disk)) {
                (Some(read), found) => {
                    assert_eq!(read, Rejoin { is_set_aside: true, ..rejoin() });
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

    /// The second time, what came since is thrown away and the older, fuller state is kept; at the end
    /// nothing is left of either.
    #[test]
    fn second_loss_keeps_what_was_set_aside_first() {
        let (disk, dir) = (MemoryDisk::new(), Path::new("/data"));
        disk.create_dir(dir).unwrap();
        put(&disk, "meta");
        let mut again = rejoin().set_aside(&disk, dir).unwrap();
        drop(disk.open(&dir.join("meta"), OpenMode::CreateNew).unwrap());
        again.former.push(1);
        again.set_aside(&disk, dir).unwrap();
        assert_eq!(names(&disk), ["meta.1.aside", "rejoin"]);
        assert_eq!(disk.contents(&dir.join("meta.1.aside")).unwrap(), b"meta");
        forget(&disk, dir).unwrap();
        assert_eq!(names(&disk), [""; 0]);
        assert_eq!(Rejoin::read(&disk, dir).unwrap(), None);
    }

    /// The power fails again before the members know of the new self: they have the first one, and
    /// whether it voted is what counts.
    #[test]
    fn second_loss_remembers_both_former_selves_and_the_vote() {
        let member =
            |raft_id: u64, name: &str| Member { raft_id, node: name.parse().unwrap(), voter: true };
        let members = vec![member(1, "a"), member(2, "b"), member(3, "c")];
        let bootstrap = Bootstrap::new(members).unwrap();
        let (disk, dir) = (MemoryDisk::new(), Path::new("/data"));
        let options = wal::Options { segment_bytes: 4_096, reserve_bytes: 0, ..Default::default() };
        let create = |raft_id| {
            let disk = Arc::new(disk.clone());
            Store::create(disk, dir, options, "a".parse().unwrap(), raft_id, &bootstrap).unwrap()
        };
        let first = create(1);
        let rejoin = Rejoin::of(&first, None).unwrap().expect("there are others");
        assert_eq!((&rejoin.former[..], rejoin.voter), (&[1][..], true));
        let begun = rejoin.set_aside(&disk, dir).unwrap();
        drop(first);
        let second = create(4);
        let rejoin = Rejoin::of(&second, Some(begun)).unwrap().expect("there are others");
        assert_eq!((&rejoin.former[..], rejoin.voter), (&[1, 4][..], true));
        assert!(rejoin.is_of(&bootstrap.cluster_id().to_string()));
    }

    /// A copy may be older than the last time that the replica came back: the members have a self of it
    /// that the copy has never heard of.
    #[test]
    fn older_copy_takes_the_place_of_whichever_self_the_members_have() {
        let member =
            |raft_id: u64, name: &str| Member { raft_id, node: name.parse().unwrap(), voter: true };
        let bootstrap = Bootstrap::new(vec![member(1, "a"), member(2, "b")]).unwrap();
        let (memory, from, to) = (MemoryDisk::new(), Path::new("/copy"), Path::new("/data"));
        let disk: Arc<dyn Disk> = Arc::new(memory);
        let options = wal::Options { segment_bytes: 4_096, reserve_bytes: 0, ..Default::default() };
        let name = "a".parse().unwrap();
        drop(Store::create(Arc::clone(&disk), from, options, name, 1, &bootstrap).unwrap());
        prepare_rejoin(&disk, (from, to)).unwrap();
        let mut rejoin = Rejoin::read(disk.as_ref(), to).unwrap().unwrap();
        assert_eq!((&rejoin.former[..], rejoin.voter), (&[1, WHICHEVER][..], true));
        // Put aside again before it has begun anything, it has the note and nothing else.
        let again = Path::new("/again");
        assert!(may_rejoin(&disk, to) && !may_rejoin(&disk, again));
        prepare_rejoin(&disk, (to, again)).unwrap();
        assert_eq!(Rejoin::read(disk.as_ref(), again).unwrap().as_ref(), Some(&rejoin));

        let has = |raft_id: u64, voter| RosterMember {
            node: "a".parse().unwrap(),
            raft_id: format!("{raft_id:016x}"),
            voter,
            progress: None,
        };
        assert!(!rejoin.voted(&has(1, false)), "the members know better than the copy");
        assert!(rejoin.voted(&has(7, false)), "that one was on its way back");
        rejoin.voter = false;
        assert!(!rejoin.voted(&has(7, false)));
        assert!(rejoin.voted(&has(7, true)), "it was promoted since");
    }

    /// Alone in its cluster a replica has nobody to wait for, and nobody to mislead.
    #[test]
    fn lone_replica_has_nothing_to_rejoin() {
        let only = Member { raft_id: 1, node: "a".parse().unwrap(), voter: true };
        let bootstrap = Bootstrap::new(vec![only]).unwrap();
        let (disk, dir) = (MemoryDisk::new(), Path::new("/data"));
        let options = wal::Options { segment_bytes: 4_096, reserve_bytes: 0, ..Default::default() };
        let name = "a".parse().unwrap();
        let store = Store::create(Arc::new(disk.clone()), dir, options, name, 1, &bootstrap);
        assert_eq!(Rejoin::of(&store.unwrap(), None).unwrap(), None);
    }

    /// A note that is damaged must not be read as something else.
    #[test]
    fn damaged_note_is_refused() {
        let (disk, dir) = (MemoryDisk::new(), Path::new("/data"));
        disk.create_dir(dir).unwrap();
        for text in
            ["", "zmesh rejoin 2\nc true", "zmesh rejoin 2\nc true true xyz", "c true true abc"]
        {
            disk.overwrite(&dir.join(FILE), text.as_bytes().to_vec());
            assert!(Rejoin::read(&disk, dir).is_err(), "{text:?}");
        }
    }
}
