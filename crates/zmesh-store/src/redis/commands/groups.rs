//! Consumer groups of Redis streams. Their state is stored in the following elements of the stream,
//! where `group` is the consumer group's name prefixed by its length (8 bytes):
//!
//! ```text
//! g | name                   last delivered id | entries read or -1 (from feature level 4)
//! c | group | consumer       seen time | active time
//! p | group | id             pending: delivery time | delivery count | consumer
//! ```
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::super::args::Args;
use super::super::db::{Db, Object};
use super::super::reply::{Answer, Error, OK, Reply, require, shown};
use super::command::{Command, EventRule, consume, read, shrink};
use super::needs::{Keys, READ, Second, Streams, UPDATE, Update, WRITE, Write};
use super::stream_id::{Id, Reading, numbers, packed};
use super::streams::{RedisStream, found_or_wait};
use crate::kv::command::KeyRange;
use crate::notifications::Flags;

pub(super) const COMMANDS: &[Command] = &[
    shrink("xgroup", -2, Keys(&[(Second, Write)]), manage).events(EventRule::Chosen(manage_event)),
    consume("xreadgroup", -7, Keys(&[(Streams, Update)]), deliver),
    shrink("xack", -4, WRITE, acknowledge).quick(),
    consume("xclaim", -6, UPDATE, claim),
    consume("xautoclaim", -6, UPDATE, claim_idle),
    read("xpending", -3, READ, pending),
];

const USAGE: &[&str] = &[
    "XGROUP CREATE <key> <group> <id|$> [MKSTREAM]",
    "XGROUP CREATECONSUMER <key> <group> <consumer>",
    "XGROUP DELCONSUMER <key> <group> <consumer>",
    "XGROUP DESTROY <key> <group>",
    "XGROUP SETID <key> <group> <id|$>",
];

/// The highest `COUNT` that Redis accepts for `XAUTOCLAIM`.
const COUNT_MAX: u64 = u64::MAX >> 5;
/// The stored count of a group whose entries read are unknown.
const UNKNOWN: u64 = u64::MAX;
const BAD_COUNT: &str = "ERR COUNT must be > 0";

pub(super) struct StreamGroup {
    pub(super) stream: RedisStream,
    pub(super) name: Bytes,
}

/// An entry that was delivered but not yet acknowledged.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PendingEntry {
    pub(super) id: Id,
    pub(super) time: u64,
    pub(super) deliveries: u64,
    pub(super) consumer: Bytes,
}

impl StreamGroup {
    pub(super) fn named(db: &mut Db<'_>, key: &Bytes, name: &Bytes) -> Answer<Self> {
        require(name.len() <= 1_024, "ERR the name of a group has at most 1024 bytes")?;
        Ok(Self { stream: RedisStream::open(db, key)?, name: name.clone() })
    }

    pub(super) fn existing(db: &mut Db<'_>, key: &Bytes, name: &Bytes) -> Answer<Self> {
        let missing =
            || format!("NOGROUP No such key '{}' or consumer group '{}'", shown(key), shown(name));
        Ok(Some(Self::named(db, key, name)?)
            .filter(|group| group.last(db).is_some())
            .ok_or_else(missing)?)
    }

    /// The names of a stream's consumer groups.
    pub(super) fn names(db: &Db<'_>, stream: &RedisStream) -> Vec<Bytes> {
        let names = db.elements(stream.object.element(&[b"g"]), &KeyRange::all(), false);
        names.map(|(name, _)| db.copy(name)).collect()
    }

    fn key(&self) -> Bytes {
        self.stream.object.element(&[b"g", &self.name])
    }

    fn element(&self, part: u8, rest: &[u8]) -> Bytes {
        self.stream.object.element(&[&[part], &packed(&[self.name.len() as u64], &self.name), rest])
    }

    pub(super) fn last(&self, db: &Db<'_>) -> Option<Id> {
        db.draft.get(&self.key()).map(Id::decode)
    }

    /// The number of entries read, if it is known.
    pub(super) fn read(&self, db: &Db<'_>) -> Option<u64> {
        let read = db.draft.get(&self.key())?.get(16..)?.try_into().ok()?;
        Some(u64::from_be_bytes(read)).filter(|read| *read != UNKNOWN)
    }

    /// Whether the group was created below feature level 4, and its count has not become known.
    pub(super) fn is_uncounted(&self, db: &Db<'_>) -> bool {
        !db.draft.supports(Feature::ExtendedRedis)
            || db.draft.get(&self.key()).is_some_and(|row| row.len() == 16)
    }

