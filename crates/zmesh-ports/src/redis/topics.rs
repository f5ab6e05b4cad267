//! Shell: Exposes topics as Redis streams. The key `zmesh:NAME` is the topic `NAME`.
//!
//! A record's id is `OFFSET-1`. Its fields are `key`, if it has one, and `value`. Any other set of
//! fields is stored as a JSON array, marked by a header.

mod entries;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use entries::StreamEntries;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_protocol::headers::Headers;

use crate::access::{Identity, Verb};
use crate::kv::VALUE_BYTES_MAX;
use crate::kv::redis::args::Args;
use crate::kv::redis::commands::TOPIC_PREFIX;
use crate::kv::redis::commands::stream_id::{Id, Reading, interval};
use crate::kv::redis::reply::{Error, OK, Reply, require};
use crate::log::groups::{self, Group, GroupError, GroupOptions, Receipt, Start, Verdict};
use crate::log::subjects::{PurgeRange, SubjectFilter};
use crate::log::{self, Log, ReadLimits, Record, Refusal, Stored, Topic, TopicView, WithHeaders};
use crate::port::caller::Caller;
use crate::port::problem::Problem;

const FIELDS: (&str, &str) = ("content-type", "application/redis-fields+json");
/// The maximum number of deliveries awaiting `XACK`. Beyond it, the oldest receipt is discarded and
/// its record is redelivered.
const RECEIPTS_MAX: usize = 65_536;
/// The maximum number of records per read: `FETCHED_MAX` in a consumer group, `READ_MAX` otherwise.
const FETCHED_MAX: u32 = 100;
const READ_MAX: usize = 1_000;
/// The number of ranges longer than one read that are collected at a time. More would all run out
/// of memory halfway, and delay the port's other clients.
const LONG_RANGES_MAX: usize = 2;
const TOO_LONG: Error = Error::new("ERR the reply would exceed 8 MiB: use COUNT");

/// Returns whether this is a stream command that names a topic.
pub(super) fn targets_topic(name: &str, words: &[Bytes]) -> bool {
    let keys = match name {
        "xread" | "xreadgroup" => Reading::read(&mut Args::new(words)).ok().map(|it| it.keys),
        "xgroup" | "xinfo" => words.get(2..3),
        _ => words.get(1..2).filter(|_| name.starts_with('x')),
    };
    keys.unwrap_or_default().iter().any(|key| key.starts_with(TOPIC_PREFIX))
}

/// The port's handle to the log.
pub(super) struct Topics {
    log: Log,
    receipts: Arc<Mutex<Receipts>>,
    long_ranges: Arc<Semaphore>,
}

/// The receipts by delivery, and the deliveries from oldest to newest.
type Receipts = (BTreeMap<DeliveryId, Receipt>, VecDeque<DeliveryId>);
/// The topic, consumer group and id of a record.
type DeliveryId = (String, String, Id);

fn delivery(group: &Group, id: Id) -> DeliveryId {
    (group.topic().name().to_owned(), group.name().to_owned(), id)
}

impl Topics {
    pub(super) fn new(log: Log) -> Self {
        Self { log, receipts: Arc::default(), long_ranges: Semaphore::new(LONG_RANGES_MAX).into() }
    }

    pub(super) fn on_behalf_of(&self, identity: &Identity) -> Self {
        let receipts = Arc::clone(&self.receipts);
        let long_ranges = Arc::clone(&self.long_ranges);
        Self { log: self.log.on_behalf_of(identity.clone()), receipts, long_ranges }
    }

    fn topic(&self, key: &[u8]) -> Answer<Topic> {
        let name = key.strip_prefix(TOPIC_PREFIX).filter(|name| log::is_name(name));
        Ok(self.log.topic(String::from_utf8_lossy(
            name.ok_or("ERR a topic is zmesh: and a name of letters, digits, - _ and .")?,
        )))
    }

    fn group(&self, key: &[u8], name: &[u8]) -> Answer<Group> {
        Ok(self.topic(key)?.group(String::from_utf8_lossy(name)))
    }

    #[erased]
    pub(super) async fn run(
        &self,
        caller: &Caller,
        name: &str,
        args: &mut Args<'_>,
    ) -> Result<Reply, Error> {
        self.execute(caller, name, args).await.map_err(|Failure(error)| error)
    }

