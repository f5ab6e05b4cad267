//! Shell: The handle to one topic.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OnceCell;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, Effect, NodeId, erased, internals};
use zmesh_commands::internals::*;
use zmesh_commands::log::command::answer::AppendedRange;
use zmesh_commands::log::command::append_of;
use zmesh_commands::log::table::{ConfigureTopic, CreateTopic, DeleteTopic, TrimTopic};
use zmesh_commands::log::{
    Append, InvalidCommand, InvalidRecord, Record, TopicOptions, TopicView, ValidName, WithHeaders,
    record,
};
use zmesh_mesh::call::Context;
use zmesh_mesh::internals::*;
use zmesh_mesh::trace::Span;
use zmesh_protocol::codec::Row;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::json;
use zmesh_protocol::replica::ack::{Acknowledged, Acks, Applied};
use zmesh_protocol::replica::submission::IdempotencyKey;

use super::batch::{BatchAppender, Batcher};
use super::{Accepted, Appended, Discarding, KnownTopic, Log};
use crate::log::bookmark::{Bookmark, TopicOrigin};
use crate::log::error::Error;
use crate::log::normalized::Normalized;
use crate::log::request;
use crate::replica::{Client, ClientError, delegate};

/// A handle to one topic. Clones are cheap and share one append order.
///
/// Unless [`existing`](Self::existing) is called, the first append creates the topic with default
/// options, which retain all records. See [`Log`].
///
/// A call that discards unprocessed jobs logs a warning with their number.
///
/// The handle is bound to the topic incarnation that it last saw in a [view](Self::view), a
/// [read](Self::read) or another response with offsets, and interprets offsets relative to it. If
/// the topic has since been deleted and recreated, reading, appending or trimming at an offset
/// fails with [`Refusal::TopicRemade`](zmesh_commands::log::Refusal) until the handle sees the new topic. If
/// the cluster was replaced, the error is [`ClientError::OtherCluster`]. Offset 0 is valid in any
/// incarnation. Applications that store their own position should store [bookmarks](Bookmark).
#[derive(Clone, Debug)]
pub struct Topic {
    pub(super) log: Log,
    name: String,
    pub(super) must_exist: bool,
    /// Whether the caller knows about the unprocessed jobs that its commands discard.
    pub(super) may_discard: bool,
    pub(super) client: Arc<OnceCell<Client>>,
    batcher: Arc<Batcher>,
    pub(super) known_topic: KnownTopic,
}

/// A record with its offset in a topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Stored {
    /// The offset, counted from 0.
    pub offset: u64,
    /// The producer's timestamp, in milliseconds since the Unix epoch. Informational only: offsets
    /// define the order.
    pub timestamp: u64,
    /// The record as appended.
    pub record: Record,
}

/// The result of a read.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Records {
    /// The records in offset order, without gaps unless `gaps` is set.
    pub records: Vec<Stored>,
    /// Whether the topic was [compacted](zmesh_commands::log::Compaction), so that records superseded by a
    /// later record with the same key may be missing, or has a subject index, which may remove any.
    pub gaps: bool,
    /// The oldest retained offset.
    pub first: u64,
    /// The offset that the next record will get. With a subject index, it is the offset after the
    /// last record that still exists.
    pub end: u64,
}

impl BatchAppender for Topic {
    async fn append_together(&self, records: &[&WithHeaders]) -> Result<Appended, Error> {
        let append = append_of(self.name_bytes(), self.unix_ms(), records)?;
        let count = u64::from(append.count);
        let command = Append { must_exist: self.must_exist, ..append }.request()?;
        let (node, applied) = self.client().await?.command(command).await?;
        self.appended(node, applied, count)
    }
}

#[internals]
impl Topic {
    pub(super) fn new(log: Log, name: String) -> Self {
        let batcher = Arc::new(Batcher::new());
        Self {
            log,
            name,
            must_exist: false,
            may_discard: false,
            client: Arc::default(),
            batcher,
            known_topic: KnownTopic::default(),
        }
    }

    /// Disables automatic creation: appends fail if the topic does not exist.
    pub fn existing(mut self) -> Self {
        self.must_exist = true;
        self.batcher = Arc::new(Batcher::new());
        self
    }

