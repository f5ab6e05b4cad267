//! Shell: Schedules records, and lists and cancels those that are pending.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use zmesh_base::{erased, internals};
use zmesh_commands::log::command::answer::NamedPage;
use zmesh_commands::log::schedule::{Due, FirstScheduled, Listing};
use zmesh_commands::log::table::{
    CancelScheduled, CopyScheduled, CountScheduled, ListScheduled, ScheduleRecords,
};
use zmesh_commands::log::{Batch, InvalidRecord, NamePrefix, PAGE_ROWS_MAX, WithHeaders, record};
use zmesh_protocol::replica::ack::Acks;
use zmesh_protocol::replica::submission::IdempotencyKey;

use super::Log;
use super::topic::Topic;
use crate::log::error::Error;
use crate::log::request;
use crate::paged::{ListPart, PagedList, page_size};

/// Records that are about to be scheduled; await it to get their ids.
///
/// A scheduled record is durable, but has no offset and blocks nothing. Once it is due, it is
/// appended to its topic exactly once, never early, in the order of due times and then of ids. Its
/// timestamp is its due time, and the header [`SCHEDULED_HEADER`](zmesh_commands::log::SCHEDULED_HEADER)
/// holds its id. Retention and trimming apply from then on. Deleting the topic deletes its pending
/// records.
///
/// The records of a batch are scheduled atomically, but appended and cancelled individually. The
/// call is not ordered relative to the handle's other appends.
///
/// # Errors
///
/// As [`Topic::append_batch`], whose checks apply now and not when the records are due. Nothing is
/// scheduled after the [refusals](zmesh_commands::log::Refusal) `ScheduleTooFar`, `ScheduleFull` and
/// `HeadersFull`.
///
/// # Cancel safety
///
/// Dropping the future does not cancel the operation, which may still take effect.
///
/// # Examples
///
/// ```
/// # async fn example(reminders: zmesh::log::Topic) -> Result<(), zmesh::log::Error> {
/// use std::time::Duration;
/// use zmesh::log::Record;
///
/// let hour = Duration::from_secs(3_600);
/// let scheduled = reminders.append(Record::new("call Ada")).deliver_after(hour).await?;
/// assert!(reminders.cancel_scheduled(scheduled.id).await?);
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "nothing is scheduled until this is awaited"]
pub struct Scheduling {
    topic: Topic,
    records: Vec<WithHeaders>,
    due: Due,
    key: Option<IdempotencyKey>,
    acks: Option<Acks>,
}

/// The result of scheduling records.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Scheduled {
    /// The id of the first record. The others follow consecutively. A record keeps its id in a
    /// restored cluster and in a mirror.
    pub id: u64,
    /// The number of records.
    pub count: u64,
    /// When the records are due, on the cluster's clock.
    pub due: SystemTime,
}

/// A scheduled record that has not been appended yet.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ScheduledRecord {
    /// The id with which it can be cancelled.
    pub id: u64,
    /// When it is due, on the cluster's clock.
    pub due: SystemTime,
    /// The record as it will be appended, if it was [requested](Topic::scheduled_with_records).
    pub record: Option<WithHeaders>,
}

/// What a mirror process or a restore does to the scheduled records of a topic.
#[derive(Clone, Debug, PartialEq)]
pub enum ScheduleCommand {
    /// Cancels records.
    Cancel(CancelScheduled),
    /// Copies records.
    Copy(CopyScheduled),
}

impl Scheduling {
    pub(crate) fn new(topic: &Topic, records: Vec<WithHeaders>, due: Due) -> Self {
        Self { topic: topic.clone(), records, due, key: None, acks: None }
    }

    /// Makes the call idempotent: repeating it with the same key, from any process, schedules the
    /// records only once and returns the same ids. See
    /// [`Client::once`](crate::replica::Client::once).
    pub fn once(self, key: IdempotencyKey) -> Self {
        Self { key: Some(key), ..self }
    }

    /// Sets the acknowledgement level. A level below quorum is raised to it, because the ids are
    /// assigned only then.
    pub fn acks(self, acks: Acks) -> Self {
        let is_too_weak = matches!(acks, Acks::None | Acks::Leader);
        Self { acks: Some(if is_too_weak { Acks::Quorum } else { acks }), ..self }
    }

    async fn run(self) -> Result<Scheduled, Error> {
        let Self { topic, mut records, due, key, acks } = self;
        topic.add_trace(&mut records);
        let count = u32::try_from(records.len()).map_err(|_| InvalidRecord::Count)?;
        let records = record::encode(&records)?;
        let must_exist = topic.must_exist;
        let add = ScheduleRecords { topic: topic.valid_name()?, must_exist, due, count, records };
        let mut client = topic.client().await?.into_owned();
        if let Some(key) = key {
            client = client.once(key);
        }
        if let Some(acks) = acks {
            client = client.with_acks(acks);
        }
        let FirstScheduled { id, due } = request::command(&client, add).await?;
        Ok(Scheduled { id, count: count.into(), due: time(due) })
    }
}

impl IntoFuture for Scheduling {
    type Output = Result<Scheduled, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl Scheduled {
    /// The due time in milliseconds since the Unix epoch, as in record timestamps.
    pub fn due_ms(&self) -> u64 {
        unix_ms(self.due)
    }
}

impl ScheduledRecord {
    fn of(item: &Batch) -> Result<Self, Error> {
        let record = (!item.records.is_empty()).then(|| record::first(&item.records));
        Ok(Self { id: item.base, due: time(item.timestamp), record: record.transpose()? })
    }

