//! Shell: The consumer groups and cursors in a dump.
//!
//! Below feature level 7, a restore numbers the records of a topic without a subject index from 0, so
//! positions are renumbered while the records are written.

use std::collections::{BTreeMap, BTreeSet};

use zmesh_base::erased;
use zmesh_base::feature::Feature;

use super::subjects::history;
use crate::dump::group::DumpedGroup;
use crate::dump::jobs::{has_places, notes};
use crate::dump::line::CursorLine;
use crate::kv::command::outbox::GroupId;
use crate::kv::whole::concurrently;
use crate::kv::{self, Kv};
use crate::log::control::MARK;
use crate::log::position::HOLD;
use crate::log::positions::{failures, paused, positions};
use crate::log::relayed::{Lineage, Run};
use crate::log::{self, Log, PAGE_ROWS_MAX, Refusal, Topic, TopicView};
use crate::subjects::group_terms;

/// The consumer groups by topic name and id.
#[derive(Debug, Default)]
pub(super) struct DumpedGroups(BTreeMap<String, (u64, Vec<(Lineage, DumpedGroup)>)>);

/// Counts the dumped records of a topic before each offset that its readers refer to.
#[derive(Debug)]
pub(super) struct Numbering<'a> {
    groups: &'a [(Lineage, DumpedGroup)],
    cursors: Vec<CursorLine>,
    /// The offsets that readers refer to, sorted. For each one that the dump has passed, `numbers`
    /// has the number of dumped records before it.
    offsets: Vec<u64>,
    numbers: Vec<u64>,
    records: u64,
}

impl DumpedGroups {
    /// Reads the positions, unless the cluster's own release could not restore them.
    #[erased]
    pub(super) async fn read(
        kv: &Kv,
        log: &Log,
        topics: Vec<(String, TopicView)>,
    ) -> Result<Self, kv::Error> {
        kv.state().await?;
        if !Feature::Outbox.is_enabled_at(kv.client().agreed_level()) {
            return Ok(Self::default());
        }
        let read = |(name, view): (String, TopicView)| {
            let topic = log.topic(name.clone());
            async move {
                let found = match positions(&topic).await {
                    Err(log::Error::Refused(Refusal::TopicUnknown)) => None,
                    found => found?,
                };
                let (paused, mut terms) = if found.as_ref().is_some_and(|it| !it.is_empty()) {
                    (paused(&topic).await?, group_terms(&topic).await?)
                } else {
                    Default::default()
                };
                let mut groups = Vec::new();
                for (lineage, mut position) in found.into_iter().flatten() {
                    let mut jobs = Vec::new();
                    if has_places(&topic).await? && !terms.contains_key(&position.name) {
                        let unread;
                        (jobs, unread) = notes(&topic, &position.name).await?;
                        position.next =
                            unread.filter(|_| position.is_cut_short()).unwrap_or(position.next);
                    }
                    let failures = if position.dead.is_empty() {
                        BTreeMap::new()
                    } else {
                        failures(&topic, &position.name).await?
                    };
                    let history = if terms.contains_key(&position.name) {
                        history(&topic, &position.name).await?
                    } else {
                        None
                    };
                    let topic = name.clone();
                    let is_paused = paused.contains(&position.name);
                    let processed = Vec::new();
                    let terms = terms.remove(&position.name);
                    groups.push((
                        lineage,
                        DumpedGroup {
                            topic,
                            position,
                            is_paused,
                            processed,
                            failures,
                            terms,
                            history,
                            jobs,
                        },
                    ));
                }
                Ok::<_, kv::Error>((name, (view.id, groups)))
            }
        };
        let reads = Vec::from_iter(topics.into_iter().map(read));
        let all = concurrently(reads).await?.into_iter();
        Ok(Self(all.filter(|(_, (_, groups))| !groups.is_empty()).collect()))
    }