    /// The name of the topic.
    pub fn name(&self) -> &str {
        &self.name
    }

    // ---- appending -------------------------------------------------------------------------

    /// Queues records for the next batch, and waits for their offsets.
    pub(super) async fn append_now(
        &self,
        mut records: Vec<WithHeaders>,
    ) -> Result<Appended, Error> {
        let node = &self.log.node;
        let pending = node.admit_write().ok_or(ClientError::Stopped { effect: Effect::None })?;
        self.add_trace(&mut records);
        let bytes = check(&records)?;
        let permit = self.batcher.reserve(bytes, self.log.timeout).await.ok_or_else(full)?;
        let put = |departure| self.batcher.put(node, self, records, departure, permit, pending);
        let appended = delegate(put).await;
        appended.map_err(|_| ClientError::Stopped { effect: Effect::Unknown })?
    }

    /// Appends records only if the first one gets the offset `expected`. A caller that has read up
    /// to that offset thus knows that no other record was appended in the meantime. Does not wait
    /// for the handle's other appends.
    ///
    /// # Errors
    ///
    /// As [`append_batch`](Self::append_batch). [`Refusal::OffsetMismatch`](zmesh_commands::log::Refusal)
    /// contains the actual next offset; [`Refusal::TopicRemade`](zmesh_commands::log::Refusal) means that
    /// the topic was recreated.
    ///
    /// # Cancel safety
    ///
    /// As [`append`](Self::append).
    pub async fn append_at<R>(&self, expected: u64, records: &[R]) -> Result<Appended, Error>
    where
        R: Clone + Into<WithHeaders>,
    {
        let append = self.encode(records)?;
        let append = Append { expected: Some(expected), must_exist: self.must_exist, ..append };
        let count = u64::from(append.count);
        let command = append.request()?;
        let (node, applied) = self.propose(self.known_topic.of(expected), command).await?;
        self.appended(node, applied, count)
    }

    /// Appends records idempotently: repeating the call with the same key, from any process,
    /// appends them only once. See [`Client::once`]. If `expected` is set, the first record must
    /// get that offset. The call is not ordered relative to the handle's other appends.
    ///
    /// # Errors
    ///
    /// As [`append_at`](Self::append_at). The code `SERIAL_MISMATCH` means that the key was used
    /// for a different command.
    ///
    /// # Cancel safety
    ///
    /// As [`append`](Self::append).
    pub async fn append_once<R>(
        &self,
        key: IdempotencyKey,
        expected: Option<u64>,
        records: &[R],
    ) -> Result<Appended, Error>
    where
        R: Clone + Into<WithHeaders>,
    {
        let append = self.encode(records)?;
        let count = u64::from(append.count);
        let command = Append { expected, must_exist: self.must_exist, ..append }.request()?;
        let (node, applied) = self.client().await?.once(key).command(command).await?;
        self.appended(node, applied, count)
    }

    /// Appends records at consecutive offsets and returns once the acknowledgement level `acks` is
    /// reached. That level may be weaker or stronger than the quorum that
    /// [`append_batch`](Self::append_batch) waits for.
    ///
    /// Below quorum level the records are appended at most once: any failure may lose them, and a
    /// rejection by the topic is not reported. The call is not ordered relative to the handle's
    /// other appends.
    ///
    /// # Errors
    ///
    /// As [`append_batch`](Self::append_batch). The code `NOT_ON_ALL` means that the records were
    /// appended but the requested level was not reached.
    ///
    /// # Cancel safety
    ///
    /// As [`append`](Self::append).
    pub async fn append_with<R>(&self, records: &[R], acks: Acks) -> Result<Accepted, Error>
    where
        R: Clone + Into<WithHeaders>,
    {
        let append = self.encode(records)?;
        let count = u64::from(append.count);
        let command = Append { must_exist: self.must_exist, ..append }.request()?;
        let (node, acknowledged) = self.client().await?.command_with(command, acks).await?;
        let level = acknowledged.level();
        match acknowledged {
            Acknowledged::Applied(applied) => Ok(self.appended(node, applied, count)?.into()),
            Acknowledged::Accepted { index, term, .. } => {
                Ok(Accepted { first: None, count, index: Some(index), term: Some(term), level })
            }
            Acknowledged::Sent => {
                Ok(Accepted { first: None, count, index: None, term: None, level })
            }
        }
    }

