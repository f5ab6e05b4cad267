//! The rows of the matrix: how each kind of data is written and read back.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use zmesh::Headers;
use zmesh::document::Documents;
use zmesh::jobs::{JobState, Jobs, Timing};
use zmesh::kv::{Backlog, Entry, KeyRange};
use zmesh::log::groups::{GroupOptions, GroupPolicy};
use zmesh::log::subjects::{PurgeRange, SubjectFilter, SubjectOptions};
use zmesh::log::{Compaction, QueueOptions, ReadLimits, Record, Start, Topic, TopicOptions};
use zmesh_base::feature::Feature;
use zmesh_client::internals::*;
use zmesh_client::log::request;
use zmesh_commands::log::consumers::table::ListDeleted;
use zmesh_commands::log::table::QueryGroups;
use zmesh_protocol::codec::Row;
use zmesh_server::kv::redis::script_cache::name_of;
use zmesh_testkit::waiting::until;

use super::Data;
use super::site::Clients;

/// The TTL of leases and locks. It outlasts any test.
pub(super) const TTL: Duration = Duration::from_secs(3_600);
/// Gives a key an expiry in the year 2100.
const EXPIRE: &str = "PEXPIREAT KEY 4102444800123";
/// The name of the cursor and the consumer group.
const READER: &str = "reader";
/// A record of this size ends a unit of compaction.
const LARGE_BYTES: usize = 100_000;

/// Everything that a client can see of one item, apart from its name and revisions.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Reading {
    pub(super) content: String,
    pub(super) lifetime: Lifetime,
    pub(super) offsets: Vec<u64>,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Lifetime {
    /// The TTL of a lease that exists.
    Lease(Duration),
    #[default]
    Permanent,
    /// Milliseconds since the Unix epoch.
    Until(u64),
}

/// How an item is written and read.
#[derive(Clone, Copy)]
enum Recipe {
    CompactedTopic,
    ConsumerGroup,
    Cursor,
    DatabaseKey,
    Document,
    Feed,
    FollowUp,
    IndexedTopic,
    JobResult,
    LeasedKey,
    Lock,
    PendingRecord,
    PeriodicJob,
    Pipeline,
    PlainKey,
    Queue,
    Redis { commands: Commands, expires: bool },
    ScheduledRecord,
    Script,
    Topic,
}

/// The Redis commands for a type.
#[derive(Clone, Copy)]
struct Commands {
    write: &'static str,
    read: &'static str,
    /// Writes other content of the same type.
    rival: &'static str,
}

const STRING: Commands = Commands { write: "SET KEY token", read: "GET KEY", rival: "SET KEY x" };
const HASH: Commands = Commands {
    write: "HSET KEY name ann age 7",
    read: "HGETALL KEY; HLEN KEY",
    rival: "HSET KEY name bob city Rome",
};
const LIST: Commands = Commands {
    write: "RPUSH KEY b c; LPUSH KEY a",
    read: "LRANGE KEY 0 -1; LLEN KEY",
    rival: "RPUSH KEY v w x y z",
};
const SET: Commands =
    Commands { write: "SADD KEY ann bob", read: "SMEMBERS KEY; SCARD KEY", rival: "SADD KEY cy" };
const SORTED_SET: Commands = Commands {
    write: "ZADD KEY 0.1 ann -inf bob 1e300 cy",
    read: "ZRANGE KEY 0 -1 WITHSCORES; ZSCORE KEY ann; ZCARD KEY",
    rival: "ZADD KEY 5 ann 6 dan",
};
const STREAM: Commands = Commands {
    write: "XADD KEY 1-1 f u; XADD KEY 2-1 f v; XADD KEY 3-1 f w; XADD KEY 4-1 f x; XDEL KEY 4-1; \
            XGROUP CREATE KEY g 0; XREADGROUP GROUP g c COUNT 2 STREAMS KEY >; XACK KEY g 1-1",
    read: "XRANGE KEY - +; XINFO STREAM KEY; XINFO GROUPS KEY; XPENDING KEY g",
    rival: "XADD KEY 9-1 f z; XGROUP CREATE KEY h 0; XREADGROUP GROUP h d STREAMS KEY >",
};

