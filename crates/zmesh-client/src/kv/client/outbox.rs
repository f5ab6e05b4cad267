//! Shell: The outbox: feeds, and what waits in the store for the log.

pub(crate) mod transaction;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::Value;
pub use transaction::{Committed, DeliveryTime, OutboxTxn};
use zmesh_base::{NodeId, erased, internals};
use zmesh_commands::internals::*;
pub use zmesh_commands::kv::command::outbox::Backlog;
use zmesh_commands::kv::command::outbox::{GroupId, Lane, OutboxResponse};
use zmesh_commands::kv::table::{
    AddFeed, AddProcessed, AwaitRelay, CheckFeed, CountDelayed, DeleteFeed, DiscardDelayed,
    DiscardRecords, ListBacklogs, ListFeeds, ListProcessed, ReadLane, RestoreDelayed,
    RestoreParcel,
};
use zmesh_commands::kv::{Feed, InvalidCommand};
use zmesh_commands::log::relayed::{Run, revision_of};
use zmesh_commands::log::{Record, Refusal, TopicOptions, WithHeaders, is_name};
use zmesh_mesh::internals::*;
use zmesh_protocol::codec::Row;
use zmesh_protocol::headers::Headers;

use super::requests::{Respondent, decode};
use super::{Kv, Task};
use crate::kv::error::Error;
use crate::log::{self, Stored, Topic};
use crate::paged::{ListPart, PagedList};

/// Maximum runs of processed records per command.
const RUNS_MAX: usize = 1_024;

/// A record that waits in the outbox.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct PendingRecord {
    /// The revision of the transaction or change.
    pub revision: u64,
    /// The record.
    pub record: Record,
    /// The headers of the record.
    pub headers: Headers,
}

/// The creation of a feed, from [`Kv::create_feed`]. Await it to run it.
///
/// # Errors
///
/// - [`Failure::FeedExists`](super::super::Failure::FeedExists): a feed with this name has another
///   prefix or topic.
/// - [`Error::Log`]: the topic is a mirror, or the log is unavailable. No feed was created.
/// - Otherwise as [`Set`](super::Set).
#[derive(Clone, Debug)]
#[must_use = "nothing is written unless it is awaited"]
pub struct CreateFeed {
    kv: Kv,
    name: String,
    prefix: Bytes,
    topic: Topic,
    has_current_keys: bool,
}

/// The commands that restore the outbox from a dump.
#[derive(Clone, Debug)]
pub enum OutboxCommand {
    /// See [`AddFeed`].
    AddFeed(AddFeed),
    /// See [`RestoreParcel`].
    RestoreParcel(RestoreParcel),
    /// See [`RestoreDelayed`].
    RestoreDelayed(RestoreDelayed),
}

#[internals]
impl Kv {
    /// Creates a feed: from then on, every change of a key with `prefix` is appended to `topic`,
    /// exactly once and in order. Succeeds if the feed exists with the same prefix and topic.
    ///
    /// A missing topic is created, unless the handle is for an [existing](Topic::existing) one. If
    /// it is deleted later, the changes wait in the outbox until it is recreated.
    ///
    /// A record has the key and its new value; an empty value is a deletion. Its headers are
    /// `zmesh-revision`, and `zmesh-change` with `set`, `delete`, `expire` or `initial`. A value
    /// that is empty, too large for the topic or a Redis collection is replaced by a description,
    /// and the record has the headers `zmesh-type` and `zmesh-length`.
    pub fn create_feed(
        &self,
        name: impl Into<String>,
        prefix: impl Into<Bytes>,
        topic: &Topic,
    ) -> CreateFeed {
        let kv = self.clone();
        let topic = topic.clone();
        CreateFeed { kv, name: name.into(), prefix: prefix.into(), topic, has_current_keys: false }
    }

