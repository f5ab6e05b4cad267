//! The keyspace notifications of Redis commands, and the commands for their setting.
//!
//! An event has the name of its command, unless this module names another.
//!
//! Pure.

use bytes::Bytes;

use super::super::args::{Args, float};
use super::super::db::Db;
use super::super::reply::{Answer, Error, OK};
use super::command::{Command, consume, read};
use crate::draft::{Draft, KeyChange};
use crate::notifications::{Flags, GENERIC, NEW};
use crate::rows::layout::{NOTIFICATIONS, NOTIFIED};

pub(super) const COMMANDS: &[Command] = &[
    read("_notify.get", 1, |db, _| Ok(db.draft.index.notified.to_string().into())).extended(),
    consume("_notify.set", 2, configure).extended(),
];

const DELETED: (Flags, &str) = (GENERIC, "del");
/// The events of the subcommands of `XGROUP`.
const OF_XGROUP: [&str; 5] = [
    "xgroup-create",
    "xgroup-createconsumer",
    "xgroup-delconsumer",
    "xgroup-destroy",
    "xgroup-setid",
];

fn configure(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let flags = Flags::parse(args.word()?).ok_or(Error::SYNTAX)?;
    if flags == Flags::default() {
        db.draft.remove(NOTIFIED);
    } else if flags != db.draft.index.notified {
        db.draft.put(NOTIFIED, flags.to_string().as_bytes());
    }
    if !flags.is_on() {
        db.remove_all(NOTIFICATIONS.into(), usize::MAX);
    }
    Ok(OK)
}

/// Reports what the command `name` has changed since `mark`.
pub(in crate::redis) fn notify(
    draft: &mut Draft<'_>,
    mark: usize,
    name: &'static str,
    words: &[Bytes],
) {
    if !draft.is_notifying() || matches!(name, "flushall" | "flushdb" | "swapdb" | "pfcount") {
        return;
    }
    let mut changes = draft.key_changes(mark);
    let first = words.get(1).map(|key| draft.scoped(key.clone()));
    let transfer = transfer_events(name, words);
    // Redis reports a push before its pop, and otherwise the source first.
    let is_push_first = transfer.is_some_and(|[from, _]| from.ends_with("pop"));
    if transfer.is_some() {
        changes.sort_by_key(|change| (Some(&change.key) == first.as_ref()) == is_push_first);
    }
    for change in &changes {
        let key = &change.key;
        if change.before.is_none() {
            draft.notify_stored(NEW, "new", key);
        }
        let class = Flags::of_kind(change.after.or(change.before).unwrap_or_default().kind);
        let events = match transfer {
            Some([from, to]) if matches!(name, "move" | "rename" | "renamenx") => {
                vec![(GENERIC, if change.after.is_none() { from } else { to })]
            }
            Some([from, to]) => {
                let is_source = Some(key) == first.as_ref();
                let is_target = !is_source || words[1] == words[2];
                let is_gone = change.after.is_none();
                let all =
                    [(is_target, (class, to)), (is_source, (class, from)), (is_gone, DELETED)];
                all.into_iter().filter_map(|(holds, event)| holds.then_some(event)).collect()
            }
            None => events(class, event_name(name, words), change),
        };
        events.into_iter().for_each(|(class, event)| draft.notify_stored(class, event, key));
    }
}

/// The events of one key, for a command whose event is `name`.
fn events(class: Flags, name: &'static str, change: &KeyChange) -> Vec<(Flags, &'static str)> {
    let is_generic = matches!(name, "copy_to" | "del" | "expire" | "getex" | "persist" | "restore");
    let Some(after) = change.after else {
        let is_replaced = is_generic || name == "set" || name.ends_with("store");
        return if is_replaced { vec![DELETED] } else { vec![(class, name), DELETED] };
    };
    let was_trimmed = || change.before.map_or(0, |before| before.length) >= after.length;
    match name {
        "getex" => Vec::from_iter(change.expiry_event().map(|event| (GENERIC, event))),
        "set" if change.expiry_event() == Some("expire") => {
            vec![(class, name), (GENERIC, "expire")]
        }
        "xadd" if was_trimmed() => vec![(class, name), (class, "xtrim")],
        _ => vec![(if is_generic { GENERIC } else { class }, name)],
    }
}

/// The events of the source and of the target, for a command that moves something.
fn transfer_events(name: &str, words: &[Bytes]) -> Option<[&'static str; 2]> {
    let side = |at: usize, [left, right]: [&'static str; 2]| {
        if words[at].eq_ignore_ascii_case(b"LEFT") { left } else { right }
    };
    match name {
        "blmove" | "lmove" => Some([side(3, ["lpop", "rpop"]), side(4, ["lpush", "rpush"])]),
        "brpoplpush" | "rpoplpush" => Some(["rpop", "lpush"]),
        "move" => Some(["move_from", "move_to"]),
        "rename" | "renamenx" => Some(["rename_from", "rename_to"]),
        "smove" => Some(["srem", "sadd"]),
        _ => None,
    }
}

fn event_name(name: &'static str, words: &[Bytes]) -> &'static str {
    let is = |word: &Bytes, keyword: &str| word.eq_ignore_ascii_case(keyword.as_bytes());
    // The side is the last word, or precedes `COUNT count`.
    let ends_with = |side: &str| {
        let has_count = words.len() > 4 && is(&words[words.len() - 2], "COUNT");
        let is_count = has_count && words[words.len() - 1].iter().all(u8::is_ascii_digit);
        is(&words[words.len() - if is_count { 3 } else { 1 }], side)
    };
    match name {
        "bitfield" => "setbit",
        "bitop" | "getset" | "mset" | "msetex" | "msetnx" | "psetex" | "setex" | "setnx" => "set",
        "blmpop" | "lmpop" if ends_with("LEFT") => "lpop",
        "blmpop" | "brpop" | "lmpop" => "rpop",
        "blpop" => "lpop",
        "bzmpop" | "zmpop" if ends_with("MIN") => "zpopmin",
        "bzmpop" | "bzpopmax" | "zmpop" => "zpopmax",
        "bzpopmin" => "zpopmin",
        "copy" => "copy_to",
        "decr" | "decrby" | "incr" => "incrby",
        "expireat" | "pexpire" | "pexpireat" => "expire",
        "getdel" | "unlink" => "del",
        "hgetdel" => "hdel",
        "hmset" | "hsetnx" => "hset",
        "lpushx" => "lpush",
        "pfmerge" => "pfadd",
        "rpushx" => "rpush",
        "sort" => "sortstore",
        "xgroup" => {
            let is_named = |event: &&str| is(&words[1], &event["xgroup-".len()..]);
            OF_XGROUP.into_iter().find(is_named).unwrap_or(name)
        }
        "zadd" if options(words).any(|word| is(word, "INCR")) => "zincr",
        "zincrby" => "zincr",
        _ => name,
    }
}

/// The words of `ZADD` between its key and its first score.
fn options(words: &[Bytes]) -> impl Iterator<Item = &Bytes> {
    words.iter().skip(2).take_while(|word| float(word).is_err())
}