impl Data {
    /// The item's name in the set of items called `set`.
    pub(super) fn name(self, set: &str) -> String {
        format!("{set}-{self:?}")
    }

    /// Creates the item, and stops at the first error.
    pub(super) async fn write(self, to: &mut Clients, set: &str) -> Result<(), Box<dyn Error>> {
        let name = self.name(set);
        let topic = to.log.topic(&name);
        match self.recipe() {
            Recipe::CompactedTopic => write_compacted(&topic).await?,
            Recipe::ConsumerGroup => write_group(&topic).await?,
            Recipe::Cursor => {
                write_topic(&topic, 4).await?;
                topic.cursor(READER).store(3).await?;
            }
            Recipe::Document => {
                let document = Documents::over(to.kv.clone()).open(&name).await?;
                document.set(&json!({ "share": 0.1, "tasks": [] })).await?;
                document.patch(json!([{ "op": "add", "path": "/tasks/-", "value": 1 }])).await?;
            }
            Recipe::DatabaseKey => drop(to.redis(&name, "SELECT 3\r\nHSET KEY name ann").await?),
            Recipe::Script => drop(to.redis(&name, "SCRIPT LOAD --KEY").await?),
            Recipe::Feed => to.kv.create_feed(&name, format!("{name}/"), &topic).await?,
            Recipe::FollowUp => {
                drop(to.kv.txn().then_schedule(&topic, Record::new("later"), TTL).await?)
            }
            Recipe::IndexedTopic => write_indexed(&topic).await?,
            Recipe::JobResult => write_result(&Jobs::of(&to.kv, &topic)).await?,
            Recipe::PeriodicJob => write_periodic(&Jobs::of(&to.kv, &topic)).await?,
            Recipe::Pipeline => write_pipeline(&Jobs::of(&to.kv, &topic).into_queue()).await?,
            Recipe::Queue => write_queue(&topic).await?,
            Recipe::PendingRecord => {
                to.kv
                    .txn()
                    .then_append(&topic.existing(), Record::with_key("key", "waits"))
                    .await?;
                // The relay writes the reason, which must not look like a change by a later step.
                let is_blocked = |it: &Backlog| it.topic == name && it.blocked.is_some();
                until("a reason", async || to.kv.outbox().await.ok()?.into_iter().find(is_blocked))
                    .await;
            }
            Recipe::LeasedKey => {
                let lease = to.kv.grant(TTL).await?.id;
                to.kv.set(name, "present").lease(lease).await?;
            }
            Recipe::Lock => to.guards.push(to.kv.elect(&name, "holder", TTL).await?),
            Recipe::PlainKey => drop(to.kv.set(name, &b"\xff\0plain"[..]).await?),
            Recipe::Redis { commands, expires } => {
                to.redis(&name, commands.write).await?;
                if expires {
                    to.redis(&name, EXPIRE).await?;
                }
            }
            Recipe::ScheduledRecord => write_scheduled(&topic).await?,
            Recipe::Topic => write_topic(&topic, 4).await?,
        }
        Ok(())
    }

    /// Creates what a merge finds under the item's name.
    pub(super) async fn write_rival(self, to: &Clients, set: &str) -> Result<(), Box<dyn Error>> {
        let name = self.name(set);
        match self.recipe() {
            Recipe::CompactedTopic | Recipe::JobResult | Recipe::LeasedKey | Recipe::Lock => {}
            // If a topic had records of its own, the merge would be refused.
            Recipe::IndexedTopic => create_indexed(&to.log.topic(name)).await?,
            // A merge does not replace one that exists.
            Recipe::PeriodicJob => {}
            Recipe::Feed | Recipe::FollowUp | Recipe::PendingRecord => {}
            Recipe::Pipeline | Recipe::Script => {}
            Recipe::DatabaseKey => drop(to.redis(&name, "SELECT 3\r\nSET KEY x").await?),
            Recipe::ConsumerGroup
            | Recipe::Cursor
            | Recipe::Queue
            | Recipe::ScheduledRecord
            | Recipe::Topic => {
                write_topic(&to.log.topic(name), 0).await?;
            }
            Recipe::Document => {
                // Its versions go beyond those in the dump.
                let document = Documents::over(to.kv.clone()).open(&name).await?;
                for number in 0..20 {
                    to.kv.set("filler", "x").await?;
                    document.set(&json!({ "rival": number })).await?;
                }
            }
            Recipe::PlainKey => drop(to.redis(&name, &format!("{}; {EXPIRE}", HASH.rival)).await?),
            Recipe::Redis { commands, expires } => {
                to.redis(&name, commands.rival).await?;
                if !expires {
                    to.redis(&name, EXPIRE).await?;
                }
            }
        }
        Ok(())
    }

