//! Topic sizes and consumer lag, read from this node's replicas.
//!
//! A node reports only the topics that it leads, so each topic appears once in the whole mesh. No
//! other node is queried.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::log::groups::{BATCH_MAX, GroupQuery, GroupResponse, GroupStatus};
use crate::log::schedule::ScheduleQuery;
use crate::log::{Answer, PAGE_ROWS_MAX, Query, TopicView};
use crate::replica::Replica;

/// The maximum number of topics that get their own series, to bound the cardinality. The same limit
/// applies to consumer groups and to cursors.
const ROWS_MAX: usize = 1_000;

/// The topics, consumer groups and cursors to report.
#[derive(Debug, Default)]
pub(super) struct Consumers {
    pub(super) topics: Vec<(String, TopicView)>,
    /// Each consumer group with its topic name.
    pub(super) groups: Vec<(String, GroupStatus)>,
    /// The topic name, cursor name and lag in records.
    pub(super) cursors: Vec<(String, String, u64)>,
    /// The number of pending scheduled records of the topics that have any.
    pub(super) scheduled: BTreeMap<String, u64>,
    /// Whether any topic, consumer group or cursor was omitted because of [`ROWS_MAX`].
    pub(super) is_cut: bool,
}

impl Consumers {
    /// Queries the given leader replicas.
    pub(super) async fn of(leaders: &[Replica]) -> Self {
        let mut all = Self::default();
        for replica in leaders {
            all.add_topics(replica).await;
            all.add_scheduled(replica).await;
        }
        all
    }

    async fn add_topics(&mut self, replica: &Replica) {
        let mut last = Bytes::new();
        loop {
            let query = Query::Topics { prefix: Bytes::new(), after: last, limit: PAGE_ROWS_MAX };
            let Some(Answer::Topics { topics, more }) = ask(replica, &query).await else { return };
            last = topics.last().map(|(name, _)| name.clone()).unwrap_or_default();
            for (name, view) in topics {
                if self.topics.len() == ROWS_MAX {
                    self.is_cut = true;
                    return;
                }
                self.add_groups(replica, &name).await;
                if view.cursors > 0 {
                    self.add_cursors(replica, &name, &view).await;
                }
                self.topics.push((text(&name), view));
            }
            if !more {
                return;
            }
        }
    }

    /// One page covers every topic that has a series.
    async fn add_scheduled(&mut self, replica: &Replica) {
        let Ok(query) = (ScheduleQuery::Counts { after: Bytes::new() }).encode() else { return };
        let Ok(applied) = replica.read_stale(query).await else { return };
        if let Ok(Answer::Cursors { cursors: counts, .. }) = Answer::decode(&applied.response) {
            self.scheduled.extend(counts.iter().map(|(topic, count)| (text(topic), *count)));
        }
    }

    async fn add_groups(&mut self, replica: &Replica, topic: &Bytes) {
        #[expect(clippy::cast_possible_truncation, reason = "it is a small constant")]
        let query = GroupQuery::Groups { after: String::new(), max: BATCH_MAX as u32 };
        let query = Query::Group { topic: topic.clone(), query: query.encode() };
        let Some(Answer::Group(response)) = ask(replica, &query).await else { return };
        let Ok(GroupResponse::Groups(groups)) = GroupResponse::decode(&response) else { return };
        let room = ROWS_MAX - self.groups.len();
        self.is_cut |= groups.len() > room;
        self.groups.extend(groups.into_iter().take(room).map(|group| (text(topic), group)));
    }

    async fn add_cursors(&mut self, replica: &Replica, topic: &Bytes, view: &TopicView) {
        let (after, limit) = (Bytes::new(), PAGE_ROWS_MAX);
        let query = Query::Cursors { topic: topic.clone(), after, limit };
        let Some(Answer::Cursors { cursors, more }) = ask(replica, &query).await else { return };
        let room = ROWS_MAX - self.cursors.len();
        self.is_cut |= more || cursors.len() > room;
        let lag = |offset: u64| view.next.saturating_sub(offset.max(view.first));
        let cursors = cursors.into_iter().take(room);
        self.cursors.extend(cursors.map(|(name, at)| (text(topic), text(&name), lag(at))));
    }
}

async fn ask(replica: &Replica, query: &Query) -> Option<Answer> {
    let applied = replica.read_stale(query.encode().ok()?).await.ok()?;
    Answer::decode(&applied.response).ok()
}

fn text(name: &Bytes) -> String {
    String::from_utf8_lossy(name).into_owned()
}
