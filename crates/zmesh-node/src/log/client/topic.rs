//! Shell: The handle to one topic.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OnceCell;

use super::appended::{Accepted, Appended};
use super::batch::{Appender, Batcher};
use super::known_topic::Told;
use super::{Log, answered, odd};
use crate::error::ErrorCode;
use crate::id::NodeId;
use crate::log::bookmark::{Bookmark, Origin};
use crate::log::command::answer::{Answer, TopicView};
use crate::log::command::{Append, Command};
use crate::log::error::Error;
use crate::log::options::TopicOptions;
use crate::log::record::{HEADERS_LEVEL, InvalidRecord, Record, WithHeaders};
use crate::protocol::headers::Headers;
#[cfg(feature = "replica")]
use crate::protocol::json;
use crate::replica::session::IdempotencyKey;
use crate::replica::{Acknowledged, Acks, Applied, Client, ClientError};
use crate::time::Clock;

/// How long an append with headers waits for the replicas to agree that they understand them, which new members do
/// soon after they have joined.
const AGREES_WITHIN: Duration = Duration::from_secs(1);
/// Time between two looks.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// A handle to one topic. Clones are cheap, and append in one common order.
///
/// The first append creates the topic with default options, which keep all records, unless
/// [`existing`](Self::existing) is called. See [`Log`].
///
/// The handle remembers which topic it was last told about, by a [view](Self::view), a [read](Self::read) or
/// any other answer with offsets; offsets are taken for those of this topic. If it was deleted and created
/// again since, reading, appending or trimming at an offset is refused with
/// [`Refusal::TopicRemade`](crate::log::Refusal) until the handle is told about the new one. If there is
/// another cluster now, the error is [`ClientError::OtherCluster`]. Offset 0 is the beginning of any topic.
/// Programs that store offsets themselves should store [bookmarks](Bookmark).
#[derive(Clone, Debug)]
pub struct Topic {
    pub(super) log: Log,
    name: String,
    must_exist: bool,
    pub(super) client: Arc<OnceCell<Client>>,
    batcher: Arc<Batcher>,
    pub(super) told: Told,
}

/// A record with its offset in a topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Stored {
    /// Its offset, counted from 0.
    pub offset: u64,
    /// When its writer appended it, by the writer's clock, in milliseconds since 1970. For information only:
    /// the order is that of the offsets.
    pub timestamp: u64,
    /// What was appended.
    pub record: Record,
}

/// Records that were read.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Records {
    /// In order; without gaps unless `gaps` is set.
    pub records: Vec<Stored>,
    /// Whether records may be missing because a later one has the same key: the topic was
    /// [compacted](crate::log::Compaction).
    pub gaps: bool,
    /// The oldest offset that is kept.
    pub first: u64,
    /// The offset that the next record will get.
    pub end: u64,
}

/// How much is read at once.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReadLimits {
    /// Bytes [default: 1 MiB; up to 4 MiB]. A larger first batch is returned alone.
    pub bytes: u32,
    /// Records [default: 65,536].
    pub records: u32,
}

impl Default for ReadLimits {
    fn default() -> Self {
        Self { bytes: 1024 * 1024, records: 65_536 }
    }
}

impl Appender for Topic {
    async fn append_together(&self, records: &[WithHeaders]) -> Result<Appended, Error> {
        let append = Append::with_headers(self.name_bytes(), self.unix_ms(), records)?;
        let append = Append { must_exist: self.must_exist, ..append };
        let count = u64::from(append.count);
        let command = Command::Append(append).encode()?;
        let (node, applied) = self.client().await?.command(command).await?;
        self.appended(node, applied, count)
    }
}

impl Topic {
    pub(super) fn new(log: Log, name: String) -> Self {
        let batcher = Arc::new(Batcher::new());
        Self {
            log,
            name,
            must_exist: false,
            client: Arc::default(),
            batcher,
            told: Told::default(),
        }
    }