    #[erased]
    async fn execute(&self, caller: &Caller, name: &str, args: &mut Args<'_>) -> Answer {
        match name {
            "xadd" => add(&self.topic(args.word()?)?, args).await,
            "xlen" => length(&self.topic(args.word()?)?).await,
            "xtrim" => trim(&self.topic(args.word()?)?, args).await,
            "xrange" | "xrevrange" => {
                self.range(caller, &self.topic(args.word()?)?, args, name == "xrevrange").await
            }
            "xread" | "xreadgroup" => self.read(caller, &Reading::read(args)?).await,
            "xack" => {
                let group = self.group(args.word()?, args.word()?)?;
                // An id without a receipt never reaches the log.
                caller.credentials().require(Verb::Consume, group.topic().name().as_bytes())?;
                self.acknowledge(&group, args.rest()).await
            }
            "xgroup" if args.flag("CREATE") => {
                create(&self.group(args.word()?, args.word()?)?, args.word()?).await
            }
            "xgroup" if args.flag("DESTROY") => {
                let group = self.group(args.word()?, args.word()?)?;
                Ok((exists(&group).await? && group.delete().await.map(|()| true)?).into())
            }
            _ => Err("ERR topics do not have this command: see `zmesh log groups --help`".into()),
        }
    }

    async fn range(
        &self,
        caller: &Caller,
        topic: &Topic,
        args: &mut Args<'_>,
        is_reverse: bool,
    ) -> Answer {
        let (first, last, count) = interval(args, is_reverse)?;
        let Some(view) = view(topic).await? else { return Ok(Reply::Array(Vec::new())) };
        let mut next = from(first).max(view.first);
        let end = after(last).min(view.next);
        if is_reverse {
            next = next.max(end.saturating_sub(count as u64));
        }
        // Only a compacted topic may have fewer records than offsets.
        let most = usize::try_from(end.saturating_sub(next)).map_or(count, |all| all.min(count));
        let may_fit = most <= VALUE_BYTES_MAX / size_of::<Reply>() + READ_MAX;
        require(may_fit || view.options.compaction.is_some(), TOO_LONG)?;
        let (entries, is_whole) = self.collect(caller, topic, next..end, count, is_reverse).await?;
        require(is_whole, TOO_LONG)?;
        Ok(entries.into_reply(is_reverse))
    }

    /// Reads up to `count` records, and returns whether they all fit into a reply.
    async fn collect(
        &self,
        caller: &Caller,
        topic: &Topic,
        Range { start: mut next, end }: Range<u64>,
        count: usize,
        is_reverse: bool,
    ) -> Answer<(StreamEntries, bool)> {
        let is_long = count > READ_MAX && end.saturating_sub(next) > READ_MAX as u64;
        let _turn = if is_long { self.long_ranges.acquire().await.ok() } else { None };
        let mut entries = StreamEntries::default();
        let mut bytes = 0;
        while next < end && entries.count() < count {
            if bytes >= VALUE_BYTES_MAX {
                return Ok((entries, false));
            }
            let mut page = page(topic, next, count - entries.count()).await?;
            next = page.last().map_or(end, |(stored, _)| stored.offset + 1);
            page.retain(|(stored, _)| stored.offset < end);
            if is_reverse {
                page.reverse();
            }
            let page = page.iter().map(|(stored, headers)| {
                bytes += stored.record.bytes() + size_of::<Reply>();
                let borrowed = if has_fields(headers) { 0 } else { stored.record.bytes() };
                (entry(stored, headers), borrowed)
            });
            entries.add(caller, page)?;
        }
        Ok((entries, true))
    }

    #[erased]
    async fn read(&self, caller: &Caller, reading: &Reading<'_>) -> Answer {
        let ([key], [id]) = (reading.keys, reading.ids) else {
            return Err("ERR a topic is read by itself".into());
        };
        let wait = match reading.timeout {
            Some(0) => Duration::MAX,
            millis => Duration::from_millis(millis.unwrap_or(0)),
        };
        let entries = match reading.group {
            None => {
                let topic = self.topic(key)?;
                let all = offsets(&topic).await?;
                let next = if id == "$" { all.end } else { after(Id::parse(id)?).max(all.start) };
                // A topic may be larger than any memory, so the reply ends where `XRANGE` would fail.
                let stored = self.collect(caller, &topic, next..all.end, reading.count, false);
                let (stored, _) = stored.await?;
                if stored.count() > 0 {
                    return Ok(Reply::Streams(vec![(key.into(), stored.into_reply(false))]));
                }
                follow(&topic, next, wait).await?
            }
            Some((group, consumer)) if id == ">" => {
                self.fetch(&self.group(key, group)?, consumer, reading, wait).await?
            }
            // Clients need not request pending records: the consumer group redelivers them.
            Some(_) => return Ok(Reply::Streams(vec![(key.into(), Reply::Array(Vec::new()))])),
        };
        Ok(if entries.is_empty() {
            Reply::NullArray
        } else {
            Reply::Streams(vec![(key.into(), Reply::Array(entries))])
        })
    }

