//! Stream commands. An entry is the element `x | id (16)`; the element `i` holds the stream's id
//! metadata.
//!
//! Pure.

use bytes::{Bytes, BytesMut};
use zmesh_base::feature::Feature;

use super::super::args::Args;
use super::super::batch::{self};
use super::super::db::{Db, Kind, Object};
use super::super::reply::{Answer, Error, OK, Reply, require};
use super::command::{Command, WorkBound, read, shrink, write};
use super::needs::{Keys, READ, Read, Streams, WRITE};
use super::stream_id::{Id, Reading, interval, numbers, packed};
use super::stream_progress::StreamExtent;
use crate::codec::Encoding;
use crate::draft::{DraftAccess, STEP};
use crate::kv::command::KeyRange;

pub(super) const COMMANDS: &[Command] = &[
    // Without options, it does not trim.
    write("xadd", -5, WRITE, add).bound(WorkBound::ArgumentsIf(|it| it == Some(b"*"))),
    shrink("xdel", -3, WRITE, delete).quick(),
    shrink("xtrim", -4, WRITE, trim),
    write("xsetid", -3, WRITE, set_id),
    read("xlen", 2, READ, |db, args| Ok(db.open(args.word()?, Kind::Stream)?.length.into()))
        .quick(),
    read("xrange", -4, READ, |db, args| range(db, args, false)),
    read("xrevrange", -4, READ, |db, args| range(db, args, true)),
    read("xread", -4, Keys(&[(Streams, Read)]), follow),
];

/// The prefix of the streams that the port serves from the log, in every database.
pub const TOPIC_PREFIX: &[u8] = b"zmesh:";

/// Maximum entries that one approximate trim removes by default.
const TRIMMED_MAX: usize = 10_000;
/// What a read returns of each stream below feature level 6.
const PAGE_BYTES: usize = 1 << 20;

/// A stream.
pub(super) struct RedisStream {
    pub(super) object: Object,
    pub(super) last: Id,
    pub(super) last_deleted: Id,
    /// The number of entries ever added.
    pub(super) added: u64,
}

impl RedisStream {
    pub(super) fn open(db: &mut Db<'_>, key: &Bytes) -> Answer<Self> {
        let object = db.open(key, Kind::Stream)?;
        let ids = db.draft.get(&object.element(&[b"i"])).unwrap_or_default();
        let [_, _, time, sequence, added] = numbers(ids);
        Ok(Self { object, last: Id::decode(ids), last_deleted: Id { time, sequence }, added })
    }

    pub(super) fn existing(db: &mut Db<'_>, key: &Bytes) -> Answer<Self> {
        db.find(key).ok_or(Error::NO_KEY).and_then(|_| Self::open(db, key))
    }

    pub(super) fn save(&self, db: &mut Db<'_>) {
        let Self { object, last, last_deleted: deleted, added } = self;
        db.draft.put(
            &object.element(&[b"i"]),
            &packed(&[last.time, last.sequence, deleted.time, deleted.sequence, *added], &[]),
        );
        db.save(object);
    }

    pub(super) fn extent(&self, db: &Db<'_>) -> StreamExtent {
        let Self { last, last_deleted, added, .. } = *self;
        let first = self.ids(db, &KeyRange::all(), false).next().unwrap_or_default();
        StreamExtent { first, last, last_deleted, length: self.object.length as u64, added }
    }

    fn key(&self, id: Id) -> Bytes {
        self.object.element(&[b"x", &id.encode()])
    }

    pub(super) fn has(&self, db: &Db<'_>, id: Id) -> bool {
        db.draft.has(&self.key(id))
    }

