//! Shell: A tail as a feed.

use std::time::Duration;

use zmesh::ErrorCode;
use zmesh::log::{self, ReadLimits, Refusal, Start, Topic};

use super::rows::{Record, record};
use super::unless_unknown;
use crate::error::Failure;
use crate::feed::Feed;

/// The records of a topic, from an offset that is fixed when the tail starts.
pub(super) struct Tail {
    topic: Topic,
    tail: log::Tail,
    from: u64,
}

impl Tail {
    pub(super) async fn start(topic: Topic, start: Start) -> Result<Self, log::Error> {
        let view = unless_unknown(topic.view().await)?;
        let from = match start {
            Start::End => view.map_or(0, |view| view.next),
            Start::First => view.map_or(0, |view| view.first),
            Start::Offset(offset) => offset,
        };
        Ok(Self { tail: topic.tail(Start::Offset(from)), topic, from })
    }

    /// A tail waits for a topic that does not exist yet, so an unknown topic is a deleted one.
    fn failure(&self, error: log::Error) -> Failure {
        if error != Refusal::TopicUnknown.into() {
            return error.into();
        }
        Failure::new(ErrorCode::TopicRemade, format!("the topic {} was deleted", self.topic.name()))
    }
}

impl Feed for Tail {
    type Item = Record;

    async fn next(&mut self) -> Result<Option<Record>, Failure> {
        let stored = self.tail.next().await.map_err(|error| self.failure(error))?;
        Ok(Some(record(stored, self.tail.headers())))
    }

    async fn has_backlog(&mut self, _: Duration) -> Result<bool, Failure> {
        let from = self.tail.position().unwrap_or(self.from);
        match self.topic.read(from, ReadLimits { records: 1, ..ReadLimits::default() }).await {
            Ok(found) => Ok(!found.records.is_empty()),
            // A handle that has no bookmark has never seen the topic.
            Err(log::Error::Refused(Refusal::TopicUnknown)) if self.topic.bookmark(0).is_none() => {
                Ok(false)
            }
            Err(error) => Err(self.failure(error)),
        }
    }
}