    /// Reads the item, if it exists.
    pub(super) async fn read(self, from: &Clients, set: &str) -> Option<Reading> {
        let name = self.name(set);
        let of = |content| Reading { content, ..Reading::default() };
        match self.recipe() {
            Recipe::CompactedTopic | Recipe::Topic => {
                Some(read_topic(&existing(from, &name).await?).await)
            }
            Recipe::ConsumerGroup => {
                let topic = existing(from, &name).await?;
                let status = topic.groups().await.unwrap().pop()?;
                let dead = topic.group(&status.name).dead_letters(0).await.unwrap();
                let policy = topic.group(&status.name).policy_status().await.unwrap().policy;
                Some(of(format!("{:?}", (status.name, status.options, policy, status.floor, dead))))
            }
            Recipe::Cursor => {
                let offset = existing(from, &name).await?.cursor(READER).load().await.unwrap()?;
                Some(of(offset.to_string()))
            }
            Recipe::DatabaseKey => {
                let fields = from.redis(&name, "SELECT 3\r\nHGETALL KEY").await.ok();
                fields.filter(|fields| !fields.ends_with("*0")).map(of)
            }
            Recipe::Script => {
                let hash = name_of(format!("--{name}").as_bytes());
                from.redis(&hash, "SCRIPT EXISTS KEY")
                    .await
                    .ok()
                    .filter(|it| it.ends_with(":1"))
                    .map(of)
            }
            Recipe::FollowUp => {
                from.kv.scheduled_counts().await.unwrap().get(&name).map(|it| of(it.to_string()))
            }
            Recipe::IndexedTopic => read_indexed(&existing(from, &name).await?).await,
            Recipe::JobResult => read_result(from, &name).await,
            Recipe::PeriodicJob => read_periodic(from, &name).await.map(of),
            Recipe::Pipeline => read_pipeline(from, &name).await.map(of),
            Recipe::Queue => read_queue(&existing(from, &name).await?).await.map(of),
            Recipe::Document => read_document(from, &name).await.map(of),
            Recipe::Feed => {
                let feed = from.kv.feeds().await.unwrap().into_iter().find(|it| it.name == name)?;
                Some(of(format!("{:?}", (feed.prefix == format!("{name}/"), feed.topic == name))))
            }
            Recipe::PendingRecord => {
                let pending = from.kv.pending_records(&name).await.unwrap().into_iter();
                let records = Vec::from_iter(pending.map(|it| it.record));
                (!records.is_empty()).then(|| of(format!("{records:?}")))
            }
            Recipe::LeasedKey | Recipe::PlainKey => {
                let (entry, attributes) = from.kv.get(name).with_attributes().await.unwrap()?;
                Some(read_entry(from, &entry, attributes.expires_at).await)
            }
            Recipe::Lock => {
                let holder = from.kv.elected(&name).await.unwrap()?;
                assert!(from.kv.try_lock(&name, TTL).await.unwrap().is_none(), "two holders");
                Some(read_entry(from, &holder, None).await)
            }
            Recipe::Redis { commands, .. } => {
                let expiry = from.redis(&name, "PEXPIRETIME KEY").await.unwrap();
                let lifetime = match &expiry[1..] {
                    "-2" => return None,
                    "-1" => Lifetime::Permanent,
                    time => Lifetime::Until(time.parse().unwrap()),
                };
                let content = from.redis(&name, commands.read).await.unwrap_or_else(|it| it);
                Some(Reading { lifetime, ..of(content) })
            }
            Recipe::ScheduledRecord => read_scheduled(&existing(from, &name).await?).await.map(of),
        }
    }

