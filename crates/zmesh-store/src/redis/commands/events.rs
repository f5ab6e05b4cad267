//! The keyspace notifications of Redis commands, and the commands for their setting.
//!
//! Pure.

use bytes::Bytes;

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::{Answer, Error, OK};
use super::command::{Command, EventRule, consume, read};
use super::needs::{ADMINISTRATOR, NOTHING};
use crate::draft::{Draft, KeyChange};
use crate::notifications::{Flags, GENERIC, NEW};
use crate::rows::layout::{NOTIFICATIONS, NOTIFIED};

pub(super) const COMMANDS: &[Command] = &[
    read("_notify.get", 1, NOTHING, |db, _| Ok(db.draft.index.notified.to_string().into()))
        .extended(),
    consume("_notify.set", 2, ADMINISTRATOR, configure).extended(),
];

/// The class of an event, and its name.
type Event = (Flags, &'static str);

const DELETED: Event = (GENERIC, "del");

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

/// Reports what a command has changed since `mark`.
pub(in crate::redis) fn notify(
    draft: &mut Draft<'_>,
    mark: usize,
    events: EventRule,
    words: &[Bytes],
) {
    if !draft.is_notifying() || matches!(events, EventRule::None) {
        return;
    }
    let mut changes = draft.key_changes(mark);
    let source = words.get(1).map(|key| draft.scoped(key.clone()));
    let is_source = |change: &KeyChange| Some(&change.key) == source.as_ref();
    // Redis reports a push before its pop, and otherwise the source first.
    if let EventRule::Transfer(names) = events
        && names(words)[0].ends_with("pop")
    {
        changes.sort_by_key(is_source);
    } else if matches!(events, EventRule::Rename(_) | EventRule::Transfer(_)) {
        changes.sort_by_key(|change| !is_source(change));
    }
    for change in &changes {
        if change.before.is_none() {
            draft.notify_stored(NEW, "new", &change.key);
        }
        for (class, name) in of_key(events, words, change, is_source(change)) {
            draft.notify_stored(class, name, &change.key);
        }
    }
}

/// The events of one key that a command has changed.
fn of_key(events: EventRule, words: &[Bytes], change: &KeyChange, is_source: bool) -> Vec<Event> {
    let class = Flags::of_kind(change.after.or(change.before).unwrap_or_default().kind);
    let is_gone = change.after.is_none();
    match events {
        EventRule::Chosen(name) => of_type(class, name(words), change),
        EventRule::Expiry | EventRule::Generic(_) if is_gone => vec![DELETED],
        EventRule::Expiry => Vec::from_iter(change.expiry_event().map(|name| (GENERIC, name))),
        EventRule::Generic(name) => vec![(GENERIC, name)],
        EventRule::None => Vec::new(),
        EventRule::Rename([from, to]) => vec![(GENERIC, if is_gone { from } else { to })],
        EventRule::Transfer(names) => {
            let [from, to] = names(words);
            let is_target = !is_source || words[1] == words[2];
            let all = [(is_target, (class, to)), (is_source, (class, from)), (is_gone, DELETED)];
            all.into_iter().filter_map(|(holds, event)| holds.then_some(event)).collect()
        }
        EventRule::Typed(name) => of_type(class, name, change),
    }
}

/// An event in the class of a data type, with the events that it implies.
fn of_type(class: Flags, name: &'static str, change: &KeyChange) -> Vec<Event> {
    let Some(after) = change.after else {
        let is_replaced = name == "set" || name.ends_with("store");
        return if is_replaced { vec![DELETED] } else { vec![(class, name), DELETED] };
    };
    let was_trimmed = || change.before.map_or(0, |before| before.length) >= after.length;
    match name {
        "set" if change.expiry_event() == Some("expire") => {
            vec![(class, name), (GENERIC, "expire")]
        }
        "xadd" if was_trimmed() => vec![(class, name), (class, "xtrim")],
        _ => vec![(class, name)],
    }
}
