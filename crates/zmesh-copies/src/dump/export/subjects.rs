//! Shell: The subject indexes in a dump.

use std::collections::BTreeMap;
use std::io::Write;

use super::ExportError;
use crate::dump::Writer;
use crate::dump::details::detail_line;
use crate::dump::line::Line;
use crate::dump::subjects::DumpedIndex;
use crate::kv;
use crate::kv::whole::concurrently;
use crate::log::subjects::details::{DetailKey, GroupHistory, IndexDetail};
use crate::log::subjects::{SubjectRetention, SubjectStatus};
use crate::log::{self, Log, Topic, TopicView};
use crate::subjects::{detail, index_of};

/// The state of each topic that has a subject index.
#[derive(Debug)]
pub(super) struct DumpedIndexes(BTreeMap<String, SubjectStatus>);

impl DumpedIndexes {
    /// Finds the indexes among these topics.
    pub(super) async fn find(log: &Log, topics: Vec<String>) -> Result<Self, kv::Error> {
        let read = |name: String| {
            let topic = log.topic(name.clone());
            async move { Ok::<_, kv::Error>(index_of(&topic).await?.map(|status| (name, status))) }
        };
        let reads = Vec::from_iter(topics.into_iter().map(read));
        Ok(Self(concurrently(reads).await?.into_iter().flatten().collect()))
    }

    pub(super) fn get(&self, topic: &str, view: &TopicView) -> Option<DumpedIndex> {
        let options = self.0.get(topic)?.options.clone();
        Some(DumpedIndex { options, first: view.first, next: view.next })
    }

    /// Whether a topic keeps its records until they are consumed.
    pub(super) fn has_jobs(&self, topic: &str) -> bool {
        self.0.get(topic).is_some_and(|it| it.options.retention != SubjectRetention::Limits)
    }

    /// A lower bound on the number of records that a topic had below the offset `end`. If the
    /// members hold no cut, a dump with fewer records has missed some.
    pub(super) fn records_below(&self, topic: &str, end: u64) -> u64 {
        self.0.get(topic).map_or(0, |it| it.records.saturating_sub(it.next.saturating_sub(end)))
    }
}

/// Writes the details of a topic whose dump ends at offset `next`. The ids of later records are
/// omitted: after a restore, such an id would suppress the retry of a record that the dump lacks.
pub(super) async fn write_details<W: Write>(
    topic: &Topic,
    next: u64,
    writer: &mut Writer<W>,
) -> Result<(), ExportError> {
    use DetailKey::{Dues, Expired, Head, Ids, Purge};
    for first in [Head, Ids(0..next), Dues { time: 0, offset: 0 }, Expired(None), Purge(0)] {
        let mut wanted = Some(first);
        while let Some(key) = wanted
            && let Some(found) = detail(topic, key.clone()).await?
        {
            wanted = key.after(&found);
            detail_line(found).into_iter().try_for_each(|line| writer.line(&Line::Detail(line)))?;
        }
    }
    Ok(())
}

pub(super) async fn history(
    topic: &Topic,
    group: &str,
) -> Result<Option<GroupHistory>, log::Error> {
    let found = detail(topic, DetailKey::Group(group.to_owned())).await?;
    Ok(if let Some(IndexDetail::Group { history, .. }) = found { Some(history) } else { None })
}
