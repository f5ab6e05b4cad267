//! Shell: The queues in a dump.
//!
//! A job that finishes after the keys were pinned runs again after a restore, so the dump needs its
//! record. If the members hold no cut, the dump therefore asks each queue to keep its records
//! until they are read. That hold expires if the dump dies.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use zmesh_base::erased;
use zmesh_base::future::boxed;
use zmesh_mesh::internals::*;

use crate::dump::line::{Line, QueueLine};
use crate::kv::whole::concurrently;
use crate::kv::{self, Kv};
use crate::log::positions::{deleted, hold};
use crate::log::{self, Log, QueueOptions, Refusal, Topic, TopicOptions};

/// How long a hold lasts. It is renewed four times within that.
const HOLD_DURATION: Duration = Duration::from_secs(120);

/// The topics that are queues, or have deleted consumer groups. Dropping it ends the renewal of their holds.
#[derive(Debug, Default)]
pub(super) struct DumpedQueues {
    lines: BTreeMap<String, QueueLine>,
    held: Vec<Topic>,
    name: String,
    renewal: Mutex<JoinSet<()>>,
}

impl DumpedQueues {
    /// Finds the queues among these topics.
    #[erased]
    pub(super) async fn find(log: &Log, topics: Vec<String>) -> Result<Self, kv::Error> {
        let reads = Vec::from_iter(topics.into_iter().map(|name| read(log.topic(name))));
        let lines = concurrently(reads).await?.into_iter().flatten();
        let lines = BTreeMap::from_iter(lines.map(|line| (line.topic.clone(), line)));
        Ok(Self { lines, ..Self::default() })
    }

    /// Holds the records of the queues.
    pub(super) async fn hold(self, kv: &Kv, log: &Log) -> Self {
        let lines = self.lines;
        let held =
            lines.values().filter(|it| it.until_consumed).map(|it| log.topic(it.topic.clone()));
        let held = Vec::from_iter(held);
        let node = kv.client().node();
        let name = format!("dump-{:016x}", node.unique_id());
        hold_all(&held, &name, HOLD_DURATION).await;
        let topics = held.clone();
        let holder = name.clone();
        let mut renewal = JoinSet::new();
        renewal.spawn(boxed(async move {
            loop {
                tokio::time::sleep(HOLD_DURATION / 4).await;
                hold_all(&topics, &holder, HOLD_DURATION).await;
            }
        }));
        Self { lines, held, name, renewal: renewal.into() }
    }

    /// Whether a topic keeps its records until they are consumed.
    pub(super) fn has_jobs(&self, topic: &str) -> bool {
        self.lines.get(topic).is_some_and(|line| line.until_consumed)
    }

    /// The line of a topic that needs one. A queue's size limits move there from its `options`.
    pub(super) fn line(&self, topic: &str, options: &mut TopicOptions) -> Option<Line> {
        let mut line = self.lines.get(topic)?.clone();
        if line.until_consumed || line.rejects_when_full {
            line.bytes = options.bytes.take();
            line.records = options.records.take();
        }
        Some(Line::Queue(line))
    }

    pub(super) async fn release(&self) {
        self.renewal.lock().abort_all();
        hold_all(&self.held, &self.name, Duration::ZERO).await;
    }
}

/// Returns the line of a topic that needs one.
async fn read(topic: Topic) -> Result<Option<QueueLine>, kv::Error> {
    let (status, deleted_groups) = match tokio::try_join!(topic.queue_status(), deleted(&topic)) {
        Err(log::Error::Refused(Refusal::TopicUnknown)) => return Ok(None),
        found => found?,
    };
    let QueueOptions { until_consumed, rejects_when_full, .. } = status.options;
    let is_needed = until_consumed || rejects_when_full || !deleted_groups.is_empty();
    let topic = topic.name().to_owned();
    let bytes = None;
    let records = None;
    Ok(is_needed.then_some(QueueLine {
        topic,
        until_consumed,
        rejects_when_full,
        bytes,
        records,
        deleted_groups,
    }))
}

/// Sets the hold on each topic. A failure is only logged, because it must be possible to dump a
/// cluster that accepts no writes. The export notices if records are then removed.
async fn hold_all(topics: &[Topic], name: &str, duration: Duration) {
    for topic in topics {
        if let Err(error) = hold(topic, name, 0, duration).await {
            tracing::warn!(topic = topic.name(), %error, "cannot keep a queue's records for the dump");
        }
    }
}