    pub(super) fn set_last(&self, db: &mut Db<'_>, last: Id, read: Option<u64>) {
        let read = read.filter(|_| db.draft.supports(Feature::ExtendedRedis));
        let read = read.or_else(|| (!self.is_uncounted(db)).then_some(UNKNOWN));
        let read = read.map(u64::to_be_bytes);
        db.draft
            .put(&self.key(), &packed(&[last.time, last.sequence], read.as_slice().as_flattened()));
    }

    /// Moves the group from `last` past the entries `ids`.
    fn advance(&self, db: &mut Db<'_>, mut last: Id, ids: &[Id]) {
        let Some(&end) = ids.last() else { return };
        let mut read = None;
        if db.draft.supports(Feature::ExtendedRedis) {
            let extent = self.stream.extent(db);
            read = self.read(db);
            for &id in ids {
                read = extent.advance(last, read, id);
                last = id;
            }
        }
        self.set_last(db, end, read);
    }

    /// Updates a consumer's seen time, and its active time if it received entries.
    fn touch(&self, db: &mut Db<'_>, consumer: &[u8], is_active: bool) {
        let key = self.element(b'c', consumer);
        let [_, active] = numbers(db.draft.get(&key).unwrap_or_default());
        let times = packed(&[db.now, if is_active { db.now } else { active }], &[]);
        db.draft.put(&key, &times);
    }

    /// Like [`touch`](Self::touch), for a command that creates a missing consumer implicitly.
    fn serve(&self, db: &mut Db<'_>, consumer: &[u8], is_active: bool) {
        let is_new = db.draft.is_notifying() && !db.draft.has(&self.element(b'c', consumer));
        self.touch(db, consumer, is_active);
        if is_new {
            let Object { key, header, .. } = &self.stream.object;
            db.draft.notify(Flags::of_kind(header.kind), "xgroup-createconsumer", key);
        }
    }

    /// Adds a consumer with its seen time and active time.
    pub(super) fn put_consumer(&self, db: &mut Db<'_>, consumer: &[u8], times: [u64; 2]) {
        db.draft.put(&self.element(b'c', consumer), &packed(&times, &[]));
    }

    pub(super) fn consumers<'a, 'd>(
        &self,
        db: &'a Db<'d>,
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a, 'd> {
        db.elements(self.element(b'c', &[]), &KeyRange::all(), false)
    }

    pub(super) fn pending<'a, 'd>(
        &self,
        db: &'a Db<'d>,
        range: &KeyRange,
    ) -> impl Iterator<Item = PendingEntry> + use<'a, 'd> {
        db.elements(self.element(b'p', &[]), range, false).map(|(id, value)| {
            let [time, deliveries] = numbers(value);
            PendingEntry {
                id: Id::decode(id),
                time,
                deliveries,
                consumer: db.copy(value.get(16..).unwrap_or_default()),
            }
        })
    }

    pub(super) fn pending_by_consumer(&self, db: &Db<'_>) -> BTreeMap<Bytes, Vec<Id>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        self.pending(db, &KeyRange::all())
            .for_each(|it| all.entry(it.consumer).or_default().push(it.id));
        all
    }

    pub(super) fn put(
        &self,
        db: &mut Db<'_>,
        PendingEntry { id, time, deliveries, consumer }: PendingEntry,
    ) {
        if db.draft.spend(consumer.len()) {
            db.draft
                .put(&self.element(b'p', &id.encode()), &packed(&[time, deliveries], &consumer));
        }
    }

    /// Removes an entry from the pending list. Returns whether it was pending.
    fn settle(&self, db: &mut Db<'_>, id: Id) -> bool {
        db.draft.remove(&self.element(b'p', &id.encode()))
    }
}

impl PendingEntry {
    fn new(id: Id, consumer: &Bytes, now: u64) -> Self {
        Self { id, time: now, deliveries: 1, consumer: consumer.clone() }
    }

    /// The pending entry after redelivery to `consumer`.
    fn redelivered(&self, consumer: &Bytes, now: u64, counts: bool) -> Self {
        Self {
            deliveries: self.deliveries.saturating_add(counts.into()),
            ..Self::new(self.id, consumer, now)
        }
    }

    fn idle(&self, now: u64) -> u64 {
        now.saturating_sub(self.time)
    }
}

/// Parses an integer, clamping negative values to 0.
fn natural(args: &mut Args<'_>) -> Answer<u64> {
    Ok(args.integer()?.try_into().unwrap_or(0))
}

/// Answers the subcommand `HELP`, which the error for an unknown subcommand recommends.
pub(super) fn help(args: &Args<'_>, lines: &[&'static str]) -> Answer {
    let name = args.name();
    require(args.is_empty(), format!("ERR wrong number of arguments for '{name}|help' command"))?;
    Ok(Reply::array(lines.iter().copied().map(Reply::Status)))
}

