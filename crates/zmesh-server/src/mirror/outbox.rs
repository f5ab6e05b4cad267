//! Shell: Keeps the source's transactions recognizable after a failover.
//!
//! Keys and topics are copied separately. A mirror of keys therefore notes which jobs they have the
//! effects of, in the same edit, and a mirror of a topic notes up to which revision it has the
//! outbox's records. A promotion hands those jobs to the copied consumer groups, so that none is
//! applied twice, and reports the revisions whose records may be missing.

use std::collections::BTreeMap;
use std::ops::Range;

use zmesh_base::feature::Feature;

use super::checkpoint::{self, Jobs, MirrorCheckpoint, OutboxCheckpoint, Promoted};
use super::{MirrorError, REPORT_INTERVAL, What, status, target};
use crate::kv::command::outbox::{GroupId, Lane};
use crate::kv::outbox::{PROCESSED, SOURCE, entry_of, entry_rows};
use crate::kv::whole::PinnedView;
use crate::kv::{self, KeyRange, Kv, Revision};
use crate::log::relayed::{Run, revision_of};

/// Maximum rows of processed jobs in a checkpoint, which every edit writes.
const JOB_ROWS_MAX: usize = 4_096;

/// Finds out up to which revision of the source the copy of a topic has the outbox's records.
pub(super) struct RelayedRevision {
    source: Kv,
    topic: String,
    /// What the last [`read`](Self::read) found, if the store answered.
    found: Option<(Revision, u64)>,
    /// A revision whose records the copy has once it reaches an offset.
    awaited: Option<(Revision, u64)>,
}

/// A mirror of keys and one of a topic with the same source.
struct MirrorPair {
    keys: Promoted,
    name: String,
    topic: Promoted,
}

impl RelayedRevision {
    pub(super) fn new(source: Kv, topic: &str) -> Self {
        Self { source, topic: topic.to_owned(), found: None, awaited: None }
    }

    /// Reads the source's outbox. The topic is copied even while the store does not answer.
    pub(super) async fn read(&mut self) {
        let found = tokio::time::timeout(REPORT_INTERVAL, self.inspect()).await;
        self.found = found.ok().and_then(Result::ok).flatten();
    }

    /// Updates the notes. `end` is the source's end after the last read, and `copied` the copy's.
    pub(super) fn note(&mut self, notes: &mut OutboxCheckpoint, end: u64, copied: u64) {
        if let Some((revision, waiting)) = self.found.take() {
            notes.waiting = waiting;
            notes.through.get_or_insert_with(|| Revision { number: 0, ..revision }.to_string());
            self.awaited.get_or_insert((revision, end));
        }
        if let Some((revision, _)) = self.awaited.take_if(|(_, end)| copied >= *end) {
            notes.through = Some(revision.to_string());
        }
    }

    /// The last revision whose records are all in the topic, and the number of those that are not.
    async fn inspect(&self) -> Result<Option<(Revision, u64)>, kv::Error> {
        if !has_rows(&self.source, SOURCE).await? {
            return Ok(None);
        }
        let lane = Lane::records(self.topic.clone().into());
        let page = self.source.rows().list(entry_rows(&lane, 0)).keys_only().limit(1).await?;
        let (number, waiting) = match page.entries.first().and_then(|row| entry_of(&row.key)) {
            Some((_, first)) => (
                revision_of(first).saturating_sub(1),
                waiting(&self.source, Some(&self.topic)).await?,
            ),
            None => (page.revision, 0),
        };
        Ok(Some((Revision { cluster: self.source.client().cluster(), number }, waiting)))
    }
}

/// The number of records in a store's outbox, for one topic or for all.
pub(super) async fn waiting(store: &Kv, topic: Option<&str>) -> Result<u64, kv::Error> {
    let backlogs = store.outbox().await?.into_iter();
    Ok(backlogs.filter(|it| topic.is_none_or(|name| it.topic == name)).map(|it| it.records).sum())
}

/// Whether a store's transactions have processed jobs.
pub(super) async fn has_jobs(store: &Kv) -> Result<bool, kv::Error> {
    has_rows(store, PROCESSED).await
}

