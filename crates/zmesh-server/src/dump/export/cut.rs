//! Shell: Chooses a revision of the store and an end of each topic that agree on every transaction.
//!
//! The log reports a topic's end together with its *mark*, the last entry of the outbox that it has
//! received. Both are noted before the store is pinned, so no topic is ahead of the keys. An entry
//! above its topic's mark is either in the pinned outbox, or was confirmed while the ends were being
//! noted. The history has those. Nothing waits for a dump, so it may die at any point.
//!
//! Invariant: every entry up to the revision is either below its topic's end or pending, not both,
//! and no later entry is either.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::ExportError;
use crate::dump::outbox::source_of;
use crate::kv::outbox::{QUEUES, entry_of};
use crate::kv::whole::{Pin, View, concurrently};
use crate::kv::{
    self, EventQuery, Failure, KeyRange, Kv, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position,
};
use crate::log::{self, Log, PAGE_ROWS_MAX, Refusal, Topic, TopicView};

/// How often a cut is repeated if the history does not cover it.
const RETRIES_MAX: u32 = 8;

/// The part of the log that belongs to a revision of the store.
#[derive(Debug)]
pub(super) struct Cut {
    kv: Kv,
    /// The store's id in the log, if it has ever used its outbox.
    pub(super) source: Option<u64>,
    /// Each topic with its mark.
    pub(super) topics: BTreeMap<String, (TopicView, u128)>,
    /// The rows of the pending entries that have left the outbox by that revision.
    pub(super) confirmed: BTreeMap<Bytes, Bytes>,
}

impl Cut {
    /// Returns a cut with the pinned store.
    pub(super) async fn take(kv: &Kv, log: &Log) -> Result<(Self, View, Pin), ExportError> {
        let mut retries = 0;
        loop {
            let (start, source) = (kv.state().await?.revision, source_of(kv).await?);
            let topics = ends(log, source).await?;
            let (view, pin) = View::pinned(kv).await?;
            let mut cut = Self { kv: kv.clone(), source, topics, confirmed: BTreeMap::new() };
            let outcome = cut.complete(log, start, view.revision.number).await;
            if let Ok(true) = outcome {
                return Ok((cut, view, pin));
            }
            pin.release().await;
            match outcome {
                Ok(_) => {}
                Err(kv::Error::Failed(Failure::Compacted { .. })) if retries < RETRIES_MAX => {
                    retries += 1;
                }
                Err(kv::Error::Log(error)) => return Err(error.into()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Adds what happened between the revisions `start` and `end`. Returns false if the store got
    /// its id meanwhile, so that the marks are unknown.
    async fn complete(&mut self, log: &Log, start: u64, end: u64) -> Result<bool, kv::Error> {
        if self.source.is_none() {
            return Ok(source_of(&self.kv).await?.is_none());
        }
        let mut query = EventQuery {
            range: KeyRange::prefix(QUEUES),
            from: Position::after(start),
            limit: PAGE_LIMIT_MAX,
            bytes_max: PAGE_BYTES_MAX,
            wants_previous: true,
        };
        while query.from.revision <= end {
            let page = self.kv.rows().changes(query.clone()).await?;
            if page.revision < end {
                return Err(kv::Error::Failed(Failure::Behind { revision: page.revision }));
            }
            query.from = page.next;
            for event in page.events.into_iter().filter(|it| it.revision <= end) {
                if let (None, Some(row)) = (event.entry, event.previous)
                    && entry_of(&event.key)
                        .is_some_and(|(lane, it)| !lane.is_acks && it > self.mark(&lane.topic))
                {
                    self.confirmed.insert(event.key, row.value);
                }
            }
        }
        // Pending records may wait for a topic that was created meanwhile.
        for (name, mut view) in list(log).await? {
            (view.first, view.next) = (0, 0);
            self.topics.entry(name).or_insert((view, 0));
        }
        Ok(true)
    }

    /// The last sequence number that the dump has as a record of the topic, or 0.
    pub(super) fn mark(&self, topic: &[u8]) -> u128 {
        self.topics.get(&*String::from_utf8_lossy(topic)).map_or(0, |(_, mark)| *mark)
    }

    /// Returns the current state of a topic, if the dump may include all of it: it is the same
    /// topic, and the outbox has appended nothing to it since the cut.
    pub(super) async fn latest(&self, topic: &Topic) -> Result<Option<TopicView>, ExportError> {
        let Some((noted, mark)) = self.topics.get(topic.name()) else { return Ok(None) };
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

/// Notes the end and the mark of every topic.
async fn ends(
    log: &Log,
    source: Option<u64>,
) -> Result<BTreeMap<String, (TopicView, u128)>, ExportError> {
    let listed = list(log).await?.into_iter();
    let Some(source) = source else {
        return Ok(listed.map(|(name, view)| (name, (view, 0))).collect());
    };
    let inspect = |(name, _): (String, TopicView)| {
        let topic = log.topic(name.clone());
        async move { Ok::<_, kv::Error>((name, topic.intake(source).await)) }
    };
    let (inspections, mut ends) = (Vec::from_iter(listed.map(inspect)), BTreeMap::new());
    for (name, intake) in concurrently(inspections).await? {
        let intake = intake?;
        ends.extend(intake.view.map(|view| (name, (view, intake.through))));
    }
    Ok(ends)
}

async fn list(log: &Log) -> Result<Vec<(String, TopicView)>, log::Error> {
    let (mut all, mut after) = (Vec::new(), String::new());
    loop {
        let topics = log.topics("", &after, PAGE_ROWS_MAX).await?;
        let Some((last, _)) = topics.last() else { return Ok(all) };
        after.clone_from(last);
        all.extend(topics);
    }
}
