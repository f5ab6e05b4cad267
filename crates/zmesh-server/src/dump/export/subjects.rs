//! Shell: The subject indexes in a dump.

use std::collections::BTreeMap;

use crate::dump::subjects::DumpedIndex;
use crate::kv;
use crate::kv::whole::concurrently;
use crate::log::subjects::{SubjectRetention, SubjectStatus};
use crate::log::{Log, TopicView};
use crate::subjects::index_of;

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

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, topic: &str, view: &TopicView) -> Option<DumpedIndex> {
        let options = self.0.get(topic)?.options.clone();
        Some(DumpedIndex { options, first: view.first, next: view.next })
    }

    /// Whether a topic keeps its records until they are consumed.
    pub(super) fn has_jobs(&self, topic: &str) -> bool {
        self.0.get(topic).is_some_and(|it| it.options.retention != SubjectRetention::Limits)
    }

    /// The least number of records that a topic had below an offset. Where the members hold no cut,
    /// a dump with fewer has missed some.
    pub(super) fn records_below(&self, topic: &str, end: u64) -> u64 {
        self.0.get(topic).map_or(0, |it| it.records.saturating_sub(it.next.saturating_sub(end)))
    }
}
