//! Shell: The consumer groups and cursors in a dump.

use std::collections::BTreeMap;

use zmesh_base::erased;
use zmesh_commands::log::consumers::JobPolicy;

use super::subjects::history;
use crate::dump::group::DumpedGroup;
use crate::dump::jobs::notes;
use crate::dump::line::CursorLine;
use crate::kv;
use crate::kv::command::outbox::GroupId;
use crate::kv::whole::concurrently;
use crate::log::control::MARK;
use crate::log::groups::GroupError;
use crate::log::position::HOLD;
use crate::log::positions::{failures, paused, positions};
use crate::log::relayed::{Lineage, Run};
use crate::log::{self, Log, PAGE_ROWS_MAX, Refusal, Topic, TopicView};
use crate::subjects::group_terms;
use zmesh_client::internals::*;

/// The consumer groups by topic name and id.
#[derive(Debug, Default)]
pub(super) struct DumpedGroups(BTreeMap<String, (u64, Vec<(Lineage, DumpedGroup)>)>);

impl DumpedGroups {
    /// Reads the consumer groups of these topics.
    #[erased]
    pub(super) async fn read(
        log: &Log,
        topics: Vec<(String, TopicView)>,
    ) -> Result<Self, kv::Error> {
        let read = |(name, view): (String, TopicView)| {
            let topic = log.topic(name.clone());
            async move { Ok::<_, kv::Error>((name, (view.id, groups_of(&topic).await?))) }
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
                    let surviving = runs.iter().map(|run| lineage.surviving(run));
                    group.processed.extend(surviving.filter(|range| !range.is_empty()));
                }
            } else if log.topic(topic).lineage(&id.name).await?.is_some_and(|it| it.id == id.id) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The consumer groups of the topic with this name and id.
    pub(super) fn of_topic(&self, topic: &str, id: u64) -> Vec<DumpedGroup> {
        match self.0.get(topic) {
            Some((read_id, groups)) if *read_id == id => {
                groups.iter().map(|(_, group)| group.clone()).collect()
            }
            Some(_) | None => Vec::new(),
        }
    }
}

/// Reads the consumer groups of a topic. One that has just been deleted has none.
async fn groups_of(topic: &Topic) -> Result<Vec<(Lineage, DumpedGroup)>, log::Error> {
    let positions = match positions(topic).await {
        Err(log::Error::Refused(Refusal::TopicUnknown)) => Vec::new(),
        found => found?,
    };
    if positions.is_empty() {
        return Ok(Vec::new());
    }
    let paused = paused(topic).await?;
    let mut all_terms = group_terms(topic).await?;
    let mut groups = Vec::new();
    for (lineage, mut position) in positions {
        // A consumer group of a subject index has terms and a history, and any other has jobs.
        let terms = all_terms.remove(&position.name);
        let (history, jobs) = if terms.is_some() {
            (history(topic, &position.name).await?, Vec::new())
        } else {
            let (jobs, unread) = notes(topic, &position.name).await?;
            position.next = unread.filter(|_| position.is_cut_short()).unwrap_or(position.next);
            (None, jobs)
        };
        let failures = if position.dead.is_empty() {
            BTreeMap::new()
        } else {
            failures(topic, &position.name).await?
        };
        let (job_policy, deaths) = job_policy(topic, &position.name).await?;
        let group = DumpedGroup {
            job_policy: Some(job_policy).filter(|it| *it != JobPolicy::default()),
            deaths,
            topic: topic.name().to_owned(),
            is_paused: paused.contains(&position.name),
            position,
            processed: Vec::new(),
            failures,
            terms,
            history,
            jobs,
        };
        groups.push((lineage, group));
    }
    Ok(groups)
}

/// The job policy of a consumer group, and the deaths that it has yet to announce.
async fn job_policy(topic: &Topic, group: &str) -> Result<(JobPolicy, Vec<u64>), log::Error> {
    match topic.group(group).job_policy(u32::MAX).await {
        Ok((policy, deaths)) => Ok((policy, deaths.into_iter().map(|it| it.offset).collect())),
        Err(GroupError::Log(error)) => Err(error),
        // It has just been deleted.
        Err(_) => Ok(Default::default()),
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