    /// The JSON form used by `zmesh log scheduled list --json` and the HTTP API: that of a
    /// [stored record](super::Stored::to_json), with `id` and `due` instead of `offset` and
    /// `timestamp`.
    pub fn to_json(&self) -> serde_json::Value {
        let mut json = self.record.clone().map_or_else(
            || serde_json::json!({}),
            |WithHeaders { record, headers }| {
                super::Stored { offset: 0, timestamp: 0, record }.to_json_with(&headers)
            },
        );
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|name, _| name != "offset" && name != "timestamp");
        }
        json["id"] = self.id.into();
        json["due"] = unix_ms(self.due).into();
        json
    }
}

#[internals]
impl Topic {
    /// Cancels a [scheduled record](Scheduling). Returns true if it was pending: it will never be
    /// appended. Returns false if it was already appended or cancelled, or never existed.
    ///
    /// # Errors
    ///
    /// [`Error`]; with [`Effect::Unknown`](zmesh_base::Effect::Unknown) it may have been
    /// cancelled.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn cancel_scheduled(&self, id: u64) -> Result<bool, Error> {
        let cancel = CancelScheduled { topic: self.valid_name()?, mirror: 0, ids: vec![id] };
        Ok(request::command(&*self.client().await?, cancel).await? > 0)
    }

    /// Lists the ids and due times of the pending [scheduled records](Scheduling) with ids above
    /// `after`, sorted by id: all of them, or the first `limit`.
    pub fn scheduled(
        &self,
        after: u64,
        limit: impl Into<Option<u16>>,
    ) -> PagedList<ScheduledRecord, Error> {
        self.schedule_pages(after, limit.into(), false)
    }

    /// Like [`scheduled`](Self::scheduled), but also reads the records from disk.
    pub fn scheduled_with_records(
        &self,
        after: u64,
        limit: impl Into<Option<u16>>,
    ) -> PagedList<ScheduledRecord, Error> {
        self.schedule_pages(after, limit.into(), true)
    }

    /// Returns the number of pending [scheduled records](Scheduling).
    ///
    /// # Errors
    ///
    /// [`Error`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn scheduled_count(&self) -> Result<u64, Error> {
        Ok(self.list_schedule(0, 0, false).await?.count)
    }

    /// Runs [`ListScheduled`].
    #[internal]
    #[erased]
    pub(crate) async fn list_schedule(
        &self,
        after: u64,
        limit: u32,
        with_records: bool,
    ) -> Result<Listing, Error> {
        let query = ListScheduled { topic: self.valid_name()?, after, limit, with_records };
        request::query(&*self.client().await?, query).await
    }

    /// Submits a command that is answered with a number.
    #[internal]
    #[erased]
    pub(crate) async fn change_schedule(&self, command: &ScheduleCommand) -> Result<u64, Error> {
        let client = self.client().await?;
        match command.clone() {
            ScheduleCommand::Cancel(cancel) => request::command(&client, cancel).await,
            ScheduleCommand::Copy(copy) => request::command(&client, copy).await,
        }
    }

    fn schedule_pages(
        &self,
        after: u64,
        limit: Option<u16>,
        with_records: bool,
    ) -> PagedList<ScheduledRecord, Error> {
        let reader = ScheduleReader { topic: self.clone(), after, end: u64::MAX, with_records };
        PagedList::new(reader, ScheduleReader::read).limit(limit.map(usize::from))
    }
}

impl Log {
    /// Returns the number of pending [scheduled records](Scheduling) of each topic that has any.
    ///
    /// # Errors
    ///
    /// [`Error`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn scheduled_counts(&self) -> Result<BTreeMap<String, u64>, Error> {
        let mut all = BTreeMap::new();
        for group in 0..self.group_count().await? {
            let mut next = Some(NamePrefix::EMPTY);
            while let Some(after) = next.take() {
                let page = request::query(&self.client(group), CountScheduled { after }).await?;
                let NamedPage { more, rows: counts } = page;
                next =
                    counts.last().filter(|_| more).map(|it| it.0.clone().try_into()).transpose()?;
                for (name, count) in counts {
                    all.insert(String::from_utf8_lossy(&name).into_owned(), count);
                }
            }
        }
        Ok(all)
    }
}

/// The position of a read in the scheduled records of a topic.
#[derive(Clone, Debug)]
struct ScheduleReader {
    topic: Topic,
    after: u64,
    /// The first unused id when the read began. Later records must not keep it going.
    end: u64,
    with_records: bool,
}

impl ScheduleReader {
    async fn read(self, wanted: usize) -> Result<ListPart<ScheduledRecord, Self>, Error> {
        let limit = page_size(wanted, PAGE_ROWS_MAX).into();
        let page = self.topic.list_schedule(self.after, limit, self.with_records).await?;
        let records = page.items.iter().map(ScheduledRecord::of).collect::<Result<Vec<_>, _>>()?;
        let end = self.end.min(page.next_id);
        let last = records.last().filter(|last| page.more && last.id < end);
        let rest = last.map(|last| Self { after: last.id, end, ..self });
        Ok((records, rest))
    }
}

fn unix_ms(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis())
        .unwrap_or(u64::MAX)
}

/// Converts milliseconds since the Unix epoch, up to a time that every platform can represent.
fn time(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis.min(1 << 47))
}
