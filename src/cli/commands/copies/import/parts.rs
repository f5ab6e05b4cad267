//! Shell: Copies a key that is too large for one command.
//!
//! It is built under a temporary name, and renamed when it is complete. The temporary key expires if
//! the import is killed.

use std::collections::BTreeMap;

use redis::{Cmd, FromRedisValue, Value};

use super::pages::{self, id_of, id_text};
use super::server::{KeyError, RedisServer, SourceKey, items, words_of};

/// The size of the commands that are sent at a time, and the most elements in one.
const PART_BYTES: usize = 512 << 10;
const PART_ELEMENTS: usize = 1_000;
/// For how many seconds the temporary key outlasts its last part.
const TEMPORARY_TTL: &str = "600";
/// The start of the key's name that the temporary one has, so that the same access rules apply.
const NAME_BYTES_KEPT: usize = 1_024;
/// The start of the names that are topics in the target.
const TOPIC_PREFIX: &[u8] = b"zmesh:";

/// Copies a key. Returns false if the target has it, and it must not be replaced.
pub(super) fn copy(
    source: &mut RedisServer,
    target: &mut RedisServer,
    key: &SourceKey,
    replaces: bool,
) -> Result<bool, KeyError> {
    let exists = target.ask(key.command("EXISTS", &[]))? != Value::Int(0);
    if exists && !replaces {
        return Ok(false);
    }
    let kept = if key.name.starts_with(TOPIC_PREFIX) { 0 } else { NAME_BYTES_KEPT };
    let suffix = format!(":importing:{:016x}", uuid::Uuid::new_v4().as_u64_pair().1);
    let name = key.name.iter().copied().take(kept).chain(suffix.bytes()).collect();
    let temporary = SourceKey { name, kind: key.kind.clone(), bytes: 0 };
    let commands = commands(source, key, &temporary)?;
    let mut built = build(target, &temporary, &commands);
    if exists && matches!(&built, Err(KeyError::Refused(error)) if error.starts_with("OOM")) {
        // The store cannot hold both versions.
        target.ask_all([temporary.command("DEL", &[]), key.command("DEL", &[])])?;
        built = build(target, &temporary, &commands);
    }
    let renamed = built.and_then(|()| {
        let ttl = i64::from_redis_value(source.ask(key.command("PTTL", &[]))?).unwrap_or(-1);
        let expiry = match ttl {
            -1 => temporary.command("PERSIST", &[]),
            _ => temporary.command("PEXPIRE", &[&ttl.max(1).to_string()]),
        };
        let mut rename = temporary.command(if replaces { "RENAME" } else { "RENAMENX" }, &[]);
        rename.arg(&key.name);
        Ok(target.ask_all([expiry, rename])?.pop() != Some(Value::Int(0)))
    });
    if !matches!(renamed, Ok(true)) {
        // The port closes the connection after a command that is too large.
        target.reconnect()?;
        target.pipeline([temporary.command("DEL", &[])])?;
    }
    renamed
}

fn build(target: &mut RedisServer, key: &SourceKey, commands: &[Cmd]) -> Result<(), KeyError> {
    for part in in_parts(commands, |command| command.get_packed_command().len()) {
        target.ask_all(part.iter().cloned().chain([key.command("EXPIRE", &[TEMPORARY_TTL])]))?;
    }
    Ok(())
}

/// Reads `key`, and returns the commands that build it as `to`.
fn commands(
    source: &mut RedisServer,
    key: &SourceKey,
    to: &SourceKey,
) -> Result<Vec<Cmd>, KeyError> {
    let elements = pages::elements(source, key)?;
    let (name, width) = match key.kind.as_str() {
        "hash" => ("HSET", 2),
        "list" => ("RPUSH", 1),
        "set" => ("SADD", 1),
        "stream" => return stream(source, key, elements, to),
        "zset" => ("ZADD", 2),
        _ => {
            let text = words_of(Value::Array(elements)).concat();
            return Ok(text.chunks(PART_BYTES).map(|it| with(to, "APPEND", &[it])).collect());
        }
    };
    let mut words = words_of(Value::Array(elements));
    if name == "ZADD" {
        words.chunks_mut(2).for_each(<[_]>::reverse);
    }
    let elements = Vec::from_iter(words.chunks(width));
    let parts = in_parts(&elements, |element| element.iter().map(Vec::len).sum());
    Ok(parts.into_iter().map(|part| with(to, name, &part.concat())).collect())
}

