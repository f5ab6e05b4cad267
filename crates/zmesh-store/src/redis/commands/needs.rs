//! Which rights each Redis command needs.
//!
//! A command that returns or tests the value of a key reads it. Keys have the names that clients
//! use, in whichever database. A command that is not listed here is for administrators.
//!
//! Pure. Invariant: arguments that cannot be parsed here make the command fail before it uses a key.

use bytes::Bytes;
use zmesh_protocol::access::Verb::{self, Read, Write};

use super::super::args::Args;
use super::super::reply::Answer;
use super::stream_id::Reading;
use super::{find, sort};

/// One requirement of a command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Need<'a> {
    /// No rule can allow it.
    Administrator,
    Key(Verb, &'a [u8]),
    /// It finds keys by itself, and must find only those that may be read.
    Listing,
    /// All keys with this prefix.
    Prefix(Verb, &'a [u8]),
    /// It uses scripts, whose calls are checked as they are made. These are its declared keys.
    Script(&'a [Bytes]),
}

const READ: &[Verb] = &[Read];
const WRITE: &[Verb] = &[Write];
const BOTH: &[Verb] = &[Write, Read];

/// What a command needs. One that does not exist, or cannot be parsed, needs nothing.
pub(crate) fn needs(words: &[Bytes]) -> Vec<Need<'_>> {
    let Ok(command) = find(words) else { return Vec::new() };
    let args = &mut Args::new(words);
    match of_first_key(command.name) {
        Some(verbs) => each(verbs, words.get(1..2).unwrap_or_default()),
        None => of_several_keys(command.name, args).unwrap_or_default(),
    }
}

/// The verbs of a command whose only key is its first argument.
fn of_first_key(name: &str) -> Option<&'static [Verb]> {
    match name {
        "bitcount" | "bitfield_ro" | "bitpos" | "dump" | "expiretime" | "get" | "getbit"
        | "getrange" | "hexists" | "hget" | "hgetall" | "hkeys" | "hlen" | "hmget"
        | "hrandfield" | "hscan" | "hstrlen" | "hvals" | "lindex" | "llen" | "lpos" | "lrange"
        | "pexpiretime" | "pttl" | "scard" | "sismember" | "smembers" | "smismember"
        | "srandmember" | "sscan" | "strlen" | "substr" | "ttl" | "type" | "xlen" | "xpending"
        | "xrange" | "xrevrange" | "zcard" | "zcount" | "zlexcount" | "zmscore" | "zrandmember"
        | "zrange" | "zrangebylex" | "zrangebyscore" | "zrank" | "zrevrange" | "zrevrangebylex"
        | "zrevrangebyscore" | "zrevrank" | "zscan" | "zscore" => Some(READ),
        "append" | "expire" | "expireat" | "hdel" | "hmset" | "hset" | "linsert" | "lpush"
        | "lpushx" | "lrem" | "lset" | "ltrim" | "persist" | "pexpire" | "pexpireat" | "pfadd"
        | "psetex" | "restore" | "rpush" | "rpushx" | "sadd" | "setex" | "setrange" | "srem"
        | "xack" | "xadd" | "xdel" | "xsetid" | "xtrim" | "zrem" | "zremrangebylex"
        | "zremrangebyrank" | "zremrangebyscore" => Some(WRITE),
        "bitfield" | "decr" | "decrby" | "delifeq" | "getdel" | "getex" | "getset" | "hgetdel"
        | "hincrby" | "hincrbyfloat" | "hsetnx" | "incr" | "incrby" | "incrbyfloat" | "lpop"
        | "move" | "rpop" | "setbit" | "setnx" | "spop" | "xautoclaim" | "xclaim" | "zincrby"
        | "zpopmax" | "zpopmin" => Some(BOTH),
        _ => None,
    }
}

