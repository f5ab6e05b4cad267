//! `XINFO`, which describes a stream, its consumer groups and their consumers.
//!
//! Pure.

use zmesh_base::feature::Feature;

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::{Answer, Reply};
use super::command::{Command, read};
use super::groups::{PendingEntry, StreamGroup, help};
use super::needs::{Keys, Read, Second};
use super::stream_id::{Id, numbers};
use super::streams::RedisStream;
use crate::kv::command::KeyRange;

pub(super) const COMMANDS: &[Command] = &[read("xinfo", -2, Keys(&[(Second, Read)]), info)];

/// The lag of an uncounted group is found by scanning up to this limit, and is unknown beyond it.
const LAG_MAX: usize = 50_000;
/// The default length of each list in the reply of `XINFO STREAM FULL`.
const LISTED: usize = 10;
const USAGE: &[&str] = &[
    "XINFO CONSUMERS <key> <group>",
    "XINFO GROUPS <key>",
    "XINFO STREAM <key> [FULL [COUNT <count>]]",
];

type InfoField = (&'static str, Reply);

fn info(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    if db.draft.supports(Feature::ExtendedRedis) && args.flag("HELP") {
        return help(args, USAGE);
    }
    let about =
        args.option(&["STREAM", "GROUPS", "CONSUMERS"]).ok_or_else(|| args.unknown_subcommand())?;
    let key = args.word()?;
    let stream = RedisStream::existing(db, key)?;
    let names = StreamGroup::names(db, &stream);
    let groups = |db: &mut Db<'_>| -> Answer<Vec<StreamGroup>> {
        names.iter().map(|name| StreamGroup::existing(db, key, name)).collect()
    };
    let reply = match about {
        "STREAM" if db.draft.supports(Feature::ExtendedRedis) && args.flag("FULL") => {
            let count = match args.flag("COUNT").then(|| args.integer()).transpose()? {
                None | Some(..0) => LISTED,
                Some(0) => usize::MAX,
                Some(count) => count.try_into().unwrap_or(usize::MAX),
            };
            groups(db).map(|groups| list_stream(db, &stream, &groups, count))?
        }
        "STREAM" => describe_stream(db, &stream, names.len()),
        "GROUPS" => Reply::array(groups(db)?.iter().map(|group| describe_group(db, group))),
        _ => StreamGroup::existing(db, key, args.word()?)
            .map(|group| describe_consumers(db, &group))?,
    };
    args.end().map(|()| reply)
}

fn summary(stream: &RedisStream, first: Option<Id>) -> impl Iterator<Item = InfoField> + use<> {
    [
        ("length", stream.object.length.into()),
        // Clients expect these two fields, although there is no radix tree here.
        ("radix-tree-keys", Reply::Integer(0)),
        ("radix-tree-nodes", Reply::Integer(0)),
        ("last-generated-id", stream.last.into()),
        ("max-deleted-entry-id", stream.last_deleted.into()),
        ("entries-added", stream.added.into()),
        ("recorded-first-entry-id", first.unwrap_or_default().into()),
    ]
    .into_iter()
}

fn progress(db: &Db<'_>, group: &StreamGroup) -> [InfoField; 3] {
    let last = group.last(db).unwrap_or_default();
    let (read, lag) = if group.is_uncounted(db) {
        let lag = group.stream.ids(db, &last.later(), false).take(LAG_MAX).count();
        let lag = (lag < LAG_MAX).then_some(lag as u64);
        (lag.filter(|_| last > Id::MIN).map(|lag| group.stream.added.saturating_sub(lag)), lag)
    } else {
        let read = group.read(db);
        (read, group.stream.extent(db).lag(last, read))
    };
    [("last-delivered-id", last.into()), ("entries-read", read.into()), ("lag", lag.into())]
}

fn describe_stream(db: &Db<'_>, stream: &RedisStream, groups: usize) -> Reply {
    let [first, last] =
        [false, true].map(|is_last| stream.ids(db, &KeyRange::all(), is_last).next());
    Reply::map(summary(stream, first).chain([
        ("groups", groups.into()),
        ("first-entry", first.map(|id| stream.entry(db, id)).into()),
        ("last-entry", last.map(|id| stream.entry(db, id)).into()),
    ]))
}

fn describe_group(db: &Db<'_>, group: &StreamGroup) -> Reply {
    let counts = [
        ("name", (&group.name).into()),
        ("consumers", group.consumers(db).count().into()),
        ("pending", group.pending(db, &KeyRange::all()).count().into()),
    ];
    Reply::map(counts.into_iter().chain(progress(db, group)))
}

fn describe_consumers(db: &Db<'_>, group: &StreamGroup) -> Reply {
    let pending = group.pending_by_consumer(db);
    Reply::array(group.consumers(db).map(|(name, times)| {
        let [idle, inactive] = numbers(times).map(|time| match time {
            0 => Reply::Integer(-1),
            time => db.now.saturating_sub(time).into(),
        });
        let pending = pending.get(name).map_or(0, Vec::len).into();
        Reply::map([
            ("name", name.into()),
            ("pending", pending),
            ("idle", idle),
            ("inactive", inactive),
        ])
    }))
}

fn list_stream(db: &Db<'_>, stream: &RedisStream, groups: &[StreamGroup], count: usize) -> Reply {
    let ids = || stream.ids(db, &KeyRange::all(), false);
    Reply::map(summary(stream, ids().next()).chain([
        ("entries", stream.entries(db, ids().take(count))),
        ("groups", Reply::array(groups.iter().map(|group| list_group(db, group, count)))),
    ]))
}

fn list_group(db: &Db<'_>, group: &StreamGroup, count: usize) -> Reply {
    let wall = |time: u64| match time {
        0 => Reply::Integer(-1),
        time => db.reading.time.to_wall(time).into(),
    };
    let row = |it: &PendingEntry, consumer: Option<Reply>| {
        let cells = [Some(it.id.into()), consumer, Some(wall(it.time)), Some(it.deliveries.into())];
        Reply::array(cells.into_iter().flatten())
    };
    let all: Vec<PendingEntry> = group.pending(db, &KeyRange::all()).collect();
    let owned = group.pending_by_consumer(db);
    let consumers = group.consumers(db).map(|(name, times)| {
        let [seen, active] = numbers(times);
        let ids = owned.get(name).map_or(&[][..], Vec::as_slice);
        let pending = ids.iter().take(count).flat_map(|id| group.pending(db, &id.to(*id)));
        Reply::map([
            ("name", name.into()),
            ("seen-time", wall(seen)),
            ("active-time", wall(active)),
            ("pel-count", ids.len().into()),
            ("pending", Reply::array(pending.map(|it| row(&it, None)))),
        ])
    });
    let pending = all.iter().take(count).map(|it| row(it, Some((&it.consumer).into())));
    Reply::map([("name", (&group.name).into())].into_iter().chain(progress(db, group)).chain([
        ("pel-count", all.len().into()),
        ("pending", Reply::array(pending)),
        ("consumers", Reply::array(consumers)),
    ]))
}
