//! Topic sizes and consumer lag, for the metrics and the console.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_base::limit::REPORTED_ROWS;
use zmesh_commands::log::consumers::table::ListOldest;
use zmesh_commands::log::jobs::QueueStop;
use zmesh_commands::log::{GroupHealth, TopicHealth};
use zmesh_member::Replica;

use crate::codec::{Malformed, Row};
use crate::log::groups::GroupStatus;
use crate::log::table::{
    CountScheduled, GetHealth, ListCursors, ListQueues, ListTopics, QueryGroups, ReadRecords,
};
use crate::log::{NamePrefix, PAGE_ROWS_MAX, Read, TopicView};
use crate::replica::Client;

/// How much one scrape reads from topics to learn when their waiting jobs were appended.
const AGES_BYTES_MAX: usize = 16 << 20;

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
    /// The jobs that wait without a consumer, by topic and consumer group. The latter is empty for a
    /// queue that has none.
    pub(super) unattended: Vec<(String, String, u64)>,
    /// The records that each consumer group has lost, by topic and consumer group.
    pub(super) lost: BTreeMap<(String, String), u64>,
    /// What keeps queues from working, each with its topic name.
    pub(super) stops: Vec<(String, QueueStop)>,
    /// The topic, the consumer group, and the ages of its oldest waiting and running job in seconds.
    pub(super) ages: Vec<(String, String, [Option<u64>; 2])>,
    /// The wall clock in milliseconds since the Unix epoch.
    pub(super) now: u64,
    /// See [`AGES_BYTES_MAX`].
    pub(super) bytes_read: usize,
    /// Whether any topic, consumer group or cursor was omitted because of [`REPORTED_ROWS`].
    pub(super) is_cut: bool,
}

/// Where a Raft group of the log is read.
#[derive(Debug)]
pub(super) enum GroupSource {
    /// This node's replica, which answers also without a quorum.
    Local(Replica),
    /// The leader.
    Remote(Box<Client>),
}

impl GroupSource {
    /// Whether it responds.
    pub(super) async fn responds(&self) -> bool {
        let query = ListTopics { prefix: NamePrefix::EMPTY, after: NamePrefix::EMPTY, limit: 1 };
        self.query(query).await.is_some()
    }

    async fn query<R: Row>(&self, row: R) -> Option<R::Response> {
        let query = row.request().ok()?;
        R::response(&self.response(query).await?)
    }

    async fn query_groups<R: Row<Error = Malformed>>(
        &self,
        topic: &Bytes,
        row: R,
    ) -> Option<R::Response> {
        let query =
            QueryGroups { topic: topic.clone().try_into().ok()?, query: row.request().ok()? };
        R::response(&self.query(query).await?)
    }

    async fn health(&self, topic: &Bytes, now: u64) -> Option<TopicHealth> {
        self.query(GetHealth { topic: topic.clone().try_into().ok()?, now }).await
    }

    async fn response(&self, query: Bytes) -> Option<Bytes> {
        let applied = match self {
            Self::Local(replica) => replica.read_stale(query).await.ok()?,
            Self::Remote(client) => client.query(query).await.ok()?.1,
        };
        Some(applied.response)
    }
}

impl Consumers {
    /// Queries the given Raft groups of the log, and skips those that do not respond.
    #[erased]
    pub(super) async fn of(sources: &[GroupSource], now: u64) -> Self {
        let mut all = Self { now, ..Self::default() };
        for source in sources {
            all.add_topics(source).await;
            all.add_scheduled(source).await;
            all.add_stops(source).await;
        }
        all
    }

    async fn add_topics(&mut self, source: &GroupSource) {
        let mut last = Bytes::new();
        loop {
            let Ok(after) = last.try_into() else { return };
            let query = ListTopics { prefix: NamePrefix::EMPTY, after, limit: PAGE_ROWS_MAX };
            let Some(page) = source.query(query).await else { return };
            last = page.rows.last().map(|(name, _)| name.clone()).unwrap_or_default();
            for (name, view) in page.rows {
                if self.topics.len() == REPORTED_ROWS {
                    self.is_cut = true;
                    return;
                }
                self.add_groups(source, &name).await;
                if view.cursors > 0 {
                    self.add_cursors(source, &name, &view).await;
                }
                self.topics.push((text(&name), view));
            }
            if !page.more {
                return;
            }
        }
    }

