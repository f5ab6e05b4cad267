//! Shell: Restores a dump into a cluster.
//!
//! A [`mark`] in the store shows that a restore is unfinished, so that it can be resumed.
//!
//! Invariant: a reader sees each key either as it was, or whole as it is in the dump.

use std::io::BufRead;
use std::time::Duration;

use zmesh_base::feature::Feature;
use zmesh_mesh::{AsMesh, Mesh};
use zmesh_node::access::Access;
use zmesh_protocol::access::ledger::StoredPolicy;

use super::line::TopicPlace;
use super::outbox::OutboxPart;
use super::pending::PresentEntries;
use super::piece::Piece;
use super::rows::WholeKeys;
use super::selection::is_bucket;
use super::subjects::DumpedIndex;
use super::{Counts, DumpError, DumpSelection, Progress, Reader, VERSION};
use crate::kv::command::LogTime;
use crate::kv::{self, Kv};
use crate::levels::await_agreement;
use crate::log::position::{HOLD, RESTORED};
use crate::log::{self, Log};
use crate::policy_copy::{self, RestoredCredentials, RevivedCredentials};
use crate::replica::Client;
use crate::replica::session::NUMBER_MAX;

mod documents;
mod error;
mod index_conflicts;
mod keys;
mod mark;
mod placed;
mod plan;
mod preflight;
mod record_copies;
mod subjects;
mod topic;
mod unchanged;

pub use error::ImportError;
use index_conflicts::IndexConflicts;
use keys::{Replacing, RestoredKeys};
use mark::RestoreMark;
pub use mark::unfinished_restores;
use plan::ImportMode;
pub use plan::{ImportPlan, PlannedTopic};
use preflight::{DumpPreview, Preflight};
use subjects::RestoredIndex;
use topic::Restored;
use unchanged::Present;
use zmesh_base::internals;
use zmesh_node::internals::*;

/// The timeout for one operation.
const OPERATION_MAX: Duration = Duration::from_secs(30);
/// An upper bound on how far the source cluster's revisions and ids may have advanced after the
/// dump.
const NUMBERS_AFTER_DUMP: u64 = 1 << 40;

/// Imports a dump into a cluster.
///
/// # Examples
///
/// ```
/// # async fn example(node: zmesh::Node, text: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
/// use zmesh::dump::{Import, Reader};
///
/// // Validate the whole dump first, so that a damaged one is never partly imported.
/// let counts = Reader::new(text)?.check(&mut |_| {})?;
/// let mut import = Import::new(&node);
/// import.check(|| Reader::new(text)).await?;
/// import.run(Reader::new(text)?, counts, &mut |_, _, _| {}).await?;
/// assert_eq!(import.written(), counts);
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Import {
    node: Mesh,
    kv: Kv,
    log: Log,
    mode: ImportMode,
    selection: Option<DumpSelection>,
    plan: ImportPlan,
    is_resumed: bool,
    is_unfinished: bool,
    keys: RestoredKeys,
    written: Counts,
    removed_records: u64,
    credentials: RestoredCredentials,
    has_restored_policy: Option<bool>,
    revived: Vec<RevivedCredentials>,
    kept_groups: Vec<(String, String)>,
    /// Empty unless the dump was checked.
    ahead: DumpPreview,
    entries: PresentEntries,
    /// The subject indexes whose options wait for the consumer groups.
    indexes: Vec<RestoredIndex>,
}

#[internals]
impl Import {
    /// The cursor that holds a topic which was restored alone. Clearing it ends the hold.
    pub const HOLD_CURSOR: &str = RESTORED;

    /// Creates an import into the cluster reached through `node`. The cluster must be empty, unless
    /// one of the next four methods is called.
    pub fn new(node: &impl AsMesh) -> Self {
        let node = node.as_mesh();
        let kv = Kv::new(node).with_timeout(OPERATION_MAX);
        let log = Log::new(node);
        Self {
            node: node.clone(),
            keys: RestoredKeys::new(&kv, Replacing::Nothing, LogTime::default()),
            kv,
            log: log.with_timeout(OPERATION_MAX),
            mode: ImportMode::Empty,
            selection: None,
            plan: ImportPlan::default(),
            is_resumed: false,
            is_unfinished: false,
            written: Counts::default(),
            removed_records: 0,
            credentials: RestoredCredentials::default(),
            has_restored_policy: None,
            revived: Vec::new(),
            kept_groups: Vec::new(),
            ahead: DumpPreview::default(),
            entries: PresentEntries::default(),
            indexes: Vec::new(),
        }
    }