    /// Does not create the topic: an append to a topic that does not exist is refused.
    pub fn existing(mut self) -> Self {
        self.must_exist = true;
        self.batcher = Arc::new(Batcher::new());
        self
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    // ---- appending -------------------------------------------------------------------------

    /// Appends a record, perhaps [with headers](Record::with_headers). Returns its offset once it is on the disks of a
    /// quorum.
    ///
    /// The record is appended once, however often it has to be submitted. Records of this handle and its
    /// clones are in the topic in the order of the calls. While a batch is in flight, further records collect
    /// and are sent together, in batches of up to 1,024 records or 1 MiB. The timeout counts from when the
    /// batch is sent.
    ///
    /// # Errors
    ///
    /// [`Error`]; with [`Effect::Unknown`](crate::error::Effect::Unknown) the record may have been appended, or may
    /// still be. If more than 16 MiB are waiting, the call waits for room; if there is none within the
    /// timeout, the error is `WOULD_BLOCK` and nothing was sent.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the record.
    pub async fn append(&self, record: impl Into<WithHeaders>) -> Result<Appended, Error> {
        self.append_batch(vec![record]).await
    }

    /// Appends records one after the other, all or none; otherwise as [`append`](Self::append).
    ///
    /// # Errors
    ///
    /// As [`append`](Self::append); there must be 1 to 65,536 records, of no more than 8 MiB less 1 KiB
    /// together.
    ///
    /// # Cancel safety
    ///
    /// As [`append`](Self::append).
    pub async fn append_batch<R>(&self, records: Vec<R>) -> Result<Appended, Error>
    where
        R: Into<WithHeaders>,
    {
        let records: Vec<WithHeaders> = records.into_iter().map(Into::into).collect();
        let bytes = self.check_records(&records).await?;
        let room = tokio::time::timeout(self.log.timeout, self.batcher.room(bytes)).await;
        let Ok(room) = room else { return Err(full().into()) };
        match self.batcher.put(self, records, room).await {
            Ok(result) => result,
            // The runtime has shut down while the batch was in flight.
            Err(_) => Err(lost().into()),
        }
    }

    /// Appends records if the first of them gets the offset `expected`: a caller that has read up to there
    /// knows that no other record came in between. It does not wait for other appends of the handle.
    ///
    /// # Errors
    ///
    /// As [`append_batch`](Self::append_batch); [`Refusal::OffsetMismatch`](crate::log::Refusal) has the
    /// offset that the next record will get, and [`Refusal::TopicRemade`](crate::log::Refusal) means that the
    /// topic is another one.
    ///
    /// # Cancel safety
    ///
    /// As [`append`](Self::append).
    pub async fn append_at<R>(&self, expected: u64, records: &[R]) -> Result<Appended, Error>
    where
        R: Clone + Into<WithHeaders>,
    {
        let append = self.encode(records).await?;
        let append = Append { expected: Some(expected), must_exist: self.must_exist, ..append };
        let (count, command) = (u64::from(append.count), Command::Append(append));
        let (node, applied) = self.command_of(self.told.of(expected), &command).await?;
        self.appended(node, applied, count)
    }

    /// Appends records that are appended once, whichever program does it and however often: see
    /// [`Client::once`]. With `expected`, the first of them has to get this offset. The call does not wait for
    /// other appends of the handle, and may be overtaken by them.
    ///
    /// # Errors
    ///
    /// As [`append_at`](Self::append_at); with the code `SERIAL_MISMATCH` the key was used for something else.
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
        let append = self.encode(records).await?;
        let append = Append { expected, must_exist: self.must_exist, ..append };
        let (count, command) = (u64::from(append.count), Command::Append(append).encode()?);
        let (node, applied) = self.client().await?.once(key).command(command).await?;
        self.appended(node, applied, count)
    }