    /// One page covers every topic that has a series.
    async fn add_scheduled(&mut self, source: &GroupSource) {
        if let Some(page) = source.query(CountScheduled { after: NamePrefix::EMPTY }).await {
            self.scheduled.extend(page.rows.iter().map(|(topic, count)| (text(topic), *count)));
        }
    }

    async fn add_stops(&mut self, source: &GroupSource) {
        for queue in source.query(ListQueues { after: NamePrefix::EMPTY }).await.unwrap_or_default()
        {
            // Each worker of a queue may report the same.
            let reasons = queue.stops.into_iter().map(|stop| (stop.reason, stop));
            self.stops.extend(
                BTreeMap::from_iter(reasons).into_values().map(|it| (queue.queue.clone(), it)),
            );
        }
    }

    async fn add_groups(&mut self, source: &GroupSource, topic: &Bytes) {
        let TopicHealth { unclaimed, mut groups } =
            source.health(topic, self.now).await.unwrap_or_default();
        let room = REPORTED_ROWS - self.groups.len();
        self.is_cut |= groups.len() > room;
        groups.truncate(room);
        if unclaimed > 0 {
            self.unattended.push((text(topic), String::new(), unclaimed));
        }
        if !groups.is_empty() {
            self.add_ages(source, topic, &groups).await;
        }
        for GroupHealth { status, unattended, lost } in groups {
            self.unattended.push((text(topic), status.name.clone(), unattended));
            self.lost.extend(lost.map(|lost| ((text(topic), status.name.clone()), lost)));
            self.groups.push((text(topic), status));
        }
    }

    async fn add_ages(&mut self, source: &GroupSource, topic: &Bytes, groups: &[GroupHealth]) {
        let now = self.now;
        let mut all = source.query_groups(topic, ListOldest {}).await.unwrap_or_default();
        all.retain(|oldest| {
            groups.binary_search_by(|it| it.status.name.cmp(&oldest.group)).is_ok()
        });
        for oldest in all {
            let appended = match oldest.waiting {
                Some(offset) => self.timestamp(source, topic, offset).await,
                None => Some(now),
            };
            let times = [appended, oldest.running_since.or(Some(now))];
            let ages = times.map(|time| Some(now.saturating_sub(time?) / 1_000));
            self.ages.push((text(topic), oldest.group, ages));
        }
    }

    async fn timestamp(&mut self, source: &GroupSource, topic: &Bytes, from: u64) -> Option<u64> {
        if self.bytes_read > AGES_BYTES_MAX {
            return None;
        }
        let read = Read { topic: topic.clone(), id: 0, from, bytes_max: 1, records_max: 1 };
        let page = source.query(ReadRecords { read, headers: Some(()) }).await?;
        let batch = page.batches.first()?;
        self.bytes_read += batch.records.len();
        Some(batch.timestamp)
    }

    async fn add_cursors(&mut self, source: &GroupSource, topic: &Bytes, view: &TopicView) {
        let Ok(name) = topic.clone().try_into() else { return };
        let query = ListCursors { topic: name, after: NamePrefix::EMPTY, limit: PAGE_ROWS_MAX };
        let Some(page) = source.query(query).await else { return };
        let room = REPORTED_ROWS - self.cursors.len();
        self.is_cut |= page.more || page.rows.len() > room;
        let lag = |offset: u64| view.next.saturating_sub(offset.max(view.first));
        let cursors = page.rows.into_iter().take(room);
        self.cursors.extend(cursors.map(|(name, at)| (text(topic), text(&name), lag(at))));
    }
}

fn text(name: &Bytes) -> String {
    String::from_utf8_lossy(name).into_owned()
}