/// Notes the jobs that the keys of a view have the effects of.
pub(super) async fn note_jobs(
    notes: &mut OutboxCheckpoint,
    view: &PinnedView,
) -> Result<(), kv::Error> {
    let (processed, has_more) = view.processed(JOB_ROWS_MAX).await?;
    let jobs = |(GroupId { topic, name, id }, runs): (GroupId, Vec<Run>)| Jobs {
        topic: String::from_utf8_lossy(&topic).into_owned(),
        group: name,
        id,
        runs,
    };
    (notes.jobs, notes.lacks_jobs) = (processed.into_iter().map(jobs).collect(), has_more);
    Ok(())
}

/// Tells the store which copied jobs the copied keys have the effects of, as far as that involves
/// the mirror `what`. Repeating it changes nothing.
pub(super) async fn adopt_jobs(store: &Kv, what: &What, own: &Promoted) -> Result<(), MirrorError> {
    for MirrorPair { keys, name, topic: record } in pairs(store, what, own).await? {
        let topic = target::topic(store.client().node(), &name);
        if target::view(&topic).await?.is_none_or(|view| view.id != record.outbox.copy_id) {
            continue;
        }
        // Later offsets may belong to new records.
        let copied = checkpoint::number_of(record.position.as_deref());
        for Jobs { group, id, runs, .. } in keys.outbox.jobs.iter().filter(|it| it.topic == name) {
            let source = record.outbox.groups.get(group).filter(|source| source.id == *id);
            let (Some(source), Some(copy)) = (source, topic.lineage(group).await?) else {
                continue;
            };
            let offsets = runs.iter().map(|run| source.surviving(run));
            let runs =
                Vec::from_iter(offsets.flat_map(|it| copy.runs(it.start..it.end.min(copied))));
            let group = GroupId { topic: topic.name_bytes(), name: group.clone(), id: copy.id };
            store.add_processed(&group, &runs).await?;
        }
    }
    Ok(())
}

/// By topic, the source's revisions whose keys were copied but whose records may not have been, as
/// far as that involves the mirror `what`.
pub(super) async fn unmatched(
    store: &Kv,
    what: &What,
    own: &Promoted,
) -> Result<BTreeMap<String, Range<u64>>, kv::Error> {
    let mut all = BTreeMap::<String, Range<u64>>::new();
    for MirrorPair { keys, name, topic } in pairs(store, what, own).await? {
        let start = checkpoint::number_of(topic.outbox.through.as_deref()).saturating_add(1);
        let end = checkpoint::number_of(keys.position.as_deref()).saturating_add(1);
        let revisions = all.entry(name).or_insert(start..end);
        revisions.end = revisions.end.max(end);
    }
    all.retain(|_, revisions| !revisions.is_empty());
    Ok(all)
}

/// Pairs a mirror with the present and promoted ones of the other kind that have the same source.
async fn pairs(store: &Kv, what: &What, own: &Promoted) -> Result<Vec<MirrorPair>, kv::Error> {
    let mut others = BTreeMap::new();
    for entry in status::entries_of(store, checkpoint::LOCKS).await? {
        let other = checkpoint::what_was_promoted(&entry.key);
        others.extend(other.map(|other| (other, Promoted::of(&entry.value))));
    }
    for entry in status::checkpoints(store).await? {
        if let Some(other) = checkpoint::what_of(&entry.key) {
            others.insert(other.clone(), Promoted::at(&other, MirrorCheckpoint::of(&entry.value)));
        }
    }
    let pair = |(other, record): (What, Promoted)| match (what, other) {
        (What::Keys(_), What::Topic(name)) => {
            Some(MirrorPair { keys: own.clone(), name, topic: record })
        }
        (What::Topic(name), What::Keys(_)) => {
            Some(MirrorPair { keys: record, name: name.clone(), topic: own.clone() })
        }
        (What::Keys(_), What::Keys(_)) | (What::Topic(_), What::Topic(_)) => None,
    };
    let is_related = |MirrorPair { keys, topic, .. }: &MirrorPair| {
        let [one, other] = [&keys.position, &topic.outbox.through]
            .map(|revision| revision.as_deref().and_then(checkpoint::cluster_of));
        one.is_some() && one == other && !keys.is_undo && !topic.is_undo
    };
    Ok(others.into_iter().filter_map(pair).filter(is_related).collect())
}

async fn has_rows(store: &Kv, prefix: &'static [u8]) -> Result<bool, kv::Error> {
    // Zero means that the level is not known yet.
    let level = store.client().agreed_level();
    if level > 0 && !Feature::Outbox.is_enabled_at(level) {
        return Ok(false);
    }
    Ok(!store.rows().list(KeyRange::prefix(prefix)).limit(1).await?.entries.is_empty())
}