    /// Appends records one after the other, and returns when `acks` is reached: sooner than
    /// [`append_batch`](Self::append_batch), or when more replicas have them.
    ///
    /// Below the level of the quorum they are appended at most once, or not at all if anything goes wrong,
    /// and it is not reported if the topic refuses them. The call does not wait for other appends of the
    /// handle, and may be overtaken by them.
    ///
    /// # Errors
    ///
    /// As [`append_batch`](Self::append_batch); with the code `NOT_ON_ALL` the records are in the topic, but
    /// the level was not reached.
    ///
    /// # Cancel safety
    ///
    /// As [`append`](Self::append).
    pub async fn append_with<R>(&self, records: &[R], acks: Acks) -> Result<Accepted, Error>
    where
        R: Clone + Into<WithHeaders>,
    {
        let append = self.encode(records).await?;
        let append = Append { must_exist: self.must_exist, ..append };
        let count = u64::from(append.count);
        let command = Command::Append(append).encode()?;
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

    async fn encode<R>(&self, records: &[R]) -> Result<Append, Error>
    where
        R: Clone + Into<WithHeaders>,
    {
        let records: Vec<WithHeaders> = records.iter().cloned().map(Into::into).collect();
        self.check_records(&records).await?;
        Ok(Append::with_headers(self.name_bytes(), self.unix_ms(), &records)?)
    }

    /// The size of the records, if they can be one batch that the replicas understand.
    async fn check_records(&self, records: &[WithHeaders]) -> Result<usize, Error> {
        let bytes = check(records)?;
        let began = self.clock().now();
        while records.iter().any(|record| !record.headers.is_empty()) {
            if self.client_of(None, began).await?.agreed_level() >= HEADERS_LEVEL {
                break;
            }
            if self.clock().now().saturating_since(began) >= AGREES_WITHIN {
                return Err(Error::NoHeaders);
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        Ok(bytes)
    }

    /// Whether records may have headers: all members understand them.
    #[doc(hidden)]
    pub async fn takes_headers(&self) -> Result<bool, Error> {
        let client = self.client_of(None, self.clock().now()).await?;
        Ok(client.agreed_level() >= HEADERS_LEVEL)
    }

    /// The result of an append of `count` records that was applied.
    fn appended(&self, node: NodeId, applied: Applied, count: u64) -> Result<Appended, Error> {
        let (index, term, level) = (applied.index, applied.term, applied.level);
        match answered((node, applied))? {
            (_, Answer::Appended { id, first, .. }) => {
                // A handle that already knows offsets keeps its topic.
                if self.told.get().is_none() {
                    let cluster = self.client.get().and_then(Client::cluster);
                    self.told.set(cluster.map(|cluster| Origin { cluster, id }));
                }
                Ok(Appended { first, count, index, term, level })
            }
            (node, _) => Err(odd(node)),
        }
    }

    // ---- reading ---------------------------------------------------------------------------

    /// Reads records from an offset on; returns none if there are none yet. Sees every record that was
    /// acknowledged before the call, and only records on the disks of a quorum.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read changes nothing. [`Refusal::OffsetTooOld`](crate::log::Refusal) has the oldest
    /// offset that is kept, and [`Refusal::TopicRemade`](crate::log::Refusal) means that the topic is another
    /// one.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn read(&self, from: u64, limits: ReadLimits) -> Result<Records, Error> {
        Ok(self.read_with_headers(from, limits).await?.0)
    }

    /// As [`read`](Self::read), with the headers of each record, in the same order.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn read_with_headers(
        &self,
        from: u64,
        limits: ReadLimits,
    ) -> Result<(Records, Vec<Headers>), Error> {
        let (origin, records, headers) = self.read_of(self.told.of(from), from, limits).await?;
        self.told.set(origin);
        Ok((records, headers))
    }

    /// As [`read`](Self::read), from a bookmark on.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read); [`Refusal::TopicRemade`](crate::log::Refusal) or
    /// [`ClientError::OtherCluster`] means that the topic is not the one of the bookmark.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn read_at(&self, place: &Bookmark, limits: ReadLimits) -> Result<Records, Error> {
        Ok(self.read_at_with_headers(place, limits).await?.0)
    }

