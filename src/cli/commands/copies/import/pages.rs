//! Shell: Reads a collection in pages, because a server limits the size of a reply.

use redis::{Cmd, FromRedisValue, Value};

use super::server::{KeyError, RedisServer, SourceKey, items, words_of};

/// A page grows while it is smaller than this, up to a number of elements.
const PAGE_BYTES: usize = 512 << 10;
const PAGE_ELEMENTS: usize = 4_096;

/// How a command continues after a page.
#[derive(Clone, Copy)]
enum PageStep {
    Cursor,
    /// With the next id of a stream, and these words before the count.
    Id(&'static [&'static str]),
    Index,
}

/// The elements of a key, as the command that reads all of them returns them. Those of a hash, a set
/// or a sorted set are in any order, and may repeat.
pub(super) fn elements(server: &mut RedisServer, key: &SourceKey) -> Result<Vec<Value>, KeyError> {
    let (name, paging) = match key.kind.as_str() {
        "hash" => ("HSCAN", PageStep::Cursor),
        "list" => ("LRANGE", PageStep::Index),
        "set" => ("SSCAN", PageStep::Cursor),
        "stream" => ("XRANGE", PageStep::Id(&["+", "COUNT"])),
        "zset" => ("ZSCAN", PageStep::Cursor),
        _ => return Ok(vec![server.ask(key.command("GET", &[]))?]),
    };
    read(server, &key.command(name, &[]), paging)
}

/// The pending entries of a consumer group: each has an id, a consumer, an idle time and a count.
pub(super) fn pending(
    server: &mut RedisServer,
    key: &SourceKey,
    group: &[u8],
) -> Result<Vec<Value>, KeyError> {
    let mut command = key.command("XPENDING", &[]);
    command.arg(group);
    read(server, &command, PageStep::Id(&["+"]))
}

/// The id with which a stream's entry begins, as one number.
pub(super) fn id_of(entry: &Value) -> Option<u128> {
    let id = String::from_redis_value_ref(entry.as_sequence()?.first()?).ok()?;
    let (time, sequence) = id.split_once('-')?;
    Some(u128::from(time.parse::<u64>().ok()?) << 64 | u128::from(sequence.parse::<u64>().ok()?))
}

pub(super) fn id_text(id: u128) -> String {
    format!("{}-{}", id >> 64, id & u128::from(u64::MAX))
}

fn read(server: &mut RedisServer, start: &Cmd, paging: PageStep) -> Result<Vec<Value>, KeyError> {
    let mut all = Vec::new();
    let mut position = Some(0_u128);
    let mut count = 16_usize;
    while let Some(at) = position {
        let mut command = start.clone();
        match paging {
            PageStep::Cursor => command.arg(at.to_string()).arg("COUNT").arg(count),
            PageStep::Id(words) => command.arg(id_text(at)).arg(words).arg(count),
            PageStep::Index => command.arg(all.len()).arg(all.len() + count - 1),
        };
        let mut page = match server.ask(command) {
            Err(KeyError::Refused(_)) if count > 1 => {
                count = count.div_ceil(16);
                continue;
            }
            reply => items(reply?),
        };
        position = match paging {
            PageStep::Cursor => {
                let cursor = page.first().and_then(|it| u64::from_redis_value_ref(it).ok());
                page = page.pop().map(items).unwrap_or_default();
                cursor.filter(|cursor| *cursor > 0).map(u128::from)
            }
            PageStep::Id(_) => page.last().and_then(id_of).and_then(|id| id.checked_add(1)),
            PageStep::Index => (!page.is_empty()).then_some(0),
        };
        let bytes: usize = page.iter().cloned().flat_map(words_of).map(|word| word.len()).sum();
        count = if bytes < PAGE_BYTES { PAGE_ELEMENTS.min(2 * count) } else { count.div_ceil(2) };
        all.append(&mut page);
    }
    Ok(all)
}
