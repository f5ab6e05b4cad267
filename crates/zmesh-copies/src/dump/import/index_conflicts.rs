//! Shell: Finds out whether a subject index from a dump would harm what the cluster has. Writes nothing.

use std::collections::BTreeMap;

use zmesh_client::internals::*;

use super::error::ImportError;
use crate::dump::subjects::DumpedIndex;
use crate::kv;
use crate::log::subjects::details::IndexDetail;
use crate::log::subjects::{SubjectFilter, SubjectOptions, SubjectRetention, SubjectStatus};
use crate::log::table::FindOverlap;
use crate::log::{Error, Log, QueueOptions, Topic, TopicView, log_clients, request};
use crate::mirror::target;
use crate::subjects::{groups_from, index_of};

/// The filters of a topic's consumer groups, by their names.
pub(super) type GroupFilters = BTreeMap<String, SubjectFilter>;

/// A topic that exists, and its index in the dump.
pub(super) struct IndexConflicts {
    topic: Topic,
    present: Option<SubjectStatus>,
    dumped: DumpedIndex,
}

impl IndexConflicts {
    /// Checks the options. Returns `None` if the topic does not exist.
    pub(super) async fn begin(
        log: &Log,
        name: &str,
        dumped: &DumpedIndex,
    ) -> Result<Option<Self>, ImportError> {
        let topic = log.topic(name);
        let query = FindOverlap {
            topic: topic.name_bytes().try_into().map_err(Error::InvalidCommand)?,
            patterns: dumped.options.captures.clone(),
        };
        for client in log_clients(log).await? {
            let overlaps =
                !query.patterns.is_empty() && request::query(&client, query.clone()).await?;
            refuse(&topic, overlaps, "another topic captures some of its subjects")?;
        }
        let Some(view) = target::view(&topic).await? else { return Ok(None) };
        let present = index_of(&topic).await?;
        match &present {
            None => check_plain(&topic, &view).await?,
            Some(present) => check_indexed(&topic, present, dumped)?,
        }
        Ok(Some(Self { topic, present, dumped: dumped.clone() }))
    }

    /// Checks that nobody has appended beyond `end`, and repeats the check of the consumer groups.
    pub(super) async fn recheck(
        topic: &Topic,
        present: &SubjectStatus,
        end: u64,
        dumped: &DumpedIndex,
        groups: GroupFilters,
    ) -> Result<(), ImportError> {
        refuse(topic, present.next != end, "it has got records during the restore")?;
        let present = Some(present.clone());
        Self { topic: topic.clone(), present, dumped: dumped.clone() }.finish(groups).await
    }

    /// Checks a detail of the dump's index.
    pub(super) async fn add_detail(&self, detail: &IndexDetail) -> Result<(), ImportError> {
        check_origin(&self.topic, &self.dumped, detail).await
    }

    /// Checks the dump's consumer groups.
    pub(super) async fn finish(self, mut groups: GroupFilters) -> Result<(), ImportError> {
        let topic = &self.topic;
        let mut own = topic.groups().await.map_err(kv::Error::from)?;
        let count = own.len();
        own.retain(|group| groups.remove(&group.name).is_none());
        if own.is_empty() || groups.is_empty() {
            return Ok(());
        }
        let options = self.final_options();
        let exceeds = options.groups.is_some_and(|limit| count + groups.len() > limit as usize);
        refuse(topic, exceeds, "its consumer groups and those of the dump would exceed the limit")?;
        for group in own.iter().filter(|_| options.retention == SubjectRetention::WorkQueue) {
            let filter = self.filter_of(&group.name).await?;
            let reason = format!(
                "its consumer group {} and one of the dump would get the same jobs, unless you \
                 delete the former",
                group.name
            );
            refuse(topic, groups.values().any(|it| it.overlaps(&filter)), &reason)?;
        }
        Ok(())
    }

    fn final_options(&self) -> &SubjectOptions {
        let dumped = &self.dumped;
        match &self.present {
            Some(it) if !dumped.extends(it.next) && it.options != dumped.staging() => &it.options,
            Some(_) | None => &dumped.options,
        }
    }

    async fn filter_of(&self, group: &str) -> Result<SubjectFilter, Error> {
        let found = match self.present {
            Some(_) => groups_from(&self.topic, group, 1).await?.pop(),
            None => None,
        };
        Ok(found.map(|it| it.definition.terms.filter).unwrap_or_default())
    }
}

/// Refuses a topic whose records are not those of the dump. Comparing the records is not enough,
/// because either side may have removed the ones that differ. So the index's time of creation is
/// compared, which every copy of an index keeps.
pub(super) async fn check_origin(
    topic: &Topic,
    dumped: &DumpedIndex,
    detail: &IndexDetail,
) -> Result<(), ImportError> {
    let IndexDetail::Head { created, .. } = *detail else { return Ok(()) };
    let is_other = (index_of(topic).await?)
        .is_some_and(|it| it.created != created && (it.records > 0 || it.next > dumped.first));
    refuse(topic, is_other, "it was created separately, and has had records of its own")
}

async fn check_plain(topic: &Topic, view: &TopicView) -> Result<(), ImportError> {
    refuse(topic, view.next > 0, "it has had records without one")?;
    refuse(topic, view.options.compaction.is_some(), "it is compacted")?;
    refuse(topic, topic.scheduled_count().await? > 0, "it has scheduled records")?;
    refuse(topic, topic.queue_status().await?.options != QueueOptions::default(), "it is a queue")
}

fn check_indexed(
    topic: &Topic,
    present: &SubjectStatus,
    dumped: &DumpedIndex,
) -> Result<(), ImportError> {
    let own = &present.options;
    let new = &dumped.options;
    if !dumped.extends(present.next) || (present.next, own) == (dumped.next, new) {
        return Ok(());
    }
    refuse(topic, own.is_sealed, "it is sealed")?;
    let differs =
        own.default_subject != new.default_subject || own.record_overhead != new.record_overhead;
    let reason = "its records have another default subject or record overhead";
    refuse(topic, present.records > 0 && differs, reason)
}

fn refuse(topic: &Topic, has_conflict: bool, reason: &str) -> Result<(), ImportError> {
    if has_conflict {
        let topic = topic.name().to_owned();
        let reason = reason.to_owned();
        return Err(ImportError::IndexDiffers { topic, reason });
    }
    Ok(())
}
