//! Shell: The queues in a dump.
//!
//! A job that finishes after the keys were pinned runs again after a restore. So a queue must keep
//! its records until the dump has read them. The hold ends by itself if the dump dies.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::AbortHandle;

use crate::dump::line::{Line, QueueLine};
use crate::kv::whole::concurrently;
use crate::kv::{self, Kv};
use crate::log::position::client::hold;
use crate::log::{self, Log, QueueOptions, Refusal, Topic};

/// How long a hold lasts. It is renewed four times within that.
const HOLD_DURATION: Duration = Duration::from_secs(120);

/// The topics that are queues. Dropping it ends the renewal of their holds.
#[derive(Debug)]
pub(super) struct DumpedQueues {
    options: BTreeMap<String, QueueOptions>,
    held: Vec<Topic>,
    name: String,
    renewal: AbortHandle,
}

impl DumpedQueues {
    /// Finds the queues among these topics, and holds their records.
    pub(super) async fn hold(kv: &Kv, log: &Log, topics: Vec<String>) -> Result<Self, kv::Error> {
        let read = |name: String| {
            let topic = log.topic(name.clone());
            async move {
                match topic.queue_status().await {
                    Err(log::Error::Refused(Refusal::TopicUnknown)) => {
                        Ok((name, QueueOptions::default()))
                    }
                    status => Ok((name, status?.options)),
                }
            }
        };
        let mut options =
            BTreeMap::from_iter(concurrently(Vec::from_iter(topics.into_iter().map(read))).await?);
        options.retain(|_, options| *options != QueueOptions::default());
        let held = options
            .iter()
            .filter(|(_, it)| it.until_consumed)
            .map(|(name, _)| log.topic(name.clone()));
        let (held, node) = (Vec::from_iter(held), kv.client().node());
        let name = format!("dump-{:016x}", node.unique_id());
        hold_all(&held, &name, HOLD_DURATION).await;
        let (topics, holder) = (held.clone(), name.clone());
        let renewal = node.spawn(async move {
            loop {
                tokio::time::sleep(HOLD_DURATION / 4).await;
                hold_all(&topics, &holder, HOLD_DURATION).await;
            }
        });
        Ok(Self { options, held, name, renewal: renewal.abort_handle() })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.options.is_empty()
    }

    /// The lines of the queues among these topics.
    pub(super) fn lines(&self, is_dumped: impl Fn(&str) -> bool) -> impl Iterator<Item = Line> {
        self.options.iter().filter(move |(topic, _)| is_dumped(topic)).map(|(topic, options)| {
            let QueueOptions { until_consumed, rejects_when_full, .. } = *options;
            Line::Queue(QueueLine { topic: topic.clone(), until_consumed, rejects_when_full })
        })
    }

    pub(super) async fn release(&self) {
        self.renewal.abort();
        hold_all(&self.held, &self.name, Duration::ZERO).await;
    }
}

impl Drop for DumpedQueues {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

/// A cluster that accepts no writes must still be dumped. The report counts what is then removed.
async fn hold_all(topics: &[Topic], name: &str, duration: Duration) {
    for topic in topics {
        if let Err(error) = hold(topic, name, 0, duration).await {
            tracing::warn!(topic = topic.name(), %error, "cannot keep a queue's records for the dump");
        }
    }
}
