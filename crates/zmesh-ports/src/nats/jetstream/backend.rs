//! Shell: The log as one identity uses it for streams.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_client::replica::caller::until_caller_gives_up;
use zmesh_mesh::internals::*;

use super::error::{ApiError, ApiResult};
use super::names;
use super::publication::PreparedRecord;
use super::stored::StreamMessage;
use crate::access::Identity;
use crate::codec::Row;
use crate::error::{Effect, ErrorCode};
use crate::log::subjects::{
    AppendOutcome, AppendTerms, FilteredGroup, RecordSearch, SubjectFilter, SubjectStatus,
};
use crate::log::table::{
    AppendEach, FindRecords, GetSubjects, ListFiltered, LogQuery, ReadOffsets,
};
use crate::log::{
    self, Append, Batch, InvalidCommand, Log, NamePrefix, ValidName, group_of, request,
};
use crate::nats::router::Router;
use crate::port::payload::for_client;
use crate::port::problem::Problem;
use crate::replica::Client;

/// How long one long poll lasts.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// The size of the records that one query asks for.
pub(super) const PAGE_BYTES: u32 = 512 << 10;
/// How often a query for taken records may fail.
const READ_FAILURES_MAX: u32 = 3;

/// The log, with a client for each of its Raft groups.
#[derive(Clone)]
pub(in crate::nats) struct StreamLog {
    pub(super) log: Log,
    pub(super) clients: Arc<[Client]>,
}

/// The topic of a stream, which need not exist.
#[derive(Clone)]
pub(super) struct StreamTopic {
    pub(super) name: ValidName,
    pub(super) client: Client,
    pub(super) raft_group: usize,
}

/// A message that was read from the log.
pub(super) struct FoundMessage {
    pub(super) offset: u64,
    pub(super) time: u64,
    pub(super) message: StreamMessage,
}

impl StreamLog {
    pub(super) fn on_behalf_of(&self, identity: &Identity) -> Self {
        let clients = self.clients.iter().map(|it| it.on_behalf_of(identity.clone())).collect();
        Self { log: self.log.on_behalf_of(identity.clone()), clients }
    }

    pub(super) fn stream(&self, name: &str) -> ApiResult<StreamTopic> {
        Ok(self.topic(names::to_native(name).ok_or(ApiError::NO_STREAM)?))
    }

    pub(super) fn topic(&self, name: ValidName) -> StreamTopic {
        let groups = self.clients.len().try_into().unwrap_or(log::GROUPS_MAX);
        let raft_group = usize::from(group_of(&String::from_utf8_lossy(&name), groups));
        StreamTopic { name, client: self.clients[raft_group].clone(), raft_group }
    }
}

impl StreamTopic {
    pub(super) async fn status(&self) -> ApiResult<SubjectStatus> {
        Ok(request::query(&self.client, GetSubjects { topic: self.name.clone() }).await?)
    }

    /// Like [`status`](Self::status), for a stream that need not exist.
    pub(super) async fn existing(&self) -> ApiResult<Option<SubjectStatus>> {
        match self.status().await {
            Err(error) if error.is_missing() => Ok(None),
            status => status.map(Some),
        }
    }

    /// Returns the consumer group of a consumer, if it exists.
    pub(super) async fn group(&self, consumer: &str) -> ApiResult<Option<FilteredGroup>> {
        let Some(name) = names::to_native(consumer) else { return Ok(None) };
        Ok(self.groups_from(&name, 1).await?.pop().filter(|it| it.name == *name))
    }

    /// Visits all consumer groups in the order of their names.
    pub(super) async fn visit_groups(&self, mut visit: impl FnMut(FilteredGroup)) -> ApiResult<()> {
        let mut last = Bytes::new();
        loop {
            let mut page = self.groups_from(&last, u16::MAX).await?;
            page.retain(|it| it.name != last);
            let Some(group) = page.last() else { return Ok(()) };
            last = group.name.clone().into();
            page.into_iter().for_each(&mut visit);
        }
    }

