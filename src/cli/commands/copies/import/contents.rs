//! Shell: Compares keys in two servers, apart from what Redis leaves open, such as the order of a set.

use redis::{Cmd, FromRedisValue, Value};

use super::pages;
use super::server::{self, KeyError, RedisServer, SourceKey, items, words_of};
use crate::cli::output::failure::Failure;

/// By how much two TTLs may differ, in milliseconds, since a key takes time to arrive.
const TTL_TOLERANCE: u64 = 60_000;
/// The size up to which a key is read in one reply.
const WHOLE_BYTES_MAX: u64 = 1 << 20;
/// What `PTTL` returns for a missing key.
const MISSING: i64 = -2;
/// The fields of a stream and of its consumer groups that depend on neither the time nor the version.
const STREAM_FIELDS: [&str; 4] = ["consumers", "last-delivered-id", "last-generated-id", "name"];

/// The result for one key.
pub(super) struct ImportedKey {
    pub(super) is_in_target: bool,
    /// Whether it is in neither server any more, or about to leave the one that still has it.
    pub(super) has_expired: bool,
    pub(super) difference: Option<String>,
}

/// A key's TTL, and its elements in a canonical form.
type KeyContents = (i64, Result<Vec<Vec<Vec<u8>>>, String>);

pub(super) fn compare(
    source: &mut RedisServer,
    target: &mut RedisServer,
    keys: &[SourceKey],
) -> Result<Vec<ImportedKey>, Failure> {
    let both = read(source, keys)?.into_iter().zip(read(target, keys)?);
    let compare = |((ttl, contents), (copied_ttl, copied)): (KeyContents, KeyContents)| {
        let least = ttl.min(copied_ttl);
        let most = ttl.max(copied_ttl);
        let difference = match (contents, copied) {
            _ if copied_ttl == MISSING => Some("missing in the target".to_owned()),
            _ if ttl == MISSING => Some("deleted in the source meanwhile".to_owned()),
            (Err(error), _) => Some(format!("the source returns {error}")),
            (_, Err(error)) => Some(format!("the target returns {error}")),
            (contents, copied) if contents != copied => Some("the contents differ".to_owned()),
            _ if least < 0 && most >= 0 || ttl.abs_diff(copied_ttl) > TTL_TOLERANCE => {
                Some(format!("PTTL is {ttl} in the source, and {copied_ttl} in the target"))
            }
            _ => None,
        };
        // The target's copy expires later, but it is also read later.
        let is_brief = |ttl: i64, limit: u64| u64::try_from(ttl).is_ok_and(|it| it <= limit);
        let has_expired = ttl == MISSING
            && (copied_ttl == MISSING || is_brief(copied_ttl, TTL_TOLERANCE))
            || copied_ttl == MISSING && is_brief(ttl, TTL_TOLERANCE / 10);
        ImportedKey { is_in_target: copied_ttl != MISSING, has_expired, difference }
    };
    Ok(both.map(compare).collect())
}

fn read(server: &mut RedisServer, keys: &[SourceKey]) -> Result<Vec<KeyContents>, Failure> {
    let reads =
        keys.iter().flat_map(|key| whole(key).into_iter().chain([key.command("PTTL", &[])]));
    let mut replies = server.pipeline(reads)?.into_iter();
    let mut all = Vec::new();
    for key in keys {
        // The size is only an estimate, so a reply may still be refused.
        let reply =
            whole(key).and_then(|_| replies.next()).filter(|it| server::error(it).is_none());
        let mut ttl = replies.next();
        let is_paged = reply.is_none();
        let contents = match contents(server, key, reply) {
            Err(KeyError::Failed(failure)) => return Err(failure),
            Err(KeyError::Refused(error)) => Err(error),
            Ok(contents) => Ok(contents),
        };
        // The TTL is read last, because it shows whether the key has expired meanwhile.
        if is_paged {
            ttl = server.pipeline([key.command("PTTL", &[])])?.pop();
        }
        all.push((ttl.and_then(|ttl| i64::from_redis_value(ttl).ok()).unwrap_or(-1), contents));
    }
    Ok(all)
}

/// The command that reads a key in one reply, if the key is small and no stream.
fn whole(key: &SourceKey) -> Option<Cmd> {
    let (name, rest): (_, &[&str]) = match key.kind.as_str() {
        "hash" => ("HGETALL", &[]),
        "list" => ("LRANGE", &["0", "-1"]),
        "set" => ("SMEMBERS", &[]),
        "stream" => return None,
        "zset" => ("ZRANGE", &["0", "-1", "WITHSCORES"]),
        _ => ("GET", &[]),
    };
    (key.bytes <= WHOLE_BYTES_MAX).then(|| key.command(name, rest))
}

/// The canonical form of a key, which is read in pages unless there is a `reply` with all of it.
fn contents(
    server: &mut RedisServer,
    key: &SourceKey,
    reply: Option<Value>,
) -> Result<Vec<Vec<Vec<u8>>>, KeyError> {
    let replies = reply.map_or_else(|| pages::elements(server, key), |reply| Ok(vec![reply]))?;
    let mut elements = canonical(&key.kind, replies);
    if key.kind == "stream" {
        elements.extend(stream_state(server, key)?);
    }
    Ok(elements)
}

fn canonical(kind: &str, replies: Vec<Value>) -> Vec<Vec<Vec<u8>>> {
    let words = words_of(Value::Array(replies));
    let width = if matches!(kind, "hash" | "zset") { 2 } else { 1 };
    let mut elements = Vec::from_iter(words.chunks(width).map(<[_]>::to_vec));
    if matches!(kind, "hash" | "set" | "zset") {
        elements.sort_unstable();
        elements.dedup();
    }
    for score in elements.iter_mut().filter(|_| kind == "zset").filter_map(|it| it.get_mut(1)) {
        // Servers print a number with different digits, and the addition turns -0 into 0.
        if let Ok(number) = String::from_utf8_lossy(score).parse::<f64>() {
            *score = (number + 0.0).to_le_bytes().to_vec();
        }
    }
    elements
}

/// The last id of a stream, its consumer groups and their pending entries.
fn stream_state(server: &mut RedisServer, key: &SourceKey) -> Result<Vec<Vec<Vec<u8>>>, KeyError> {
    let mut descriptions =
        server.ask_all(["XINFO STREAM", "XINFO GROUPS"].map(|it| key.command(it, &[])))?;
    let groups = descriptions.pop().map(items).unwrap_or_default();
    let fields = Vec::from_iter(descriptions.into_iter().chain(groups).flat_map(items));
    let mut state = Vec::from_iter(fields.chunks(2).map(|it| words_of(Value::Array(it.to_vec()))));
    state.retain(|it| it.len() == 2 && STREAM_FIELDS.iter().any(|name| name.as_bytes() == it[0]));
    let names = Vec::from_iter(state.iter().filter(|it| it[0] == b"name").map(|it| it[1].clone()));
    for group in names {
        for entry in pages::pending(server, key, &group)? {
            // Its third field is the time since its delivery.
            let fields = words_of(entry).into_iter().enumerate().filter(|(at, _)| *at != 2);
            state.push(fields.map(|(_, field)| field).collect());
        }
    }
    Ok(state)
}