    /// Allows importing into a non-empty cluster. Each key of the dump replaces the whole key of
    /// that name, unless it has expired. A topic's existing records must match the dump, and the rest
    /// are appended.
    pub fn merge(self) -> Self {
        Self { mode: ImportMode::Merge, ..self }
    }

    /// Continues an interrupted import of the same dump and selection, after the keys that it has
    /// written. Fails with [`ImportError::NotInterrupted`] if there is none.
    pub fn resume(self) -> Self {
        Self { is_resumed: true, ..self }
    }

    /// Adds the dump to the data of another cluster. The [check](Self::check) fails if that has one of
    /// its keys, or records in one of its topics.
    pub fn beside(self) -> Self {
        Self { mode: ImportMode::Add, ..self }
    }

    /// Imports only some topics and keys, and changes nothing else in the cluster. Keys that exist
    /// [are kept](Self::kept_keys), unless this is a [merge](Self::merge).
    ///
    /// The store keeps the effects of the jobs that were processed since the dump, and consumers would
    /// apply them again. So no consumer group gets a record of a restored topic, other than a bucket,
    /// until its cursor [`HOLD_CURSOR`](Self::HOLD_CURSOR) is cleared. After a [check](Self::check),
    /// a topic that lacks nothing is left as it is, and a whole import also holds the topics that it
    /// returns to the cluster from which they were dumped, if that has keys.
    #[internal]
    pub(crate) fn select(self, selection: DumpSelection) -> Self {
        Self { selection: Some(selection), ..self }
    }

    fn mode(&self) -> ImportMode {
        match self.mode {
            ImportMode::Add | ImportMode::Empty if self.is_resumed => ImportMode::Keep,
            ImportMode::Empty if self.selection.is_some() => ImportMode::Keep,
            mode @ (ImportMode::Add | ImportMode::Empty | ImportMode::Keep | ImportMode::Merge) => {
                mode
            }
        }
    }

    /// Returns what the import will change, once it has been [checked](Self::check).
    #[internal]
    pub(crate) fn plan(&self) -> &ImportPlan {
        &self.plan
    }

    /// Returns how many keys of the dump were not written, because the store has them.
    pub fn kept_keys(&self) -> u64 {
        self.keys.kept()
    }

    /// Returns how many other keys of the dump were not written, because they have expired.
    pub fn expired_keys(&self) -> u64 {
        self.keys.expired
    }

    /// Returns whether a run has begun to write and has not finished, so that it can be
    /// [resumed](Self::resume).
    pub fn is_unfinished(&self) -> bool {
        self.is_unfinished
    }

    /// Restores identities, rules and revocations, but none of the dump's keys and tokens. Use it if
    /// some of those may have been revoked since the dump was made.
    pub fn without_credentials(self) -> Self {
        Self { credentials: RestoredCredentials::None, ..self }
    }

    /// Also restores the join tokens of clients and administrators, which then work with the members
    /// at the old addresses. `holder` is a key pair of an administrator or a member of the dumped
    /// cluster: only those can decrypt the cluster's key in the dump. A merge keeps no join tokens.
    pub fn keep_tokens(self, holder: zmesh_transport::keys::KeyPair) -> Self {
        Self { credentials: RestoredCredentials::WithJoinTokens(holder), ..self }
    }

    /// Returns the credentials of the dump that have become valid in the cluster.
    #[internal]
    pub(crate) fn revived_credentials(&self) -> &[RevivedCredentials] {
        &self.revived
    }

    /// Returns how much of the dump is known to be in the cluster. That includes the
    /// [removed records](Self::removed_records), and the keys that are kept or have expired.
    pub fn written(&self) -> Counts {
        Counts { keys: self.keys.writer.written(), ..self.written }
    }

    /// Returns how many records of the dump a merge did not restore, because their topics had
    /// already passed their offsets, or their ids if they are scheduled, and no longer have them.
    pub fn removed_records(&self) -> u64 {
        self.removed_records
    }

    /// Returns whether the dump's access policy was added to the cluster's; `None` if the dump has
    /// none. A merge adds it only while the cluster has no rules and no enforcement. Join tokens
    /// are restored only with [`keep_tokens`](Self::keep_tokens).
    pub fn has_restored_policy(&self) -> Option<bool> {
        self.has_restored_policy
    }