/// The commands that build a stream with these entries, and with the consumer groups of `key`.
fn stream(
    source: &mut RedisServer,
    key: &SourceKey,
    entries: Vec<Value>,
    to: &SourceKey,
) -> Result<Vec<Cmd>, KeyError> {
    let add = |entry: Value| Some((id_of(&entry)?, with(to, "XADD", &words_of(entry))));
    let mut entries = BTreeMap::from_iter(entries.into_iter().filter_map(add));
    let mut groups = Vec::new();
    let mut deletions = Vec::new();
    for group in items(source.ask(key.command("XINFO GROUPS", &[]))?) {
        let name = field(&group, "name").unwrap_or_default();
        let last = field(&group, "last-delivered-id").unwrap_or_default();
        let mut create = with(to, "XGROUP CREATE", &[&name[..], &last, b"MKSTREAM"]);
        create.arg(field(&group, "entries-read").map(|count| ("ENTRIESREAD", count)));
        groups.push(create);
        for consumer in items(source.ask(with(key, "XINFO CONSUMERS", &[&name]))?) {
            let consumer = field(&consumer, "name").unwrap_or_default();
            groups.push(with(to, "XGROUP CREATECONSUMER", &[&name, &consumer]));
        }
        for entry in pages::pending(source, key, &name)? {
            let (Some(id), [_, consumer, idle, count]) = (id_of(&entry), &words_of(entry)[..])
            else {
                continue;
            };
            let text = id_text(id);
            // Only an entry that exists can be claimed.
            entries.entry(id).or_insert_with(|| {
                deletions.push(to.command("XDEL", &[&text]));
                to.command("XADD", &[&text, "deleted", ""])
            });
            let mut claim = with(to, "XCLAIM", &[&name, consumer]);
            claim.arg(0).arg(text).arg("IDLE").arg(idle).arg("RETRYCOUNT").arg(count);
            claim.arg("FORCE").arg("JUSTID");
            groups.push(claim);
        }
    }
    let info = source.ask(key.command("XINFO STREAM", &[]))?;
    let mut ids = to.command("XSETID", &[]);
    ids.arg(field(&info, "last-generated-id"));
    ids.arg(field(&info, "entries-added").map(|count| ("ENTRIESADDED", count)));
    ids.arg(field(&info, "max-deleted-entry-id").map(|id| ("MAXDELETEDID", id)));
    Ok(entries.into_values().chain(groups).chain(deletions).chain([ids]).collect())
}

/// A field of a reply of `XINFO`, unless it is missing or null.
fn field(reply: &Value, name: &str) -> Option<Vec<u8>> {
    let is_it = |it: &Value| matches!(it, Value::BulkString(it) if it == name.as_bytes());
    let [_, value] = reply.as_sequence()?.as_chunks().0.iter().find(|[it, _]| is_it(it))?;
    words_of(value.clone()).pop().filter(|_| *value != Value::Nil)
}

fn with(key: &SourceKey, name: &str, words: &[impl AsRef<[u8]>]) -> Cmd {
    let mut command = key.command(name, &[]);
    for word in words {
        command.arg(word.as_ref());
    }
    command
}

/// Splits items into parts that are small, or have only one item.
fn in_parts<T>(mut rest: &[T], size: impl Fn(&T) -> usize) -> Vec<&[T]> {
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let mut bytes = 0;
        let fitting = rest.iter().take(PART_ELEMENTS).take_while(|item| {
            bytes += size(item);
            bytes <= PART_BYTES
        });
        let (part, later) = rest.split_at(fitting.count().max(1));
        parts.push(part);
        rest = later;
    }
    parts
}
