//! Shell: Chooses a revision of the store and an end of each topic that agree on every transaction.
//!
//! Normally the members hold such a cut, so writers cannot overtake anything here.
//!
//! If they refuse that, the store is pinned first. The log then reports where each topic ended
//! before it received an outbox entry of a later revision, together with the topic's *mark*: the
//! last entry that it had received until then. Entries above the mark were appended after the pin,
//! so the pinned outbox has them, and no dumped key depends on their processing. The positions of
//! consumer groups are read before the pin, so none is ahead of the keys. No writer waits for a
//! dump, so a dump may die at any point.
//!
//! Invariant: every entry up to the revision is either below its topic's end or pending, but not
//! both. The dump has no later entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use zmesh_base::erased;
use zmesh_client::internals::*;

use super::ExportError;
use super::groups::DumpedGroups;
use super::queues::DumpedQueues;
use super::subjects::DumpedIndexes;
use crate::dump::pending::source_of;
use crate::kv::whole::{Pin, PinnedView, concurrently};
use crate::kv::{self, Kv, Revision};
use crate::log::{self, Log, PAGE_ROWS_MAX, Refusal, Topic, TopicView};
use crate::mirror::Standby;

/// How often a cut is repeated if the cluster has overtaken it.
const RETRIES_MAX: u32 = 8;

/// The part of the log that belongs to a revision of the store.
#[derive(Debug)]
pub(super) struct Cut {
    kv: Kv,
    /// The store's id in the log, if it has ever used its outbox.
    pub(super) source: Option<u64>,
    /// Each topic with its mark.
    pub(super) topics: BTreeMap<String, (TopicView, u128)>,
    pub(super) groups: DumpedGroups,
    pub(super) queues: Arc<DumpedQueues>,
    pub(super) indexes: DumpedIndexes,
    /// The mirrors of the cluster. They have already aligned their keys and topics while copying.
    pub(super) standby: Standby,
    /// Whether the members hold the cut.
    pub(super) is_held: bool,
}

impl Cut {
    /// Reads a cut that the members hold, through its clients.
    pub(super) async fn of_held(kv: &Kv, log: &Log) -> Result<(Self, PinnedView), ExportError> {
        let usage = kv.usage().await?;
        let topics = list(log).await?;
        let revision = Revision { cluster: kv.client().cluster(), number: usage.state.revision };
        let view = PinnedView::of_history(kv, revision, usage.time);
        let names = topics.iter().map(|(name, _)| name.clone()).collect();
        let queues = Arc::new(DumpedQueues::find(log, names).await.map_err(flatten)?);
        let groups = DumpedGroups::read(log, topics.clone()).await.map_err(flatten)?;
        let cut = Self::at(kv, log, &view, topics, groups, &queues).await.map_err(flatten)?;
        Ok((Self { is_held: true, ..cut.ok_or(ExportError::Overtaken)? }, view))
    }

    /// Returns a cut with the pinned store.
    pub(super) async fn take(kv: &Kv, log: &Log) -> Result<(Self, PinnedView, Pin), ExportError> {
        let names = list(log).await?.into_iter().map(|(name, _)| name).collect();
        let queues =
            Arc::new(DumpedQueues::find(log, names).await.map_err(flatten)?.hold(kv, log).await);
        for _ in 0..=RETRIES_MAX {
            let earlier = list(log).await?;
            let groups = DumpedGroups::read(log, earlier.clone()).await.map_err(flatten)?;
            let (view, pin) = PinnedView::pinned(kv).await?;
            match Self::at(kv, log, &view, earlier, groups, &queues).await {
                Ok(Some(cut)) => return Ok((cut, view, pin)),
                outcome => {
                    pin.release().await;
                    outcome.map_err(flatten)?;
                }
            }
        }
        Err(ExportError::Overtaken)
    }