fn of_several_keys<'a>(name: &str, args: &mut Args<'a>) -> Answer<Vec<Need<'a>>> {
    let two = |first: Vec<Need<'a>>, second: Vec<Need<'a>>| [first, second].concat();
    Ok(match name {
        "_watch" | "exists" | "mget" | "pfcount" | "sdiff" | "sinter" | "sunion" | "touch" => {
            each(READ, args.rest())
        }
        "del" | "unlink" => each(WRITE, args.rest()),
        "lcs" => each(READ, args.words(2)?),
        "mset" => each(WRITE, args.rest().iter().step_by(2)),
        "msetnx" => each(BOTH, args.rest().iter().step_by(2)),
        "msetex" => {
            let count = args.count()?.saturating_mul(2);
            let keys = args.words(count)?.iter().step_by(2);
            each(reads_if(args.rest(), &["NX", "XX"]), keys)
        }
        "set" => {
            let key = &args.words(2)?[..1];
            each(reads_if(args.rest(), &["GET", "IFEQ", "IFNE", "NX", "XX"]), key)
        }
        "zadd" => {
            let key = args.words(1)?;
            each(reads_if(args.rest(), &["CH", "GT", "INCR", "LT", "NX", "XX"]), key)
        }
        "copy" => two(each(READ, args.words(1)?), each(WRITE, args.words(1)?)),
        "blmove" | "brpoplpush" | "lmove" | "rename" | "renamenx" | "rpoplpush" | "smove" => {
            two(each(BOTH, args.words(1)?), each(WRITE, args.words(1)?))
        }
        "pfmerge" => two(each(BOTH, args.words(1)?), each(READ, args.rest())),
        "sdiffstore" | "sinterstore" | "sunionstore" => {
            two(each(WRITE, args.words(1)?), each(READ, args.rest()))
        }
        "bitop" => two(each(WRITE, &args.words(2)?[1..]), each(READ, args.rest())),
        "zrangestore" => two(each(WRITE, args.words(1)?), each(READ, args.words(1)?)),
        "zdiffstore" | "zinterstore" | "zunionstore" => {
            two(each(WRITE, args.words(1)?), each(READ, args.keys()?))
        }
        "sintercard" | "zdiff" | "zinter" | "zintercard" | "zunion" => each(READ, args.keys()?),
        "blpop" | "brpop" | "bzpopmax" | "bzpopmin" => each(BOTH, args.words(args.len() - 1)?),
        "blmpop" | "bzmpop" => each(BOTH, args.word().and_then(|_| args.keys())?),
        "_lock.acquire"
        | "_lock.extend"
        | "_lock.release"
        | "_lock.release-or-gone"
        | "_lock.renew"
        | "lmpop"
        | "zmpop" => each(BOTH, args.keys()?),
        "memory" | "xinfo" => each(READ, &args.words(2)?[1..]),
        "xgroup" => each(WRITE, &args.words(2)?[1..]),
        "xread" => each(READ, Reading::read(args)?.keys),
        "xreadgroup" => each(BOTH, Reading::read(args)?.keys),
        "sort" | "sort_ro" => {
            let (key, prefixes, target) = sort::keys(args)?;
            let prefixes = prefixes.into_iter().map(|prefix| Need::Prefix(Read, prefix));
            two(each(WRITE, target), each(READ, [key]).into_iter().chain(prefixes).collect())
        }
        _ => of_no_key(name, args),
    })
}

fn of_no_key<'a>(name: &str, args: &mut Args<'a>) -> Vec<Need<'a>> {
    match name {
        "_notify.get" | "_scripts" | "_sweep" | "_work.get" | "select" => Vec::new(),
        "_keyspace" | "_scan" | "dbsize" | "keys" | "randomkey" | "scan" => vec![Need::Listing],
        "flushall" | "flushdb" => vec![Need::Prefix(Write, b"")],
        "swapdb" => vec![Need::Prefix(Write, b""), Need::Prefix(Read, b""), Need::Listing],
        "eval" | "eval_ro" | "evalsha" | "evalsha_ro" => {
            let keys = args.word().and_then(|_| args.keys()).unwrap_or_default();
            vec![Need::Script(keys)]
        }
        "script" if args.option(&["EXISTS", "LOAD"]).is_some() => vec![Need::Script(&[])],
        _ => vec![Need::Administrator],
    }
}

fn each<'a>(verbs: &[Verb], keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<Need<'a>> {
    let of_key = |key: &'a Bytes| verbs.iter().map(move |verb| Need::Key(*verb, key));
    keys.into_iter().flat_map(of_key).collect()
}

/// The verbs of a write that also reads if it has one of these options.
fn reads_if(words: &[Bytes], options: &[&str]) -> &'static [Verb] {
    let is_option =
        |word: &Bytes| options.iter().any(|it| word.eq_ignore_ascii_case(it.as_bytes()));
    if words.iter().any(is_option) { BOTH } else { WRITE }
}

#[cfg(test)]
mod tests;
