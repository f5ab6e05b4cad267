//! Shell: Combines the separate mirrors of keys and topics in a cluster into one consistent state.
//!
//! Transactions commit in the store, so the mirrored keys define the state. They equal the source's
//! keys at one revision. The state consists of
//!
//! - those keys, and the jobs that were processed up to that revision;
//! - each topic's records, none of which a later transaction has emitted, and its [`HeldTail`];
//! - positions of consumer groups that are not ahead of the keys.
//!
//! The mirrors of topics ensure the last two by [waiting](super::topic::gate) for the keys. A
//! promotion, a dump and a further mirror all read the state from here.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use uuid::Uuid;
use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_mesh::Mesh;
use zmesh_protocol::access::ledger::StoredPolicy;

use super::checkpoint::{self, MirrorCheckpoint, Promoted};
use super::held::{self, HeldTail};
use super::{OPERATION_TIMEOUT, What, target};
use crate::kv::command::outbox::GroupId;
use crate::kv::whole::PinnedView;
use crate::kv::{self, KeyRange};
use crate::log::relayed::Run;
use crate::log::{PAGE_ROWS_MAX, Topic};
use crate::mutant;

/// The present and promoted mirrors of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Standby {
    mirrors: BTreeMap<What, StandbyMirror>,
}

#[derive(Debug)]
pub(super) struct StandbyMirror {
    pub(super) record: Promoted,
    pub(super) is_promoted: bool,
}

/// A mirror of keys and a mirror of a topic that have the same source.
pub(super) struct MirrorPair<'a> {
    pub(super) keys: &'a Promoted,
    pub(super) name: &'a str,
    pub(super) topic: &'a Promoted,
}

/// The jobs whose effects are in the mirrored keys, by the consumer groups of this cluster.
#[derive(Debug, Default)]
pub(crate) struct CopiedJobs {
    pub(crate) runs: BTreeMap<GroupId, Vec<Run>>,
    /// Whether some processed jobs may be missing from `runs`.
    pub(crate) is_partial: bool,
}

impl Standby {
    pub(crate) async fn read(view: &PinnedView) -> Result<Self, kv::Error> {
        let [keys, topics] = checkpoint::PREFIXES;
        let mut rows = view.rows([checkpoint::LOCKS, keys, topics].map(KeyRange::prefix));
        let mut mirrors = BTreeMap::new();
        while let Some(row) = rows.next().await? {
            if let Some(what) = checkpoint::what_was_promoted(&row.key) {
                mirrors.insert(
                    what,
                    StandbyMirror { record: Promoted::of(&row.value), is_promoted: true },
                );
            } else if let Some(what) = checkpoint::what_of(&row.key) {
                let record = Promoted::at(&what, MirrorCheckpoint::of(&row)?);
                mirrors.insert(what, StandbyMirror { record, is_promoted: false });
            }
        }
        Ok(Self { mirrors })
    }

    /// Replaces the stored record of a mirror that is being promoted.
    pub(super) fn with(mut self, what: &What, record: &Promoted) -> Self {
        self.mirrors
            .insert(what.clone(), StandbyMirror { record: record.clone(), is_promoted: false });
        self
    }

    pub(super) fn mirrors(&self) -> &BTreeMap<What, StandbyMirror> {
        &self.mirrors
    }