    /// Returns `None` if the log cannot be cut at the view's revision. `earlier` and `groups` were
    /// read before the view was taken.
    #[erased]
    async fn at(
        kv: &Kv,
        log: &Log,
        view: &PinnedView,
        earlier: Vec<(String, TopicView)>,
        mut groups: DumpedGroups,
        queues: &Arc<DumpedQueues>,
    ) -> Result<Option<Self>, kv::Error> {
        // The topics are listed first: if the store still has no id afterwards, the listed topics
        // have no record from its outbox.
        let listed = list(log).await?;
        let source = source_of(kv).await?;
        let Some(mut topics) = ends(log, listed, source, view.revision.number).await? else {
            return Ok(None);
        };
        let indexes = DumpedIndexes::find(log, topics.keys().cloned().collect()).await?;
        let standby = Standby::read(view).await?;
        let earlier = BTreeMap::from_iter(earlier);
        for (name, (topic, _)) in &mut topics {
            // A mirrored topic was not ahead of the keys before the pin, but may be by now.
            if let Some(end) = standby.end_of(name) {
                let before =
                    earlier.get(name).filter(|it| it.id == topic.id).map_or(0, |it| it.next);
                topic.next = topic.next.min(end.max(before));
                topic.first = topic.first.min(topic.next);
            }
        }
        let copied = standby.jobs(kv.client().node()).await?;
        if copied.is_partial {
            tracing::warn!(
                "the mirrored keys may contain jobs that are not known as processed, which a restore \
                 would apply again; repeat the dump when the mirrors have caught up"
            );
        }
        for topic in standby.unmatched_topics() {
            tracing::warn!(
                topic,
                "the mirrored topic does not match the mirrored keys, so a restore may lack or repeat \
                 records; repeat the dump when mirrors of this version have caught up"
            );
        }
        let mut processed = Vec::from_iter(copied.runs);
        processed.extend(view.processed().await?);
        let is_complete = groups.add_processed(log, processed).await?;
        let kv = kv.clone();
        let queues = Arc::clone(queues);
        Ok(is_complete.then_some(Self {
            kv,
            source,
            topics,
            groups,
            queues,
            indexes,
            standby,
            is_held: false,
        }))
    }

    /// The last sequence number that the dump has as a record of the topic, or 0.
    pub(super) fn mark(&self, topic: &[u8]) -> u128 {
        self.topics.get(&*String::from_utf8_lossy(topic)).map_or(0, |(_, mark)| *mark)
    }

    /// Returns the current state of a topic, if the dump may include all of it: it is the same
    /// topic, and the outbox has appended nothing to it since the cut.
    #[erased]
    pub(super) async fn latest(&self, topic: &Topic) -> Result<Option<TopicView>, ExportError> {
        let Some((noted, mark)) = self.topics.get(topic.name()) else { return Ok(None) };
        if self.standby.end_of(topic.name()).is_some() {
            return Ok(None);
        }
        let view = match topic.view().await {
            Ok(view) if view.id == noted.id => view,
            Ok(_) | Err(log::Error::Refused(Refusal::TopicUnknown)) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let source = if self.source.is_some() { self.source } else { source_of(&self.kv).await? };
        let Some(source) = source else { return Ok(Some(view)) };
        Ok((topic.intake(source).await?.through == *mark).then_some(view))
    }
}

/// Notes the end and the mark of every topic as of a revision, if the log still knows them.
async fn ends(
    log: &Log,
    listed: Vec<(String, TopicView)>,
    source: Option<u64>,
    revision: u64,
) -> Result<Option<BTreeMap<String, (TopicView, u128)>>, kv::Error> {
    let listed = listed.into_iter();
    let Some(source) = source else {
        return Ok(Some(listed.map(|(name, view)| (name, (view, 0))).collect()));
    };
    let inspect = |(name, _): (String, TopicView)| {
        let topic = log.topic(name.clone());
        async move { Ok::<_, kv::Error>((name, topic.intake_at(source, revision).await?)) }
    };
    let inspections = Vec::from_iter(listed.map(inspect));
    let mut ends = BTreeMap::new();
    for (name, intake) in concurrently(inspections).await? {
        let Some(intake) = intake else { return Ok(None) };
        ends.extend(intake.view.map(|view| (name, (view, intake.through))));
    }
    Ok(Some(ends))
}

fn flatten(error: kv::Error) -> ExportError {
    if let kv::Error::Log(error) = error { error.into() } else { error.into() }
}

#[erased]
async fn list(log: &Log) -> Result<Vec<(String, TopicView)>, log::Error> {
    let mut all = Vec::new();
    let mut after = String::new();
    loop {
        let topics = log.topics("", &after, PAGE_ROWS_MAX).await?;
        let Some((last, _)) = topics.last() else { return Ok(all) };
        after.clone_from(last);
        all.extend(topics);
    }
}