    /// Deletes a feed, and returns whether it existed. Earlier changes still reach the topic.
    ///
    /// # Errors
    ///
    /// As [`Set`](super::Set).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn delete_feed(&self, name: &str) -> Result<bool, Error> {
        Ok(self.command(&DeleteFeed { name: name.to_owned().into() }).await?.found.removed > 0)
    }

    /// Lists the feeds, sorted by name.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn feeds(&self) -> Result<Vec<Feed>, Error> {
        self.query(&ListFeeds {}).await
    }

    /// Lists the topics for which records or acknowledgements wait in the outbox, sorted by name.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn outbox(&self) -> Result<Vec<Backlog>, Error> {
        Ok(self.query(&ListBacklogs { after: 0 }).await?.backlogs)
    }

    /// The current revision, if records wait for a topic.
    pub(crate) async fn backlog_revision(&self, topic: &str) -> Result<Option<u64>, Error> {
        let found = self.query(&ListBacklogs { after: 0 }).await?;
        let has_records = found.backlogs.iter().any(|it| it.topic == topic && it.records > 0);
        Ok(has_records.then_some(found.revision))
    }

    /// Waits until the records that are in the outbox now have reached a topic.
    #[erased]
    pub(crate) async fn await_relay(&self, topic: &str) -> Result<(), Error> {
        let Some(revision) = self.backlog_revision(topic).await? else { return Ok(()) };
        let query = AwaitRelay { topic: topic.to_owned().into(), revision };
        let (node, applied) = self.send(Respondent::Waiting(None), query.request()?).await?;
        let has_relayed = decode::<AwaitRelay>(node, applied)?.found;
        if has_relayed { Ok(()) } else { Err(Error::NotRelayed { topic: topic.to_owned() }) }
    }

    /// Lists the records that wait for a topic, oldest first.
    pub fn pending_records(&self, topic: &str) -> PagedList<PendingRecord, Error> {
        let lane = Lane::records(topic.to_owned().into());
        let reader = LaneReader { kv: self.clone(), lane, after: 0, until: None };
        PagedList::new(reader, LaneReader::read)
    }

    /// Discards the records that wait for a topic, up to and including those of `revision`, and
    /// returns their number. This is for records that the topic refuses: one that it accepts may be
    /// appended all the same.
    ///
    /// # Errors
    ///
    /// As [`Set`](super::Set). Some of the records may have been discarded; repeating is safe.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some of the records may have been discarded.
    pub async fn discard_pending(&self, topic: &str, revision: u64) -> Result<u64, Error> {
        // Records that are committed from now on must not keep the loop going.
        let revision = revision.min(self.state().await?.revision);
        let command = DiscardRecords { topic: topic.to_owned().into(), revision };
        let kv = Self { client: self.client.without_key(), ..self.clone() };
        let mut discarded = 0;
        while let count @ 1.. = kv.command(&command).await?.found.removed {
            discarded += count;
        }
        Ok(discarded)
    }

    /// Counts the records that [transactions have scheduled](super::Txn::then_schedule) and that
    /// are not due yet, by topic.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn scheduled_counts(&self) -> Result<BTreeMap<String, u64>, Error> {
        Ok(self.query(&CountDelayed {}).await?.into_iter().collect())
    }

    /// Discards all records that transactions have scheduled for a topic and that are not due yet.
    /// Returns their number.
    ///
    /// # Errors
    ///
    /// As [`Set`](super::Set). Some of the records may have been discarded; repeating is safe.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some of the records may have been discarded.
    #[erased]
    pub async fn discard_scheduled(&self, topic: &str) -> Result<u64, Error> {
        // Records that are scheduled from now on must not keep the loop going.
        let present = self.scheduled_counts().await?.remove(topic).unwrap_or(0);
        let command = DiscardDelayed { topic: topic.to_owned().into() };
        let kv = Self { client: self.client.without_key(), ..self.clone() };
        let mut discarded = 0;
        while discarded < present
            && let count @ 1.. = kv.command(&command).await?.found.removed
        {
            discarded += count;
        }
        Ok(discarded)
    }

    /// Records that a consumer group has processed these records in the cluster that it was copied
    /// from. Repeating that changes nothing.
    #[internal]
    pub(crate) async fn add_processed(&self, group: &GroupId, runs: &[Run]) -> Result<(), Error> {
        for runs in runs.chunks(RUNS_MAX) {
            let group = group.clone();
            let runs = runs.to_vec();
            self.command(&AddProcessed { group, runs }).await?;
        }
        Ok(())
    }

    #[internal]
    pub(crate) async fn processed_rows(
        &self,
        revision: u64,
    ) -> Result<(Vec<(Bytes, Bytes)>, bool), Error> {
        self.query(&ListProcessed { revision }).await
    }

    /// Submits a command of the outbox, and waits until it is applied.
    #[internal]
    pub(crate) async fn change_outbox(
        &self,
        command: &OutboxCommand,
    ) -> Result<(NodeId, OutboxResponse), Error> {
        let answer = match command {
            OutboxCommand::AddFeed(command) => self.command(command).await?,
            OutboxCommand::RestoreDelayed(command) => self.command(command).await?,
            OutboxCommand::RestoreParcel(command) => self.command(command).await?,
        };
        Ok((answer.node, answer.found))
    }
}