    /// The pairs in which at least one of the two mirrors `is_wanted`.
    pub(super) fn pairs(
        &self,
        is_wanted: impl Fn(&What, &StandbyMirror) -> bool,
    ) -> Vec<MirrorPair<'_>> {
        let cluster_of =
            |it: &Option<String>| it.as_deref().and_then(checkpoint::cluster_of).map(str::to_owned);
        let mirrors = || self.mirrors.iter().filter(|(_, it)| !it.record.is_undo);
        let mut pairs = Vec::new();
        for (prefix, keys) in mirrors().filter(|(what, _)| matches!(what, What::Keys(_))) {
            let Some(source) = cluster_of(&keys.record.position) else { continue };
            let related = mirrors()
                .filter(|(_, it)| cluster_of(&it.record.outbox.through).as_ref() == Some(&source));
            let related =
                related.filter(|(what, topic)| is_wanted(prefix, keys) || is_wanted(what, topic));
            pairs.extend(related.map(|(what, it)| MirrorPair {
                keys: &keys.record,
                name: what.name(),
                topic: &it.record,
            }));
        }
        pairs
    }

    /// The revision that the mirrored keys have reached in each cluster that they came through.
    pub(super) fn revisions(&self) -> BTreeMap<Uuid, u64> {
        let keys = self
            .mirrors
            .iter()
            .filter(|(what, it)| matches!(what, What::Keys(_)) && !it.is_promoted);
        latest(keys.map(|(_, it)| &it.record))
    }

    /// The offset up to which a mirrored topic belongs to the state, if its mirror waits for the
    /// keys.
    pub(crate) fn end_of(&self, topic: &str) -> Option<u64> {
        let mirror = self.mirrors.get(&What::Topic(topic.to_owned()))?;
        let is_guarded = !mirror.is_promoted && mirror.record.outbox.has_placements;
        is_guarded.then(|| checkpoint::number_of(mirror.record.position.as_deref()))
    }

    /// The held records that a topic ending at offset `end` lacks.
    #[erased]
    pub(crate) async fn tail(
        &self,
        view: &PinnedView,
        topic: &str,
        end: u64,
    ) -> Result<HeldTail, kv::Error> {
        let revisions = match self.mirrors.get(&What::Topic(topic.to_owned())) {
            _ if mutant::standby_drops_outbox::is_planted() => return Ok(HeldTail::default()),
            Some(mirror) if mirror.is_promoted || !mirror.record.outbox.has_placements => {
                return Ok(HeldTail::default());
            }
            Some(_) => {
                let pairs =
                    self.pairs(|what, _| matches!(what, What::Topic(name) if name == topic));
                latest(pairs.iter().map(|pair| pair.keys))
            }
            // A mirror of a whole cluster has not begun to copy the topic.
            None => latest(
                self.mirrors.get(&What::Keys(String::new())).map(|it| &it.record).into_iter(),
            ),
        };
        held::store::tail(view, topic, &revisions, end).await
    }

    /// The topics that may have a [tail](Self::tail).
    pub(crate) async fn held_topics(&self, view: &PinnedView) -> Result<Vec<String>, kv::Error> {
        if self.mirrors.is_empty() {
            return Ok(Vec::new());
        }
        Ok(held::store::topics(view).await?.into_iter().collect())
    }

    /// The source's access policy, if all of a cluster is mirrored.
    pub(crate) async fn policy(
        &self,
        view: &PinnedView,
    ) -> Result<Option<StoredPolicy>, kv::Error> {
        if self.mirrors.is_empty() {
            return Ok(None);
        }
        let row = view.rows([KeyRange::key(checkpoint::CLUSTER)]).next().await?;
        Ok(row.and_then(|row| super::ClusterNotes::of(&row.value).stored_policy()))
    }

    /// The processed jobs of the topics that are not promoted yet. For a promoted topic, the
    /// store's own rows have them.
    pub(crate) async fn jobs(&self, node: &Mesh) -> Result<CopiedJobs, kv::Error> {
        let pairs = self.pairs(|what, it| matches!(what, What::Topic(_)) && !it.is_promoted);
        CopiedJobs::of(node, &pairs, |_| u64::MAX).await
    }
}

impl CopiedJobs {
    /// Translates the processed jobs of each pair from the source's consumer groups to those of the
    /// copy. Only jobs below the offset that `end_of` returns for the topic count.
    pub(super) async fn of(
        node: &Mesh,
        pairs: &[MirrorPair<'_>],
        end_of: impl Fn(&Promoted) -> u64,
    ) -> Result<Self, kv::Error> {
        let mut all = Self::default();
        if mutant::standby_forgets_jobs::is_planted() {
            return Ok(all);
        }
        for MirrorPair { keys, name, topic: record } in pairs {
            all.is_partial |= keys.outbox.lacks_jobs;
            let topic = target::topic(node, name);
            let jobs = Vec::from_iter(keys.outbox.jobs.iter().filter(|it| it.topic == *name));
            if jobs.is_empty()
                || target::view(&topic).await?.is_none_or(|it| it.id != record.outbox.copy_id)
            {
                continue;
            }
            for jobs in jobs {
                let source = record.outbox.groups.get(&jobs.group);
                // The consumer group was created or moved after its position was copied.
                all.is_partial |= source.is_none_or(|source| source.id < jobs.id);
                let Some(source) = source.filter(|source| source.id == jobs.id) else { continue };
                // A processed job whose record was neither copied nor held may still be scheduled
                // in the copy, and would then run again.
                let is_held = keys.outbox.held_after.is_some() && record.outbox.has_placements;
                let copied = checkpoint::number_of(record.position.as_deref());
                if !is_held && jobs.runs.iter().any(|run| source.surviving(run).end > copied) {
                    all.is_partial |= has_due(&topic, keys.told).await?;
                }
                let Some(copy) = topic.lineage(&jobs.group).await? else { continue };
                let end = end_of(record);
                let offsets = jobs.runs.iter().map(|run| source.surviving(run));
                let group =
                    GroupId { topic: topic.name_bytes(), name: jobs.group.clone(), id: copy.id };
                all.runs
                    .entry(group)
                    .or_default()
                    .extend(offsets.flat_map(|it| copy.runs(it.start..it.end.min(end))));
            }
        }
        Ok(all)
    }
}

/// Whether a scheduled record may have been due at the source when the keys last reported.
async fn has_due(topic: &Topic, told_ms: u64) -> Result<bool, kv::Error> {
    let time = UNIX_EPOCH + Duration::from_millis(told_ms) + OPERATION_TIMEOUT;
    let pending = topic.scheduled(0, PAGE_ROWS_MAX).await?;
    Ok(pending.len() == usize::from(PAGE_ROWS_MAX) || pending.iter().any(|it| it.due <= time))
}

/// For each cluster, the highest revision that any of these mirrors of keys has reached.
fn latest<'a>(mirrors: impl Iterator<Item = &'a Promoted>) -> BTreeMap<Uuid, u64> {
    let mut all = BTreeMap::<Uuid, u64>::new();
    for (cluster, revision) in mirrors.flat_map(Promoted::revisions) {
        all.entry(cluster).and_modify(|it| *it = revision.max(*it)).or_insert(revision);
    }
    all
}