    /// Adds the jobs that were processed as of the dumped keys. Returns false if one belongs to a
    /// consumer group that was created after the positions were read.
    pub(super) async fn add_processed(
        &mut self,
        log: &Log,
        processed: Vec<(GroupId, Vec<Run>)>,
    ) -> Result<bool, kv::Error> {
        for (id, runs) in processed {
            let topic = String::from_utf8_lossy(&id.topic).into_owned();
            let mut known = self.0.get_mut(&topic).into_iter().flat_map(|(_, groups)| groups);
            if let Some((lineage, group)) = known.find(|(lineage, _)| lineage.id == id.id) {
                if group.position.name == id.name {
                    group.processed.extend(runs.iter().map(|run| lineage.surviving(run)));
                }
            } else if log.topic(topic).lineage(&id.name).await?.is_some_and(|it| it.id == id.id) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn has_paused(&self) -> bool {
        self.0.values().flat_map(|(_, groups)| groups).any(|(_, group)| group.is_paused)
    }

    pub(super) fn has_failures(&self) -> bool {
        self.0.values().flat_map(|(_, groups)| groups).any(|(_, group)| !group.failures.is_empty())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts to renumber the cursors and consumer groups of the topic with this name and id.
    pub(super) fn numbering(
        &self,
        topic: &str,
        id: u64,
        cursors: Vec<CursorLine>,
    ) -> Numbering<'_> {
        let groups = self.0.get(topic).filter(|it| it.0 == id).map_or(&[][..], |it| &it.1[..]);
        let mut offsets = BTreeSet::from_iter(cursors.iter().map(|cursor| cursor.offset));
        for (_, group) in groups {
            offsets.extend(group.position.offsets());
            offsets.extend(group.processed.iter().flat_map(|range| [range.start, range.end]));
        }
        Numbering {
            groups,
            cursors,
            offsets: offsets.into_iter().collect(),
            numbers: Vec::new(),
            records: 0,
        }
    }
}

impl Numbering<'_> {
    /// Counts the next record of the dump.
    pub(super) fn add(&mut self, offset: u64) {
        while self.offsets.get(self.numbers.len()).is_some_and(|wanted| *wanted <= offset) {
            self.numbers.push(self.records);
        }
        self.records += 1;
    }

    /// The consumer groups and cursors, with the offsets that a restore gives to the records.
    pub(super) fn finish(self, keeps_offsets: bool) -> (Vec<DumpedGroup>, Vec<CursorLine>) {
        let number = |offset: u64| {
            let passed = self.numbers.get(self.offsets.partition_point(|it| *it < offset));
            if keeps_offsets { offset } else { passed.copied().unwrap_or(self.records) }
        };
        let renumbered = |(_, group): &(Lineage, DumpedGroup)| {
            let processed =
                group.processed.iter().map(|range| number(range.start)..number(range.end));
            DumpedGroup {
                position: group.position.renumbered(number),
                failures: group.failures.iter().map(|(at, it)| (number(*at), it.clone())).collect(),
                processed: processed.filter(|range| !range.is_empty()).collect(),
                ..group.clone()
            }
        };
        let cursors = self.cursors.iter();
        let cursors = cursors.map(|it| CursorLine { offset: number(it.offset), ..it.clone() });
        (self.groups.iter().map(renumbered).collect(), cursors.collect())
    }
}

/// The cursors of a topic, without those that zmesh keeps for itself.
pub(super) async fn cursors(
    topic: &Topic,
    view: &TopicView,
) -> Result<Vec<CursorLine>, log::Error> {
    let mut all = Vec::<(String, u64)>::new();
    while all.len() < view.cursors as usize {
        let page = topic.cursors(all.last().map_or("", |last| &last.0), PAGE_ROWS_MAX).await?;
        if page.is_empty() {
            break;
        }
        all.extend(page);
    }
    all.retain(|(name, _)| name.as_bytes() != MARK && name != HOLD);
    let line = |(name, offset)| CursorLine { topic: topic.name().to_owned(), name, offset };
    Ok(all.into_iter().map(line).collect())
}
