//! Shell: Appends the markers of expired subjects, and the messages of schedules that are due.
//!
//! Every port tries. Each append names its cause, so the log stores only the first.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use zmesh_mesh::internals::*;
use zmesh_node::__private::has_leader;

use super::backend::{PAGE_BYTES, StreamLog, StreamTopic};
use super::catalog::{KnownStream, StreamCatalog};
use super::error::ApiResult;
use super::publication::{self, PreparedRecord};
use super::schedule::{self, MessageSchedule};
use super::stored::StreamMessage;
use crate::log::request;
use crate::log::subjects::{AppendOutcome, RecordCause, RecordSearch, SubjectFilter};
use crate::log::table::GetDueWork;
use crate::nats::router::Router;

/// The pause after a round that has stored nothing, and the least time between two rounds.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const ROUND_INTERVAL: Duration = Duration::from_millis(5);

/// The due work of one stream.
struct DueRound<'a> {
    router: &'a Router,
    stream: &'a KnownStream,
    topic: StreamTopic,
    records: Vec<PreparedRecord>,
    bytes: usize,
    has_stored: bool,
    /// The time zones about which the port has warned.
    unknown_zones: &'a mut BTreeSet<String>,
}

/// Works until the port stops.
pub(super) async fn run(router: &Router, catalog: &StreamCatalog, log: &StreamLog) {
    let mut changes = catalog.changes();
    let mut unknown_zones = BTreeSet::new();
    loop {
        let streams = catalog.select(|it| it.has_work && !it.config.sealed);
        let mut has_stored = false;
        for stream in &streams {
            let topic = log.topic(stream.topic.clone());
            let mut round = DueRound {
                router,
                stream,
                topic,
                records: Vec::new(),
                bytes: 0,
                has_stored,
                unknown_zones: &mut unknown_zones,
            };
            if has_leader(&round.topic.client)
                && let Err(error) = round.run().await
            {
                tracing::debug!(?error, stream = stream.config.name, "NATS: due work has failed");
            }
            has_stored = round.has_stored;
        }
        sleep(ROUND_INTERVAL).await;
        if streams.is_empty() {
            let _never_closed = changes.changed().await;
        } else if !has_stored {
            let _unchanged = timeout(RETRY_INTERVAL, changes.changed()).await;
        }
    }
}

impl DueRound<'_> {
    async fn run(&mut self) -> ApiResult<()> {
        let config = &self.stream.config;
        let work =
            request::query(&self.topic.client, GetDueWork { topic: self.topic.name.clone() })
                .await?;
        for subject in work.expired {
            let marker = publication::marker(config, subject);
            self.add(publication::caused(config, &marker, RecordCause::Expiry)?).await?;
        }
        for (due, offset) in work.due {
            let message = self.schedule_at(offset).await?;
            // Another node has accepted it, so it stays due for that one.
            if let Some(zone) = message.as_ref().and_then(schedule::unknown_zone) {
                if self.unknown_zones.insert(zone.to_owned()) {
                    tracing::warn!(
                        stream = config.name,
                        zone,
                        "NATS: a schedule has an unknown time zone"
                    );
                }
                continue;
            }
            let record = if let Some(record) = self.produce(message, due, offset).await? {
                record
            } else {
                // Otherwise it would stay due, ahead of the valid schedules.
                let empty = StreamMessage {
                    subject: (*self.topic.name).clone(),
                    ..StreamMessage::default()
                };
                publication::caused(config, &empty, RecordCause::Unusable { offset })?
            };
            self.add(record).await?;
        }
        self.flush().await
    }

    async fn schedule_at(&self, offset: u64) -> ApiResult<Option<StreamMessage>> {
        let reader = self.stream.reader(self.router);
        let found =
            self.topic.find(reader, SubjectFilter::default(), RecordSearch::From(offset)).await?;
        Ok(found.filter(|it| it.offset == offset).map(|it| it.message))
    }

    /// Returns what a record produces, unless it is gone or is no valid schedule.
    async fn produce(
        &self,
        message: Option<StreamMessage>,
        due: u64,
        offset: u64,
    ) -> ApiResult<Option<PreparedRecord>> {
        let reader = self.stream.reader(self.router);
        let Some(message) = message else { return Ok(None) };
        let Ok(timing) = MessageSchedule::of(&message) else { return Ok(None) };
        let source = match message.header(schedule::SOURCE) {
            Some(source) => {
                self.topic.find(reader, SubjectFilter::new([source]), RecordSearch::Last).await?
            }
            None => None,
        };
        let next = timing.next(due, self.router.node.wall().unix_ms());
        let content = source.map_or_else(|| message.clone(), |it| it.message);
        let cause = RecordCause::Due { offset, due, next };
        Ok(schedule::produce(&message, content, next)
            .and_then(|it| publication::caused(&self.stream.config, &it, cause).ok()))
    }

    async fn add(&mut self, record: PreparedRecord) -> ApiResult<()> {
        if self.bytes + record.0.bytes() > PAGE_BYTES as usize {
            self.flush().await?;
        }
        self.bytes += record.0.bytes();
        self.records.push(record);
        Ok(())
    }

    async fn flush(&mut self) -> ApiResult<()> {
        self.bytes = 0;
        let outcomes = self.topic.append(self.stream.id, std::mem::take(&mut self.records)).await?;
        self.has_stored |= outcomes.iter().any(|it| matches!(it, AppendOutcome::Stored(_)));
        Ok(())
    }
}