fn manage(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    if db.draft.supports(Feature::ExtendedRedis) && args.flag("HELP") {
        return help(args, USAGE);
    }
    let action = args.option(&["CREATE", "SETID", "DESTROY", "CREATECONSUMER", "DELCONSUMER"]);
    let action = action.ok_or_else(|| args.unknown_subcommand())?;
    let key = args.word()?;
    let name = args.word()?;
    let argument = if action == "DESTROY" { name } else { args.word()? };
    let mut creates = false;
    let mut read = None;
    while let Some(option) = args.option(&["MKSTREAM", "ENTRIESREAD"]) {
        creates |= option == "MKSTREAM" && action == "CREATE";
        if option == "ENTRIESREAD" {
            let count = args.integer()?;
            require(count >= -1, "ERR value for ENTRIESREAD must be positive or -1")?;
            read = count.try_into().ok();
        }
    }
    args.end()?;
    require(
        creates || db.find(key).is_some(),
        "ERR The XGROUP subcommand requires the key to exist. CREATE has the option MKSTREAM",
    )?;
    let group = match action {
        "CREATE" | "DESTROY" => StreamGroup::named(db, key, name)?,
        _ => StreamGroup::existing(db, key, name)?,
    };
    db.save(&group.stream.object);
    Ok(match action {
        "CREATE" | "SETID" => {
            require(
                action == "SETID" || group.last(db).is_none(),
                "BUSYGROUP Consumer Group name already exists",
            )?;
            group.set_last(
                db,
                if argument == "$" { group.stream.last } else { Id::bound(argument, false)? },
                read,
            );
            OK
        }
        "DESTROY" => {
            db.remove_all(group.element(b'c', &[]), usize::MAX);
            db.remove_all(group.element(b'p', &[]), usize::MAX);
            db.draft.remove(&group.key()).into()
        }
        "CREATECONSUMER" => (!db.draft.has(&group.element(b'c', argument)))
            .then(|| group.touch(db, argument, false))
            .is_some()
            .into(),
        _ => {
            db.draft.remove(&group.element(b'c', argument));
            let ids = group.pending_by_consumer(db).remove(argument).unwrap_or_default();
            ids.into_iter().filter(|id| group.settle(db, *id)).count().into()
        }
    })
}

/// The event of `XGROUP` is named after its subcommand.
fn manage_event(words: &[Bytes]) -> &'static str {
    match &words[1].to_ascii_lowercase()[..] {
        b"create" => "xgroup-create",
        b"createconsumer" => "xgroup-createconsumer",
        b"delconsumer" => "xgroup-delconsumer",
        b"destroy" => "xgroup-destroy",
        b"setid" => "xgroup-setid",
        _ => "xgroup",
    }
}

fn deliver(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let reading = Reading::read(args)?;
    let (name, consumer) = reading.group.ok_or(Error::SYNTAX)?;
    let mut found = Vec::new();
    for (key, id) in reading.keys.iter().zip(reading.ids) {
        let group = StreamGroup::existing(db, key, name)?;
        let wants_new = id == ">";
        let given: Vec<PendingEntry> = if wants_new {
            let last = group.last(db).unwrap_or_default();
            let ids = group.stream.after(db, last, &reading);
            group.advance(db, last, &ids);
            ids.into_iter().map(|id| PendingEntry::new(id, consumer, db.now)).collect()
        } else {
            let own =
                group.pending(db, &Id::parse(id)?.later()).filter(|it| it.consumer == consumer);
            own.take(reading.count)
                .map(|it| it.redelivered(consumer, db.now, group.stream.has(db, it.id)))
                .collect()
        };
        group.serve(db, consumer, wants_new && !given.is_empty());
        if !wants_new || !given.is_empty() {
            found.push((key.into(), group.stream.entries(db, given.iter().map(|it| it.id))));
        }
        if reading.needs_ack {
            given.into_iter().for_each(|pending| group.put(db, pending));
        }
    }
    Ok(found_or_wait(db, &reading, found, args.all))
}

fn acknowledge(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let group = StreamGroup::named(db, args.word()?, args.word()?)?;
    let settled = args.rest().iter().map(|id| Ok(usize::from(group.settle(db, Id::parse(id)?))));
    settled.sum::<Answer<usize>>().map(Reply::from)
}