    pub(super) fn ids<'a, 'd>(
        &self,
        db: &'a Db<'d>,
        range: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = Id> + use<'a, 'd> {
        db.elements(self.object.element(&[b"x"]), range, is_reverse).map(|(id, _)| Id::decode(id))
    }

    /// The ids of the entries after `id` that a read returns. The first is included regardless of
    /// its size.
    pub(super) fn after(&self, db: &Db<'_>, id: Id, reading: &Reading<'_>) -> Vec<Id> {
        let bytes_max = match (db.draft.supports(Feature::ExactRedis), reading.group) {
            (false, _) => PAGE_BYTES,
            (true, None) => usize::MAX,
            // A consumer would repeat a refused read for ever. What it does not get stays for the next
            // read, as if another consumer had taken it.
            (true, Some(_)) => {
                let share = db.draft.store.limits.bytes_max / 8 / reading.keys.len().max(1) as u64;
                usize::try_from(share).unwrap_or(usize::MAX).max(PAGE_BYTES)
            }
        };
        let mut bytes = 0;
        let entries = db.elements(self.object.element(&[b"x"]), &id.later(), false);
        let entries = entries.take(reading.count).enumerate();
        let entries = entries.take_while(|(at, (_, fields))| {
            bytes += STEP + fields.len();
            *at == 0 || bytes <= bytes_max
        });
        entries.map(|(_, (id, _))| Id::decode(id)).collect()
    }

    /// The fields of an entry, alternating with their values.
    pub(super) fn fields(&self, db: &Db<'_>, id: Id) -> Option<Vec<Bytes>> {
        let fields = db
            .draft
            .get(&self.key(id))
            .and_then(|fields| batch::Words::read(&mut db.copy(fields)).ok());
        fields.filter(|fields| db.draft.spend(fields.len() * STEP))
    }

    /// An id with its fields, which are null if the entry was deleted.
    pub(super) fn entry(&self, db: &Db<'_>, id: Id) -> Reply {
        Reply::pair(id, self.fields(db, id).map_or(Reply::NullArray, Reply::array))
    }

    pub(super) fn entries(&self, db: &Db<'_>, ids: impl IntoIterator<Item = Id>) -> Reply {
        Reply::array(ids.into_iter().map(|id| self.entry(db, id)))
    }

    /// Adds an entry whose id is new.
    pub(super) fn put(&mut self, db: &mut Db<'_>, id: Id, fields: &[Bytes]) {
        let mut value = BytesMut::new();
        batch::put_words(&mut value, fields);
        db.draft.put(&self.key(id), &value);
        self.object.length += 1;
    }

    fn remove(&mut self, db: &mut Db<'_>, id: Id) -> bool {
        db.draft.remove(&self.key(id)).then(|| self.object.shrink(1)).is_some()
    }

    /// Parses or generates the id for `XADD`.
    fn next_id(&self, word: &[u8], now: u64) -> Answer<Id> {
        let least = self
            .last
            .plus(1)
            .ok_or("ERR The stream has exhausted the last possible ID, unable to add more items")?;
        let id = match word {
            b"*" => least.max(Id { time: now, sequence: 0 }),
            [time @ .., b'-', b'*'] => {
                Id::parse(time).map(|id| if id.time == least.time { least } else { id })?
            }
            id => Some(Id::parse(id)?)
                .filter(|id| *id > Id::MIN)
                .ok_or("ERR The ID specified in XADD must be greater than 0-0")?,
        };
        require(
            id >= least,
            "ERR The ID specified in XADD is equal or smaller than the target stream top item",
        )?;
        Ok(id)
    }
}

/// A trim request: removes entries before `least` while more than `length` remain, up to `limit`
/// entries.
struct StreamTrim {
    length: usize,
    least: Option<Id>,
    limit: usize,
}

impl StreamTrim {
    fn read(args: &mut Args<'_>) -> Answer<Option<Self>> {
        let Some(by) = args.option(&["MAXLEN", "MINID"]) else { return Ok(None) };
        let is_approximate = args.option(&["~", "="]) == Some("~");
        let (length, least) = match by {
            "MAXLEN" => (args.at_least(0, "ERR The MAXLEN argument must be >= 0.")?, None),
            _ => (0, Some(Id::parse(args.word()?)?)),
        };
        let limit = match (args.flag("LIMIT"), is_approximate) {
            (true, false) => {
                return Err(
                    "ERR syntax error, LIMIT cannot be used without the special ~ option".into()
                );
            }
            (true, true) => Some(args.count()?).filter(|limit| *limit > 0),
            (false, _) => is_approximate.then_some(TRIMMED_MAX),
        };
        Ok(Some(Self { length, least, limit: limit.unwrap_or(usize::MAX) }))
    }

