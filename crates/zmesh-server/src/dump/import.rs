//! Shell: Restores a dump into a cluster.
//!
//! An interrupted restore can simply be rerun. Keys are set again. A topic's existing records are
//! compared with the dump and the rest are appended, each at the offset given by its position in
//! the dump.
//!
//! Invariant: until a topic has all of the dump's records, its options accept any record and drop
//! none. The options from the dump are applied last, because they might reject some of the records.

use std::collections::VecDeque;
use std::io::BufRead;
use std::time::Duration;

use super::{Counts, DumpError, Item, Progress, Reader};
use crate::error::{Effect, ErrorCode};
use crate::kv::{self, Kv, OPERATIONS_MAX, Operation, Txn};
use crate::log::{
    self, Log, ReadLimits, Record, Refusal, Stored, Topic, TopicOptions, WithHeaders,
};
use crate::node::Node;
use crate::protocol::headers::Headers;
use crate::replica::Client;
use crate::replica::session::NUMBER_MAX;

/// The maximum size of a batch with more than one key or record.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The maximum number of records per batch.
const BATCH_RECORDS_MAX: usize = 1_000;
/// The timeout for one operation.
const OPERATION_MAX: Duration = Duration::from_secs(30);
/// An upper bound on how far the source cluster's revisions and ids may have advanced after the
/// dump.
const NUMBERS_AFTER_DUMP: u64 = 1 << 40;
/// The maximum number of retries while the members of a new cluster agree on their feature level.
/// Retries are [`ASK_AGAIN`] apart.
const ASKS_MAX: u32 = 50;
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// Imports a dump into a cluster.
///
/// # Examples
///
/// ```
/// # async fn example(node: zmesh::Node, text: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
/// use zmesh::dump::{Import, Reader};
///
/// // Validate the whole dump first, so that a damaged one is never partly imported.
/// let counts = Reader::new(text)?.check(&mut |_| {})?;
/// let mut import = Import::new(&node);
/// import.run(Reader::new(text)?, counts, &mut |_, _, _| {}).await?;
/// assert_eq!(import.written(), counts);
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Import {
    node: Node,
    kv: Kv,
    log: Log,
    is_merge: bool,
    written: Counts,
}