    fn recipe(self) -> Recipe {
        let redis = |commands, expires| Recipe::Redis { commands, expires };
        match self {
            Self::Pipeline => Recipe::Pipeline,
            Self::PlainKey => Recipe::PlainKey,
            Self::LeasedKey => Recipe::LeasedKey,
            Self::ExpiringKey => redis(STRING, true),
            Self::Hash => redis(HASH, false),
            Self::ExpiringHash => redis(HASH, true),
            Self::List => redis(LIST, false),
            Self::ExpiringList => redis(LIST, true),
            Self::Set => redis(SET, false),
            Self::ExpiringSet => redis(SET, true),
            Self::SortedSet => redis(SORTED_SET, false),
            Self::ExpiringSortedSet => redis(SORTED_SET, true),
            Self::Stream => redis(STREAM, false),
            Self::ExpiringStream => redis(STREAM, true),
            Self::DatabaseKey => Recipe::DatabaseKey,
            Self::Script => Recipe::Script,
            Self::Document => Recipe::Document,
            Self::Lock => Recipe::Lock,
            Self::Feed => Recipe::Feed,
            Self::FollowUp => Recipe::FollowUp,
            Self::JobResult => Recipe::JobResult,
            Self::PeriodicJob => Recipe::PeriodicJob,
            Self::Queue => Recipe::Queue,
            Self::PendingRecord => Recipe::PendingRecord,
            Self::Topic => Recipe::Topic,
            Self::CompactedTopic => Recipe::CompactedTopic,
            Self::ConsumerGroup => Recipe::ConsumerGroup,
            Self::IndexedTopic => Recipe::IndexedTopic,
            Self::Cursor => Recipe::Cursor,
            Self::ScheduledRecord => Recipe::ScheduledRecord,
        }
    }
}

/// Writes one item of each kind, and returns how they read.
pub(super) async fn write_all(to: &mut Clients, set: &str) -> BTreeMap<Data, Reading> {
    let level = to.kv.pinned().await.unwrap().client().agreed_level();
    let exists =
        |data: &&Data| **data != Data::Pipeline || Feature::JobPipelines.is_enabled_at(level);
    for data in Data::ALL.iter().filter(exists) {
        data.write(to, set).await.unwrap_or_else(|error| panic!("writing {data:?}: {error}"));
    }
    let all = read_all(to, set).await;
    assert!(all.keys().eq(Data::ALL.iter().filter(exists)), "{all:?}");
    all
}

/// Reads the items that exist.
pub(super) async fn read_all(from: &Clients, set: &str) -> BTreeMap<Data, Reading> {
    let mut all = BTreeMap::new();
    for data in Data::ALL {
        all.extend(data.read(from, set).await.map(|reading| (*data, reading)));
    }
    all
}

async fn write_topic(topic: &Topic, records: u32) -> Result<(), Box<dyn Error>> {
    topic.create(TopicOptions { records: Some(1_000), ..TopicOptions::default() }).await?;
    for number in 0..records {
        let mut headers = Headers::new();
        headers.insert("number", &number.to_string())?;
        topic.append(Record::with_key("key", number.to_string()).with_headers(headers)).await?;
    }
    Ok(())
}

/// Creates a topic in which compaction has left a gap.
async fn write_compacted(topic: &Topic) -> Result<(), Box<dyn Error>> {
    let compaction = Compaction { after: Duration::ZERO, dirty_percent: 1, ..Default::default() };
    topic.create(TopicOptions { compaction: Some(compaction), ..TopicOptions::default() }).await?;
    for (key, bytes) in [("a", 1), ("b", LARGE_BYTES), ("b", 2), ("c", LARGE_BYTES), ("d", 3)] {
        topic.append(Record::with_key(key, key.repeat(bytes))).await?;
    }
    let has_gap = async || (read_topic(topic).await.offsets == [0, 2, 3, 4]).then_some(());
    until("compaction", has_gap).await;
    Ok(())
}