fn claim(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let group = StreamGroup::existing(db, args.word()?, args.word()?)?;
    let consumer = args.word()?;
    let idle = natural(args)?;
    let mut ids: Vec<Id> =
        args.clone().rest().iter().map_while(|word| Id::parse(word).ok()).collect();
    args.words(ids.len())?;
    let mut time = db.now;
    let mut deliveries = None;
    let mut forces = false;
    let mut only_ids = false;
    while let Some(name) = args.option(&["IDLE", "TIME", "RETRYCOUNT", "FORCE", "JUSTID", "LASTID"])
    {
        match name {
            "IDLE" => time = db.now.saturating_sub(natural(args)?),
            "TIME" => time = natural(args)?.min(db.now),
            "RETRYCOUNT" => deliveries = Some(natural(args)?),
            "FORCE" => forces = true,
            "JUSTID" => only_ids = true,
            _ => {
                let last = Id::parse(args.word()?)?.max(group.last(db).unwrap_or_default());
                let read =
                    db.draft.supports(Feature::ExtendedRedis).then(|| group.read(db)).flatten();
                group.set_last(db, last, read);
            }
        }
    }
    args.end()?;
    ids.retain(|&id| {
        if !group.stream.has(db, id) {
            group.settle(db, id);
            return false;
        }
        let found = group
            .pending(db, &id.to(id))
            .next()
            .or_else(|| forces.then(|| PendingEntry::new(id, consumer, 0)));
        let Some(found) = found.filter(|it| it.idle(db.now) >= idle) else { return false };
        let again = found.redelivered(consumer, time, !only_ids);
        group.put(db, PendingEntry { deliveries: deliveries.unwrap_or(again.deliveries), ..again });
        true
    });
    group.serve(db, consumer, !ids.is_empty());
    Ok(if only_ids { Reply::array(ids) } else { group.stream.entries(db, ids) })
}

fn claim_idle(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let name = args.word()?;
    let consumer = args.word()?;
    let idle = natural(args)?;
    let from = Id::bound(args.word()?, false)?;
    let mut count = 100;
    let mut only_ids = false;
    while let Some(name) = args.option(&["COUNT", "JUSTID"]) {
        match name {
            "COUNT" => {
                let wanted = args.at_least(1, BAD_COUNT)?;
                require(
                    !db.draft.supports(Feature::ExtendedRedis) || wanted as u64 <= COUNT_MAX,
                    BAD_COUNT,
                )?;
                let is_exact = db.draft.supports(Feature::ExactRedis);
                count = if is_exact { wanted } else { wanted.min(10_000) };
            }
            _ => only_ids = true,
        }
    }
    args.end()?;
    let group = StreamGroup::existing(db, key, name)?;
    let candidates: Vec<PendingEntry> =
        group.pending(db, &from.to(Id::MAX)).take(count * 10 + 1).collect();
    let mut claimed = Vec::new();
    let mut deleted = Vec::new();
    let mut next = Id::MIN;
    for (number, pending) in candidates.iter().enumerate() {
        if number == count * 10 || claimed.len() + deleted.len() == count {
            next = pending.id;
            break;
        } else if !group.stream.has(db, pending.id) {
            group.settle(db, pending.id);
            deleted.push(pending.id);
        } else if pending.idle(db.now) >= idle {
            group.put(db, pending.redelivered(consumer, db.now, !only_ids));
            claimed.push(pending.id);
        }
    }
    group.serve(db, consumer, !claimed.is_empty());
    let claimed = if only_ids { Reply::array(claimed) } else { group.stream.entries(db, claimed) };
    Ok(Reply::array([next.into(), claimed, Reply::array(deleted)]))
}

fn pending(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let group = StreamGroup::existing(db, args.word()?, args.word()?)?;
    if args.is_empty() {
        let all = group.pending_by_consumer(db);
        let ids = || all.values().flatten().copied();
        let consumers =
            all.iter().map(|(consumer, ids)| Reply::pair(consumer, ids.len().to_string()));
        let consumers = if all.is_empty() { Reply::NullArray } else { Reply::array(consumers) };
        return Ok(Reply::array([
            ids().count().into(),
            ids().min().into(),
            ids().max().into(),
            consumers,
        ]));
    }
    let idle = if args.flag("IDLE") { natural(args)? } else { 0 };
    let range = Id::bound(args.word()?, false)?.to(Id::bound(args.word()?, true)?);
    let count = args.integer()?.try_into().unwrap_or(0);
    let consumer = args.optional(Args::word)?;
    args.end()?;
    let found = group
        .pending(db, &range)
        .filter(|it| it.idle(db.now) >= idle && consumer.is_none_or(|name| it.consumer == name));
    Ok(Reply::array(found.take(count).map(|it| {
        Reply::Array(vec![
            it.id.into(),
            (&it.consumer).into(),
            it.idle(db.now).into(),
            it.deliveries.into(),
        ])
    })))
}