    fn encode<R>(&self, records: &[R]) -> Result<Append, Error>
    where
        R: Clone + Into<WithHeaders>,
    {
        let mut records: Vec<WithHeaders> = records.iter().cloned().map(Into::into).collect();
        self.add_trace(&mut records);
        check(&records)?;
        Ok(Append::with_headers(self.name_bytes(), self.unix_ms(), &records)?)
    }

    /// Has the jobs of these records continue the caller's trace, if it has one.
    pub(crate) fn add_trace(&self, records: &mut [WithHeaders]) {
        let mut trace = Headers::default();
        Span::continue_in(&mut trace);
        Context::current().propagate(&mut trace);
        if !trace.is_empty() {
            let context = Context::of(self.clock(), None, trace);
            records.iter_mut().for_each(|record| context.propagate(&mut record.headers));
        }
    }

    /// Decodes the result of an applied append of `count` records.
    fn appended(&self, node: NodeId, applied: Applied, count: u64) -> Result<Appended, Error> {
        let index = applied.index;
        let term = applied.term;
        let level = applied.level;
        let AppendedRange { id, first, .. } = request::decode((node, applied), Append::response)?;
        // An append never rebinds a handle that is already bound to an incarnation.
        if self.known_topic.get().is_none() {
            let cluster = self.client.get().and_then(Client::cluster);
            self.known_topic.set(cluster.map(|cluster| TopicOrigin { cluster, id }));
        }
        Ok(Appended { first, count, index, term, level })
    }

    // ---- reading ---------------------------------------------------------------------------

    /// Returns the offset of the first record whose timestamp is at least `timestamp` (milliseconds
    /// since the Unix epoch), or the topic's end offset if there is no such record. Timestamps come
    /// from the producers' clocks and may go backwards, so the search treats each record as having
    /// the highest timestamp seen up to it.
    ///
    /// # Errors
    ///
    /// [`Error`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn offset_at(&self, timestamp: u64) -> Result<u64, Error> {
        let began = self.clock().now();
        // Look up the topic's incarnation first, because the response does not include it.
        let (origin, _) = self.lookup(began).await?;
        self.known_topic.set(origin);
        self.find(Some(origin), timestamp, began).await
    }

    /// Returns the offset that the next record will get. Reflects every append acknowledged before
    /// the call.
    ///
    /// # Errors
    ///
    /// [`Error`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn end(&self) -> Result<u64, Error> {
        Ok(self.view().await?.next)
    }

    /// Returns a handle bound to the given incarnation.
    pub(super) fn bound_to(&self, origin: TopicOrigin) -> Self {
        Self { known_topic: KnownTopic::by(origin), ..self.clone() }
    }

    /// Converts an offset from this handle to a bookmark. Returns `None` if the handle has not seen
    /// the topic yet.
    pub fn bookmark(&self, offset: u64) -> Option<Bookmark> {
        self.known_topic.get().map(|origin| Bookmark { origin, offset })
    }

    // ---- topic management ------------------------------------------------------------------

    /// Creates the topic. Succeeds if it already exists with the same options.
    ///
    /// # Errors
    ///
    /// [`Error`]: [`Refusal::TopicExists`](zmesh_commands::log::Refusal) if it exists with different options. With [`Effect::Unknown`](zmesh_base::Effect::Unknown) it may have been created.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn create(&self, options: TopicOptions) -> Result<TopicView, Error> {
        let options = options.normalized();
        self.command(None, CreateTopic { topic: self.valid_name()?, options }).await
    }

    /// Replaces all options of the topic. New size and count limits apply immediately, a new age
    /// limit shortly afterwards.
    ///
    /// # Errors
    ///
    /// [`Error`]; with [`Effect::Unknown`](zmesh_base::Effect::Unknown) it may have taken effect.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn configure(&self, options: TopicOptions) -> Result<TopicView, Error> {
        let options = options.normalized();
        let timed = self.warn_of(Discarding::Configure(options)).await?;
        timed.command(None, ConfigureTopic { topic: self.valid_name()?, options }).await
    }

    /// Deletes the topic with its records, scheduled records, cursors and consumer groups. Succeeds
    /// if it does not exist. Its tails fail, and a new topic of the same name starts at offset 0.
    ///
    /// # Errors
    ///
    /// [`Error`]; with [`Effect::Unknown`](zmesh_base::Effect::Unknown) it may have taken effect.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn delete(&self) -> Result<(), Error> {
        let timed = self.warn_of(Discarding::Delete).await?;
        timed.command(None, DeleteTopic { topic: self.valid_name()? }).await?;
        self.known_topic.set(None);
        Ok(())
    }

    /// Deletes the records below offset `before`, and returns the oldest retained offset.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Refusal::TopicRemade`](zmesh_commands::log::Refusal) if the topic was recreated. With
    /// [`Effect::Unknown`](zmesh_base::Effect::Unknown) the trim may have taken effect.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn trim(&self, before: u64) -> Result<u64, Error> {
        let timed = self.warn_of(Discarding::Trim(before)).await?;
        let trim = TrimTopic { topic: self.valid_name()?, before };
        timed.command(self.known_topic.of(before), trim).await
    }

    /// Returns the options and current state of the topic.
    ///
    /// # Errors
    ///
    /// [`Error`]: [`Refusal::TopicUnknown`](zmesh_commands::log::Refusal) if the topic does not exist. The call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn view(&self) -> Result<TopicView, Error> {
        let (origin, view) = self.lookup(self.clock().now()).await?;
        self.known_topic.set(origin);
        Ok(view)
    }

    // ---- client internals ------------------------------------------------------------------

    /// The topic incarnation that the handle and its clones last saw.
    pub(super) fn known_topic(&self) -> &KnownTopic {
        &self.known_topic
    }

    #[internal]
    pub(crate) fn name_bytes(&self) -> Bytes {
        Bytes::from(self.name.clone())
    }

    pub(crate) fn valid_name(&self) -> Result<ValidName, InvalidCommand> {
        self.name_bytes().try_into()
    }

    /// The wall clock of the handle's node.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.log.node.wall().unix_ms()
    }

    /// The monotonic clock of the handle's node.
    pub(crate) fn clock(&self) -> Clock {
        self.log.node.clock()
    }

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }
}