/// Creates a consumer group that has acknowledged one record and buried the next.
async fn write_group(topic: &Topic) -> Result<(), Box<dyn Error>> {
    write_topic(topic, 4).await?;
    let group = topic.group(READER);
    let options = GroupOptions { tries_max: 7, ..GroupOptions::default() };
    let ordered = GroupPolicy::default().ordered_by_key(true);
    group.create_with(Start::First, options, ordered).await?;
    let mut consumer = group.consumer("ada").prefetch(1).join().await?;
    consumer.next().await?.ack().await?;
    consumer.next().await?.bury().await?;
    Ok(consumer.leave().await?)
}

/// Creates a topic that keeps one record of each subject.
async fn create_indexed(topic: &Topic) -> Result<(), Box<dyn Error>> {
    let mut options = SubjectOptions::default();
    options.subject_records = Some(1);
    options.default_subject = "other".into();
    topic.configure_subjects(options).await?;
    Ok(())
}

/// Leaves gaps at the start, in the middle and at the end.
async fn write_indexed(topic: &Topic) -> Result<(), Box<dyn Error>> {
    create_indexed(topic).await?;
    let records = ["b", "a", "b", "b", "c", "d"].map(|it| Record::with_key(it, "value"));
    topic.append_batch(records.into()).await?;
    topic.purge(SubjectFilter::default(), PurgeRange::At(4)).await?;
    topic.purge(SubjectFilter::default(), PurgeRange::Erase(5)).await?;
    let filter = SubjectFilter::new(["b"]);
    let (options, policy) = Default::default();
    Ok(topic.group(READER).create_filtered(filter, Start::First, options, policy).await?)
}

async fn read_indexed(topic: &Topic) -> Option<Reading> {
    let index = topic.subject_status().await.ok()?;
    let group = topic.groups().await.ok()?.pop()?;
    let mut reading = read_topic(topic).await;
    reading.content += &format!(" {:?}", (index.options, index.next, index.bytes, group.lag));
    Some(reading)
}

/// Declares a job for leap days, so that it does not run during a test.
async fn write_periodic(jobs: &Jobs) -> Result<(), Box<dyn Error>> {
    jobs.periodic("leap", Timing::cron("7 3 29 2 *", "Asia/Tokyo"), &7).skip_overlap(true).await?;
    Ok(())
}

async fn read_periodic(from: &Clients, name: &str) -> Option<String> {
    let job = Jobs::of(&from.kv, &from.log.topic(name)).periodic_job("leap").await.unwrap()?;
    Some(format!("{job:?}"))
}

/// No worker runs the batch, so the job that follows it stays in the store.
async fn write_pipeline(jobs: &Jobs) -> Result<(), Box<dyn Error>> {
    let worker = jobs.work(async |_, _: u8| Ok(())).key_concurrency(2).start().await?;
    worker.drain().await?;
    let join = jobs.enqueue_many([1, 2]).key("tenant").then(jobs.enqueue(&3)).await?;
    join.batch().await?.progress().await?;
    Ok(())
}

async fn read_pipeline(from: &Clients, name: &str) -> Option<String> {
    let jobs = Jobs::of(&from.kv, &existing(from, name).await?);
    let join = jobs.list(JobState::Waiting, None, None).await.unwrap().jobs.pop()?;
    let progress = jobs.job(&join.id).unwrap().batch().await.unwrap().progress().await.unwrap();
    let (policy, _) = jobs.topic().group("workers").job_policy(0).await.unwrap();
    Some(format!("{:?}", (join.record.unwrap().record, progress, policy)))
}

async fn write_result(jobs: &Jobs) -> Result<(), Box<dyn Error>> {
    jobs.enqueue(&21).await?;
    let group = jobs.topic().group(READER);
    let mut consumer = group.consumer("ada").join().await?;
    jobs.complete(consumer.next().await?, "42".into()).await?;
    until("the acknowledgement", async || group.status().await.ok().filter(|it| it.lag == 0)).await;
    Ok(consumer.leave().await?)
}