    async fn fetch(
        &self,
        group: &Group,
        consumer: &[u8],
        reading: &Reading<'_>,
        wait: Duration,
    ) -> Answer<Vec<Reply>> {
        require(exists(group).await?, "NOGROUP No such key or consumer group")?;
        let count = reading.count.try_into().unwrap_or(u32::MAX).min(FETCHED_MAX);
        let fetched = group.fetch_as(&String::from_utf8_lossy(consumer), count, wait).await?;
        for one in &fetched {
            if !reading.needs_ack {
                // On failure, still return the records: an error reply would lose those already
                // acknowledged. The unacknowledged ones are redelivered.
                if group.settle(one.receipt, Verdict::Ack).await.is_err() {
                    break;
                }
                continue;
            }
            let (receipts, order) = &mut *self.receipts.lock();
            if order.len() == RECEIPTS_MAX {
                order.pop_front().map(|oldest| receipts.remove(&oldest));
            }
            let delivery = delivery(group, id_of(one.record.offset));
            receipts.insert(delivery.clone(), one.receipt);
            order.push_back(delivery);
        }
        Ok(fetched.iter().map(|it| entry(&it.record, &it.headers)).collect())
    }

    async fn acknowledge(&self, group: &Group, ids: &[Bytes]) -> Answer {
        let mut settled = 0_usize;
        for id in ids.iter().map(|id| Id::parse(id)).collect::<Result<Vec<_>, _>>()? {
            let Some(receipt) = self.receipts.lock().0.get(&delivery(group, id)).copied() else {
                continue;
            };
            match group.settle(receipt, Verdict::Ack).await {
                Ok(()) => settled += 1,
                Err(GroupError::Stale { .. } | GroupError::Refused(groups::Refusal::NotMember)) => {
                }
                Err(error) if settled > 0 => return Err(Problem::from(error).in_part().into()),
                Err(error) => return Err(error.into()),
            }
            self.receipts.lock().0.remove(&delivery(group, id));
        }
        Ok(settled.into())
    }
}

fn id_of(offset: u64) -> Id {
    Id { time: offset, sequence: 1 }
}

/// Returns the first offset whose id is greater than `id`.
fn after(id: Id) -> u64 {
    id.time.saturating_add((id.sequence > 0).into())
}

/// Returns the first offset whose id is at least `id`.
fn from(id: Id) -> u64 {
    id.plus(-1).map_or(0, after)
}

fn record(fields: &[Bytes]) -> Answer<WithHeaders> {
    match fields {
        [name, value] if name == "value" => Ok(Record::new(value.clone()).into()),
        [one, key, other, value] if one == "key" && other == "value" => {
            Ok(Record::with_key(key.clone(), value.clone()).into())
        }
        fields => {
            let texts: Result<serde_json::Value, _> =
                fields.iter().map(|it| str::from_utf8(it)).collect();
            let texts =
                texts.map_err(|_| "ERR in a topic, only the fields key and value may be binary")?;
            Ok(Record::new(texts.to_string())
                .with_headers(Headers::from_pairs([FIELDS]).unwrap_or_default()))
        }
    }
}

/// Returns whether the record's value is a JSON array of fields.
fn has_fields(headers: &Headers) -> bool {
    headers.get(FIELDS.0) == Some(FIELDS.1)
}

fn entry(stored: &Stored, headers: &Headers) -> Reply {
    let fields = match (
        has_fields(headers).then(|| serde_json::from_slice::<Vec<String>>(stored.value())),
        stored.key(),
    ) {
        (Some(Ok(fields)), _) if fields.len() % 2 == 0 => Reply::array(fields),
        (_, Some(key)) => {
            Reply::Array(vec!["key".into(), key.into(), "value".into(), stored.value().into()])
        }
        (_, None) => Reply::pair("value", stored.value()),
    };
    Reply::pair(id_of(stored.offset), fields)
}

