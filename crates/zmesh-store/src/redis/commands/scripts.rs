//! `EVAL` and `SCRIPT`, as far as they need no Lua. A batch that has scripts runs the rest itself.
//!
//! Pure.

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::{Answer, Error, OK, Reply, require};
use super::super::script_cache::{self as cache, NO_SCRIPT};
use super::command::{Command, read, scripted};

pub(super) const COMMANDS: &[Command] = &[
    scripted("eval", -3, |_, _| Err(NO_LUA)),
    scripted("eval_ro", -3, |_, _| Err(NO_LUA)),
    scripted("evalsha", -3, |_, _| Err(NO_LUA)),
    scripted("evalsha_ro", -3, |_, _| Err(NO_LUA)),
    scripted("script", -2, script),
    scripted(RECORD, 2, |_, _| Err(NO_LUA)),
    read("_scripts", 1, describe).extended(),
];

/// The command that replaces a script in a prepared batch.
pub(in super::super) const RECORD: &str = "_record";

pub const NO_LUA: Error = Error::new(
    "ERR the store's leader was built without the feature `lua`, and cannot run scripts (nothing was done)",
);

fn script(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    match (args.option(&["EXISTS", "FLUSH", "KILL", "LOAD", "SHOW"]), args.len()) {
        (Some("EXISTS"), 1..) => Ok(Reply::array(args.rest().iter().map(|it| cache::has(db, it)))),
        (Some("FLUSH"), _) => {
            args.option(&["SYNC", "ASYNC"]);
            require(args.is_empty(), "ERR SCRIPT FLUSH only support SYNC|ASYNC option")?;
            cache::flush(db);
            Ok(OK)
        }
        (Some("LOAD"), 1) => Err(NO_LUA),
        (Some("SHOW"), 1) => Ok(cache::source(db, args.word()?).ok_or(NO_SCRIPT)?.into()),
        (Some(_), _) => Err(args.wrong_number()),
        (None, _) => Err(args.unknown_subcommand()),
    }
}

/// The number of cached scripts and their size, for `INFO memory`.
fn describe(db: &mut Db<'_>, _: &mut Args<'_>) -> Answer {
    let (count, bytes) = cache::usage(db);
    Ok(format!("{count} {bytes}").into())
}