async fn read_result(from: &Clients, name: &str) -> Option<Reading> {
    let page = from.kv.list(KeyRange::prefix(format!("_result/{name}/"))).await.unwrap();
    let (entry, attributes) =
        from.kv.get(page.entries.first()?.key.clone()).with_attributes().await.unwrap()?;
    Some(read_entry(from, &entry, attributes.expires_at).await)
}

async fn write_queue(topic: &Topic) -> Result<(), Box<dyn Error>> {
    write_topic(topic, 4).await?;
    topic.configure_queue(QueueOptions::JOBS).await?;
    for name in [READER, "gone"] {
        topic.group(name).create(Start::First, GroupOptions::default()).await?;
    }
    topic.group("gone").delete().await?;
    Ok(topic.group(READER).pause().await?)
}

async fn read_queue(topic: &Topic) -> Option<String> {
    let is_paused = topic.group(READER).policy_status().await.ok()?.is_paused;
    let query = QueryGroups {
        topic: topic.name_bytes().try_into().unwrap(),
        query: ListDeleted {}.request().unwrap(),
    };
    let deleted = ListDeleted::response(
        &request::query(&topic.client().await.unwrap(), query).await.unwrap(),
    );
    Some(format!("{:?}", (topic.queue_status().await.unwrap(), is_paused, deleted)))
}

/// Schedules two records for the year 2100, and cancels the first.
async fn write_scheduled(topic: &Topic) -> Result<(), Box<dyn Error>> {
    write_topic(topic, 4).await?;
    let headers = Headers::from_pairs([("tenant", "a")])?;
    let records =
        ["never", "later"].map(|it| Record::with_key("key", it).with_headers(headers.clone()));
    let due = UNIX_EPOCH + Duration::from_millis(4_102_444_800_123);
    let scheduled = topic.append_batch(records.to_vec()).deliver_at(due).await?;
    assert!(topic.cancel_scheduled(scheduled.id).await?);
    Ok(())
}

async fn read_scheduled(topic: &Topic) -> Option<String> {
    let pending = topic.scheduled_with_records(0, 10).await.unwrap().into_iter().map(|it| {
        let found = it.record.unwrap();
        format!("{:?}", (it.due, found.record, found.headers.get("tenant")))
    });
    pending.reduce(|all, next| all + &next)
}

async fn existing(from: &Clients, name: &str) -> Option<Topic> {
    let topics = from.log.topics(name, "", 1).await.unwrap();
    topics.first().map(|_| from.log.topic(name))
}

async fn read_topic(topic: &Topic) -> Reading {
    let view = topic.view().await.unwrap();
    let mut reading = Reading { content: format!("{:?}", view.options), ..Reading::default() };
    loop {
        let from = reading.offsets.last().map_or(view.first, |last| last + 1);
        let (page, headers) = topic.read_with_headers(from, ReadLimits::default()).await.unwrap();
        if page.records.is_empty() {
            return reading;
        }
        for (number, stored) in page.records.iter().enumerate() {
            let record = (stored.key(), crc32c::crc32c(stored.value()), headers.get(number));
            reading.content += &format!(" {record:?}");
            reading.offsets.push(stored.offset);
        }
    }
}

/// Reads a document, and describes it if its version is not the one that a change must name.
async fn read_document(from: &Clients, name: &str) -> Option<String> {
    let documents = Documents::over(from.kv.clone());
    let listed = documents.list(name).await.unwrap().pop()?.version;
    let view = async { documents.open(name).await?.refresh().await };
    Some(match view.await {
        Ok(view) if view.version == listed => view.value.to_string(),
        other => format!("listed at version {listed}, but read as {other:?}"),
    })
}

async fn read_entry(from: &Clients, entry: &Entry, expires_at: Option<u64>) -> Reading {
    let leases = from.kv.leases(0, 100).await.unwrap();
    let lifetime = match leases.iter().find(|lease| Some(lease.id) == entry.lease) {
        Some(lease) => Lifetime::Lease(lease.ttl),
        None => expires_at.map_or(Lifetime::Permanent, Lifetime::Until),
    };
    Reading { content: entry.value.escape_ascii().to_string(), lifetime, offsets: Vec::new() }
}
