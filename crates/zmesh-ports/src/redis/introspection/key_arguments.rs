//! Which arguments of a command are keys, for `COMMAND GETKEYS`.
//!
//! Pure.

use bytes::Bytes;

use crate::kv::redis::args::Args;
use crate::kv::redis::commands::stream_id::Reading;
use crate::kv::redis::reply::{Answer, Reply, require};
use crate::redis::request;

/// Answers `COMMAND GETKEYS` for the command `words`.
pub(super) fn answer(words: &[Bytes]) -> Answer {
    let (name, arity) = request::signature(words).ok_or("ERR Invalid command specified")?;
    let mut args = Args::new(words);
    args.check_arity(arity).map_err(|_| "ERR Invalid number of arguments specified for command")?;
    let keys = keys(name, &mut args).map_err(|_| "ERR Invalid arguments specified for command")?;
    require(!keys.is_empty(), "ERR The command has no key arguments")?;
    Ok(Reply::array(keys))
}

fn keys<'a>(name: &str, args: &mut Args<'a>) -> Answer<Vec<&'a Bytes>> {
    let keys = match name {
        "del" | "exists" | "mget" | "pfcount" | "pfmerge" | "sdiff" | "sdiffstore" | "sinter"
        | "sinterstore" | "sunion" | "sunionstore" | "touch" | "unlink" | "watch" => args.rest(),
        "blmove" | "brpoplpush" | "copy" | "lcs" | "lmove" | "rename" | "renamenx"
        | "rpoplpush" | "smove" | "zrangestore" => args.words(2)?,
        "blpop" | "brpop" | "bzpopmax" | "bzpopmin" => args.words(args.len() - 1)?,
        "lmpop" | "sintercard" | "zdiff" | "zinter" | "zintercard" | "zmpop" | "zunion" => {
            counted(args)?
        }
        "blmpop" | "bzmpop" | "eval" | "eval_ro" | "evalsha" | "evalsha_ro" => {
            args.word().and_then(|_| counted(args))?
        }
        "zdiffstore" | "zinterstore" | "zunionstore" => {
            return Ok([args.word()?].into_iter().chain(counted(args)?).collect());
        }
        "mset" | "msetnx" => return Ok(args.pairs()?.iter().map(|[key, _]| key).collect()),
        "msetex" => {
            let count = args.count()?.saturating_mul(2);
            return Ok(args.words(count)?.iter().step_by(2).collect());
        }
        "sort" => return of_sort(args),
        "bitop" => args.word().map(|_| args.rest())?,
        "memory" | "xgroup" | "xinfo" => args.rest().get(1..2).unwrap_or_default(),
        "xread" | "xreadgroup" => Reading::read(args)?.keys,
        "dbsize" | "flushall" | "flushdb" | "keys" | "randomkey" | "swapdb" => &[],
        _ if request::PORT_COMMANDS.iter().any(|(own, _)| *own == name) => &[],
        _ => args.words(1)?,
    };
    Ok(keys.iter().collect())
}

fn counted<'a>(args: &mut Args<'a>) -> Answer<&'a [Bytes]> {
    args.count().and_then(|count| args.words(count))
}

/// The source, and the last target of `STORE`.
fn of_sort<'a>(args: &mut Args<'a>) -> Answer<Vec<&'a Bytes>> {
    let source = args.word()?;
    let mut target = None;
    while !args.is_empty() {
        // Skips one word: the argument of `BY` or `GET`, or anything else.
        let option = args.option(&["BY", "GET", "STORE"]);
        let word = args.word()?;
        if option == Some("STORE") {
            target = Some(word);
        }
    }
    Ok([source].into_iter().chain(target).collect())
}