impl Stored {
    /// The JSON form used by `zmesh log read --json` and the HTTP API. Binary data is
    /// base64-encoded and marked as such.
    pub fn to_json(&self) -> serde_json::Value {
        let (value, encoding) = json::encoded(self.value());
        let mut record = serde_json::json!({
            "offset": self.offset, "timestamp": self.timestamp,
            "value": value, "encoding": encoding,
        });
        if let Some(key) = self.key() {
            let (key, encoding) = json::encoded(key);
            record["key"] = key.into();
            record["key_encoding"] = encoding.into();
        }
        record
    }

    /// Like [`to_json`](Self::to_json), but includes the record's headers, if any.
    pub fn to_json_with(&self, headers: &Headers) -> serde_json::Value {
        let mut record = self.to_json();
        if !headers.is_empty() {
            record["headers"] = headers.iter().collect();
        }
        record
    }

    /// The record's key, if any.
    pub fn key(&self) -> Option<&Bytes> {
        self.record.key.as_ref()
    }

    /// The record's value.
    pub fn value(&self) -> &Bytes {
        &self.record.value
    }
}

/// Checks that the records form a valid batch, and returns its size.
fn check(records: &[WithHeaders]) -> Result<usize, Error> {
    if records.is_empty() || records.len() > zmesh_commands::log::BATCH_RECORDS_MAX {
        return Err(InvalidRecord::Count.into());
    }
    let mut bytes = 0;
    for record in records {
        record::check(record)?;
        bytes += record.encoded_bytes();
    }
    if bytes > zmesh_commands::log::BATCH_BYTES_MAX {
        Err(InvalidRecord::TooLarge.into())
    } else {
        Ok(bytes)
    }
}

fn full() -> ClientError {
    ClientError::Refused {
        code: ErrorCode::WouldBlock,
        message: "the append queue is full".to_owned(),
    }
}