    fn apply(&self, db: &mut Db<'_>, stream: &mut RedisStream) -> usize {
        let count = stream.object.length.saturating_sub(self.length).min(self.limit);
        let access = db.draft.access;
        if db.draft.supports(Feature::ExtendedRedis) {
            // `XADD` trims too, at any size.
            db.draft.access = DraftAccess::Shrinking;
        }
        let old = stream.ids(db, &KeyRange::all(), false).take(count);
        let old: Vec<Id> =
            old.take_while(|id| self.least.is_none_or(|least| *id < least)).collect();
        let removed = match old[..] {
            [first, .., last] if db.trims(old.len()) => {
                let [first, last] = [first, last].map(|id| [&b"x"[..], &id.encode()].concat());
                db.trim(&mut stream.object, &first, &last, old.len());
                old.len()
            }
            _ => old.into_iter().filter(|id| stream.remove(db, *id)).count(),
        };
        db.draft.access = access;
        removed
    }
}

fn add(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let must_exist = args.flag("NOMKSTREAM");
    let trim = StreamTrim::read(args)?;
    let must_exist = must_exist | args.flag("NOMKSTREAM");
    let id = args.word()?;
    let fields = args.pairs()?;
    let mut stream = RedisStream::open(db, key)?;
    stream.last = stream.next_id(id, db.reading.time.to_wall(db.now))?;
    stream.added = stream.added.saturating_add(1);
    if must_exist && db.find(key).is_none() {
        return Ok(Reply::Null);
    }
    stream.put(db, stream.last, fields.as_flattened());
    trim.map(|trim| trim.apply(db, &mut stream));
    stream.save(db);
    Ok(stream.last.into())
}

fn delete(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let mut stream = RedisStream::open(db, args.word()?)?;
    let mut deleted = 0_usize;
    for word in args.rest() {
        let id = Id::parse(word)?;
        if stream.remove(db, id) {
            stream.last_deleted = stream.last_deleted.max(id);
            deleted += 1;
        }
    }
    if deleted > 0 {
        stream.save(db);
    }
    Ok(deleted.into())
}

fn trim(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let mut stream = RedisStream::open(db, args.word()?)?;
    let trim = StreamTrim::read(args)?.ok_or(Error::SYNTAX)?;
    args.end()?;
    let trimmed = trim.apply(db, &mut stream);
    if trimmed > 0 {
        stream.save(db);
    }
    Ok(trimmed.into())
}

fn set_id(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let last = Id::parse(args.word()?)?;
    let mut added = None;
    let mut deleted = None;
    while let Some(name) = args.option(&["ENTRIESADDED", "MAXDELETEDID"]) {
        match name {
            "ENTRIESADDED" => {
                added = Some(args.at_least(0, "ERR entries_added must be positive")? as u64)
            }
            _ => deleted = Some(Id::parse(args.word()?)?),
        }
    }
    args.end()?;
    let stream = RedisStream::existing(db, key)?;
    let top =
        stream.ids(db, &KeyRange::all(), true).next().max(deleted).max(Some(stream.last_deleted));
    require(
        Some(last) >= top,
        "ERR The ID specified in XSETID is smaller than the target stream top item",
    )?;
    let added = added.unwrap_or(stream.added);
    let last_deleted = deleted.unwrap_or(stream.last_deleted);
    require(added >= stream.object.length as u64, "ERR entries_added is smaller than the stream")?;
    RedisStream { last, added, last_deleted, ..stream }.save(db);
    Ok(OK)
}

fn range(db: &mut Db<'_>, args: &mut Args<'_>, is_reverse: bool) -> Answer {
    let stream = RedisStream::open(db, args.word()?)?;
    let (first, last, count) = interval(args, is_reverse)?;
    Ok(stream.entries(db, stream.ids(db, &first.to(last), is_reverse).take(count)))
}

fn follow(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let reading = Reading::read(args)?;
    // Resolve `$` now, so that a retry starts at the same id.
    let mut found = Vec::new();
    let mut again = args.all[..args.all.len() - reading.ids.len()].to_vec();
    for (key, id) in reading.keys.iter().zip(reading.ids) {
        let stream = RedisStream::open(db, key)?;
        let after = match &id[..] {
            b"$" => stream.last,
            b"+" => stream
                .ids(db, &KeyRange::all(), true)
                .next()
                .and_then(|id| id.plus(-1))
                .unwrap_or(stream.last),
            id => Id::parse(id)?,
        };
        again.push(after.text());
        let ids = stream.after(db, after, &reading);
        if !ids.is_empty() {
            found.push((key.into(), stream.entries(db, ids)));
        }
    }
    Ok(found_or_wait(db, &reading, found, &again))
}

/// Replies to a read, blocking the client if nothing was found and it has a timeout.
pub(super) fn found_or_wait(
    db: &mut Db<'_>,
    reading: &Reading<'_>,
    found: Vec<(Reply, Reply)>,
    again: &[Bytes],
) -> Reply {
    if !found.is_empty() {
        return Reply::Streams(found);
    }
    reading.timeout.inspect(|millis| db.block(*millis, reading.keys, again));
    Reply::NullArray
}

/// Refuses to give a stream the name of a topic, because no stream command could reach it.
pub(super) fn admit_name(db: &Db<'_>, kind: Kind, key: &[u8]) -> Answer<()> {
    require(
        !(db.draft.supports(Feature::ExtendedRedis)
            && kind == Kind::Stream
            && key.starts_with(TOPIC_PREFIX)),
        "ERR the stream zmesh:NAME is the topic NAME: choose another name (nothing was changed)",
    )
}