    /// Returns the topics and names of the consumer groups that did not get the dump's options,
    /// position and dead letters, because they had already delivered records.
    pub fn kept_groups(&self) -> &[(String, String)] {
        &self.kept_groups
    }

    /// Frees the part of a collection that a cancelled [`run`](Self::run) has written. This is best
    /// effort, because the store drops that part after 5 minutes anyway.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the rest to the store.
    pub async fn abandon(&mut self) {
        self.keys.writer.abandon().await;
    }

    /// Checks, without writing anything, that the cluster can accept a dump: that it is empty unless
    /// merging, has the space and the feature level, does not mirror any of the data, and has no
    /// topic that conflicts. `open` returns a reader of the dump, and is called at most twice.
    ///
    /// Consumers that are already waiting are kept from the restored records until their consumer
    /// groups are restored, but only if this check precedes the run.
    ///
    /// # Errors
    ///
    /// Returns the [`ImportError`] that [`run`](Self::run) would meet after a part of the dump.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn check<R: BufRead>(
        &mut self,
        mut open: impl FnMut() -> Result<Reader<R>, DumpError>,
    ) -> Result<(), ImportError> {
        let selection = self.selection.as_ref();
        let reader = open()?.select(selection);
        let mark = RestoreMark::load(&self.kv, reader.header(), selection).await?;
        await_agreement(self.kv.client()).await.map_err(kv::Error::from)?;
        let is_repeated = mark.unfinished(None).is_some();
        let preflight = Preflight {
            kv: &self.kv,
            log: &self.log,
            mode: self.mode(),
            is_selection: selection.is_some(),
            is_resumed: self.is_resumed,
            is_repeated,
        };
        (self.ahead, self.plan) =
            match preflight.check(reader, || Ok(open()?.select(selection))).await {
                Err(
                    ImportError::KeysExist { .. }
                    | ImportError::StoreInUse { .. }
                    | ImportError::TopicInUse { .. },
                ) if is_repeated => return Err(ImportError::Interrupted),
                checked => checked?,
            };
        self.earlier_progress(&mark).map(drop)
    }

    /// The progress after which a run continues.
    fn earlier_progress(&self, mark: &RestoreMark) -> Result<mark::RestorePosition, ImportError> {
        let checksum = self.ahead.checksum;
        if self.is_resumed {
            mark.unfinished(checksum).ok_or(ImportError::NotInterrupted)
        } else {
            Ok(mark::RestorePosition { checksum, keys: 0 })
        }
    }

    /// Imports a dump. `counts` is the result of [checking](Reader::check) it.
    ///
    /// # Errors
    ///
    /// Returns an [`ImportError`]. What [was written](Self::written) remains, and another import
    /// can [resume](Self::resume) from there.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future and calling [`abandon`](Self::abandon) leaves the same state as an error.
    pub async fn run<R: BufRead>(
        &mut self,
        reader: Reader<R>,
        counts: Counts,
        progress: Progress<'_>,
    ) -> Result<(), ImportError> {
        self.abandon().await;
        let mut reader = reader.select(self.selection.as_ref());
        self.kept_groups.clear();
        self.indexes.clear();
        let usage = self.kv.usage().await?;
        await_agreement(self.kv.client()).await.map_err(kv::Error::from)?;
        let mark = RestoreMark::load(&self.kv, reader.header(), self.selection.as_ref()).await?;
        let earlier = self.earlier_progress(&mark)?;
        let keys = mark::other_keys(&self.kv, usage.state.keys).await?;
        let replacing = match self.mode() {
            ImportMode::Empty if keys > 0 && counts.keys > 0 => {
                return Err(ImportError::StoreInUse { keys });
            }
            ImportMode::Empty if reader.header().version == VERSION => Replacing::Collections,
            ImportMode::Add | ImportMode::Empty | ImportMode::Keep => Replacing::Nothing,
            ImportMode::Merge => Replacing::Everything,
        };
        if self.selection.is_none() && !self.is_resumed {
            // This comes before any data, so that no client sees what the policy would hide. It also
            // precedes the mark, so a resumed import has nothing of it left to do.
            self.restore_policy(reader.take_policy()?).await?;
            self.number_above(reader.header().revision.saturating_add(NUMBERS_AFTER_DUMP)).await?;
        }
        if !self.ahead.has_no_pending_records {
            let is_resumed = mark.unfinished(None).is_some();
            self.entries = PresentEntries::read(&self.kv, is_resumed).await?;
        }
        self.keys = RestoredKeys::new(&self.kv, replacing, usage.time);
        self.keys.begin(&mark, earlier).await?;
        self.is_unfinished = true;
        if keys > 0 {
            self.keys.present = Present::read(&self.kv, replacing != Replacing::Everything).await?;
        }
        let written = self.write(WholeKeys::new(reader), counts, progress).await;
        std::mem::take(&mut self.keys.present).release().await;
        self.ahead.expiries.clear();
        self.abandon().await;
        if written.is_ok() {
            self.kv.clear(mark.key).await?;
            self.is_unfinished = false;
        }
        // Ending the session is best effort, because it would expire anyway.
        drop(self.kv.client().end().await);
        written
    }

    async fn restore_policy(&mut self, backup: Option<StoredPolicy>) -> Result<(), ImportError> {
        let Some(backup) = backup else { return Ok(()) };
        let access = Access::of(&self.node).with_timeout(OPERATION_MAX);
        let is_merge = self.mode != ImportMode::Empty;
        let revived = policy_copy::restore(&access, backup, &self.credentials, is_merge).await?;
        self.has_restored_policy = Some(revived.is_some());
        self.revived.extend(revived.into_iter().flatten());
        Ok(())
    }

    /// Makes the cluster assign revisions, session ids and fencing tokens above `number`, so that
    /// they cannot be confused with those of the source cluster.
    async fn number_above(&self, number: u64) -> Result<(), ImportError> {
        let mut clients = vec![self.kv.client().clone()];
        let peers = self.node.peers().into_iter().map(|peer| peer.labels);
        let mut nodes = peers.chain([self.node.labels()]);
        let has_groups = |groups: &String| groups != "0";
        if nodes.any(|labels| labels.get(log::GROUPS_LABEL).is_some_and(has_groups)) {
            let of_group =
                |group| Client::new(&self.node, log::service(group)).with_timeout(OPERATION_MAX);
            clients.extend((0..self.log.group_count().await?).map(of_group));
        }
        for client in clients {
            client.number_above(number.min(NUMBER_MAX)).await.map_err(kv::Error::from)?;
        }
        Ok(())
    }

    async fn write<R: BufRead>(
        &mut self,
        mut pieces: WholeKeys<R>,
        counts: Counts,
        progress: Progress<'_>,
    ) -> Result<(), ImportError> {
        let mut told = 0;
        let total = self.total(counts);
        let mut topic = None::<Restored>;
        while let Some(piece) = pieces.next()? {
            match piece {
                Piece::Collection { key, shape, expires_at } => {
                    self.keys.add_collection(key, shape, expires_at).await?;
                }
                Piece::Detail(detail) => current(&mut topic).add_detail(detail).await?,
                Piece::Element(element) => self.keys.add_element(element).await?,
                Piece::Expiry { key, .. } if self.ahead.expiries.contains_key(&key) => {}
                Piece::Expiry { key, expires_at } => self.keys.add_expiry(key, expires_at).await?,
                Piece::Indexed(stored) => {
                    let headers = pieces.reader().headers().clone();
                    self.written.records +=
                        current(&mut topic).add_indexed(stored, &headers).await?;
                }
                Piece::Outbox(part) => {
                    self.end(topic.take()).await?;
                    self.restore_part(part).await?;
                }
                Piece::Record(record) => {
                    let record = record.with_headers(pieces.reader().headers().clone());
                    self.written.records += current(&mut topic).add(record).await?;
                }
                Piece::Scheduled(item) => {
                    self.release_at_end(current(&mut topic).topic.name());
                    self.written.records += current(&mut topic).schedule(item).await?;
                }
                Piece::String { key, value, writer, expires_at } => {
                    let expires_at = expires_at.or_else(|| self.ahead.expiries.get(&key).copied());
                    self.keys.add_string(key, value, writer, expires_at).await?;
                }
                Piece::Topic { name, options, index, place } => {
                    self.end(topic.take()).await?;
                    topic = Some(self.begin(name, options, index, place).await?);
                }
            }
            let done = self.keys.writer.written() + self.written.records;
            if done > told {
                progress("keys and records written", done, total);
                told = done;
            }
        }
        self.end(topic).await?;
        self.complete_indexes().await?;
        self.clear_holds().await
    }

    /// The number of keys and records that are imported from a dump with these counts.
    fn total(&self, counts: Counts) -> u64 {
        let selected = self.plan.keys + self.plan.topics.iter().map(|it| it.records).sum::<u64>();
        if self.selection.is_some() { selected } else { counts.keys + counts.records }
    }

    async fn clear_holds(&mut self) -> Result<(), ImportError> {
        for name in std::mem::take(&mut self.ahead.held).into_keys() {
            self.log.topic(name).cursor(HOLD).clear().await?;
        }
        Ok(())
    }

    async fn restore_part(&mut self, part: OutboxPart) -> Result<(), ImportError> {
        let own_groups = part.topic().and_then(|topic| self.ahead.intact.get(topic));
        if let OutboxPart::Group(group) = &part {
            if own_groups.is_some_and(|groups| groups.contains(&group.position.name)) {
                let names = (group.topic.clone(), group.position.name.clone());
                if self.kept_groups.last() != Some(&names) {
                    self.kept_groups.push(names);
                }
                return Ok(());
            }
            self.release_at_end(&group.topic);
        } else if own_groups.is_some() && matches!(part, OutboxPart::Queue(_)) {
            return Ok(());
        } else if matches!(
            part,
            OutboxPart::Feed(_) | OutboxPart::Pending(..) | OutboxPart::Periodic(_)
        ) {
            self.complete_indexes().await?;
        }
        let restored = part.restore(&self.kv, &self.log, &mut self.kept_groups, &mut self.entries);
        self.written.records += restored.await?;
        Ok(())
    }

    /// Clears the topic's hold when the import ends. An interrupted run may have set the hold, even
    /// if this run was not checked and so sets none.
    fn release_at_end(&mut self, topic: &str) {
        self.ahead.held.entry(topic.to_owned()).or_default();
    }

    async fn complete_indexes(&mut self) -> Result<(), ImportError> {
        for index in std::mem::take(&mut self.indexes) {
            index.complete().await?;
        }
        Ok(())
    }

    async fn begin(
        &mut self,
        name: String,
        options: log::TopicOptions,
        index: Option<Box<DumpedIndex>>,
        place: Option<TopicPlace>,
    ) -> Result<Restored, ImportError> {
        if !self.ahead.has_no_pending_records {
            self.entries.note_topic(&self.log.topic(&name)).await?;
        }
        let continues = self.mode().continues_topics();
        let mut topic = Restored::begin(&self.log, name.clone(), options, continues).await?;
        topic.keeps_options = self.ahead.intact.contains_key(&name);
        if self.holds(&name) {
            zmesh_node::__private::require(&self.kv, Feature::HeldTopics).await?;
            // The highest offset keeps no record in a queue.
            topic.topic.cursor(RESTORED).store(u64::MAX).await?;
        }
        if let Some(place) = place.as_ref().filter(|_| self.is_resumed) {
            topic.is_resumed = topic.descends_from(place).await?;
        }
        if let Some(index) = index {
            let groups = self.ahead.held.get(&name).cloned().unwrap_or_default();
            // An application may have created the topic since the dump was checked.
            if let Some(conflicts) = IndexConflicts::begin(&self.log, &name, &index).await? {
                conflicts.finish(groups.clone()).await?;
            }
            topic.set_index(*index, groups, place);
            return Ok(topic);
        }
        if self.ahead.held.contains_key(&name) {
            topic.hold().await?;
        }
        if let Some(place) = place {
            topic.set_place(place).await?;
            self.release_at_end(&name);
        }
        Ok(topic)
    }

    /// Whether a topic stays held after the import. Without a check, every selected one may need that.
    fn holds(&self, topic: &str) -> bool {
        let planned = self.plan.topics.iter().find(|it| it.name == topic);
        planned.map_or_else(|| self.selection.is_some() && !is_bucket(topic), |it| it.is_held)
    }

    /// Writes what is left of the keys and of a topic.
    async fn end(&mut self, topic: Option<Restored>) -> Result<(), ImportError> {
        self.keys.writer.flush().await?;
        if let Some(mut topic) = topic {
            self.written.records += topic.finish().await?;
            if topic.is_resumed {
                topic.removed = 0;
            }
            if topic.removed > 0 {
                tracing::warn!(
                    "{} records of the topic {} were not restored, because it has already passed their \
                     offsets or ids. Restore it under another name to get them",
                    topic.removed,
                    topic.topic.name()
                );
            }
            self.removed_records += topic.removed;
            self.written.topics += 1;
            self.indexes.extend(topic.index);
        }
        Ok(())
    }
}

fn current(topic: &mut Option<Restored>) -> &mut Restored {
    topic.as_mut().expect("the reader rejects records before a topic")
}