impl CreateFeed {
    /// Also appends the keys that exist now, as `initial` changes. They are copied in the
    /// background, between other changes; a key that changes first is not copied.
    pub fn with_current_keys(self) -> Self {
        Self { has_current_keys: true, ..self }
    }

    async fn run(self) -> Result<(), Error> {
        let Self { kv, name, prefix, topic, has_current_keys } = self;
        let mut feed = Feed::new(name, topic.name().to_owned(), prefix, 0);
        feed.copying = has_current_keys.then(|| feed.prefix.clone());
        let source = kv.client.node().unique_id();
        // A refusal must come before the topic is created.
        let unkeyed = Kv { client: kv.client.without_key(), ..kv.clone() };
        unkeyed.command(&CheckFeed { feed: feed.clone() }).await?;
        feed.record_bytes_max = prepare(&topic).await?.record_bytes_max;
        kv.command(&AddFeed { source, feed }).await.map(drop)
    }
}

impl IntoFuture for CreateFeed {
    type Output = Result<(), Error>;
    type IntoFuture = Task<()>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// Returns the options of a feed's topic, after creating it if necessary.
async fn prepare(topic: &Topic) -> Result<TopicOptions, log::Error> {
    let intake = topic.intake(0).await?;
    let options = intake.options(topic.must_exist())?;
    match intake.view {
        Some(_) => Ok(options),
        None => match topic.create(options).await {
            Err(log::Error::Refused(Refusal::TopicExists)) => Ok(topic.view().await?.options),
            created => Ok(created?.options),
        },
    }
}

/// The position of a read in the records that wait for a topic.
#[derive(Clone, Debug)]
struct LaneReader {
    kv: Kv,
    lane: Lane,
    after: u128,
    /// The store's revision after the first page. Later records must not keep the read going.
    until: Option<u64>,
}

impl LaneReader {
    async fn read(self, _wanted: usize) -> Result<ListPart<PendingRecord, Self>, Error> {
        if !is_name(&self.lane.topic) {
            return Err(InvalidCommand::Name.into());
        }
        let query = ReadLane { lane: self.lane.clone(), after: self.after };
        let entries = self.kv.query(&query).await?.entries;
        let Some(&(after, _)) = entries.last() else { return Ok((Vec::new(), None)) };
        let mut records = Vec::new();
        for (sequence, entry) in &entries {
            let Some(parcel) = entry.parcel() else { continue };
            let revision = revision_of(*sequence);
            let decoded = parcel.decode_records().map_err(log::Error::from)?;
            let pending =
                |WithHeaders { record, headers }| PendingRecord { revision, record, headers };
            records.extend(decoded.into_iter().map(pending));
        }
        let until = match self.until {
            Some(until) => until,
            None => self.kv.state().await?.revision,
        };
        let rest = Self { after, until: Some(until), ..self };
        Ok((records, (revision_of(after) <= until).then_some(rest)))
    }
}

impl PendingRecord {
    /// Converts the record to JSON, like a stored one with `revision` instead of `offset`.
    pub fn to_json(&self) -> Value {
        let stored = Stored { offset: 0, timestamp: 0, record: self.record.clone() };
        let mut json = stored.to_json_with(&self.headers);
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|name, _| name != "offset" && name != "timestamp");
            fields.insert("revision".to_owned(), self.revision.into());
        }
        json
    }
}