    /// As [`read_at`](Self::read_at), with the headers of each record, in the same order.
    ///
    /// # Errors
    ///
    /// As [`read_at`](Self::read_at).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn read_at_with_headers(
        &self,
        place: &Bookmark,
        limits: ReadLimits,
    ) -> Result<(Records, Vec<Headers>), Error> {
        let of = Some(place.origin);
        let (origin, records, headers) = self.read_of(of, place.offset, limits).await?;
        self.told.set(origin);
        Ok((records, headers))
    }

    /// The offset of the first record that has at least this timestamp, in milliseconds since 1970, or comes
    /// after one that has; the offset of the next record if there is none. Timestamps are those of the
    /// writers' clocks.
    ///
    /// # Errors
    ///
    /// [`Error`]; it changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn offset_at(&self, timestamp: u64) -> Result<u64, Error> {
        let began = self.clock().now();
        // The answer does not say which topic it is about: this one, or one that the handle does not know.
        let (origin, _) = self.look(began).await?;
        self.told.set(origin);
        self.find(Some(origin), timestamp, began).await
    }

    /// The offset that the next record will get: after every record that was acknowledged before the call.
    ///
    /// # Errors
    ///
    /// [`Error`]; it changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn end(&self) -> Result<u64, Error> {
        Ok(self.view().await?.next)
    }

    /// A handle that remembers this topic.
    pub(super) fn told_of(&self, origin: Origin) -> Self {
        Self { told: Told::by(origin), ..self.clone() }
    }

    /// An offset that the handle was told, as a bookmark; none if it has not been told about any topic yet.
    pub fn bookmark(&self, offset: u64) -> Option<Bookmark> {
        self.told.get().map(|origin| Bookmark { origin, offset })
    }

    // ---- the topic itself ------------------------------------------------------------------

    /// Creates the topic. It is not an error if it exists with the same options.
    ///
    /// # Errors
    ///
    /// [`Error`]: [`Refusal::TopicExists`](crate::log::Refusal) if it has other options; with
    /// [`Effect::Unknown`](crate::error::Effect::Unknown) it may have been created.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
    pub async fn create(&self, options: TopicOptions) -> Result<TopicView, Error> {
        self.change_topic(&Command::Create { topic: self.name_bytes(), options }).await
    }

    /// Replaces all options of the topic. Records beyond the new limits are removed at once, or soon if the
    /// limit is their age.
    ///
    /// # Errors
    ///
    /// [`Error`]; with [`Effect::Unknown`](crate::error::Effect::Unknown) it may have been done.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
    pub async fn configure(&self, options: TopicOptions) -> Result<TopicView, Error> {
        self.change_topic(&Command::Configure { topic: self.name_bytes(), options }).await
    }

    /// Removes the topic with all its records, cursors and groups. It is not an error if there is none. Its
    /// tails end; a new topic of the same name begins at offset 0.
    ///
    /// # Errors
    ///
    /// [`Error`]; with [`Effect::Unknown`](crate::error::Effect::Unknown) it may have been done.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
    pub async fn delete(&self) -> Result<(), Error> {
        match answered(self.command_of(None, &Command::Delete { topic: self.name_bytes() }).await?)?
        {
            (_, Answer::Done) => {
                self.told.set(None);
                Ok(())
            }
            (node, _) => Err(odd(node)),
        }
    }

    /// Removes the records before an offset, and returns the oldest offset that is kept.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Refusal::TopicRemade`](crate::log::Refusal) means that the topic is another one, and with
    /// [`Effect::Unknown`](crate::error::Effect::Unknown) the operation may have been done.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
    pub async fn trim(&self, before: u64) -> Result<u64, Error> {
        let command = Command::Trim { topic: self.name_bytes(), before };
        match answered(self.command_of(self.told.of(before), &command).await?)? {
            (_, Answer::Offset(first)) => Ok(first),
            (node, _) => Err(odd(node)),
        }
    }

    /// The options and the present state of the topic.
    ///
    /// # Errors
    ///
    /// [`Error`]: [`Refusal::TopicUnknown`](crate::log::Refusal) if there is none. It changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn view(&self) -> Result<TopicView, Error> {
        let (origin, view) = self.look(self.clock().now()).await?;
        self.told.set(origin);
        Ok(view)
    }

    // ---- for the other parts of the client -------------------------------------------------

    /// The topic that the handle and its clones were last told about.
    pub(super) fn told(&self) -> &Told {
        &self.told
    }

    #[doc(hidden)]
    pub fn name_bytes(&self) -> Bytes {
        Bytes::from(self.name.clone())
    }

    /// The wall clock of the node that the topic is reached through.
    pub(super) fn unix_ms(&self) -> u64 {
        self.log.node.wall().unix_ms()
    }

    /// The monotonic clock of that node.
    pub(in crate::log) fn clock(&self) -> Clock {
        self.log.node.clock()
    }

    pub(super) fn log(&self) -> &Log {
        &self.log
    }

    async fn change_topic(&self, command: &Command) -> Result<TopicView, Error> {
        match answered(self.command_of(None, command).await?)? {
            (_, Answer::Topic(view)) => Ok(view),
            (node, _) => Err(odd(node)),
        }
    }
}

impl Stored {
    /// The record as `zmesh log read --json` and HTTP write it. What is no text is in base64, and says so.
    #[cfg(feature = "replica")]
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

    /// As [`to_json`](Self::to_json), with the headers of the record if it has any.
    #[cfg(feature = "replica")]
    pub fn to_json_with(&self, headers: &Headers) -> serde_json::Value {
        let mut record = self.to_json();
        if !headers.is_empty() {
            record["headers"] = headers.iter().collect();
        }
        record
    }

    /// Its key, if it has one.
    pub fn key(&self) -> Option<&Bytes> {
        self.record.key.as_ref()
    }

    /// Its content.
    pub fn value(&self) -> &Bytes {
        &self.record.value
    }
}

/// The size of the records, if they can be one batch.
fn check(records: &[WithHeaders]) -> Result<usize, Error> {
    if records.is_empty() || records.len() > crate::log::BATCH_RECORDS_MAX {
        return Err(InvalidRecord::Count.into());
    }
    let mut bytes = 0;
    for record in records {
        record.check()?;
        bytes += record.encoded_bytes();
    }
    if bytes > crate::log::BATCH_BYTES_MAX {
        Err(InvalidRecord::TooLarge.into())
    } else {
        Ok(bytes)
    }
}

fn full() -> ClientError {
    ClientError::Refused {
        code: ErrorCode::WouldBlock,
        message: "too many records wait to be appended".to_owned(),
    }
}

fn lost() -> ClientError {
    ClientError::Unknown {
        code: ErrorCode::ShuttingDown,
        message: "the runtime ended".to_owned(),
        command: None,
    }
}