async fn offsets(topic: &Topic) -> Answer<Range<u64>> {
    Ok(view(topic).await?.map_or(0..0, |view| view.first..view.next))
}

/// The number of records, if the topic has a subject index.
async fn indexed_length(topic: &Topic) -> Answer<Option<u64>> {
    match topic.subject_status().await {
        Err(log::Error::Refused(Refusal::NoSubjects | Refusal::TopicUnknown)) => Ok(None),
        status => Ok(Some(status?.records)),
    }
}

async fn length(topic: &Topic) -> Answer {
    let (all, exact) = tokio::try_join!(offsets(topic), indexed_length(topic))?;
    Ok(exact.unwrap_or(all.end - all.start).into())
}

async fn view(topic: &Topic) -> Answer<Option<TopicView>> {
    match topic.view().await {
        Err(log::Error::Refused(Refusal::TopicUnknown)) => Ok(None),
        view => Ok(Some(view?)),
    }
}

async fn add(topic: &Topic, args: &mut Args<'_>) -> Answer {
    require(
        args.flag("*"),
        "ERR a topic gives its own ids, and has its own limits: use * without options",
    )?;
    Ok(id_of(topic.append(record(args.pairs()?.as_flattened())?).await?.first).into())
}

async fn trim(topic: &Topic, args: &mut Args<'_>) -> Answer {
    let all = offsets(topic).await?;
    let by = args.option(&["MAXLEN", "MINID"]);
    args.option(&["~", "="]);
    let (before, kept) = match by.ok_or(Error::SYNTAX)? {
        "MAXLEN" => {
            args.count().map(|kept| (all.end.saturating_sub(kept as u64), Some(kept as u64)))?
        }
        _ => (from(Id::parse(args.word()?)?).min(all.end), None),
    };
    args.end()?;
    if before > all.start && indexed_length(topic).await?.is_some() {
        let range = kept.map_or(PurgeRange::Before(before), PurgeRange::Keep);
        return Ok(topic.purge(SubjectFilter::default(), range).await?.into());
    }
    Ok(if before > all.start { topic.trim(before).await?.saturating_sub(all.start) } else { 0 }
        .into())
}

async fn page(topic: &Topic, from: u64, count: usize) -> Answer<Vec<(Stored, Headers)>> {
    let limits =
        ReadLimits { records: count.min(READ_MAX).try_into().unwrap_or(1), ..ReadLimits::PAGE };
    let (page, headers) = topic.read_with_headers(from, limits).await?;
    Ok(page.records.into_iter().zip(headers).take(count).collect())
}

async fn follow(topic: &Topic, next: u64, wait: Duration) -> Answer<Vec<Reply>> {
    let mut tail = topic.tail(Start::Offset(next));
    let Ok(stored) = timeout(wait, tail.next()).await else { return Ok(Vec::new()) };
    Ok(vec![entry(&stored?, tail.headers())])
}

async fn exists(group: &Group) -> Answer<bool> {
    match group.status().await {
        Err(
            GroupError::Refused(groups::Refusal::NoGroup)
            | GroupError::Log(log::Error::Refused(Refusal::TopicUnknown)),
        ) => Ok(false),
        status => Ok(status.map(|_| true)?),
    }
}

async fn create(group: &Group, id: &[u8]) -> Answer {
    let start = match (id != b"$").then(|| Id::parse(id)).transpose()?.map(after) {
        None => Start::End,
        Some(0) => Start::First,
        Some(offset) => Start::Offset(offset),
    };
    require(!exists(group).await?, "BUSYGROUP Consumer Group name already exists")?;
    // A Redis consumer sends no heartbeats while it processes a record, so its session must last as
    // long as the acknowledgement timeout.
    let options = GroupOptions::default();
    group.create(start, GroupOptions { session_timeout: options.ack_timeout, ..options }).await?;
    Ok(OK)
}

/// An error reply. Unlike [`Error`], it also converts from log errors with `?`.
struct Failure(Error);

type Answer<T = Reply> = Result<T, Failure>;

macro_rules! failure_from {
    ($($error:ty $(=> $through:ty)?),+) => {
        $(impl From<$error> for Failure {
            fn from(error: $error) -> Self {
                $(let error = <$through>::from(error);)?
                Self(error.into())
            }
        })+
    };
}

failure_from!(Error, &'static str, Problem, log::Error => Problem, GroupError => Problem);