/// An error importing a dump. [`Import::written`] returns how much was restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The dump cannot be read.
    #[error(transparent)]
    Dump(#[from] DumpError),
    /// Writing keys to the store failed.
    #[error(transparent)]
    Kv(#[from] kv::Error),
    /// Writing records to the log failed.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// The store is not empty, and merging was not requested. Nothing was written.
    #[error("the store has {keys} keys")]
    StoreInUse {
        /// The number of keys in the store.
        keys: u64,
    },
    /// A topic's records differ from those in the dump.
    #[error("topic {topic} differs from the dump at offset {offset}")]
    TopicDiffers {
        /// Its name.
        topic: String,
        /// The offset of the first record that differs.
        offset: u64,
    },
    /// A topic is not empty, and merging was not requested.
    #[error("the topic {topic} has records")]
    TopicInUse {
        /// Its name.
        topic: String,
    },
}

impl ImportError {
    /// Returns whether more may have been written than [`Import::written`] reports.
    pub const fn effect(&self) -> Effect {
        match self {
            Self::Kv(error) => error.effect(),
            Self::Log(error) => error.effect(),
            Self::Dump(_)
            | Self::StoreInUse { .. }
            | Self::TopicDiffers { .. }
            | Self::TopicInUse { .. } => Effect::None,
        }
    }
}

impl Import {
    /// Creates an import into the cluster reached through `node`. The cluster must be empty unless
    /// [`merge`](Self::merge) is called.
    pub fn new(node: &Node) -> Self {
        let (kv, log) = (Kv::new(node), Log::new(node));
        Self {
            node: node.clone(),
            kv: kv.with_timeout(OPERATION_MAX),
            log: log.with_timeout(OPERATION_MAX),
            is_merge: false,
            written: Counts::default(),
        }
    }

    /// Allows importing into a non-empty cluster. The dump's keys overwrite existing ones. A
    /// topic's existing records must match the dump, and the rest are appended.
    pub fn merge(self) -> Self {
        Self { is_merge: true, ..self }
    }

    /// Returns how much of the dump is known to be in the cluster.
    pub fn written(&self) -> Counts {
        self.written
    }

    /// Imports a dump. `counts` is the result of [checking](Reader::check) it.
    ///
    /// # Errors
    ///
    /// Returns an [`ImportError`]. What [was written](Self::written) remains, and another run
    /// resumes from there.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the same state as an error.
    pub async fn run<R: BufRead>(
        &mut self,
        mut reader: Reader<R>,
        counts: Counts,
        progress: Progress<'_>,
    ) -> Result<(), ImportError> {
        let keys = self.kv.state().await?.keys;
        if keys > 0 && counts.keys > 0 && !self.is_merge {
            return Err(ImportError::StoreInUse { keys });
        }
        self.number_above(reader.header().revision.saturating_add(NUMBERS_AFTER_DUMP)).await?;
        let written = self.write(&mut reader, counts, progress).await;
        // Ending the session is best effort, because it would expire anyway.
        drop(self.kv.client().end().await);
        written
    }

    /// Makes the cluster assign revisions, session ids and fencing tokens above `number`, so that
    /// they cannot be confused with those of the source cluster.
    async fn number_above(&self, number: u64) -> Result<(), ImportError> {
        let mut clients = vec![self.kv.client().clone()];
        let peers = self.node.peers();
        if peers.iter().any(|peer| peer.labels.contains_key(log::GROUPS_LABEL)) {
            let of_group =
                |group| Client::new(&self.node, log::service(group)).with_timeout(OPERATION_MAX);
            clients.extend((0..self.log.group_count().await?).map(of_group));
        }
        let mut asks_left = ASKS_MAX;
        for client in clients {
            while let Err(error) = client.number_above(number.min(NUMBER_MAX)).await {
                if error.code() != ErrorCode::InvalidPayload {
                    return Err(kv::Error::from(error).into());
                }
                if asks_left == 0 {
                    tracing::warn!(
                        "a member runs an older release, so revisions and fencing tokens start at low \
                         numbers: restart programs that used the previous cluster"
                    );
                    return Ok(());
                }
                asks_left -= 1;
                tokio::time::sleep(ASK_AGAIN).await;
            }
        }
        Ok(())
    }

    async fn write<R: BufRead>(
        &mut self,
        reader: &mut Reader<R>,
        counts: Counts,
        progress: Progress<'_>,
    ) -> Result<(), ImportError> {
        let (mut told, total) = (0, counts.keys + counts.records);
        let mut keys = Batch::new(OPERATIONS_MAX);
        let mut topic: Option<Restored> = None;
        while let Some(item) = reader.next()? {
            match item {
                Item::Key { key, value } => {
                    let bytes = key.len() + value.len();
                    if !keys.has_room(bytes) {
                        self.set(keys.take()).await?;
                    }
                    keys.push(Operation::set(key, value), bytes);
                }
                Item::Record { key, value } => {
                    let topic = topic.as_mut().expect("the reader rejects records before a topic");
                    let record = Record { key, value }.with_headers(reader.headers().clone());
                    self.written.records += topic.add(record).await?;
                }
                Item::Topic { name, options } => {
                    self.set(keys.take()).await?;
                    self.end(topic.take()).await?;
                    topic = Some(self.begin(name, options).await?);
                }
            }
            let done = self.written.keys + self.written.records;
            if done > told {
                progress("keys and records written", done, total);
                told = done;
            }
        }
        self.set(keys.take()).await?;
        self.end(topic).await
    }

    async fn set(&mut self, operations: Vec<Operation>) -> Result<(), ImportError> {
        let count = operations.len() as u64;
        if count > 0 {
            operations.into_iter().fold(self.kv.txn(), Txn::then).await?;
            self.written.keys += count;
        }
        Ok(())
    }

    /// Creates a topic, or looks up its current state.
    async fn begin(&self, name: String, options: TopicOptions) -> Result<Restored, ImportError> {
        let topic = self.log.topic(name.clone());
        let view = match topic.view().await {
            Err(log::Error::Refused(Refusal::TopicUnknown)) => topic.create(any_record()).await?,
            view => view?,
        };
        if view.next > 0 && !self.is_merge {
            return Err(ImportError::TopicInUse { topic: name });
        }
        Ok(Restored {
            topic,
            options,
            present: view.options,
            place: 0,
            end: view.next,
            found: VecDeque::new(),
            found_to: view.first,
            batch: Batch::new(BATCH_RECORDS_MAX),
        })
    }

    async fn end(&mut self, topic: Option<Restored>) -> Result<(), ImportError> {
        if let Some(topic) = topic {
            self.written.records += topic.finish().await?;
            self.written.topics += 1;
        }
        Ok(())
    }
}

/// Returns topic options that accept every record and drop none.
fn any_record() -> TopicOptions {
    let record_bytes_max = u32::try_from(log::RECORD_BYTES_MAX).unwrap_or(u32::MAX);
    TopicOptions { record_bytes_max, ..TopicOptions::default() }
}

/// The items written in one operation.
#[derive(Debug)]
struct Batch<T> {
    items: Vec<T>,
    items_max: usize,
    bytes: usize,
}

impl<T> Batch<T> {
    fn new(items_max: usize) -> Self {
        Self { items: Vec::new(), items_max, bytes: 0 }
    }

    /// Returns whether `bytes` more fit. An empty batch accepts any item.
    fn has_room(&self, bytes: usize) -> bool {
        let fits = self.bytes + bytes <= BATCH_BYTES_MAX && self.items.len() < self.items_max;
        fits || self.items.is_empty()
    }

    fn push(&mut self, item: T, bytes: usize) {
        self.items.push(item);
        self.bytes += bytes;
    }

    fn take(&mut self) -> Vec<T> {
        self.bytes = 0;
        std::mem::take(&mut self.items)
    }
}

/// A topic that is being restored.
#[derive(Debug)]
struct Restored {
    topic: Topic,
    /// The options from the dump. `present` holds the topic's current options.
    options: TopicOptions,
    present: TopicOptions,
    /// The next record's position in the dump, which is also its offset. `end` is the topic's end
    /// offset before the import.
    place: u64,
    end: u64,
    /// Existing records that were read ahead, from offset `place` up to `found_to`.
    found: VecDeque<(Stored, Headers)>,
    found_to: u64,
    /// The records waiting to be appended.
    batch: Batch<WithHeaders>,
}

impl Restored {
    /// Compares a record with the topic's existing record at the same offset, or adds it to the
    /// batch if it lies beyond the existing records. Returns how many more records are now known to
    /// be in the topic.
    async fn add(&mut self, record: WithHeaders) -> Result<u64, ImportError> {
        if self.place < self.end {
            self.compare(&record).await?;
            self.place += 1;
            return Ok(1);
        }
        let bytes = record.bytes();
        let appended = if self.batch.has_room(bytes) { 0 } else { self.flush().await? };
        self.batch.push(record, bytes);
        Ok(appended)
    }

    /// Fails if the topic has a different record at this offset. A missing record is not a
    /// mismatch: retention or compaction removed it.
    async fn compare(&mut self, record: &WithHeaders) -> Result<(), ImportError> {
        while self.found_to <= self.place {
            let limits = ReadLimits::default();
            let (read, headers) = match self.topic.read_with_headers(self.place, limits).await {
                Err(log::Error::Refused(Refusal::OffsetTooOld { first })) => {
                    self.found_to = first;
                    continue;
                }
                read => read?,
            };
            self.found_to = read.records.last().map_or(self.end, |last| last.offset + 1);
            self.found = read.records.into_iter().zip(headers).collect();
        }
        let is_next = |(stored, _): &(Stored, _)| stored.offset == self.place;
        let found =
            if self.found.front().is_some_and(is_next) { self.found.pop_front() } else { None };
        match found {
            Some((stored, headers))
                if (&stored.record, &headers) != (&record.record, &record.headers) =>
            {
                let topic = self.topic.name().to_owned();
                Err(ImportError::TopicDiffers { topic, offset: self.place })
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn flush(&mut self) -> Result<u64, ImportError> {
        let records = self.batch.take();
        if records.is_empty() {
            return Ok(0);
        }
        if self.present != any_record() {
            self.present = self.topic.configure(any_record()).await?.options;
        }
        // The expected offset ensures that a retry after a lost response does not append the
        // records twice.
        let count = self.topic.append_at(self.place, &records).await?.count;
        self.place += count;
        Ok(count)
    }

    /// Writes the remaining records and applies the options from the dump. The options are left
    /// unchanged if the topic already had more records than the dump.
    async fn finish(mut self) -> Result<u64, ImportError> {
        let appended = self.flush().await?;
        if self.place >= self.end && self.present != self.options {
            self.topic.configure(self.options).await?;
        }
        Ok(appended)
    }
}