    /// Appends to the topic with this id.
    pub(super) async fn append(
        &self,
        id: u64,
        records: Vec<PreparedRecord>,
    ) -> Result<Vec<AppendOutcome>, log::Error> {
        if records.is_empty() {
            return Ok(Vec::new());
        }
        let (records, mut terms): (Vec<_>, Vec<_>) = records.into_iter().unzip();
        if terms.iter().all(|it| *it == AppendTerms::default()) {
            terms.clear();
        }
        let now = self.client.node().wall().unix_ms();
        let append = Append {
            must_exist: true,
            ..Append::with_headers((*self.name).clone(), now, &records)?
        };
        drop(records);
        let command = AppendEach { id, terms, append }.request()?;
        // A client retries on a full disk until its timeout, and a connection cannot wait that long.
        let first = pin!(self.client.command(command.clone()));
        let answer = match until_caller_gives_up(ready(()), first).await {
            Err(error) if error.effect() == Effect::None && error.code() != ErrorCode::NoSpace => {
                self.client.command(command).await
            }
            answer => answer,
        };
        request::decode(answer?, AppendEach::response)
    }

    /// Returns the first message that a search finds.
    pub(super) async fn find(
        &self,
        reader: RecordReader<'_>,
        filter: SubjectFilter,
        search: RecordSearch,
    ) -> ApiResult<Option<FoundMessage>> {
        let topic = self.name.clone();
        let query =
            FindRecords { topic, filter, search, records_max: 1, bytes_max: 0, counts: false };
        Ok(reader.decode(&request::query(&self.client, query).await?.batches)?.into_iter().next())
    }

    /// Reads a page of ascending offsets from the topic with this id. Also returns how many of them
    /// that covers, which is at least one.
    pub(super) async fn read(
        &self,
        id: u64,
        offsets: Vec<u64>,
        bytes_max: u32,
    ) -> ApiResult<(usize, Vec<Batch>)> {
        let count = offsets.len();
        let mut failures = 0;
        let query = ReadOffsets { topic: self.name.clone(), id, bytes_max, offsets };
        let mut page = wait(&self.client, query.clone()).await;
        loop {
            match page {
                Ok((handled @ 1.., batches)) => {
                    return Ok((count.min(handled.try_into().unwrap_or(count)), batches));
                }
                Ok(_) | Err(_) if failures < READ_FAILURES_MAX => failures += 1,
                Ok(_) => return Err(Problem::busy("no replica has the messages").into()),
                Err(error) => return Err(error.into()),
            }
            // The leader cannot lag.
            page = request::query(&self.client, query.clone()).await;
        }
    }

    async fn groups_from(
        &self,
        from: &Bytes,
        limit: u16,
    ) -> Result<Vec<FilteredGroup>, log::Error> {
        let from = NamePrefix::try_from(from.clone())?;
        request::query(&self.client, ListFiltered { topic: self.name.clone(), from, limit }).await
    }
}

/// Turns the records of one topic into messages.
#[derive(Clone, Copy)]
pub(super) struct RecordReader<'a> {
    pub(super) router: &'a Router,
    pub(super) default_subject: &'a Bytes,
}

impl RecordReader<'_> {
    pub(super) fn decode(self, batches: &[Batch]) -> ApiResult<Vec<FoundMessage>> {
        let convert = |format, payload| {
            self.router.with(|hub| for_client(hub.outboxes.caller(), format, payload))
        };
        let mut found = Vec::new();
        for batch in batches {
            let records = batch.decode_with_headers().map_err(log::Error::from)?;
            for (record, offset) in records.into_iter().zip(batch.base..) {
                let (format, mut message) = StreamMessage::of_record(record, self.default_subject);
                message.payload = convert(format, message.payload)?;
                found.push(FoundMessage { offset, time: batch.timestamp, message });
            }
        }
        Ok(found)
    }
}

/// Sends a long poll to any replica.
pub(super) async fn wait<R>(client: &Client, row: R) -> Result<R::Response, log::Error>
where
    R: Row<Table = LogQuery, Error = InvalidCommand>,
{
    request::decode(client.wait(row.request()?).await?, R::response)
}
